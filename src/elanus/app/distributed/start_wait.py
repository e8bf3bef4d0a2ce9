"""Waits for what a cluster process needs at its start: etcd, the object store and the coordinator.

An orchestrator starts all of them at once, and restarts a process that exits only after a growing delay.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.base.telemetry.events import Events
from elanus.objects.remote import StoreRefusesError

PAUSE_S_MIN: Final = 0.5
PAUSE_S_MAX: Final = 5.0


class StartWait:
    """Retries start-up steps, for `seconds` in all from its creation."""

    def __init__(self, runtime: Runtime, events: Events, seconds: float) -> None:
        self._runtime = runtime
        self._events = events
        self._end_s = runtime.clock.monotonic_s() + seconds

    async def until_available[T](self, service: str, step: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent step until it succeeds, and log each failure.

        Raises the step's error if the time is up, or if a retry cannot help, as with wrong credentials.
        """
        clock = self._runtime.clock

        def report(error: ElanusError) -> None:
            left_s = round(self._end_s - clock.monotonic_s())
            self._events.warning("start.waiting", service=service, error=error.message, left_s=left_s)

        pauses = Backoff(self._runtime.random, PAUSE_S_MIN, PAUSE_S_MAX)
        return await retry(
            clock, step, pauses, on=ElanusError, only_if=_may_pass, deadline_s=self._end_s, report=report
        )


def _may_pass(error: ElanusError) -> bool:
    return error.action in (Action.RETRY, Action.UNKNOWN) and not isinstance(error, StoreRefusesError)
