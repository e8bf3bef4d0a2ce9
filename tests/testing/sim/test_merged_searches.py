"""Under faults, a merged search gets the answer that it would have had alone, or an error of the fault."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from elanus.model.caller import Caller
from elanus.model.requests import SearchRequest
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.reads import merged_searches
from elanus.testing.sim import cluster as simulated_cluster
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.nodes.reads.test_merged_searches import MUTANTS, VARIANTS, describe_outcome, draw_request, fill
from tests.support.plain_wire import make_dispatcher

BURST = 24
GATHERING_S = 0.05
VICTIMS = ("streaming-1", "streaming-2", "query-1", "query-2")
UNAVAILABLE_CODES = (2, 503)


class GatheringEntry:
    """A proxy behind its dispatcher. Searches that arrive close together enter at once, as they do at a busy loop."""

    def __init__(self, proxy: Proxy, _: object) -> None:
        self._proxy = proxy
        self._calls = make_dispatcher(proxy, proxy.runtime, report=pytest.fail)
        self._opened = asyncio.Event()
        self._is_gathering = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._proxy, name)

    async def search(self, request: SearchRequest) -> Any:
        if not self._is_gathering:
            self._is_gathering = True
            self._proxy.runtime.tasks.spawn(self._open(), name="gathering")
        await self._opened.wait()
        return await self._calls.handle(Caller(), "Search", request)

    async def _open(self) -> None:
        await self._proxy.runtime.clock.sleep(GATHERING_S)
        self._opened.set()
        self._opened, self._is_gathering = asyncio.Event(), False


def play_faults(seed: int, respects: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        rng, proxy = random.Random(seed), cluster.proxy_at("proxy-1")
        await fill(cluster, 1 + seed % 2)
        merged_before = merged_searches._MERGED.value
        for varied in respects:
            requests = [draw_request(rng, varied) for _ in range(BURST)]
            alone = [await describe_outcome(proxy.search(request)) for request in requests]
            tasks = [asyncio.ensure_future(describe_outcome(proxy.search(request))) for request in requests]
            await cluster.sleep(GATHERING_S + rng.uniform(-0.002, 0.004))
            rng.choice(tasks).cancel()
            victim = rng.choice(VICTIMS)
            rng.choice((cluster.crash, cluster.pause))(victim)
            await cluster.sleep(rng.uniform(0, 1))
            rng.choice(tasks).cancel()
            cluster.resume(victim)
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            for task, outcome, expected in zip(tasks, outcomes, alone, strict=True):
                is_right = task.cancelled() or outcome == expected or outcome[0] in UNAVAILABLE_CODES
                assert is_right, f"a search of varied {varied} got another answer: {outcome}, not {expected}"
            await cluster.sleep(2 * cluster.shape.plan.lease_s)
        assert merged_searches._MERGED.value > merged_before

    monkeypatch.setattr(simulated_cluster, "entry_of", GatheringEntry)
    simulate(scenario, seed=seed)


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.soak)], ids=["few", "many"])
def test_each_search_gets_its_own_answer(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in seeds:
        play_faults(seed, list(VARIANTS), monkeypatch)


@pytest.mark.extended
@pytest.mark.parametrize("varied", MUTANTS)
def test_merge_across_a_difference_is_detected(varied: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merged_searches, *MUTANTS[varied])
    with pytest.raises(AssertionError, match="got another answer"):
        play_faults(0, [varied], monkeypatch)
