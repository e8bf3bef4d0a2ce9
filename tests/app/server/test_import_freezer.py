"""Objects are exempted from garbage collection only after a library has been imported."""

import gc
import sys
from unittest.mock import patch

from elanus.app.server.serve import ImportFreezer


def test_each_large_import_is_frozen_once_after_a_full_collection() -> None:
    freezer, library = ImportFreezer(), {f"library{number}": sys for number in range(ImportFreezer.MODULES_MIN)}
    with patch.object(gc, "freeze") as freeze:
        freezer("stop", {"generation": 2})
        with patch.dict(sys.modules, library):
            freezer("stop", {"generation": 1})
            freezer("start", {"generation": 2})
            assert not freeze.called
            freezer("stop", {"generation": 2})
            freezer("stop", {"generation": 2})
    assert freeze.call_count == 1
