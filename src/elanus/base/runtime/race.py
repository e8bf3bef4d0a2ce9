"""Concurrent attempts at one result, of which the first counts and the others are cancelled."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, Self, TypeVar

from elanus.base.runtime.interfaces import Job, Tasks
from elanus.base.runtime.tasks import create_detached_future, settle

T = TypeVar("T")


class Race(Generic[T]):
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
        try:
            settle(outcome, await attempt())
        except Exception as error:
            settle(outcome, error)
        self._outcomes.append(outcome)
        self._has_outcome.set()

    async def finishes_within(self, seconds: float) -> bool:
        """Wait up to `seconds` for an attempt to end, and return whether one did."""
        with suppress(TimeoutError):
            await self._tasks.timeout(seconds, self._has_outcome.wait())
        return bool(self._outcomes)

    async def next(self) -> T:
        """Return the result of the next attempt that ends, or raise its error."""
        await self._has_outcome.wait()
        if len(self._outcomes) == 1:
            self._has_outcome.clear()
        return self._outcomes.popleft().result()


async def hedge(
    tasks: Tasks,
    attempts: tuple[Callable[[], Awaitable[T]], Callable[[], Awaitable[T]]],
    delay_s: float,
    retriable: tuple[type[Exception], ...],
    may_hedge: Callable[[], bool] = lambda: True,
) -> T:
    """Run the first attempt, and the second too if the first is late or raises a `retriable` error.

    `may_hedge` is asked every `delay_s` while the first is late. Return the first result. Any other error is raised at
    once. If both attempts fail, the earlier error is raised.
    """
    first, second = attempts
    with Race[T](tasks) as race:
        race.start(first)
        is_hedged = False
        while not is_hedged and not await race.finishes_within(delay_s):
            is_hedged = may_hedge()
        if is_hedged:
            race.start(second)
        try:
            return await race.next()
        except retriable:
            with suppress(*retriable):
                return await (race.next() if is_hedged else second())
            raise
