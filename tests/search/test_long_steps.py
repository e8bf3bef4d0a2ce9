"""Long steps on every core do not keep a short one waiting."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from typing import Any

from elanus.base.runtime.offload import LoopBudget
from elanus.base.runtime.thread_pools import PoolCompute
from elanus.search.plan.drivers import LONG_STEP_US, Offloader, ReadPlan, Step, Steps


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
