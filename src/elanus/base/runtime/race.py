"""Concurrent attempts at one result, of which the first counts and the others are cancelled."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, Self

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.base.runtime.tasks import create_detached_future, settle_by

LATE: Final = 3.0
"""A call is late once it has taken this many times the usual latency."""
SMOOTHING: Final = 0.125
"""The weight of the newest latency in the usual one."""
HEDGE_SHARE: Final = 0.05
"""The largest share of the calls that are hedged, so that an overloaded service gets little extra work."""
HEDGE_BURST: Final = 10.0
"""The most hedges that may be saved up."""


class Race[T]:
    """Runs attempts in tasks of their own. Leaving the `with` block cancels those that are still running."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._jobs: list[Job] = []
        self._outcomes: deque[asyncio.Future[T]] = deque()
        self._has_outcome = asyncio.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for job in self._jobs:
            job.cancel()

    def start(self, attempt: Callable[[], Awaitable[T]]) -> None:
        """Start an attempt."""
        self._jobs.append(self._tasks.spawn(self._run(attempt), name="attempt"))

    async def _run(self, attempt: Callable[[], Awaitable[T]]) -> None:
        outcome: asyncio.Future[T] = create_detached_future()
        await settle_by(outcome, attempt())
        self._outcomes.append(outcome)
        self._has_outcome.set()

    async def next(self) -> T:
        """Return the result of the next attempt that ends, or raise its error."""
        await self._has_outcome.wait()
        if len(self._outcomes) == 1:
            self._has_outcome.clear()
        return self._outcomes.popleft().result()


class HedgeBudget:
    """Decides when one kind of call is late, and how many of those calls may be hedged."""

    def __init__(self) -> None:
        self.usual_s = 0.0
        """The smoothed latency; 0 until one is measured."""
        self._hedges_left = HEDGE_BURST

    def note_call(self) -> None:
        """Earn the share of a hedge that each call is worth."""
        self._hedges_left = min(HEDGE_BURST, self._hedges_left + HEDGE_SHARE)

    def note_latency(self, latency_s: float) -> None:
        self.usual_s = smooth(self.usual_s, latency_s)

    def try_spend(self) -> bool:
        """Take one hedge from the budget. Return False if none is left."""
        if self._hedges_left < 1:
            return False
        self._hedges_left -= 1
        return True


def smooth(average: float, sample: float) -> float:
    """Return the moving average after one more sample. An average of 0 has had none."""
    return average + SMOOTHING * (sample - average) if average else sample


async def hedge[T](
    tasks: Tasks,
    attempts: tuple[Callable[[], Awaitable[T]], Callable[[], Awaitable[T]]],
    delay_s: float,
    retriable: tuple[type[Exception], ...],
    may_hedge: Callable[[], bool] = lambda: True,
) -> T:
    """Run the first attempt, and the second too if the first is late or raises a `retriable` error.

    `may_hedge` is asked every `delay_s` while the first is late. Return the first result. Any other error is raised at
    once. If both attempts fail, the earlier error is raised.

    The first attempt runs in the caller's task, so one that is on time costs only a timer.
    """
    first, second = attempts
    return await _Hedge(tasks, second, delay_s, retriable, may_hedge).run(first)


@dataclass(slots=True)
class _Hedge[T]:
    """One call of `hedge`. A decisive outcome of the second attempt interrupts the first by expiring its timeout."""

    tasks: Tasks
    second: Callable[[], Awaitable[T]]
    delay_s: float
    retriable: tuple[type[Exception], ...]
    may_hedge: Callable[[], bool]
    _timer: asyncio.TimerHandle = field(init=False)
    _first_timeout: asyncio.Timeout | None = None
    """None unless the first attempt is running."""
    _second_job: Job | None = None
    _second_outcome: asyncio.Future[T] | None = None

    async def run(self, first: Callable[[], Awaitable[T]]) -> T:
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._first_timeout = timeout
                self._start_timer()
                try:
                    return await first()
                finally:
                    self._first_timeout = None
                    self._timer.cancel()
        except Exception as error:
            if not (timeout.expired() or isinstance(error, self.retriable)):
                raise
            if self._second_outcome is not None and self._second_outcome.done():
                return self._second_outcome.result()
            with suppress(*self.retriable):
                return await (self._second_outcome or self.second())
            raise
        finally:
            del timeout  # It refers to the task, whose cancellation would keep this frame.
            if self._second_job is not None:
                self._second_job.cancel()

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self.delay_s, self._on_late)

    def _on_late(self) -> None:
        if not self.may_hedge():
            self._start_timer()
            return
        outcome: asyncio.Future[T] = create_detached_future()
        with suppress(UnavailableError):  # The scope of `tasks` has ended, so the first attempt goes on alone.
            self._second_job = self.tasks.spawn(self._run_second(outcome), name="hedge")
            self._second_outcome = outcome

    async def _run_second(self, outcome: asyncio.Future[T]) -> None:
        await settle_by(outcome, self.second())
        if self._first_timeout is not None and not isinstance(outcome.exception(), self.retriable):
            self._first_timeout.reschedule(asyncio.get_running_loop().time())
