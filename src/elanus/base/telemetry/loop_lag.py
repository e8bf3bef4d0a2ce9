"""Measures event loop lag and identifies the steps that block the loop.

A heartbeat is scheduled on the loop every `TICK_S`. A watchdog thread checks shortly afterwards whether it ran, and if
not, samples the stack of the loop's thread. Together they cost some tens of microseconds per second. Blocking is
measured by the loop thread's own CPU time: a busy machine or GIL contention adds lag but is not reported as blocking.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final

TICK_S: Final = 0.25
BLOCKED_S: Final = 0.1
"""A step that uses more CPU seconds than this on the loop is reported."""
_OWN: Final = "elanus"
_FRAMES_SHOWN: Final = 4


class LoopWatch:
    """Monitors the running event loop from construction until `close`."""

    def __init__(
        self,
        delayed: Callable[[float], None],
        held: Callable[[float, str], None],
        tick_s: float = TICK_S,
        held_s: float = BLOCKED_S,
    ) -> None:
        """Start monitoring. Both callbacks run on the loop.

        `delayed` receives each heartbeat's lag in seconds. `held` receives the duration and code location of each step
        that took more than `held_s`.
        """
        self._delayed = delayed
        self._held = held
        self._tick_s = tick_s
        self._held_s = held_s
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._location = ""
        self._closed = threading.Event()
        self._next()
        threading.Thread(target=self._watch, name="loop watch", daemon=True).start()

    def close(self) -> None:
        """Stop monitoring. Idempotent."""
        self._closed.set()
        self._timer.cancel()

    def _next(self) -> None:
        self._due_s = time.monotonic() + self._tick_s
        self._computed_s = time.thread_time()
        self._timer = self._loop.call_later(self._tick_s, self._beat)

    def _beat(self) -> None:
        late_s = max(0.0, time.monotonic() - self._due_s)
        self._delayed(late_s)
        step_s = min(late_s, time.thread_time() - self._computed_s)
        if step_s > self._held_s:
            self._held(step_s, self._location)
        self._location = ""
        self._next()

    def _watch(self) -> None:
        while not self._closed.wait(max(0.0, self._due_s + self._held_s / 2 - time.monotonic()) or self._tick_s):
            if time.monotonic() > self._due_s + self._held_s / 2 and not self._location:
                self._location = format_stack(sys._current_frames().get(self._thread_id))


def format_stack(frame: FrameType | None) -> str:
    """Format the Elanus frames of a stack, innermost first: `module:line function < …`."""
    locations: list[str] = []
    while frame is not None and len(locations) < _FRAMES_SHOWN:
        module = str(frame.f_globals.get("__name__", ""))
        if module.partition(".")[0] == _OWN:
            locations.append(f"{module}:{frame.f_lineno} {frame.f_code.co_name}")
        frame = frame.f_back
    return " < ".join(locations)
