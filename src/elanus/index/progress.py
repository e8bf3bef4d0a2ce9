"""The progress of a vector index build, which the building thread reports and any other thread reads."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, TypeVar

T = TypeVar("T")


class BuildProgress:
    """The share of one build that is done. It stays 0 for index types that report none."""

    def __init__(self) -> None:
        self.share: Callable[[], float] = float

    def run(self, build: Callable[..., T], *arguments: Any) -> T:
        """Call `build` on this thread, and receive what it passes to `report_progress`."""
        token = _current.set(self)
        try:
            return build(*arguments)
        finally:
            _current.reset(token)


_current: ContextVar[BuildProgress | None] = ContextVar("build_progress", default=None)


def report_progress(share: float | Callable[[], float]) -> None:
    """Report the share, from 0 to 1, of this thread's build that is done, or a function that reads it."""
    if (progress := _current.get()) is not None:
        progress.share = share if callable(share) else lambda: share
