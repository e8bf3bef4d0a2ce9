"""A read that is cancelled at any point holds nothing afterwards, without a garbage collection."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from elanus.base.limits import MIB
from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.cancellation import RUNNING, CallCancelled
from elanus.base.runtime.offload import LoopBudget
from elanus.index.scan import brute_force
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.drivers import ReadPlan, Steps
from elanus.search.plan.searches import SegmentSearchPlan
from tests.nodes.query.test_small_cache import Node, _small_files  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def _without_gc() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def count_plans() -> int:
    return sum(type(one) is SegmentSearchPlan for one in gc.get_objects())


@pytest.mark.usefixtures("_without_gc")
@pytest.mark.parametrize("params", [{}, {"exact": True}], ids=["index", "exact"])
def test_cancelled_searches_leave_no_plan(params: dict[str, Any]) -> None:
    node = Node(0.2)

    async def scenario() -> None:
        await node.settle()
        before = count_plans()
        for number in range(24):
            search = asyncio.create_task(node.search(node.draw(8), params=params))
            for _ in range(number % 12):
                await asyncio.sleep(0 if number < 12 else 0.013)
            search.cancel()
            await asyncio.sleep(1)
        del search
        assert count_plans() == before

    node.play(scenario)


class ChargedStep(ReadPlan[Any], kw_only=True):
    memory: MemoryBudget

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        with self.memory.claim(MIB):
            yield 1e6, lambda: None


@pytest.mark.usefixtures("_without_gc")
def test_a_read_that_is_never_resumed_ends_its_claim() -> None:
    memory, unused = MemoryBudget(), Any
    pending = SegmentExecutor(unused, unused, 1, memory=memory).start(
        ChargedStep([None], memory=memory), LoopBudget(), "steps"
    )
    assert memory.used_bytes() == MIB
    del pending
    assert memory.used_bytes() == 0


@pytest.mark.parametrize(("query_count", "counted"), [(3, "_search_one"), (300, "_maxima")])
def test_an_exact_search_stops_at_its_next_block(
    query_count: int, counted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = np.random.default_rng(0).random((3 * brute_force.ROW_BLOCK, 4), np.float32)
    blocks, search_block = [], getattr(brute_force, counted)
    monkeypatch.setattr(brute_force, counted, lambda *arguments: blocks.append(1) or search_block(*arguments))
    monkeypatch.setattr(RUNNING, "is_cancelled", lambda: bool(blocks))
    with pytest.raises(CallCancelled):
        brute_force.search_exact(Vectors(values), values[:query_count], 1, Metric.L2)
    assert len(blocks) == 1
