"""Steps use the idle cores, and long ones on every core do not keep a short one waiting."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.base.runtime.core_shares import CoreShares
from elanus.base.runtime.offload import LoopBudget
from elanus.base.runtime.thread_pools import PoolCompute
from elanus.search.plan import drivers
from elanus.search.plan.drivers import LONG_STEP_US, Offloader, ReadPlan, Step, Steps
from tests.support.waiting import wait_until


class OneStep(ReadPlan[Any], kw_only=True):
    step: Step

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        self.parts[position] = [(yield self.step)]

    def merge(self) -> None:
        return None


def test_short_step_overtakes_long_ones() -> None:
    short_has_run = threading.Event()
    long_step = (2 * LONG_STEP_US, lambda: short_has_run.wait(10))

    async def run_all() -> list[Any]:
        with closing(PoolCompute(2)) as compute:
            offloader = Offloader(compute, 2)
            steps = [long_step] * 4 + [(LONG_STEP_US / 10, short_has_run.set)]
            return await asyncio.gather(*[offloader.run(OneStep([None], step=step)) for step in steps])

    assert asyncio.run(run_all())[:4] == [[True]] * 4


class FilterThenStep(OneStep):
    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        yield 1.0, lambda: None
        self.parts[0] = [(yield self.step)]


def test_segments_with_a_cheap_first_step_still_use_all_cores() -> None:
    all_are_running = threading.Barrier(4, timeout=30)
    with closing(PoolCompute(4)) as compute:
        asyncio.run(Offloader(compute, 4).run(FilterThenStep([None] * 4, step=(5000.0, all_are_running.wait))))
    assert not all_are_running.broken


@pytest.mark.parametrize(("other_reads", "thread_count"), [(0, 8), (3, 2), (20, 1)])
def test_a_read_shares_the_cores_with_those_of_other_processes(
    other_reads: int, thread_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares, hand_offs = CoreShares(), []
    shares.include_forks(2, 8)
    shares.add_reads(other_reads)
    shares.take_slot(1)
    monkeypatch.setattr(drivers, "CORE_SHARES", shares)

    async def run(function: Any, *arguments: Any) -> Any:
        hand_offs.append(function)
        return function(*arguments)

    plan = OneStep([None], step=(1e6, [number.__neg__ for number in range(8)]))
    assert asyncio.run(Offloader(SimpleNamespace(run=run), 8).run(plan)) == [list(range(0, -8, -1))]
    assert len(hand_offs) == thread_count


def test_idle_threads_beyond_the_share_end_and_come_back() -> None:
    all_are_running = threading.Barrier(8, timeout=30)

    def meet() -> threading.Thread:
        all_are_running.wait()
        return threading.current_thread()

    async def run_burst() -> list[threading.Thread]:
        return await asyncio.gather(*(compute.run(meet) for _ in range(8)))

    with closing(PoolCompute(8)) as compute:
        threads = set(asyncio.run(run_burst()))
        compute.shrink(2)
        assert set(asyncio.run(run_burst())) == threads
        compute.shrink(2)
        compute.shrink(2)
        wait_until(lambda: sum(thread.is_alive() for thread in threads) == 3)
        assert len(threads & set(asyncio.run(run_burst()))) == 3


def test_the_reads_of_a_dead_process_free_their_cores() -> None:
    shares = CoreShares()
    shares.include_forks(2, 8)
    shares.take_slot(1)
    shares.add_reads(4)
    assert shares.count_cores_per_read() == 2
    shares.take_slot(1)  # Its successor does.
    assert shares.count_cores_per_read() == 8
