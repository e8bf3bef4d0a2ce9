"""Runs every node test twice: with direct calls and through the codec."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import run


@pytest.fixture(params=["direct", "codec"])
def composed(request: pytest.FixtureRequest) -> Callable[..., World]:
    """Return a scenario runner; keywords are `Options`."""

    def start(scenario: Callable[[World], Any], *, seed: int = 0, parts: Any = None, **options: Any) -> World:
        return run(scenario, Options(codec=request.param == "codec", **options), seed=seed, parts=parts)

    return start
