"""Waits for a condition in real time. Tests in virtual time use their world's clock instead."""

from __future__ import annotations

import time
from collections.abc import Callable

WAIT_S_MAX = 240.0
"""Only ends a test that would hang. It is no bound on speed, so a busy machine fails no test."""
PAUSE_S = 0.05


def wait_until[T](
    condition: Callable[[], T],
    what: str | Callable[[], object] = "a condition",
    *,
    ignoring: type[Exception] | tuple[type[Exception], ...] = (),
    within_s: float = WAIT_S_MAX,
    pause_s: float = PAUSE_S,
) -> T:
    """Call `condition` until it returns a true value, and return that. Raises AssertionError at the deadline.

    With `ignoring`, those errors count as false, and a call that returns None as true. Other errors pass. `what` names
    the condition, or returns what helps to explain a failure.
    """
    deadline_s = time.monotonic() + within_s
    last_error = None
    while True:
        try:
            result = condition()
        except ignoring as error:
            last_error = error
        else:
            if result or (ignoring and result is None):
                return result
        if time.monotonic() > deadline_s:
            raise AssertionError(f"waited {within_s:g} s for {what() if callable(what) else what}") from last_error
        time.sleep(pause_s)
