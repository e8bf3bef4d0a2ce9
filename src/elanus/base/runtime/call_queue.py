"""The queue in front of a process's event loop and serving threads, in which clients' calls wait under load.

The loop runs everything that is ready before it reads a socket or looks at a timer. Without a queue it would run every
request that it has read, in order, whether or not its client still waits. Rules:

1. The first call of a loop iteration starts at once if nothing waits. So do the writes that follow it within `TURN_S`,
   or the first would get a WAL append of its own. Any other call waits, where a cancellation reaches it. For
   `CROWD_S` after a crowded turn, so does the first read, for one iteration.
2. A *turn* starts calls for an estimated `TURN_S`, in the order of `fair_queue`. A read that merged searches share does
   not count, or costlier searches would be merged less and so cost still more. A turn only starts the calls: one that
   then waits for something holds up no other. The next follows in the next iteration, or after `TURN_ITERATIONS`.
3. A read that has waited for most of its remaining time is *late*. It is refused if a call waits that will not be late
   even at this read's deadline: calls keep coming, and those that start need time to finish. Otherwise it is part of a
   burst, and runs unless it has expired. It never costs its flow's other calls their place in the round.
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
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import Any, Final, Protocol, cast

from elanus.base.call_ticket import CURRENT_TICKET, ConnectionKey, Ticket, current_ticket
from elanus.base.errors import OverloadedError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.fair_queue import COST_MIN_S, FairQueue, Flow
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import stage

Now = Callable[[], float]
Charge = tuple[Flow[Any], float]
"""A call's flow, and its estimated cost."""

TURN_S: Final = 0.003
"""A longer turn merges more searches, but other accounts and writes wait for its end."""
PROBE_TURNS: Final = 8
"""One turn in so many starts two calls however costly they seem, since only searches that start together merge."""
CROWD_CALLS_MIN: Final = 4
TURN_ITERATIONS: Final = 5
"""After a turn with so many calls of one account, the loop iterations in which they merge, read and reply.

Such a turn may be long. A write takes a dozen iterations, and would wait for a turn in each if each had one. After
fewer calls, which are costly ones, the iterations would be long too, and other accounts would wait for them.
"""
CROWD_S: Final = 0.05
"""For so long after such a turn, its callers return, and the first would pay for a read of its own (rule 1)."""
WAITING_SHARE_MAX: Final = 0.6
"""The part of its remaining time after which a read in one queue is late."""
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
        """Return whether the call was cancelled, or has its result."""
        ...

    def set_result(self, charge: Charge | None, /) -> None:
        """Start the call, or refuse it if there is no charge."""
        ...


_Entry = tuple[Ticket, Waiter, float, float]
"""A call, the time since which it waits, and the time after which it is late."""


