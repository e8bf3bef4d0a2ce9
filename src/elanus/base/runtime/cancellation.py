"""Lets work on a pool's thread stop early once its caller was cancelled, as after a request's timeout."""

from __future__ import annotations

import threading
from collections.abc import Callable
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
