"""The queue in front of a process's event loop and serving threads, in which clients' calls wait under load.

The loop runs everything that is ready before it reads a socket or looks at a timer. Without a queue it would run every
request that it has read, in order, whether or not its client still waits. Rules:

1. The first call of a loop iteration starts at once if nothing waits. So do the writes that follow it within `TURN_S`,
   or the first would get a WAL append of its own. Any other call waits, where a cancellation reaches it.
2. Each iteration has one *turn*, which starts calls for an estimated `TURN_S`, in the order of `fair_queue`. A turn
   only starts them: a call that then waits for something holds up no other.
3. A read that has waited for most of its remaining time is refused. So those that start still have time to finish.
4. For `NEWEST_FIRST_S` after a refusal, that flow's newest reads start first. Some must be refused anyway, and the
   others then keep their time for the nodes that they pass next. Calls without a deadline keep their order.
5. When the serving threads are busy, calls wait for them by the same rules. Once a part of a call has had a thread, its
   other parts may be waiting behind that one, so they count as no overload and are refused only past the deadline.

Work without a `Ticket`, such as the calls that keep a cluster together, does not pass through here.
"""

from __future__ import annotations

import asyncio
import types
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator
from dataclasses import dataclass
from math import inf
from typing import Any, Final, Protocol, TypeVar, cast

from elanus.base.call_ticket import CURRENT_TICKET, ConnectionKey, Ticket, current_ticket
from elanus.base.errors import OverloadedError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.fair_queue import COST_MIN_S, FairQueue, Flow
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import stage

T = TypeVar("T")
Now = Callable[[], float]
Charge = tuple[Flow[Any], float]
"""A call's flow, and the estimate that it was charged."""

TURN_S: Final = 0.003
WAITING_SHARE_MAX: Final = 0.6
"""The part of its remaining time that a read may spend in one queue."""
NEWEST_FIRST_S: Final = 1.0
NEWEST_COMPARED_MAX: Final = 64
"""Of so many newest reads, the one with the latest deadline starts: a retry has little time left."""
PATIENCE_RATIO_MAX: Final = 4
"""Newer reads overtake one for at most this many times as long as the last refused read, maybe a retry, could wait."""
QUEUED_BYTES_MAX: Final = 256 * MIB
"""The connections with waiting requests share this, or less on a small memory budget."""
LONG_WAIT_S: Final = 1.0
OVERLOAD_GAP_S: Final = 30.0
"""An overload is over once no call was refused or has waited long for this time."""

_WAIT_SECONDS: Final = METRICS.histogram(
    "elanus_queue_wait_seconds", "Time in the queue of the calls that could not start at once.", ("queue",)
)
_REFUSALS: Final = METRICS.counter(
    "elanus_queue_refusals_total", "Reads that were refused after they had waited for most of their time.", ("queue",)
)


class Waiter(Protocol):
    """The part of a future through which a lane starts a call."""

    def done(self) -> bool:
        """Return whether the call was cancelled."""
        ...

    def set_result(self, charge: Charge | None, /) -> None:
        """Start the call, or refuse it if there is no charge."""
        ...


_Entry = tuple[Ticket, Waiter, float]
"""A call, and the time since which it waits."""


@dataclass(slots=True)
class Overload:
    """The calls that were refused or have waited for `LONG_WAIT_S`, between two times on the monotonic clock."""

    since_s: float
    until_s: float
    refused_count: int = 0
    delayed_count: int = 0


