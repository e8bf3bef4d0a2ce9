"""Helpers shared by the conformance suites. Pass `ids=case_name` to pytest to name their cases."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any


def case_name(case: Callable[..., Any]) -> str:
    """Return a readable test id."""
    return getattr(case, "__name__", "case")


async def raises(kind: type[BaseException], call: Awaitable[object]) -> None:
    """Assert that the call raises `kind`."""
    try:
        await call
    except kind:
        return
    raise AssertionError(f"{kind.__name__} was expected")
