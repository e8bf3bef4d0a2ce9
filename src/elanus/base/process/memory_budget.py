"""The memory budget of a server or role: one place that knows the limit, who holds memory, and how to get some back.

Long-lived holders register with `track`; short-lived work takes a reservation. What neither explains (the interpreter,
libraries, fragmentation, the server's other processes) is found by measuring, so an estimate that is too low cannot
hide memory. As usage rises, the server acts in this order:

1. Above `RECLAIM_SHARE`, caches are evicted, then the largest growing segments are flushed (`start_reclaim`).
2. Background tasks wait until they fit below `BACKGROUND_SHARE` (`nodes/data/memory.py`).
3. Requests queue until they fit below `REQUEST_SHARE` (`reserve`); writes queue in `nodes/streaming/backpressure.py`.
4. A request that has waited for `QUEUE_TIMEOUT_S` is refused with `MemoryFullError`. So is, at once, a large step of a
   running request that does not fit (`claim`).

Not thread-safe: call it on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from enum import Enum
from operator import call
from typing import Final, NamedTuple, Protocol

from elanus.base.errors import Action, ElanusError
from elanus.base.limits import MIB

RECLAIM_SHARE: Final = 0.7
BACKGROUND_SHARE: Final = 0.8
REQUEST_SHARE: Final = 0.9
ONE_REQUEST_SHARE: Final = 0.5
BUFFER_SHARE: Final = 1 / 32
SMALL_REQUEST_BYTES: Final = MIB
"""A request up to this size never waits, so that small reads continue on a full server."""
QUEUE_TIMEOUT_S: Final = 10.0
QUEUED_REQUESTS_MAX: Final = 256
MEASURE_INTERVAL_S: Final = 0.05
AMPLE_BYTES: Final = 256 * MIB
"""More than writes add within `MEASURE_INTERVAL_S`."""


class MemoryFullError(ElanusError):
    """9: the memory budget is used up. Nothing was done, and the request may be sent again; SDKs leave that to the
    application. The message begins as Milvus's does."""

    code = 9
    action = Action.RETRY

    def __init__(self, detail: str) -> None:
        message = "quota exceeded[reason=memory quota exceeded, please allocate more resources]"
        super().__init__(f"{message}: {detail}" if detail else message)


class Consumer(Enum):
    """What memory is used for. Memory is reclaimed in this order."""

    CACHES = "caches"
    GROWING = "growing rows"
    INDEXES = "indexes"
    BUILDS = "index builds and compactions"
    IMPORTS = "imports"
    REPLAY = "WAL replay"
    REQUESTS = "requests"


class _Clock(Protocol):
    """The part of the runtime's clock that the budget uses. The runtime imports this module."""

    def monotonic_s(self) -> float: ...

    async def sleep(self, seconds: float) -> None: ...


class _Holder(NamedTuple):
    size: Callable[[], int]
    reclaim: Callable[[int], int] | None