class Lane:
    """The calls that wait for one resource, the `loop` or the `threads`."""

    def __init__(self, name: str, now_s: Now) -> None:
        self.waiters: FairQueue[_Entry] = FairQueue()
        self.now_s = now_s
        self._wait_seconds = _WAIT_SECONDS.of(name)
        self._refusals = _REFUSALS.of(name)
        self._overload: Overload | None = None

    def add(self, ticket: Ticket, waiter: Waiter) -> None:
        """Enqueue a call, whose waiter `start_next` settles."""
        self.waiters.push(ticket.account, ticket.connection, (ticket, waiter, self.now_s()))

    def start_next(self) -> tuple[Ticket | None, float]:
        """Take the next call. Return its ticket, or None if it was cancelled or is refused, and its estimated cost."""
        (ticket, waiter, since_s), flow, estimate_s = self.waiters.pop(self._choose_next)
        now_s = self.now_s()
        waited_s = now_s - since_s
        is_cancelled = waiter.done()
        if not (ticket.has_had_thread or ticket.is_refused):
            ticket.is_refused = waited_s > _patience_s(ticket, since_s)
            if ticket.is_refused:
                flow.refused_s, flow.patience_s = now_s, _patience_s(ticket, since_s)
            if ticket.is_refused or waited_s >= LONG_WAIT_S:
                self._note_overload(now_s, is_refused=ticket.is_refused)
            if not is_cancelled:
                ticket.waited_s += waited_s
                self._wait_seconds.observe(waited_s)
                self._refusals.inc(int(ticket.is_refused))
        if is_cancelled or ticket.is_refused or now_s > ticket.deadline_s:
            flow.settle(estimate_s, None)
            if not is_cancelled:
                waiter.set_result(None)
            return None, COST_MIN_S
        waiter.set_result((flow, estimate_s))
        return ticket, estimate_s

    def _choose_next(self, flow: Flow[_Entry]) -> int:
        """Return the position of the flow's call that starts or is refused next (rule 4)."""
        now_s, waiting = self.now_s(), flow.waiting
        if now_s - flow.refused_s > NEWEST_FIRST_S:
            return 0
        oldest, _, since_s = waiting[0]
        if oldest.deadline_s == inf or oldest.has_had_thread:
            return 0
        if now_s - since_s > min(PATIENCE_RATIO_MAX * flow.patience_s, _patience_s(oldest, since_s)):
            return 0  # A read with a long timeout must not hold up the calls behind it.
        chosen, latest_s = 0, -inf
        for position in range(max(0, len(waiting) - NEWEST_COMPARED_MAX), len(waiting)):
            ticket, _, _ = waiting[position]
            if latest_s < ticket.deadline_s < inf:
                chosen, latest_s = position, ticket.deadline_s
        return chosen

    def find_overload(self) -> Overload | None:
        """Return the current overload, if there is one."""
        overload = self._overload
        return overload if overload is not None and self.now_s() - overload.until_s <= OVERLOAD_GAP_S else None

    def _note_overload(self, now_s: float, *, is_refused: bool) -> None:
        overload = self._overload
        if overload is None or now_s - overload.until_s > OVERLOAD_GAP_S:
            overload = self._overload = Overload(now_s, now_s)
            self.waiters.reset_usage()
        overload.until_s = now_s
        if is_refused:
            overload.refused_count += 1
        else:
            overload.delayed_count += 1


def _patience_s(ticket: Ticket, since_s: float) -> float:
    """Return how long a call that has waited since that time may wait."""
    return WAITING_SHARE_MAX * (ticket.deadline_s - since_s)


def describe_refusal(waited_s: float) -> OverloadedError:
    """Return the error for a read that has waited too long."""
    return OverloadedError(
        f"the server is overloaded: the call waited {1000 * waited_s:.0f} ms in its queue, most of its timeout, "
        "and was not run; send fewer calls, or add capacity"
    )


@types.coroutine
def measure_steps(work: Coroutine[Any, Any, T], ticket: Ticket, now_s: Now) -> Generator[Any, Any, T]:
    """Await `work`, and add the time of its steps on the event loop to the ticket."""
    resume: Callable[[Any], Any] = work.send
    value: Any = None
    while True:
        started_s = now_s()
        try:
            awaited = resume(value)
        except StopIteration as stop:
            return cast("T", stop.value)
        finally:
            value = None  # An error that was thrown in would be in a reference cycle with this frame.
            ticket.used_s += now_s() - started_s
        try:
            resume, value = work.send, (yield awaited)
        except BaseException as error:  # A cancellation, or the end of the caller: `work` gets it.
            resume, value = work.throw, error


