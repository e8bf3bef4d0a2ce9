"""Background loops that repeat a step for the lifetime of their owner.

A step runs when it is due or when the loop is woken, never concurrently with another. A transient failure is logged
once until it clears, and the step is retried with exponential backoff. An unexpected exception is reported and
retried in the same way. A typed error that retrying cannot clear, such as FencedError, ends the loop like any other
task. Metrics record each loop's failure count and last success.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import ElanusError, UnforeseenError, is_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.telemetry.events import QUIET, Events
from elanus.base.telemetry.metrics import METRICS

_FAILURES: Final = METRICS.counter(
    "elanus_loop_failures_total", "Background loop steps that failed and were retried.", ("loop",)
)
_SUCCEEDED: Final = METRICS.gauge(
    "elanus_loop_success_seconds", "When each running background loop last succeeded, in Unix time.", ("loop",)
)


@dataclass(frozen=True, slots=True)
class LoopSchedule:
    """The schedule of a `Loop`. Waking the loop cuts any delay short.

    `every_s` is the delay between steps; 0 means run only when woken. A failed step is retried after `retry_s`, backing
    off up to `retry_s_max`.
    """

    every_s: float = 0.0
    retry_s: float = 0.5
    retry_s_max: float = 10.0


class Loop:
    """A periodic background task. `name` describes the work and is shared by all loops that do the same work."""

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        step: Callable[[], Awaitable[None]],
        pace: LoopSchedule,
        events: Events = QUIET,
    ) -> None:
        self.name = name
        self._runtime = runtime
        self._step = step
        self._pace = pace
        self._events = events
        self._woken = asyncio.Event()
        self._job: Job | None = None

    def start(self, *, at_once: bool = False) -> None:
        """Start the loop. The first step runs immediately if `at_once`, otherwise after the usual delay."""
        if at_once:
            self.wake()
        self._job = self._runtime.tasks.spawn(self.run(), name=self.name)

    def wake(self) -> None:
        """Request a step that starts after this call."""
        self._woken.set()

    async def stop(self) -> None:
        """Cancel the running step and stop the loop."""
        if self._job is not None and not self._job.done():
            self._job.cancel()
            await self._job.wait()

    async def run(self) -> None:
        """Run the loop in the caller's task until it is cancelled."""
        pace, failure = self._pace, ""
        backoff = Backoff(self._runtime.random, pace.retry_s, pace.retry_s_max)
        pause_s = pace.every_s
        try:
            while True:
                await self._wait(pause_s)
                try:
                    with isolate_errors(self._runtime.tasks, self.name):
                        await self._step()
                except ElanusError as error:
                    if not is_transient(error) and not isinstance(error, UnforeseenError):
                        raise
                    _FAILURES.of(self.name).inc()
                    if error.message != failure:
                        failure = error.message
                        self._events.warning("loop.failed", loop=self.name, error=failure)
                    pause_s = backoff.next_s()
                    continue
                _SUCCEEDED.of(self.name).set(self._runtime.clock.now_ms() / 1000)
                if failure:
                    self._events.info("loop.mended", loop=self.name)
                    failure = ""
                backoff.reset()
                pause_s = pace.every_s
        finally:
            _SUCCEEDED.drop(self.name)

    async def _wait(self, seconds: float) -> None:
        """Wait until the loop is woken or `seconds` have passed; 0 means no timeout."""
        if seconds and not self._woken.is_set():
            try:
                await self._runtime.tasks.timeout(seconds, self._woken.wait())
            except TimeoutError:
                return
        await self._woken.wait()
        self._woken.clear()
