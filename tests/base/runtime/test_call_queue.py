"""The call queue gives all their turns, starts nothing that is cancelled or expired, and holds no turn for a wait."""

from __future__ import annotations

import asyncio
import random
import statistics
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

import pytest

from elanus.base.call_ticket import CURRENT_TICKET, Ticket
from elanus.base.errors import OverloadedError
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime import call_queue, fair_queue
from elanus.base.runtime.call_queue import WAITING_SHARE_MAX, CallQueue, Charge, Lane, ThreadQueue
from elanus.base.runtime.fair_queue import FairQueue

USERS = ("ada", "bo", "cy")
TURN_S = 0.003
"""The scenarios' costs and timeouts are chosen for turns of this length."""


@pytest.fixture(autouse=True)
def _fix_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_queue, "TURN_S", TURN_S)


class Server:
    """A queue whose clock advances only by the work that its calls do."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.queue = CallQueue(lambda: self.now_s)
        self.started: list[Any] = []

    async def work(self, name: Any, cost_s: float, wait: asyncio.Event | None = None) -> None:
        self.started.append(name)
        self.now_s += cost_s
        if wait is not None:
            await wait.wait()

    def call(
        self, user: str, connection: int, name: Any, *arguments: Any, timeout_s: float = inf, size_bytes: int = 0
    ) -> asyncio.Task[None]:
        async def run() -> None:
            await self.queue.run(ticket, self.work, name, *arguments)

        ticket = Ticket((user, ""), ("", connection), self.now_s + timeout_s, size_bytes)
        return asyncio.create_task(run())


@dataclass(eq=False)
class Waiting:
    """A call in a `Rounds`, and its waiter."""

    rounds: Rounds
    ticket: Ticket
    late_s: float
    cost_s: float
    passed_by: Counter[Any] = field(default_factory=Counter)
    """The starts of other accounts since its own had one, and those of its account's other connections likewise."""

    def done(self) -> bool:
        return self not in self.rounds.waiting

    def set_result(self, charge: Charge | None) -> None:
        self.rounds.end_wait(self, charge)