class _LateTimes:
    """The times after which the waiting calls are late."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Waiter]] = []
        """By the negated time. Calls that no longer wait are removed from the top, or once they are the majority."""
        self._order = count()

    def add(self, late_s: float, waiter: Waiter, waiting_count: int) -> None:
        if len(self._heap) > 2 * waiting_count:
            self._heap = [item for item in self._heap if not item[2].done()]
            heapify(self._heap)
        heappush(self._heap, (-late_s, next(self._order), waiter))

    def find_last(self) -> float:
        """Return the time after which all waiting calls are late."""
        while self._heap:
            negated_s, _, waiter = self._heap[0]
            if not waiter.done():
                return -negated_s
            heappop(self._heap)
        return -inf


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
        self._late_times = _LateTimes()
        self._wait_seconds = _WAIT_SECONDS.of(name)
        self._refusals = _REFUSALS.of(name)
        self._overload: Overload | None = None

    def add(self, ticket: Ticket, waiter: Waiter) -> None:
        """Enqueue a call, whose waiter `start_next` settles."""
        now_s = self.now_s()
        late_s = now_s + WAITING_SHARE_MAX * (ticket.deadline_s - now_s)
        self._late_times.add(late_s, waiter, self.waiters.length)
        self.waiters.push(ticket.account, ticket.connection, (ticket, waiter, now_s, late_s))

    def start_next(self) -> tuple[Ticket | None, float]:
        """Start a call of the next flow. Return its ticket, or None if none could start, and the estimated cost."""
        dropping_s = 0.0
        while True:
            entry, flow, estimate_s = self.waiters.pop(self._choose_next)
            ticket, waiter, _, _ = entry
            if self._admit(entry, flow):
                waiter.set_result((flow, estimate_s))
                return ticket, dropping_s + estimate_s
            flow.record_usage(None)
            dropping_s += COST_MIN_S
            if not waiter.done():
                waiter.set_result(None)
            if not flow.waiting:
                return None, dropping_s
            self.waiters.repeat_turn(flow)

    def _admit(self, entry: _Entry, flow: Flow[_Entry]) -> bool:
        """Record the end of a call's wait, and return whether it may start."""
        ticket, waiter, since_s, late_s = entry
        now_s = self.now_s()
        waited_s = now_s - since_s
        is_cancelled = waiter.done()
        if not (ticket.has_had_thread or ticket.is_refused):
            ticket.is_refused = now_s > late_s and not self._may_run_late(ticket, waiter, now_s)
            if ticket.is_refused:
                flow.refused_s, flow.patience_s = now_s, late_s - since_s
            if ticket.is_refused or waited_s >= LONG_WAIT_S:
                self._note_overload(now_s, is_refused=ticket.is_refused)
            if not is_cancelled:
                ticket.waited_s += waited_s
                self._wait_seconds.observe(waited_s)
                self._refusals.inc(int(ticket.is_refused))
        return not (is_cancelled or ticket.is_refused or now_s > ticket.deadline_s)

    def _may_run_late(self, ticket: Ticket, waiter: Waiter, now_s: float) -> bool:
        """Return whether a late read is still wanted, and need not make room (rule 3)."""
        return not waiter.done() and max(now_s, self._late_times.find_last()) <= ticket.deadline_s

    def _choose_next(self, flow: Flow[_Entry]) -> int:
        """Return the position of the flow's call that starts or is refused next (rules 3 and 4)."""
        now_s, waiting = self.now_s(), flow.waiting
        oldest, waiter, since_s, late_s = waiting[0]
        if oldest.deadline_s == inf or oldest.has_had_thread:
            return 0
        if now_s > late_s:
            if self._may_run_late(oldest, waiter, now_s) and now_s <= self._late_times.find_last():
                return _find_first_timely(flow, now_s)
            return 0
        if now_s - flow.refused_s > NEWEST_FIRST_S:
            return 0
        if now_s - since_s > PATIENCE_RATIO_MAX * flow.patience_s:
            return 0  # A read with a long timeout must not hold up the calls behind it.
        return _find_newest_read(flow, now_s)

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


def _find_first_timely(flow: Flow[_Entry], now_s: float) -> int:
    """Return the position of the first call that is not late, or else 0."""
    return next((position for position, (_, _, _, late_s) in enumerate(flow.waiting) if now_s <= late_s), 0)


def _find_newest_read(flow: Flow[_Entry], now_s: float) -> int:
    """Return the position of the recent read with the latest deadline that is not late, or else 0."""
    waiting, chosen, latest_s = flow.waiting, 0, -inf
    for position in range(max(0, len(waiting) - NEWEST_COMPARED_MAX), len(waiting)):
        ticket, _, _, late_s = waiting[position]
        if latest_s < ticket.deadline_s < inf and now_s <= late_s:
            chosen, latest_s = position, ticket.deadline_s
    return chosen


def describe_refusal(waited_s: float) -> OverloadedError:
    """Return the error for a read that has waited too long."""
    return OverloadedError(
        f"the server is overloaded: the call waited {1000 * waited_s:.0f} ms in its queue, most of its timeout, "
        "and was not run; send fewer calls, or add capacity"
    )


