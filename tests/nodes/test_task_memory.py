"""A task waits only for memory that can become free, and leaves room for a full flush."""

from __future__ import annotations

import asyncio

import pytest

from elanus.base.errors import TooLargeError
from elanus.base.process.memory_budget import IDLE_WINDOW_S, Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.nodes.data.memory import WAIT_S_MAX, TaskMemory
from elanus.nodes.shortage import Shortage, read_shortage
from elanus.testing.fakes.virtual_time import run
from tests.support.role_parts import new_task_memory


async def hold(runtime: Runtime, memory: TaskMemory, size_bytes: int, scratch_bytes: int = 0, for_s: float = 0) -> None:
    async with memory.reserve(Consumer.BUILDS, size_bytes, scratch_bytes, is_urgent=True):
        await runtime.clock.sleep(for_s)


def test_a_task_that_cannot_fit_beside_the_idle_process_is_refused_at_once() -> None:
    async def scenario(runtime: Runtime) -> None:
        clock = runtime.clock
        memory, began_s = new_task_memory(clock, MemoryBudget(10_000, clock, lambda: 2400)), clock.monotonic_s()
        assert memory.measure_room(600) == 5000
        with pytest.raises(TooLargeError) as refusal:
            await hold(runtime, memory, 5001, 600)
        assert read_shortage(refusal.value.copy()) == Shortage(5001, 5000)
        await hold(runtime, memory, 5000, 600)
        assert clock.monotonic_s() == began_s

    run(scenario)


@pytest.mark.parametrize("peak_s", [1, IDLE_WINDOW_S + 1])
def test_a_brief_peak_refuses_no_task(peak_s: float) -> None:
    async def scenario(runtime: Runtime) -> None:
        clock, used = runtime.clock, [100]
        memory = new_task_memory(clock, MemoryBudget(1000, clock, lambda: used[0]))
        assert memory.measure_room(0) == 700
        used[0] = 400
        await clock.sleep(peak_s)
        task = asyncio.ensure_future(hold(runtime, memory, 600))
        await clock.sleep(2)
        used[0] = 100
        (outcome,) = await asyncio.gather(task, return_exceptions=True)
        assert isinstance(outcome, TooLargeError) == (peak_s > IDLE_WINDOW_S)

    run(scenario)


@pytest.mark.parametrize(("growing_bytes", "size_bytes", "waits"), [(0, 300, False), (1, 250, False), (1, 300, True)])
def test_concurrent_tasks_leave_room_for_a_flush(growing_bytes: int, size_bytes: int, waits: bool) -> None:
    async def scenario(runtime: Runtime) -> None:
        budget, flushes = MemoryBudget(1000, runtime.clock), list[int]()
        budget.track(Consumer.GROWING, lambda: growing_bytes, lambda needed: flushes.append(needed) or 0)
        memory = new_task_memory(runtime.clock, budget, flush_bytes=130)
        first = asyncio.ensure_future(hold(runtime, memory, 300, for_s=100))
        second = asyncio.ensure_future(hold(runtime, memory, size_bytes))
        await runtime.clock.sleep(50)
        assert second.done() != waits
        await hold(runtime, memory, 50)
        assert not first.done() and not flushes
        await asyncio.gather(first, second)

    run(scenario)


def test_a_task_that_has_waited_for_another_still_waits_for_a_flush() -> None:
    async def scenario(runtime: Runtime) -> None:
        budget, growing = MemoryBudget(1000, runtime.clock), [200]
        budget.track(Consumer.GROWING, lambda: growing[0])
        memory = new_task_memory(runtime.clock, budget, flush_bytes=200)
        tasks = asyncio.gather(hold(runtime, memory, 300, for_s=2 * WAIT_S_MAX), hold(runtime, memory, 700))
        await runtime.clock.sleep(2 * WAIT_S_MAX + 10)
        growing[0] = 0
        await tasks

    run(scenario)
