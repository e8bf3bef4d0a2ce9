"""Online schema changes and null elements through pymilvus 3."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.clients.test_everyday import INTERPRETERS, is_later, run_script


@pytest.mark.slow
@pytest.mark.parametrize("interpreter", INTERPRETERS)
def test_online_schema_changes(serve: Callable[..., Any], interpreter: str) -> None:
    if not is_later(interpreter):
        pytest.skip("this pymilvus is older")
    uri = serve().uri
    run_script(interpreter, "schema_changes.py", uri)
    run_script(interpreter, "elements.py", uri)
