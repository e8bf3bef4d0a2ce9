"""The memory budget: accounting, the order of its reactions, and its refusal."""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack
from contextvars import copy_context

import pytest

from elanus.app.config import settings
from elanus.base.errors import InvariantError
from elanus.base.limits import MIB
from elanus.base.process import memory_usage
from elanus.base.process.memory_budget import QUEUE_TIMEOUT_S, Consumer, MemoryBudget, MemoryFullError, Purpose
from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.virtual_time import run
from tests.support.platforms import needs_linux


def test_caches_are_evicted_before_growing_rows_are_flushed() -> None:
    async def main(runtime: Runtime) -> None:
        budget, held = MemoryBudget(100 * MIB, runtime.clock), {Consumer.GROWING: 40 * MIB, Consumer.CACHES: 20 * MIB}

        def hold(consumer: Consumer) -> None:
            def reclaim(requested: int) -> int:
                freed = min(requested, held[consumer])
                held[consumer] -= freed
                return freed

            budget.track(consumer, lambda: held[consumer], reclaim)

        for consumer in held:
            hold(consumer)
        for size, caches, growing in ((10, 20, 40), (25, 5, 40), (45, 0, 25)):
            async with budget.reserve(size * MIB):
                assert held == {Consumer.CACHES: caches * MIB, Consumer.GROWING: growing * MIB}

    run(main)


def test_requests_queue_in_order_and_are_refused_last() -> None:
    async def main(runtime: Runtime) -> None:
        budget, admitted = MemoryBudget(100 * MIB, runtime.clock), []

        async def request(name: str, size_mib: int) -> None:
            async with budget.reserve(size_mib * MIB):
                admitted.append(name)
                await runtime.clock.sleep(1.0)

        await asyncio.gather(request("first", 50), request("large", 50), request("medium", 5), request("small", 1))
        assert admitted == ["first", "small", "large", "medium"]

        began_s = runtime.clock.monotonic_s()
        with budget.charge(Consumer.BUILDS, 60 * MIB), pytest.raises(MemoryFullError) as refused:
            await request("refused", 40)
        assert runtime.clock.monotonic_s() - began_s == pytest.approx(QUEUE_TIMEOUT_S, abs=0.1)
        assert "index builds and compactions 60 MiB" in refused.value.message
        assert "--memory" in refused.value.message
        assert budget.used_bytes() == 0

    run(main)


@pytest.mark.parametrize("step_count", [1, 2])
def test_prepared_requests_do_not_wait_for_each_other(step_count: int) -> None:
    """The first four fill the budget with their preparation, and the others wait to begin theirs."""

    async def main(runtime: Runtime) -> None:
        budget, answered = MemoryBudget(100 * MIB, runtime.clock), []

        async def request(number: int) -> None:
            with ExitStack() as claims:
                for _ in range(step_count):
                    claims.enter_context(await budget.prepare(20 * MIB))
                    await runtime.clock.sleep(0.1)
                async with budget.reserve(30 * MIB):
                    assert budget.used_bytes() <= 100 * MIB
                    await runtime.clock.sleep(0.1)
            answered.append(number)

        await asyncio.gather(*map(request, range(16)))
        assert sorted(answered) == list(range(16)) and max(answered[:4]) < 6
        assert budget.used_bytes() == 0

    run(main)


def test_what_a_waiting_request_keeps_is_measured() -> None:
    async def main(runtime: Runtime) -> None:
        measured_mib = 10
        budget = MemoryBudget(100 * MIB, runtime.clock, lambda: measured_mib * MIB)
        with await budget.prepare(50 * MIB):
            measured_mib = 55
            with pytest.raises(MemoryFullError, match="other 55 MiB"):
                async with budget.reserve(40 * MIB):
                    pass

    run(main)


@pytest.mark.parametrize(("size_mib", "is_answered"), [(20, True), (30, False)])
def test_waiting_bodies_stop_no_request_that_fits_the_limit(size_mib: int, is_answered: bool) -> None:
    async def main(runtime: Runtime) -> None:
        budget = MemoryBudget(100 * MIB, runtime.clock, lambda: (35 + 5 * len(bodies)) * MIB)
        bodies = list(range(8))

        async def request() -> None:
            with await budget.prepare(size_mib * MIB, body_bytes=5 * MIB):
                await runtime.clock.sleep(0.1)
                bodies.pop()

        outcomes = await asyncio.gather(*[request() for _ in bodies], return_exceptions=True)
        assert [outcome is None for outcome in outcomes] == [is_answered] * 8

    run(main)


