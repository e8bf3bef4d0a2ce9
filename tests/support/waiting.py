"""Waits for a condition in real time. Tests in virtual time use their world's clock instead."""

from __future__ import annotations

import time
from collections.abc import Callable

WAIT_S_MAX = 240.0
"""Only ends a test that would hang. It is no bound on speed, so a busy machine fails no test."""
PAUSE_S = 0.05


def wait_until(condition: Callable[[], object], what: str = "a condition", *, within_s: float = WAIT_S_MAX) -> None:
    """Call `condition` until it returns a true value. Its errors pass. Raises AssertionError at the deadline."""
    deadline_s = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline_s, f"waited {within_s:g} s for {what}"
        time.sleep(PAUSE_S)