class Rounds:
    """A lane whose every start and refusal is checked."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.lane = Lane("loop", lambda: self.now_s)
        self.waiting: list[Waiting] = []
        self.outcomes = Counter[str]()

    def add(self, user: str, connection: int, timeout_s: float, cost_s: float) -> None:
        ticket = Ticket((user, ""), (user, connection), self.now_s + timeout_s)
        self.waiting.append(Waiting(self, ticket, self.now_s + WAITING_SHARE_MAX * timeout_s, cost_s))
        self.lane.add(ticket, self.waiting[-1])

    def end_wait(self, call: Waiting, charge: Charge | None) -> None:
        self.waiting.remove(call)
        ticket, is_late = call.ticket, self.now_s > call.late_s
        timely = [other for other in self.waiting if self.now_s <= other.late_s]
        for other in timely:
            if other.ticket.account == ticket.account:
                for user in USERS:
                    del other.passed_by[user]
        if charge is None:
            assert self.now_s > ticket.deadline_s or (is_late and timely), "a refusal was not needed"
            self.outcomes["refused"] += 1
            return
        assert self.now_s <= ticket.deadline_s
        self.outcomes["late" if is_late else "timely"] += 1
        for other in timely:
            if other.ticket.connection == ticket.connection:
                assert not is_late, "a late read took the turn of a call that is not late"
                other.passed_by.clear()
            else:
                rival = ticket.connection if other.ticket.account == ticket.account else ticket.account[0]
                other.passed_by[rival] += 1
                assert other.passed_by[rival] == 1, f"{rival} had two turns in one round"
        self.now_s += call.cost_s
        charge[0].record_usage(call.cost_s)


@pytest.mark.parametrize("seed", range(10))
def test_next_call_that_is_not_late_starts_within_one_round(seed: int) -> None:
    rng, rounds = random.Random(seed), Rounds()
    for step in range(2000):
        if rng.random() < 0.25:
            user = rng.choice(USERS)
            connection = rng.choice((-1, -2, step))  # The last is short-lived.
            cost_s = rng.choices((0.0001, 0.003, 0.1), (10, 10, 1))[0]
            for _ in range(rng.choice((1, 1, 1, 12))):
                rounds.add(
                    user, connection, rng.choices((0.01, 0.1, 0.3, inf), (9, 20, 9, 1))[0] * rng.uniform(1, 1.1), cost_s
                )
        if rounds.waiting:
            rounds.lane.start_next()
    assert rounds.outcomes.keys() == {"timely", "late", "refused"}


def test_burst_that_fits_its_timeout_is_answered_even_if_it_arrives_gradually() -> None:
    rounds = Rounds()
    for number in range(300):
        rounds.add("ada", 0, 0.32, 0.001)
        if number % 4 == 0:
            rounds.lane.start_next()
    while rounds.waiting:
        rounds.lane.start_next()
    assert rounds.outcomes.keys() == {"timely", "late"}


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_late_read_makes_room_only_for_a_call_that_still_waits(is_cancelled: bool) -> None:
    rounds = Rounds()
    rounds.add("ada", 0, 1, 0)
    rounds.now_s = 0.7
    rounds.add("bo", 0, 1, 0)
    if is_cancelled:
        rounds.waiting.pop()
    rounds.lane.start_next()
    assert list(rounds.outcomes) == ["late" if is_cancelled else "refused"]


def test_idle_flows_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fair_queue, "IDLE_FLOWS_MAX", 5)
    queue = FairQueue[int]()
    for number in range(100):
        queue.push(number, number, number)
        assert queue.pop()[0] == number
    assert len(queue._flows) <= 6 and len(queue._accounts) <= 6


def play(scenario: Callable[[Server], Any]) -> None:
    asyncio.run(scenario(Server()))


@pytest.mark.parametrize("read_s", [0.0005, 0.005, 0.05])
def test_shared_read_does_not_shorten_turns_and_is_charged(read_s: float) -> None:
    """A read's cost is fixed, so a search that runs alone pays all of it."""

    async def scenario(server: Server) -> None:
        group: list[Ticket] = []
        sizes = []

        async def search(ticket: Ticket) -> None:
            server.now_s += TURN_S / 10
            if not ticket.has_company:
                server.now_s += read_s
                return
            group.append(ticket)
            await asyncio.sleep(0)
            if group:
                sizes.append(len(group))
                for member in group:
                    member.shared_s += read_s / len(group)
                group.clear()

        async def keep_calling(connection: int) -> None:
            for _ in range(40):
                ticket = Ticket(("ada", ""), ("", connection))
                await server.queue.run(ticket, search, ticket)

        for connection in range(16):  # Each connection has been measured alone.
            server.queue.loop_lane.waiters.push(("ada", ""), ("", connection), None)  # type: ignore[arg-type]
            server.queue.loop_lane.waiters.pop()[1].cost_s = read_s
        await asyncio.gather(*map(keep_calling, range(16)))
        assert statistics.median(sizes[-20:]) >= 6
        assert server.queue.loop_lane.waiters._accounts["ada", ""].used_s >= read_s * len(sizes)

    play(scenario)


def test_call_of_many_steps_waits_for_few_turns() -> None:
    async def scenario(server: Server) -> None:
        async def write() -> None:
            for _ in range(12):
                await asyncio.sleep(0)

        backlog = [server.call("", number % 16, "search", TURN_S / 4) for number in range(600)]
        await backlog[200]
        sent_s = server.now_s
        await server.queue.run(Ticket(("bo", ""), ("", 99), is_write=True), write)
        assert server.now_s - sent_s < 6 * TURN_S
        await asyncio.gather(*backlog)

    play(scenario)


