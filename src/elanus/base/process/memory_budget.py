"""The memory budget of a server or role: one place that knows the limit, who holds memory, and how to get some back.

Long-lived holders register with `track`; short-lived work takes a reservation. What neither explains (the interpreter,
libraries, fragmentation, the server's other processes) is found by measuring, so an estimate that is too low cannot
hide memory. As usage rises, the server acts in this order:

1. Above `RECLAIM_SHARE`, caches are evicted, then the largest growing segments are flushed (`start_reclaim`).
2. Background tasks wait until they fit below `BACKGROUND_SHARE` (`nodes/data/memory.py`).
3. Reads queue until they fit below `REQUEST_SHARE` (`prepare`, `reserve`). A write queues before it is decoded
   (`prepare_write`), or else in `nodes/streaming/backpressure.py`.
4. A request that has waited for `QUEUE_TIMEOUT_S` is refused with `MemoryFullError`. So is, at once, a large step of a
   running request that does not fit (`claim`).

Requests that waited for each other's memory would all be refused. So `AdmissionQueue` enforces these rules:

- A request that must wait first gives up the claims of its preparation, which is done. What it still has of that memory
  is measured. It keeps its place ahead of the requests that came later.
- A request with any other claim, or with a reservation, may not wait at all.
- What the waiting requests cannot give up, such as their bodies, does not keep the first of them from running alone,
  as long as the limit itself holds.

Not thread-safe: call it on the event loop.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from itertools import count
from operator import attrgetter, call
from typing import Final, NamedTuple, Protocol

from elanus.base.call_ticket import current_ticket
from elanus.base.errors import Action, ElanusError, check
from elanus.base.limits import MIB

RECLAIM_SHARE: Final = 0.7
BACKGROUND_SHARE: Final = 0.8
REQUEST_SHARE: Final = 0.9
ONE_REQUEST_SHARE: Final = 0.5
BUFFER_SHARE: Final = 1 / 32
BODIES_SHARE: Final = 1 / 8
"""Of the bodies that wait to be decoded. Up to as much again may have arrived of those that are paused."""
OVERESTIMATE_MAX: Final = 2
"""The estimate of a decoded write is at most this many times what it takes."""
SMALL_REQUEST_BYTES: Final = MIB
"""A request up to this size never waits, so that small reads continue on a full server."""
QUEUE_TIMEOUT_S: Final = 10.0
QUEUED_REQUESTS_MAX: Final = 256
MEASURE_INTERVAL_S: Final = 0.05
IDLE_WINDOW_S: Final = 10.0
"""Unexplained memory counts as the idle process's once it has been in use for this long."""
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


class Purpose(Enum):
    """What a request claims memory for."""

    PREPARATION = auto()
    """A step before a read's reservation, such as decoding, or parsing a filter."""
    EDIT = auto()
    """Decoding a delete or an update. Each of its writes is admitted later, since they may be many."""
    ROWS = auto()
    """Decoding and writing the rows of an insert or upsert, which waits no further."""
    WORK = auto()
    """A reservation, or a step within one."""


_WRITES: Final = (Purpose.EDIT, Purpose.ROWS)
_CLAIMS: Final[ContextVar[tuple[Claim, ...]]] = ContextVar("claims", default=())
"""Those of the current request, in its task and in the tasks that it starts. Some may have ended."""


class Claim:
    """The memory that a request holds during a `with` block. `arrival` is its request's place in the queues."""

    __slots__ = ("_charged_bytes", "arrival", "budget", "is_open", "purpose", "size_bytes")

    def __init__(self, budget: MemoryBudget, size_bytes: int, purpose: Purpose, arrival: int = 0) -> None:
        self.budget = budget
        self.size_bytes = size_bytes
        self.purpose = purpose
        self.arrival = arrival
        self.is_open = False
        self._charged_bytes = 0

    def __enter__(self) -> None:
        self.is_open = True
        self._set_charge(self.size_bytes)
        _CLAIMS.set((*(claim for claim in _CLAIMS.get() if claim.is_open), self))

    def __exit__(self, *_: object) -> None:
        self.is_open = False
        self._set_charge(0)

    def give_up(self) -> None:
        """End the charge early, and leave it to a measurement to find what the request still has."""
        self.budget._measure_again(self._charged_bytes)
        self._set_charge(0)

    def _set_charge(self, size_bytes: int) -> None:
        growth_bytes, self._charged_bytes = size_bytes - self._charged_bytes, size_bytes
        self.budget._reserved[Consumer.REQUESTS] += growth_bytes
        if self.purpose in _WRITES:
            self.budget._written_bytes += growth_bytes


