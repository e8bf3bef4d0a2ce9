"""Admits a data node's tasks to the memory budget. A task that does not fit now is deferred.

The first index of a segment is *urgent*, and so is the resolution of deletes. The other tasks leave room for those,
unless one needs it alone, and the large ones among them are admitted in order, so that none starves. No task
queues behind a long merge, or leaves room for one.

While the process has growing rows, a large task starts beside another only if a full flush still fits. Otherwise the
budget would flush them early, and the small segments would be indexed once more.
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
from elanus.base.process.memory_budget import BACKGROUND_SHARE, RECLAIM_SHARE, Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Clock
from elanus.base.telemetry.events import Events
from elanus.model.status import StatusWarning
from elanus.nodes.protocols.contracts import UNLIMITED_BYTES
from elanus.nodes.shortage import Shortage

POLL_S: Final = 1.0
WAIT_S_MAX: Final = 60.0
"""How long a task waits for memory that no other task holds, such as growing rows, to be freed.

A large one is then refused, and at once if it does not fit beside the idle process.
A small one cannot be split, so it starts, and may exceed the budget by its own size.
"""
REPORTED_WAIT_S: Final = 10.0
"""A wait of this length is logged, and shown in the status."""
FREE_BYTES_TTL_S: Final = 600.0
"""How long the outcome of such a wait holds for later tasks. Otherwise each of a backlog would wait in turn."""
LARGE_SHARE: Final = 1 / 16
"""A task below this share of the budget is never refused, so that work is not split into ever smaller parts."""
URGENT_SHARE: Final = 0.2
"""The share of the budget that concurrent tasks leave to urgent ones."""
FLUSH_SHARE_MAX: Final = 0.2
"""On a small budget, growing rows are flushed at this share of it before they fill a segment."""
SCRATCH_SHARE_MAX: Final = 1 / 6
"""Keeps small builds possible on the smallest budgets."""


@dataclass(frozen=True, eq=False)
class _WaitingTask:
    consumer: Consumer
    size_bytes: int
    """It includes `scratch_bytes`."""
    scratch_bytes: int
    since_s: float
    is_large: bool
    is_urgent: bool


class TaskMemory:
    """Reserves memory for index builds, compactions and imports."""

    def __init__(
        self, clock: Clock, budget: MemoryBudget, *, flush_bytes: int, events: Events, on_wait: Callable[[], None]
    ) -> None:
        """`flush_bytes` is the size of a full flush. `on_wait` is called whenever a task finds that it does not fit."""
        self._flush_bytes = flush_bytes
        self._on_wait = on_wait
        self._clock = clock
        self._events = events
        self._waiting: list[_WaitingTask] = []
        """Oldest first."""
        self._budget = budget
        self._running = 0
        self._deferrable = 0
        """The running tasks that are neither urgent nor long."""
        self._large_count = 0
        """The running tasks that are large, but not long."""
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
        is_large = 0 < LARGE_SHARE * budget.limit_bytes < size_bytes
        scratch_bytes = self._limit_scratch(scratch_bytes)
        now_s = self._clock.monotonic_s()
        task = _WaitingTask(consumer, size_bytes + scratch_bytes, scratch_bytes, now_s, is_large, is_urgent)
        if is_large and task.size_bytes > (lasting_bytes := self._lasting_room_bytes()):
            raise self._refusal(task, lasting_bytes)
        is_ordinary = not is_urgent and not is_long
        with self._list_as_waiting(task):
            async with self._large_turn if is_large and is_ordinary else nullcontext():
                await self._wait_for_room(task)
        deferrable, large_count = int(is_ordinary), int(is_large and not is_long)
        self._running += 1
        self._deferrable += deferrable
        self._large_count += large_count
        try:
            with budget.charge(consumer, task.size_bytes):
                yield
        finally:
            self._running -= 1
            self._deferrable -= deferrable
            self._large_count -= large_count

    def measure_room(self, scratch_bytes: int) -> int:
        """Return the largest task with this scratch that fits once the others have ended and all rows are flushed."""
        if not self._budget.limit_bytes:
            return UNLIMITED_BYTES
        free_bytes = self._lasting_room_bytes() - self._budget.held_bytes(Consumer.INDEXES)
        return self._largest_task_bytes(free_bytes, self._limit_scratch(scratch_bytes))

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

    async def _wait_for_room(self, task: _WaitingTask) -> None:
        waited_s, alone_s, free_bytes = 0.0, 0.0, 0
        while self._displaces_flush(task) or not self._budget.free_space(task.size_bytes, self._usable_share(task)):
            self._on_wait()
            if waited_s - POLL_S < REPORTED_WAIT_S <= waited_s:
                self._events.warning(
                    "job.waits_for_memory", needed_bytes=task.size_bytes, free_bytes=self._free_bytes()
                )
            if not task.is_large and not self._running and waited_s >= WAIT_S_MAX:
                return
            if task.is_large and not self._running:
                now_s, free_bytes = self._clock.monotonic_s(), max(free_bytes, self._free_bytes())
                if alone_s >= WAIT_S_MAX:  # Until the others ended, growing rows were not flushed for this task.
                    self._cached_free_bytes, self._free_seen_s = free_bytes, now_s
                    raise self._refusal(task, free_bytes)
                if task.size_bytes > self._cached_free_bytes and now_s < self._free_seen_s + FREE_BYTES_TTL_S:
                    raise self._refusal(task, self._cached_free_bytes)
                alone_s += POLL_S
            await self._clock.sleep(POLL_S)
            waited_s += POLL_S

    def _displaces_flush(self, task: _WaitingTask) -> bool:
        """Return whether the task has to wait for another, so that growing rows can fill a segment."""
        budget = self._budget
        if not (task.is_large and self._large_count and (growing_bytes := budget.held_bytes(Consumer.GROWING))):
            return False
        kept_bytes = budget.used_bytes() - growing_bytes - budget.held_bytes(Consumer.CACHES)
        flush_bytes = min(self._flush_bytes, FLUSH_SHARE_MAX * budget.limit_bytes)
        return kept_bytes + task.size_bytes + flush_bytes > RECLAIM_SHARE * budget.limit_bytes

    def _usable_share(self, task: _WaitingTask) -> float:
        if task.is_urgent or not self._deferrable:
            return BACKGROUND_SHARE
        return BACKGROUND_SHARE - URGENT_SHARE

    def _free_bytes(self) -> int:
        return int(BACKGROUND_SHARE * self._budget.limit_bytes) - self._budget.used_bytes()

    def _lasting_room_bytes(self) -> int:
        """Return the most that a wait can free."""
        return int(BACKGROUND_SHARE * self._budget.limit_bytes) - self._budget.idle_bytes()

    def _limit_scratch(self, scratch_bytes: int) -> int:
        return min(scratch_bytes, int(SCRATCH_SHARE_MAX * self._budget.limit_bytes))

    def _largest_task_bytes(self, free_bytes: int, scratch_bytes: int) -> int:
        """Return the largest task that is not refused with so much memory free."""
        return max(free_bytes - scratch_bytes, int(LARGE_SHARE * self._budget.limit_bytes))

    def _refusal(self, task: _WaitingTask, free_bytes: int) -> TooLargeError:
        room_bytes = self._largest_task_bytes(free_bytes, task.scratch_bytes)
        return Shortage(task.size_bytes - task.scratch_bytes, room_bytes).to_error()
