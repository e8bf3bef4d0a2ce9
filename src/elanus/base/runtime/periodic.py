"""Background loops: a step that is taken again and again for as long as its owner lives.

A step is taken when it is due and when the loop is woken, one at a time. A failure that may pass is told once, until it
has passed, and the step is taken again after a pause that grows. Any other error ends the loop as it ends every task.
How often a loop has failed and when it last succeeded are metrics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import PASSING, ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.events import QUIET, Events
from elanus.base.telemetry.metrics import METRICS

_FAILURES: Final = METRICS.counter(
    "elanus_loop_failures_total", "Steps of background loops that failed and were taken again.", ("loop",)
)
_SUCCEEDED: Final = METRICS.gauge(
    "elanus_loop_success_seconds", "When each running background loop last succeeded, in Unix time.", ("loop",)
)


@dataclass(frozen=True, slots=True)
class Pace:
    """`every_s`: the step is due so long after the last one; 0: only when the loop is woken. A step that failed is
    taken again after `retry_s`, then after longer, at most `retry_s_max`. Waking ends every pause."""

    every_s: float = 0.0
    retry_s: float = 0.5
    retry_s_max: float = 10.0


class Loop:
    """See the module's head. `name` says what is done, the same for all loops that do it."""

    def __init__(
        self, runtime: Runtime, name: str, step: Callable[[], Awaitable[None]], pace: Pace, events: Events = QUIET
    ) -> None:
        self.name = name
        self._runtime = runtime
        self._step = step
        self._pace = pace
        self._events = events
        self._woken = asyncio.Event()
        self._job: Job | None = None

    def start(self, *, at_once: bool = False) -> None:
        """Begin, with a step or with a pause."""
        if at_once:
            self.wake()
        self._job = self._runtime.tasks.spawn(self.run(), name=self.name)

    def wake(self) -> None:
        """Have a step taken that begins after now."""
        self._woken.set()

    async def stop(self) -> None:
        """Break off the step that is being taken, and take no other."""
        if self._job is not None and not self._job.done():
            self._job.cancel()
            await self._job.wait()

    async def run(self) -> None:
        """Take the steps in the caller's own task, until that is cancelled."""
        pace, trouble = self._pace, ""
        backoff = Backoff(self._runtime.random, pace.retry_s, pace.retry_s_max)
        pause_s = pace.every_s
        try:
            while True:
                await self._wait(pause_s)
                try:
                    await self._step()
                except ElanusError as error:
                    if error.action not in PASSING:
                        raise
                    _FAILURES.of(self.name).inc()
                    if error.message != trouble:
                        trouble = error.message
                        self._events.warning("loop.failed", loop=self.name, error=trouble)
                    pause_s = backoff.next_s()
                    continue
                _SUCCEEDED.of(self.name).set(self._runtime.clock.now_ms() / 1000)
                if trouble:
                    self._events.info("loop.mended", loop=self.name)
                    trouble = ""
                backoff.reset()
                pause_s = pace.every_s
        finally:
            _SUCCEEDED.drop(self.name)

    async def _wait(self, seconds: float) -> None:
        """Until the loop is woken; after `seconds` at the latest, unless these are 0."""
        if seconds and not self._woken.is_set():
            try:
                await self._runtime.tasks.timeout(seconds, self._woken.wait())
            except TimeoutError:
                return
        await self._woken.wait()
        self._woken.clear()
