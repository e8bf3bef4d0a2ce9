"""Programs that use the import paths and names of earlier releases keep working."""

import importlib
from operator import attrgetter
from pathlib import Path

import pytest

from elanus.base.array_types import Ints32
from elanus.base.compat import ALIASES_FILE, AliasFinder
from elanus.wal.log import LogWriter

ALIASES = AliasFinder(Path(ALIASES_FILE).read_text(encoding="utf-8"))


@pytest.mark.slow
def test_old_and_new_path_are_the_same_module():
    for old, new in ALIASES.moved.items():
        assert importlib.import_module(old) is importlib.import_module(new)


@pytest.mark.slow
def test_every_alias_resolves_and_hides_no_current_name():
    for name, members in ALIASES.members.items():
        module = importlib.import_module(name)
        for old, new in members:
            if old == "*":
                importlib.import_module(new)
            elif old.isidentifier():
                assert old not in vars(module), f"{name}.{old} was reused for something else"
                attrgetter(old)(module)


def test_old_names_lead_to_current_objects():
    from elanus.index.graph import Ints
    from elanus.nodes.proxy.ids import as_keys

    from elanus.objects.paths import OWNER
    from elanus.wal.log import Writer

    assert (Ints, OWNER, Writer) == (Ints32, "o", LogWriter)
    assert as_keys.__module__ == "elanus.rows.defaults"


def test_star_import_from_a_split_module_yields_its_parts():
    names = {}
    exec("from elanus.wire.frames import *", names)
    assert names["FrameKind"] is importlib.import_module("elanus.link.frames").FrameKind


def test_unknown_names_raise_as_usual():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("elanus.nodes.proxy.nothing")
    with pytest.raises(ImportError, match="nothing"):
        from elanus.nodes.proxy.plan import nothing  # noqa: F401
