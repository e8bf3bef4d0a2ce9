"""Ends the work of a cancelled or failed call, as after a request's timeout: on a pool's thread, and in memory."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Final


class CallCancelled(BaseException):
    """Ends a call whose outcome no caller awaits. As with asyncio's CancelledError, `except Exception` lets it pass."""


class _Running(threading.local):
    is_cancelled: Callable[[], bool] | None = None


RUNNING: Final = _Running()
"""The call that this thread runs. `ThreadPool` sets it."""


def check_cancelled() -> None:
    """Raise CallCancelled if this thread runs a call whose caller was cancelled.

    Work that a request can make long calls it between its parts, at points where it leaves nothing half done.
    """
    is_cancelled = RUNNING.is_cancelled
    if is_cancelled is not None and is_cancelled():
        raise CallCancelled


def until_cancelled[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, with a `check_cancelled` before each."""
    for item in items:
        check_cancelled()
        yield item


def release_frames(error: BaseException) -> None:
    """Drop the variables of the finished calls that an error and its causes have ended. It can still be printed.

    A frame that has the task or future which holds the error is in a reference cycle with it. All that the other frames
    refer to, such as mapped files, would then stay until a full garbage collection.
    """
    seen: set[int] = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        traceback.clear_frames(link.__traceback__)
        link = link.__cause__ or link.__context__
