"""Admits a data node's tasks to the memory budget. A task that does not fit now is deferred.

The first index of a segment is *urgent*, and so is the resolution of deletes. The other tasks leave room for those,
unless one needs it alone, and the large ones among them are admitted in order, so that none starves. No task
queues behind a long merge, or leaves room for one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass
from math import inf
from typing import Final

from elanus.base.errors import TooLargeError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Clock
from elanus.base.telemetry.events import Events
from elanus.model.status import StatusWarning

POLL_S: Final = 1.0
WAIT_S_MAX: Final = 60.0
"""How long a task waits for memory that no other task holds, such as growing rows, to be freed.

A large one is then refused. A small one cannot be split, so it starts, and may exceed the budget by its own size.
"""
REPORTED_WAIT_S: Final = 10.0
"""A wait of this length is logged, and shown in the status."""
FREE_BYTES_TTL_S: Final = 600.0
"""How long the outcome of such a wait holds for later tasks. Otherwise each of a backlog would wait in turn."""
LARGE_SHARE: Final = 1 / 16
"""A task below this share of the budget is never refused, so that work is not split into ever smaller parts."""
URGENT_SHARE: Final = 0.2
"""The share of the budget that concurrent tasks leave to urgent ones."""
SCRATCH_SHARE_MAX: Final = 1 / 6
"""Keeps small builds possible on the smallest budgets."""


@dataclass(frozen=True, eq=False)
class _WaitingTask:
    consumer: Consumer
    size_bytes: int
    since_s: float


class TaskMemory:
    """Reserves memory for index builds, compactions and imports."""

    def __init__(self, clock: Clock, budget: MemoryBudget, *, events: Events, on_wait: Callable[[], None]) -> None:
        """`on_wait` is called whenever a task finds that it does not fit."""
        self._on_wait = on_wait
        self._clock = clock
        self._events = events
        self._waiting: list[_WaitingTask] = []
        """Oldest first."""
        self._budget = budget
        self._running = 0
        self._deferrable = 0
        """The running tasks that are neither urgent nor long."""
        self._large_turn = asyncio.Lock()
        self._cached_free_bytes, self._free_seen_s = 0, -inf
        """The most memory that was free while the last refused task waited, and when it was refused."""

    @asynccontextmanager
    async def reserve(
        self,
        consumer: Consumer,
        size_bytes: int,
        scratch_bytes: int = 0,
        *,
        is_urgent: bool = False,
        is_long: bool = False,
    ) -> AsyncIterator[None]:
        """Wait until a task fits, and hold its memory during the block. Raises TooLargeError if a large task cannot
        expect to fit; the coordinator then splits it. `scratch_bytes` is needed on top, however the task is split."""
        budget = self._budget
        usable_bytes = BACKGROUND_SHARE * budget.limit_bytes
        is_large = size_bytes > LARGE_SHARE * budget.limit_bytes
        size_bytes += min(scratch_bytes, int(SCRATCH_SHARE_MAX * budget.limit_bytes))
        if 0 < usable_bytes < size_bytes:
            raise self._refusal(size_bytes)
        is_ordinary = not is_urgent and not is_long
        with self._list_as_waiting(_WaitingTask(consumer, size_bytes, self._clock.monotonic_s())):
            async with self._large_turn if is_large and is_ordinary else nullcontext():
                await self._wait_for_room(size_bytes, is_large=is_large, is_urgent=is_urgent)
        deferrable = int(is_ordinary)
        self._running += 1
        self._deferrable += deferrable
        try:
            with budget.charge(consumer, size_bytes):
                yield
        finally:
            self._running -= 1
            self._deferrable -= deferrable

    def list_warnings(self) -> list[StatusWarning]:
        """Return a warning if a task has been waiting for a while."""
        waited_s = self._clock.monotonic_s() - self._waiting[0].since_s if self._waiting else 0.0
        if waited_s < REPORTED_WAIT_S:
            return []
        oldest = self._waiting[0]
        job = "an import" if oldest.consumer is Consumer.IMPORTS else "an index build or compaction"
        message = (
            f"{job} has been waiting for memory for {waited_s:.0f} s: it needs {oldest.size_bytes // MIB} MiB, and "
            f"{max(0, self._free_bytes()) // MIB} MiB are free (tasks waiting: {len(self._waiting)}, running: "
            f"{self._running})"
        )
        advice = "It goes on by itself, but late. Raise the memory budget, or run fewer processes."
        return [StatusWarning(kind="job_waits_for_memory", message=message, advice=advice)]

    @contextmanager
    def _list_as_waiting(self, task: _WaitingTask) -> Iterator[None]:
        self._waiting.append(task)
        try:
            yield
        finally:
            self._waiting.remove(task)

    async def _wait_for_room(self, size_bytes: int, *, is_large: bool, is_urgent: bool) -> None:
        waited_s, free_bytes = 0.0, 0
        while not self._budget.free_space(size_bytes, self._usable_share(is_urgent=is_urgent)):
            self._on_wait()
            now_s, free_bytes = self._clock.monotonic_s(), max(free_bytes, self._free_bytes())
            if waited_s - POLL_S < REPORTED_WAIT_S <= waited_s:
                self._events.warning("job.waits_for_memory", needed_bytes=size_bytes, free_bytes=self._free_bytes())
            if not is_large and not self._running and waited_s >= WAIT_S_MAX:
                return
            if is_large and not self._running:
                if waited_s >= WAIT_S_MAX:
                    self._cached_free_bytes, self._free_seen_s = free_bytes, now_s
                    raise self._refusal(size_bytes)
                if size_bytes > self._cached_free_bytes and now_s < self._free_seen_s + FREE_BYTES_TTL_S:
                    raise self._refusal(size_bytes)
            await self._clock.sleep(POLL_S)
            waited_s += POLL_S

    def _usable_share(self, *, is_urgent: bool) -> float:
        if is_urgent or not self._deferrable:
            return BACKGROUND_SHARE
        return BACKGROUND_SHARE - URGENT_SHARE

    def _free_bytes(self) -> int:
        return int(BACKGROUND_SHARE * self._budget.limit_bytes) - self._budget.used_bytes()

    def _refusal(self, size_bytes: int) -> TooLargeError:
        return TooLargeError(f"a task takes {size_bytes // MIB} MB of memory; {self._free_bytes() // MIB} MB are free")
