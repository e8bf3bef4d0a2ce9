"""The progress of a vector index build, which the building thread reports and any other thread reads."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TypeVar

T = TypeVar("T")


class BuildProgress:
    """The progress of one index build. `share()` returns 0 to 1, and stays 0 for index types that report nothing."""

    def __init__(self) -> None:
        self.share: Callable[[], float] = float

    def run(self, build: Callable[..., T], *arguments: Any) -> T:
        """Call `build(*arguments)` on this thread, and direct its `report_progress` calls to this object."""
        token = _current.set(self)
        try:
            return build(*arguments)
        finally:
            _current.reset(token)


_current: ContextVar[BuildProgress | None] = ContextVar("build_progress", default=None)


def report_progress(share: float | Callable[[], float]) -> None:
    """Report how much of this thread's index build is done: a share from 0 to 1, or a function that returns one."""
    if (progress := _current.get()) is not None:
        progress.share = share if callable(share) else lambda: share