@pytest.mark.parametrize(("pause_s", "iteration_count"), [(0, 3), (call_queue.CROWD_S, 1)])
def test_caller_who_is_alone_waits_for_no_batch_after_a_crowd(pause_s: float, iteration_count: int) -> None:
    async def scenario(server: Server) -> None:
        await asyncio.gather(*(server.call("", number, number, 0.0001) for number in range(16)))
        for _ in range(call_queue.TURN_ITERATIONS):
            await asyncio.sleep(0)
        server.now_s += pause_s
        alone = server.call("", 0, "alone", 0.0001)
        for _ in range(iteration_count):
            assert not alone.done()
            await asyncio.sleep(0)
        assert alone.done()

    play(scenario)


def test_call_beside_a_backlog_waits_for_a_few_turns_at_most() -> None:
    async def scenario(server: Server) -> None:
        backlog = [server.call("greedy", number % 32, "heavy", 0.004) for number in range(320)]
        await backlog[100]
        sent_s = server.now_s
        await server.call("modest", 99, "light", 0.0001)
        assert server.now_s - sent_s < 6 * max(TURN_S, 0.004)
        await asyncio.gather(*backlog)

    play(scenario)


def test_late_and_cancelled_calls_never_start_and_one_without_a_deadline_always_does() -> None:
    async def scenario(server: Server) -> None:
        timed = [server.call("", 0, number, 0.001, timeout_s=0.1) for number in range(200)]
        patient, cancelled = server.call("", 0, "patient", 0.001), server.call("", 0, "cancelled", 0.001)
        await asyncio.sleep(0)
        cancelled.cancel()
        outcomes = await asyncio.gather(*timed, patient, return_exceptions=True)
        started_count = len(server.started) - 1
        assert server.started == [*range(started_count), "patient"] and 55 < started_count < 70
        assert all(isinstance(outcome, OverloadedError) for outcome in outcomes[started_count:-1])
        overload = server.queue.loop_lane.find_overload()
        assert overload is not None and overload.refused_count == 200 - started_count
        server.now_s += 31
        assert server.queue.loop_lane.find_overload() is None

    play(scenario)


def test_overloaded_flow_starts_its_newest_reads_and_keeps_the_order_of_its_writes() -> None:
    async def scenario(server: Server) -> None:
        tasks, waits_s, writes = [], [], []

        async def read(sent_s: float) -> None:
            waits_s.append(server.now_s - sent_s)
            server.now_s += TURN_S

        async def call(timeout_s: float, start: Any, argument: Any) -> None:
            await server.queue.run(Ticket(("", ""), ("", 0), server.now_s + timeout_s), start, argument)

        async def write(number: int) -> None:
            writes.append(number)

        for number in range(200):  # Each turn has time for one read, and gets three.
            tasks += [asyncio.create_task(call(0.1, read, server.now_s)) for _ in range(3)]
            if number % 10 == 0:
                tasks.append(asyncio.create_task(call(inf, write, number)))
            await asyncio.sleep(0)
        steady_waits_s = waits_s[100:]
        await asyncio.gather(*tasks, return_exceptions=True)
        assert max(waits_s[:100]) > 0.05, "reads start in their order until one is refused"
        assert steady_waits_s and max(steady_waits_s) < 0.03, "in their order they would wait for 0.06 s"
        assert writes == list(range(0, 200, 10))

    play(scenario)


def test_read_with_a_long_timeout_holds_up_no_write_of_an_overloaded_flow() -> None:
    async def scenario(server: Server) -> None:
        async def write(sent_s: float) -> None:
            waits_s.append(server.now_s - sent_s)

        async def call(sent_s: float) -> None:
            await server.queue.run(Ticket(("ada", ""), ("", 0), is_write=True), write, sent_s)

        tasks, waits_s = [], []
        for number in range(600):
            timeouts_s = (0.1, 0.1, 0.1 if number % 5 else 30)
            tasks += [server.call("ada", 0, number, TURN_S, timeout_s=timeout_s) for timeout_s in timeouts_s]
            tasks.append(asyncio.create_task(call(server.now_s)))
            await asyncio.sleep(0)
        await asyncio.gather(*tasks, return_exceptions=True)
        assert len(waits_s) == 600 and max(waits_s) < 0.3

    play(scenario)