class MemoryBudget:
    """A memory limit and the accounts of its consumers. Without arguments it is unlimited: nothing waits or is refused.

    `measure` returns the anonymous memory of the server's processes. Without it only the accounts count, which keeps a
    simulation deterministic. `measure_page_cache` returns what is left for mapped files, which no budget limits.
    Writes wait above `write_share` of the limit; with 1, never.
    """

    def __init__(
        self,
        limit_bytes: int = 0,
        clock: _Clock | None = None,
        measure: Callable[[], int] | None = None,
        measure_page_cache: Callable[[], int] | None = None,
        write_share: float = 1.0,
    ) -> None:
        self.measure_page_cache = measure_page_cache
        self._write_share = write_share
        self.limit_bytes = limit_bytes
        self._clock = clock
        self._measure = measure
        self._measured_s = float("-inf")
        self._measured_bytes = 0
        self.unexplained_bytes = 0
        """Memory that no consumer accounted for at the last measurement."""
        self._lows: deque[tuple[float, int]] = deque()
        """Each measurement of it within `IDLE_WINDOW_S` that is below all later ones, as (time, bytes)."""
        self._accounts: dict[Consumer, list[_Holder]] = {consumer: [] for consumer in Consumer}
        self._sizes: list[Callable[[], int]] = []
        self._reserved = dict.fromkeys(Consumer, 0)
        self._written_bytes = 0
        """The part of the requests' claims that is for writes."""
        self._body_bytes = 0
        self._write_stalls: list[Callable[[], bool]] = []
        self._arrivals = count()
        self._reads = AdmissionQueue(self)
        self._writes = AdmissionQueue(self)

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
            self._record_low(now_s)
        return self.unexplained_bytes + tracked + reserved

    def idle_bytes(self) -> int:
        """Return the memory of the process itself, which no wait frees: the least that was unexplained recently."""
        self.used_bytes()
        return self._lows[0][1] if self._lows else 0

    def _record_low(self, now_s: float) -> None:
        lows = self._lows
        while lows and lows[-1][1] >= self.unexplained_bytes:
            lows.pop()
        lows.append((now_s, self.unexplained_bytes))
        while lows[0][0] < now_s - IDLE_WINDOW_S:
            lows.popleft()

    def _measure_again(self, uncharged_bytes: int) -> None:
        """Count memory that has lost its charge as unexplained, as far as the next measurement confirms it."""
        if self._measure is not None and uncharged_bytes:
            self.unexplained_bytes += uncharged_bytes
            self._measured_s = float("-inf")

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

    # --- requests ---------------------------------------------------------------------------------------------------
    @property
    def request_bytes_max(self) -> int:
        """The largest working set of one request. A larger one must run in chunks or be refused at once."""
        return int(ONE_REQUEST_SHARE * self.limit_bytes) or 1 << 62

    @property
    def step_bytes_max(self) -> int:
        """The largest claim that neither waits nor is refused. Work that can run in chunks makes them this large."""
        return int(BUFFER_SHARE * self.limit_bytes) or 1 << 62

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[None]:
        """Hold the working set of a request during the block, after waiting for room. Raises as `wait_until` does."""
        if size_bytes > SMALL_REQUEST_BYTES:
            await self._wait_as_read(size_bytes)
        with Claim(self, size_bytes, Purpose.WORK):
            yield

    async def prepare(self, size_bytes: int, body_bytes: int = 0) -> Claim:
        """Wait for room for a step before a read's reservation, and return its claim, which must be entered at once.

        `body_bytes` is the size of a request that is not decoded yet. Raises as `wait_until` does.
        """
        arrival = self._find_arrival()
        if size_bytes > self.step_bytes_max:
            await self._wait_as_read(size_bytes, body_bytes)
        return Claim(self, size_bytes, Purpose.PREPARATION, arrival)

    def claim(self, size_bytes: int) -> Claim:
        """Hold memory whose size a request learns while it runs. It never waits, so it may be nested in a reservation.

        Raises MemoryFullError if it exceeds `step_bytes_max`, and there is no room now.
        """
        if size_bytes > self.step_bytes_max and not self.free_space(size_bytes, REQUEST_SHARE):
            raise self.refusal(size_bytes)
        return Claim(self, size_bytes, Purpose.WORK)

    async def _wait_as_read(self, size_bytes: int, body_bytes: int = 0) -> None:
        def has_room(behind_bytes: int) -> bool:
            is_alone = self._reserved[Consumer.REQUESTS] <= self.step_bytes_max
            waiting_bytes = behind_bytes + self._writes.held_bytes if is_alone else 0
            return self.free_space(size_bytes, self._widen(REQUEST_SHARE, waiting_bytes))

        ticket = current_ticket()
        await self._reads.wait_until(has_room, size_bytes, body_bytes or (0 if ticket is None else ticket.size_bytes))

    def _widen(self, share: float, waiting_bytes: int) -> float:
        """Return a share of the limit, plus what other waiting requests hold, up to the whole limit."""
        return min(1.0, share + waiting_bytes / self.limit_bytes) if self.limit_bytes else share

    def _list_claims(self) -> list[Claim]:
        """Return the current request's claims, oldest first."""
        return [claim for claim in _CLAIMS.get() if claim.is_open and claim.budget is self]

    def _find_arrival(self) -> int:
        claims = self._list_claims()
        return claims[0].arrival if claims else next(self._arrivals)

    # --- writes -----------------------------------------------------------------------------------------------------
    @property
    def write_bytes_max(self) -> int:
        """The largest estimate of a write that may ever fit."""
        return (self._write_share < 1 and int(OVERESTIMATE_MAX * self._write_share * self.limit_bytes)) or 1 << 62

    def stall_writes_while(self, is_stalled: Callable[[], bool]) -> None:
        """Register a further reason for `prepare_write` to wait, for the life of the process."""
        self._write_stalls.append(is_stalled)

    async def prepare_write(self, size_bytes: int, purpose: Purpose, body_bytes: int, waited_s: float) -> Claim:
        """Like `prepare`, for a write that has waited for `waited_s` already.

        Beside other large writes it must fit below `BACKGROUND_SHARE`, so that their claims throttle no write. Alone,
        or at the end of its wait, it is held back only if it is sure to exceed `write_share`.
        """
        deadline_s = self.clock.monotonic_s() + QUEUE_TIMEOUT_S - waited_s

        def has_room(behind_bytes: int) -> bool:
            if any(map(call, self._write_stalls)):
                return False
            if self._write_share >= 1:
                return True
            if self._written_bytes > self.step_bytes_max and self.clock.monotonic_s() < deadline_s:
                return self.free_space(size_bytes, min(BACKGROUND_SHARE, self._write_share))
            share = self._widen(self._write_share, behind_bytes + self._reads.held_bytes)
            return self.free_space(size_bytes // OVERESTIMATE_MAX, share)

        arrival = self._find_arrival()
        await self._writes.wait_until(has_room, size_bytes, body_bytes, waited_s)
        return Claim(self, size_bytes, purpose, arrival)

    def has_admitted_rows(self) -> bool:
        """Return whether the current request's rows have passed `prepare_write`."""
        return bool(self._written_bytes) and any(claim.purpose is Purpose.ROWS for claim in self._list_claims())

    # --- bodies -----------------------------------------------------------------------------------------------------
    @contextmanager
    def count_body(self, size_bytes: int) -> Iterator[None]:
        """Count a request's body toward `may_receive` while it waits to be decoded."""
        self._body_bytes += size_bytes
        try:
            yield
        finally:
            self._body_bytes -= size_bytes

    def may_receive(self, earlier_bytes: int) -> bool:
        """Return whether more of a large body may be read, while incomplete ones that began earlier have this size."""
        is_few = earlier_bytes + self._body_bytes <= BODIES_SHARE * self.limit_bytes
        return is_few or self.used_share() <= 1 - ONE_REQUEST_SHARE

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


class _Waiter(NamedTuple):
    arrival: int
    held_bytes: int
    is_first: asyncio.Event


class AdmissionQueue:
    """Requests that wait for memory, in the order of their arrival at the budget."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._waiters: list[_Waiter] = []
        self.held_bytes = 0
        """About what the waiting requests still hold."""

    async def wait_until(
        self, has_room: Callable[[int], bool], size_bytes: int = 0, held_bytes: int = 0, waited_s: float = 0.0
    ) -> None:
        """Wait until the request is first and `has_room`, which is given what the requests behind it hold.

        The request needs `size_bytes`, and has `held_bytes` apart from its claims. Raises MemoryFullError after
        `QUEUE_TIMEOUT_S` in all, or if the queue is full. Raises InvariantError, even if there is room, if the request
        has a claim that it could not give up.
        """
        budget = self._budget
        claims = budget._list_claims() if _CLAIMS.get() else ()
        for claim in claims:
            check(claim.purpose is not Purpose.WORK, "a request may wait for memory while it has a reservation")
        if not self._waiters and has_room(0):
            return
        if len(self._waiters) >= QUEUED_REQUESTS_MAX:
            raise budget.refusal(size_bytes)
        for claim in claims:
            claim.give_up()
            held_bytes += claim.size_bytes
        deadline_s = budget.clock.monotonic_s() + QUEUE_TIMEOUT_S - waited_s
        with self._enqueue(_Waiter(budget._find_arrival(), held_bytes, asyncio.Event())) as waiter:
            while True:
                if self._waiters[0] is not waiter:
                    waiter.is_first.clear()
                    await waiter.is_first.wait()
                elif has_room(self.held_bytes - held_bytes):
                    return
                elif budget.clock.monotonic_s() >= deadline_s:
                    raise budget.refusal(size_bytes)
                else:
                    await budget.clock.sleep(MEASURE_INTERVAL_S)

    @contextmanager
    def _enqueue(self, waiter: _Waiter) -> Iterator[_Waiter]:
        insort(self._waiters, waiter, key=attrgetter("arrival"))
        self.held_bytes += waiter.held_bytes
        try:
            yield waiter
        finally:
            self._waiters.remove(waiter)
            self.held_bytes -= waiter.held_bytes
            if self._waiters:
                self._waiters[0].is_first.set()


NO_BUDGET: Final = MemoryBudget()
"""The default of callers that pass none."""