@types.coroutine
def measure_steps[T](work: Coroutine[Any, Any, T], ticket: Ticket, now_s: Now) -> Generator[Any, Any, T]:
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
        del awaited  # So would the error of this future.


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
        self._crowded_until_s = -inf
        self._turn_count = 0
        self._queued_bytes = 0
        self._bytes_by_connection = Counter[ConnectionKey]()

    def join_budget(self, memory: MemoryBudget) -> None:
        """Count the waiting requests toward the process's memory budget."""
        self._bytes_max = memory.buffer_bytes(QUEUED_BYTES_MAX)
        memory.track(Consumer.REQUESTS, lambda: self._queued_bytes)

    def run[T](self, ticket: Ticket, start: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> Awaitable[T]:
        """Run `start(*arguments)` for the ticket, now or in its turn. Raises OverloadedError if it is refused.

        The caller must await the result at once, and set `ticket.has_ended` afterwards.
        """
        CURRENT_TICKET.set(ticket)
        loop = asyncio.get_running_loop()
        if self._turn_loop is not loop:
            now_s = self._now_s()
            self._turn_loop, self._writes_start_until_s = loop, now_s + TURN_S
            loop.call_soon(self._take_turn, loop)
            if not ticket.is_write and now_s < self._crowded_until_s:
                return self._run_in_turn(ticket, start, arguments)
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

    async def run_charged[T](
        self, ticket: Ticket, charge: Charge, start: Callable[..., Coroutine[Any, Any, T]], *arguments: Any
    ) -> T:
        """Like `run`, for a call whose turn has come."""
        CURRENT_TICKET.set(ticket)
        flow, _ = charge
        try:
            return await measure_steps(start(*arguments), ticket, self._now_s)
        finally:
            flow.record_usage(ticket.used_s, ticket.shared_s)

    async def _run_in_turn[T](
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

    def _await_turn(self, loop: asyncio.AbstractEventLoop, iteration_count: int) -> None:
        if iteration_count > 1:
            loop.call_soon(self._await_turn, loop, iteration_count - 1)
        else:
            loop.call_soon(self._take_turn, loop)

    def _take_turn(self, loop: asyncio.AbstractEventLoop) -> None:
        lane, self._writes_start_until_s = self.loop_lane, -inf
        if not lane.waiters.length:
            self._turn_loop = None
            return
        self._turn_count += 1
        is_probe = self._turn_count % PROBE_TURNS == 0
        left_s = TURN_S
        tickets: list[Ticket] = []
        try:
            while lane.waiters.length and (left_s > 0 or (is_probe and len(tickets) == 1)):
                ticket, cost_s = lane.start_next()
                left_s -= cost_s
                if ticket is not None:
                    tickets.append(ticket)
        finally:  # A waiter's exception must not stop the queue.
            is_crowded = _note_company(tickets) >= CROWD_CALLS_MIN
            if is_crowded:
                self._crowded_until_s = self._now_s() + CROWD_S
            self._await_turn(loop, TURN_ITERATIONS if is_crowded else 1)


def _note_company(tickets: Sequence[Ticket]) -> int:
    """Set `has_company` for the calls of one turn, and return the most that one account has among them."""
    if len(tickets) <= 1:
        return len(tickets)
    counts = Counter(ticket.account for ticket in tickets)
    for ticket in tickets:
        ticket.has_company = counts[ticket.account] > 1
    return max(counts.values())


class ThreadQueue:
    """Passes clients' work to a thread pool, which would take it in the order of its arrival (rule 5)."""

    def __init__(self, lane: Lane, run: Callable[..., Awaitable[Any]], at_once: int) -> None:
        """`at_once` is a little more than the pool's threads, so that none of them waits for the event loop."""
        self._lane = lane
        self._now_s = lane.now_s
        self._run = run
        self._free_count = at_once

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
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
                flow, estimate_s = charge
                flow.record_usage(sum(seconds) or estimate_s)
            self._pass_on()

    def _measure[T](self, seconds: list[float], function: Callable[..., T], arguments: tuple[Any, ...]) -> T:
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