@pytest.mark.parametrize("seed", range(10))
def test_writes_start_in_their_order_and_at_once_for_one_turn_at_most(seed: int) -> None:
    async def scenario(server: Server) -> None:
        async def write(number: int) -> None:
            await server.queue.run(Ticket(("", ""), ("", 0), is_write=True), server.work, number, TURN_S / 4)

        rng = random.Random(seed)
        tasks = [asyncio.create_task(write(number)) for number in range(10)]
        await asyncio.sleep(0)
        assert server.started == [0, 1, 2, 3]
        for _ in range(100):
            tasks += [asyncio.create_task(write(len(tasks) + number)) for number in range(rng.choice((0, 0, 1, 6)))]
            await asyncio.sleep(0)
        await asyncio.gather(*tasks)
        assert server.started == list(range(len(tasks)))

    play(scenario)


def test_call_that_waits_for_something_holds_no_turn() -> None:
    async def scenario(server: Server) -> None:
        event = asyncio.Event()
        waiting = [server.call("", 0, number, 0.001, event) for number in range(50)]
        await server.call("", 0, "last", 0.001)
        waiting[10].cancel()
        event.set()
        await asyncio.gather(*waiting, return_exceptions=True)
        assert server.started == [*range(50), "last"] and waiting[10].cancelled()

    play(scenario)


def test_waiting_bytes_count_toward_the_budget_and_a_share() -> None:
    async def scenario(server: Server) -> None:
        budget = MemoryBudget(32 * 1000)
        server.queue.join_budget(budget)
        calls = [server.call("", int(number > 8), number, 0.01, size_bytes=100) for number in range(10)]
        await asyncio.sleep(0)
        assert budget.held_bytes(Consumer.REQUESTS) == 900
        assert server.queue.is_over_share(("", 0)) and not server.queue.is_over_share(("", 1))
        await asyncio.gather(*calls)
        assert not budget.held_bytes(Consumer.REQUESTS) and not server.queue.is_over_share(("", 0))

    play(scenario)


@pytest.mark.parametrize("seed", range(10))
def test_threads_are_shared_and_no_cancellation_loses_a_place(seed: int) -> None:
    async def scenario(server: Server) -> None:
        rng = random.Random(seed)

        async def run_in_pool(function: Callable[..., Any], *arguments: Any) -> Any:
            await asyncio.sleep(0)
            return function(*arguments)

        def scan(user: str) -> None:
            server.started.append(user)
            server.now_s += 0.01

        async def call(user: str, connection: int) -> None:
            CURRENT_TICKET.set(Ticket((user, ""), ("", connection)))
            await threads.run(scan, user)

        threads = ThreadQueue(server.queue.thread_lane, run_in_pool, at_once=2)
        greedy = [asyncio.create_task(call("greedy", number)) for number in range(60)]
        await asyncio.create_task(call("modest", 0))
        assert server.started.index("modest") < 6
        while not all(task.done() for task in greedy):
            rng.choice(greedy).cancel()
            await asyncio.sleep(0)
        assert threads._free_count == 2 and not server.queue.thread_lane.waiters.length

    play(scenario)


def test_call_that_waits_behind_its_own_parts_is_no_overload() -> None:
    async def scenario(server: Server) -> None:
        async def run_in_pool(function: Callable[..., Any], *arguments: Any) -> Any:
            await asyncio.sleep(0)
            return function(*arguments)

        def scan() -> None:
            server.now_s += 1.0

        lane = server.queue.thread_lane
        threads = ThreadQueue(lane, run_in_pool, at_once=2)
        CURRENT_TICKET.set(Ticket(("", ""), ("", 0), deadline_s=server.now_s + 17))
        await asyncio.gather(*(threads.run(scan) for _ in range(16)))
        assert lane.find_overload() is None

    play(scenario)