class CallQueue:
    """The queue of one process."""

    def __init__(self, now_s: Now) -> None:
        self._now_s = now_s
        self._bytes_max = QUEUED_BYTES_MAX
        self.loop_lane = Lane("loop", now_s)
        self.thread_lane = Lane("threads", now_s)
        self._turn_loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which a turn is scheduled."""
        self._writes_start_until_s = -inf
        self._queued_bytes = 0
        self._bytes_by_connection = Counter[ConnectionKey]()

    def join_budget(self, memory: MemoryBudget) -> None:
        """Count the waiting requests toward the process's memory budget."""
        self._bytes_max = memory.buffer_bytes(QUEUED_BYTES_MAX)
        memory.track(Consumer.REQUESTS, lambda: self._queued_bytes)

    def run(self, ticket: Ticket, start: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> Awaitable[T]:
        """Run `start(*arguments)` for the ticket, now or in its turn. Raises OverloadedError if it is refused.

        The caller must await the result at once, and set `ticket.has_ended` afterwards.
        """
        CURRENT_TICKET.set(ticket)
        loop = asyncio.get_running_loop()
        if self._turn_loop is not loop:
            self._turn_loop, self._writes_start_until_s = loop, self._now_s() + TURN_S
            loop.call_soon(self._take_turn, loop)
        elif not ticket.is_write or self._now_s() >= self._writes_start_until_s:
            return self._run_in_turn(ticket, start, arguments)
        return start(*arguments)

    def is_over_share(self, connection: ConnectionKey) -> bool:
        """Return whether the connection's waiting requests hold more than its share of the queue's memory."""
        share_bytes = self._bytes_max // max(1, len(self._bytes_by_connection))
        return self._bytes_by_connection[connection] > share_bytes

    def is_busy(self) -> bool:
        """Return whether a new call would have to wait."""
        return self._turn_loop is not None and self._turn_loop is asyncio.get_running_loop()

    def add(self, ticket: Ticket, waiter: Waiter) -> None:
        """Enqueue a call while the queue `is_busy`. The caller must call `release` when the wait ends in any way."""
        self._count_bytes(ticket.connection, ticket.size_bytes)
        self.loop_lane.add(ticket, waiter)

    def release(self, ticket: Ticket) -> None:
        """Stop counting the memory of a call that no longer waits."""
        self._count_bytes(ticket.connection, -ticket.size_bytes)

    async def run_charged(
        self, ticket: Ticket, charge: Charge, start: Callable[..., Coroutine[Any, Any, T]], *arguments: Any
    ) -> T:
        """Like `run`, for a call whose turn has come."""
        CURRENT_TICKET.set(ticket)
        flow, estimate_s = charge
        try:
            return await measure_steps(start(*arguments), ticket, self._now_s)
        finally:
            flow.settle(estimate_s, ticket.used_s)

    async def _run_in_turn(
        self, ticket: Ticket, start: Callable[..., Coroutine[Any, Any, T]], arguments: tuple[Any, ...]
    ) -> T:
        started: asyncio.Future[Charge | None] = asyncio.get_running_loop().create_future()
        self.add(ticket, started)
        try:
            charge = await started
        finally:
            self.release(ticket)
        if charge is None:
            raise describe_refusal(ticket.waited_s)
        return await self.run_charged(ticket, charge, start, *arguments)

    def _count_bytes(self, connection: ConnectionKey, size_bytes: int) -> None:
        self._queued_bytes += size_bytes
        if total_bytes := self._bytes_by_connection.pop(connection, 0) + size_bytes:
            self._bytes_by_connection[connection] = total_bytes

    def _take_turn(self, loop: asyncio.AbstractEventLoop) -> None:
        lane, self._writes_start_until_s = self.loop_lane, -inf
        if not lane.waiters.length:
            self._turn_loop = None
            return
        left_s, tickets = TURN_S, []
        try:
            while left_s > 0 and lane.waiters.length:
                ticket, cost_s = lane.start_next()
                left_s -= cost_s
                if ticket is not None:
                    tickets.append(ticket)
        finally:  # A waiter's exception must not stop the queue.
            loop.call_soon(self._take_turn, loop)
        if len(tickets) > 1:
            counts = Counter(ticket.account for ticket in tickets)
            for ticket in tickets:
                ticket.has_company = counts[ticket.account] > 1


class ThreadQueue:
    """Passes clients' work to a thread pool, which would take it in the order of its arrival (rule 5)."""

    def __init__(self, lane: Lane, run: Callable[..., Awaitable[Any]], at_once: int) -> None:
        """`at_once` is a little more than the pool's threads, so that none of them waits for the event loop."""
        self._lane = lane
        self._now_s = lane.now_s
        self._run = run
        self._free_count = at_once

    async def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Implement `Compute.run`. Raises OverloadedError if the current call is refused."""
        ticket = current_ticket()
        if ticket is None:
            return cast("T", await self._run(function, *arguments))
        charge = None
        if self._free_count:
            self._free_count -= 1
            ticket.has_had_thread = True
        else:
            charge = await self._wait(ticket)
        seconds: list[float] = []
        try:
            return cast("T", await self._run(self._measure, seconds, function, arguments))
        finally:
            ticket.used_s += sum(seconds)
            if charge is not None:
                charge[0].settle(charge[1], sum(seconds) or charge[1])
            self._pass_on()

    def _measure(self, seconds: list[float], function: Callable[..., T], arguments: tuple[Any, ...]) -> T:
        started_s = self._now_s()
        try:
            return function(*arguments)
        finally:
            seconds.append(self._now_s() - started_s)

    async def _wait(self, ticket: Ticket) -> Charge:
        started: asyncio.Future[Charge | None] = asyncio.get_running_loop().create_future()
        self._lane.add(ticket, started)
        try:
            with stage("queue"):
                charge = await started
        except asyncio.CancelledError:
            if not started.cancelled() and started.result() is not None:  # It had just been given a place.
                self._pass_on()
            raise
        if charge is None:
            raise describe_refusal(ticket.waited_s)
        return charge

    def _pass_on(self) -> None:
        """Give a place to the next call that still wants one."""
        while self._lane.waiters.length:
            ticket, _ = self._lane.start_next()
            if ticket is not None:
                ticket.has_had_thread = True
                return
        self._free_count += 1
