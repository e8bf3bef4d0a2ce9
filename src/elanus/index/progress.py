"""The progress of a vector index build, which the building thread reports and any other thread reads.

In the other direction, the building thread learns its priority, and whether anybody still awaits the build.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from elanus.base.errors import UnavailableError


class BuildProgress:
    """The progress of one index build. `share()` returns 0 to 1, and stays 0 for index types that report nothing."""

    def __init__(self, *, is_low_priority: bool = False) -> None:
        self.share: Callable[[], float] = float
        self.is_low_priority = is_low_priority
        self.is_abandoned = False
        outer = _current.get()
        self.whole: BuildProgress = self if outer is None else outer.whole
        """That of the whole build, if this one is created within a part of it."""

    def run[T](self, build: Callable[..., T], *arguments: Any) -> T:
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


def stop_if_abandoned() -> None:
    """Raise UnavailableError if nobody awaits this thread's index build any more. Call it between long steps."""
    if (progress := _current.get()) is not None and progress.whole.is_abandoned:
        raise UnavailableError("the index build was abandoned")


def is_low_priority() -> bool:
    """Return whether the steps of this thread's index build yield to all other work."""
    return (progress := _current.get()) is not None and progress.whole.is_low_priority