def test_a_wait_within_a_reservation_is_a_fault_even_if_there_is_room() -> None:
    async def main(runtime: Runtime) -> None:
        budget = MemoryBudget(100 * MIB, runtime.clock)
        async with budget.reserve(10 * MIB):
            with pytest.raises(InvariantError):
                await asyncio.gather(budget.prepare(10 * MIB))
        with budget.claim(10 * MIB), pytest.raises(InvariantError):
            await budget.prepare_write(10 * MIB, Purpose.ROWS, MIB, 0.0)
        with await budget.prepare(10 * MIB):
            assert budget.used_bytes() == 10 * MIB

    run(main)


@pytest.mark.parametrize(
    ("used_mib", "written_mib", "waits_s", "is_admitted"),
    [(80, 0, 0, True), (90, 0, 6, False), (30, 20, 0, True), (50, 20, 6, True), (70, 20, 6, False)],
)
def test_a_write_is_refused_only_if_it_is_sure_not_to_fit(
    used_mib: int, written_mib: int, waits_s: int, is_admitted: bool
) -> None:
    async def main(runtime: Runtime) -> None:
        budget = MemoryBudget(100 * MIB, runtime.clock, write_share=0.95)
        budget.track(Consumer.INDEXES, lambda: used_mib * MIB)
        began_s, context = runtime.clock.monotonic_s(), copy_context()
        with await budget.prepare_write(written_mib * MIB, Purpose.ROWS, 0, 0.0):
            write = budget.prepare_write(20 * MIB, Purpose.ROWS, MIB, QUEUE_TIMEOUT_S - 6)
            (outcome,) = await asyncio.gather(asyncio.create_task(write, context=context), return_exceptions=True)
        assert isinstance(outcome, MemoryFullError) != is_admitted
        assert runtime.clock.monotonic_s() - began_s == pytest.approx(waits_s, abs=0.1)

    run(main)


def test_large_bodies_are_paused_only_while_memory_is_short() -> None:
    budget = MemoryBudget(800)
    with budget.count_body(90):
        assert budget.may_receive(500)
        with budget.charge(Consumer.BUILDS, 401):
            assert budget.may_receive(10) and not budget.may_receive(11)


def test_measured_memory_counts_once() -> None:
    async def main(runtime: Runtime) -> None:
        measured = 30
        budget = MemoryBudget(100, runtime.clock, lambda: measured)
        assert budget.used_bytes() == 30
        with budget.charge(Consumer.BUILDS, 40):
            for measured, used in ((30, 70), (70, 70), (85, 85)):  # noqa: B007
                await runtime.clock.sleep(1.0)
                assert budget.used_bytes() == used

    run(main)


@pytest.mark.parametrize(("text", "mib"), [("600M", 600), ("1.5G", 1536), ("2 GiB", 2048), ("314572800", 300)])
def test_limit_is_parsed(text: str, mib: int) -> None:
    assert settings.load(flags={"memory.limit": text}).memory.configured_bytes() == mib * MIB


@pytest.mark.parametrize("text", ["600", "0", "M", "-1G", "much"])
def test_unusable_limit_is_refused(text: str) -> None:
    with pytest.raises(settings.SettingsError, match=r"memory\.limit"):
        settings.load(flags={"memory.limit": text})


@needs_linux("memory is measured in /proc")
def test_processes_of_a_pool_are_measured_together(monkeypatch: pytest.MonkeyPatch) -> None:
    table = memory_usage.ProcessTable()
    table.publish([os.getpid(), 0, 11, 12])
    table.publish([os.getpid(), 0, 11, 0])
    assert memory_usage.anonymous_bytes(os.getpid()) > MIB
    monkeypatch.setattr(memory_usage, "anonymous_bytes", {os.getpid(): 100, 11: 20, 12: 3}.get)
    assert memory_usage.server_memory_bytes() == 100
    monkeypatch.setattr(memory_usage.ProcessTable, "joined", table)
    assert memory_usage.server_memory_bytes() == 120