class MemoryBudget:
    """A memory limit and the accounts of its consumers. Without arguments it is unlimited: nothing waits or is refused.

    `measure` returns the anonymous memory of the server's processes. Without it only the accounts count, which keeps a
    simulation deterministic. `measure_page_cache` returns what is left for mapped files, which no budget limits.
    """

    def __init__(
        self,
        limit_bytes: int = 0,
        clock: _Clock | None = None,
        measure: Callable[[], int] | None = None,
        measure_page_cache: Callable[[], int] | None = None,
    ) -> None:
        self.measure_page_cache = measure_page_cache
        self.limit_bytes = limit_bytes
        self._clock = clock
        self._measure = measure
        self._measured_s = float("-inf")
        self._measured_bytes = 0
        self.unexplained_bytes = 0
        """Memory that no consumer accounted for at the last measurement."""
        self._accounts: dict[Consumer, list[_Holder]] = {consumer: [] for consumer in Consumer}
        self._sizes: list[Callable[[], int]] = []
        self._reserved = dict.fromkeys(Consumer, 0)
        self._reads = AdmissionQueue(self)

    # --- accounts ---------------------------------------------------------------------------------------------------
    def track(self, consumer: Consumer, size: Callable[[], int], reclaim: Callable[[int], int] | None = None) -> None:
        """Register a holder for the life of the process. `size` must take constant time. `reclaim(n)` starts to free
        about n bytes and returns how many it has freed or soon will."""
        self._accounts[consumer].append(_Holder(size, reclaim))
        self._sizes.append(size)

    @contextmanager
    def charge(self, consumer: Consumer, size_bytes: int) -> Iterator[None]:
        """Account for memory during the block, whether or not it fits."""
        self._reserved[consumer] += size_bytes
        try:
            yield
        finally:
            self._reserved[consumer] -= size_bytes

    def held_bytes(self, consumer: Consumer) -> int:
        """Return what one consumer holds or has reserved."""
        return self._reserved[consumer] + sum(holder.size() for holder in self._accounts[consumer])

    def used_bytes(self) -> int:
        """Return the memory in use, including what is reserved and not yet allocated."""
        tracked = sum(map(call, self._sizes))
        reserved = sum(self._reserved.values())
        if self._measure is not None and (now_s := self.clock.monotonic_s()) >= self._measured_s + MEASURE_INTERVAL_S:
            # Growth is attributed to the reservations as far as they go, so that it is not counted twice.
            untracked = self._measure() - tracked
            self.unexplained_bytes = max(min(self.unexplained_bytes, untracked), untracked - reserved, 0)
            self._measured_s, self._measured_bytes = now_s, self.unexplained_bytes + tracked + reserved
        return self.unexplained_bytes + tracked + reserved

    def consumers(self) -> dict[str, int]:
        """Return the memory in use by the name of its consumer, and as `other` what none accounts for."""
        used_bytes = self.used_bytes()
        held = {consumer.value: self.held_bytes(consumer) for consumer in Consumer}
        return {**held, "other": used_bytes - sum(held.values())}

    def used_share(self) -> float:
        """Return the memory in use as a share of the limit; 0 without a limit."""
        return self.used_bytes() / self.limit_bytes if self.limit_bytes else 0.0

    def recent_share(self) -> float:
        """Like `used_share`, but as of the last measurement if that is recent and left ample room. Much cheaper."""
        is_ample = self._measured_bytes + AMPLE_BYTES <= RECLAIM_SHARE * self.limit_bytes
        if is_ample and self._clock is not None and self._clock.monotonic_s() < self._measured_s + MEASURE_INTERVAL_S:
            return self._measured_bytes / self.limit_bytes
        return self.used_share()

    def buffer_bytes(self, needed_bytes: int) -> int:
        """Return the size for an optional buffer that is not accounted: `needed_bytes`, or less on a small budget."""
        return min(needed_bytes, int(BUFFER_SHARE * self.limit_bytes) or needed_bytes)

    # --- pressure ---------------------------------------------------------------------------------------------------
    def start_reclaim(self, needed_bytes: int = 0) -> None:
        """Start to reclaim memory if usage, with `needed_bytes` more, is above `RECLAIM_SHARE`."""
        if not self.limit_bytes:
            return
        excess = self.used_bytes() + needed_bytes - int(RECLAIM_SHARE * self.limit_bytes)
        for accounts in self._accounts.values():
            for holder in accounts:
                if excess > 0 and holder.reclaim is not None:
                    excess -= holder.reclaim(excess)

    def free_space(self, size_bytes: int, share: float) -> bool:
        """Reclaim memory if needed, and return whether `size_bytes` more fit now within `share` of the limit."""
        self.start_reclaim(size_bytes)
        return not self.limit_bytes or self.used_bytes() + size_bytes <= share * self.limit_bytes

    @property
    def request_bytes_max(self) -> int:
        """The largest working set of one request. A larger one must run in chunks or be refused at once."""
        return int(ONE_REQUEST_SHARE * self.limit_bytes) or 1 << 62

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Hold the working set of a request during the block, after waiting for room. Reserve once per request: a
        nested reservation can wait for its own parent. Raises MemoryFullError if there is no room in time."""
        if size_bytes > SMALL_REQUEST_BYTES:
            await self.wait_for_room(size_bytes)
        with self.charge(Consumer.REQUESTS, size_bytes):
            yield

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait in the queue of reads until this much fits. Raises MemoryFullError if it does not in time."""
        await self._reads.wait_until(lambda: self.free_space(size_bytes, REQUEST_SHARE), size_bytes)

    @property
    def step_bytes_max(self) -> int:
        """The largest `claim` that is never refused. Work that can run in chunks makes them this large."""
        return int(BUFFER_SHARE * self.limit_bytes) or 1 << 62

    def claim(self, size_bytes: int) -> AbstractContextManager[None]:
        """Hold memory whose size a request learns while it runs. It never waits, so it may be nested in a reservation.

        Raises MemoryFullError if it exceeds `step_bytes_max`, and there is no room now.
        """
        if size_bytes > self.step_bytes_max and not self.free_space(size_bytes, REQUEST_SHARE):
            raise self.refusal(size_bytes)
        return self.charge(Consumer.REQUESTS, size_bytes)

    def refusal(self, size_bytes: int = 0) -> MemoryFullError:
        """Return the error for a request that does not fit. It names the consumers, largest first."""
        held = self.consumers()
        used = sum(held.values())
        largest = sorted(held.items(), key=lambda item: -item[1])
        shares = ", ".join(f"{name} {size / MIB:.0f} MiB" for name, size in largest if size > 0)
        needs = f" and the request needs {size_bytes // MIB} MiB" if size_bytes >= MIB else ""
        return MemoryFullError(
            f"{used // MIB} of {self.limit_bytes // MIB} MiB are in use ({shares}){needs}; "
            "retry later, send smaller requests, release collections, or raise memory.limit (--memory)"
        )

    @property
    def clock(self) -> _Clock:
        """The clock of a budget that has a limit."""
        assert self._clock is not None, "a budget with a limit needs a clock"
        return self._clock


class AdmissionQueue:
    """Requests that wait for memory, first come first served."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._head = asyncio.Lock()
        self._length = 0

    async def wait_until(self, has_capacity: Callable[[], bool], size_bytes: int = 0) -> None:
        """Wait until `has_capacity()`. Raises MemoryFullError after `QUEUE_TIMEOUT_S`, or if the queue is full."""
        if not self._length and has_capacity():
            return
        if self._length >= QUEUED_REQUESTS_MAX:
            raise self._budget.refusal(size_bytes)
        clock = self._budget.clock
        deadline_s = clock.monotonic_s() + QUEUE_TIMEOUT_S
        self._length += 1
        try:
            async with self._head:
                while not has_capacity():
                    if clock.monotonic_s() >= deadline_s:
                        raise self._budget.refusal(size_bytes)
                    await clock.sleep(MEASURE_INTERVAL_S)
        finally:
            self._length -= 1


NO_BUDGET: Final = MemoryBudget()
"""The default of callers that pass none."""
