"""When a growing segment gets an interim graph, who may walk it, and how long it lasts."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.process.memory_budget import Consumer
from elanus.base.thresholds import Thresholds
from elanus.index.graphs import kernel_plans
from elanus.index.graphs.interim_graph import InterimGraph, InterimGraphIndex
from elanus.index.native.graph import KERNEL
from elanus.model.segment import IndexFile
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask
from elanus.nodes.streaming import linking
from elanus.testing.harness.options import Options
from elanus.testing.harness.standalone import World
from elanus.testing.sim import scenario as virtual_cluster
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.testing.thresholds import TINY, as_environment
from tests.nodes.node_calls import Client, run
from tests.testing.sim.timeouts import answered

pytestmark = pytest.mark.slow

THRESHOLDS = Thresholds(linked_rows_min=256, interim_walk_cost_factor=0.0)
"""A shard gets graphs above 625 rows, and a step links 32 to 128."""
POINTS = np.random.default_rng(0).random((4000, 2)).astype(np.float32)
Scenario = Callable[[World], Coroutine[Any, Any, None]]


@pytest.fixture(autouse=True)
def _low_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: growing rows get no graph")
    assert KERNEL.wait()
    for name, value in as_environment(THRESHOLDS).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def walks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The row count of each interim graph that was walked."""
    row_counts: list[int] = []

    def note(index: Any, *_: object) -> None:
        if isinstance(index, InterimGraphIndex):
            row_counts.append(index.row_count)

    monkeypatch.setattr(kernel_plans, "note_index_search", note)
    return row_counts


async def insert(client: Client, keys: range) -> None:
    await client.insert([{"id": key, "value": key, "vector": POINTS[key].tolist()} for key in keys])


async def check_search(client: Client, live_keys: range | list[int], key: int, **more: Any) -> None:
    """Search near a row. In two dimensions a walk misses nothing."""
    keys = np.array(live_keys)
    nearest = keys[np.argsort(np.linalg.norm(POINTS[keys] - POINTS[key], axis=1))[:5]]
    assert [hit for hit, _ in await client.search(POINTS[key].tolist(), 5, **more)] == nearest.tolist()


async def fill_and_link(world: World, row_count: int, index_type: str = "HNSW", **more: Any) -> Client:
    """Insert rows, search once, and let the linking catch up."""
    client = Client(world)
    await client.create(index_type=index_type)
    await insert(client, range(row_count))
    await check_search(client, range(row_count), 0, **more)
    await world.sleep(1)
    return client


def list_growing_graphs(world: World) -> list[InterimGraph]:
    segments = [segment for shard in world.process.streaming.shards() for segment in shard.growing()]
    return [slot.graph for segment in segments for slot in segment.graphs.values() if slot.graph is not None]


def test_one_search_has_all_rows_linked_and_later_reads_see_each_write(walks: list[int]) -> None:
    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 1000)
        (graph,) = list_growing_graphs(world)
        assert len(graph.links) > 1000 - 32 and not walks
        live_keys = list(range(1000))
        for start in range(1000, 1100, 10):
            await insert(client, range(start, start + 10))
            await client.delete_ids([start - 500, start - 1])
            live_keys = [key for key in (*live_keys, *range(start, start + 10)) if key not in (start - 500, start - 1)]
            for key in (start, start - 500, start - 1):
                await check_search(client, live_keys, key)
        assert len(walks) == 30

    run(scenario)


def test_a_batch_that_the_event_loop_may_not_encode_is_walked_too(
    walks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elanus.index.scan.growing_codes.INLINE_FLOATS_MAX", 0)

    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 1000)
        await insert(client, range(1000, 1200))
        await asyncio.gather(*(check_search(client, range(1200), key) for key in (1199, 5, 1100)))
        assert walks and set(walks) == {1200}

    run(scenario)


def test_a_column_whose_links_are_far_behind_is_scanned_until_they_catch_up(walks: list[int]) -> None:
    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 700)
        await insert(client, range(700, 2500))
        await check_search(client, range(2500), 2499)
        assert not walks
        await world.sleep(1)
        await check_search(client, range(2500), 2499)
        assert walks == [2500]

    run(scenario)


EXHAUSTIVE_SEARCHES = {
    "iterator": ("HNSW", {"iterator": "true"}),
    "target of 1": ("HNSW", {"params": json.dumps({"target_recall": 1})}),
    "all lists": ("IVF_FLAT", {"params": json.dumps({"nprobe": 128})}),
    "FLAT": ("FLAT", {}),
}


@pytest.mark.parametrize("name", EXHAUSTIVE_SEARCHES)
def test_an_exhaustive_search_neither_links_nor_walks(name: str, walks: list[int]) -> None:
    index_type, params = EXHAUSTIVE_SEARCHES[name]

    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 700, index_type, params=params)
        assert not list_growing_graphs(world)
        await check_search(client, range(700), 1)
        await world.sleep(1)
        assert len(list_growing_graphs(world)) == (index_type != "FLAT")
        await check_search(client, range(700), 2, params=params)
        assert not walks

    run(scenario)


def test_a_small_shard_stays_exact_and_sealed_rows_count_toward_its_size() -> None:
    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 600)
        assert not list_growing_graphs(world)
        await client.flush()
        for stop, graph_count in ((855, 0), (856, 1)):
            await insert(client, range(600 if stop == 855 else 855, stop))
            await check_search(client, range(stop), 0)
            await world.sleep(1)
            assert len(list_growing_graphs(world)) == graph_count

    run(scenario)


def test_the_setting_turns_graphs_off() -> None:
    class Disabled(Options, frozen=True):
        def settings(self) -> Any:
            settings = super().settings()
            return replace(settings, index=replace(settings.index, interim_enabled=False))

    async def scenario(world: World) -> None:
        await fill_and_link(world, 700)
        assert not list_growing_graphs(world)

    run(scenario, Disabled())


def test_a_graph_is_charged_and_dropped_for_good_under_pressure(walks: list[int]) -> None:
    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 1000)
        memory, (graph,) = world.process.runtime.memory, list_growing_graphs(world)
        assert memory.held_bytes(Consumer.CACHES) >= graph.size_bytes > 100_000
        memory.limit_bytes = memory.used_bytes()
        memory.start_reclaim()
        memory.limit_bytes = 0
        assert not list_growing_graphs(world) and await client.segment_count() == 0
        await insert(client, range(1000, 1100))
        for _ in range(2):
            await check_search(client, range(1100), 1050)
            await world.sleep(1)
        assert not walks and not list_growing_graphs(world)

    run(scenario)


def test_a_failing_step_leaves_the_rows_to_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    monkeypatch.setattr(linking, "link_rows", lambda *arguments: calls.append(arguments))

    async def scenario(world: World) -> None:
        client = await fill_and_link(world, 700)
        await insert(client, range(700, 900))
        await check_search(client, range(900), 800)
        await world.sleep(1)
        assert len(calls) == 1

    run(scenario)


@pytest.mark.parametrize("partition_count", [1, 4])
def test_a_flushed_segment_with_most_rows_keeps_the_links_until_it_is_indexed(
    partition_count: int, walks: list[int]
) -> None:
    may_build = asyncio.Event()

    class HeldDataNode(DataNode):
        async def build(self, task: BuildTask) -> IndexFile:
            await may_build.wait()
            return await super().build(task)

    def make_roles(context: ProcessContext) -> Roles:
        roles = Roles(context)
        roles.data_kind = HeldDataNode
        return roles

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="HNSW")
        for number, keys in enumerate(np.array_split(np.random.default_rng(1).permutation(1200), partition_count)):
            await client.create_partition(f"p{number}")
            rows = [{"id": key, "value": key, "vector": POINTS[key].tolist()} for key in keys.tolist()]
            await client.insert(rows, partition=f"p{number}")
        await check_search(client, range(1200), 0)
        await world.sleep(1)
        await client.flush()
        await world.sleep(1)
        await client.delete_ids([7])
        await check_search(client, [key for key in range(1200) if key != 7], 7)
        assert walks == ([1200] if partition_count == 1 else [])
        may_build.set()
        await client.wait_indexed()
        await world.sleep(1)
        assert world.process.runtime.memory.held_bytes(Consumer.CACHES) < 100_000

    run(scenario, parts=make_roles)


async def search_beside_crashes(rng: random.Random, cluster: VirtualCluster) -> None:
    client, row_count = Client(cluster), 0
    await cluster.sleep(2)  # Both streaming nodes join.
    await client.create(index_type="HNSW", replicas=2)
    for number in range(8):
        await answered(cluster, client.count)  # The insert is not repeated, so the cluster must be up.
        await insert(client, range(row_count, row_count + 12))
        row_count += 12
        for _ in range(3):
            await answered(cluster, partial(check_search, client, range(row_count), rng.randrange(row_count)))
            await cluster.sleep(0.2)
        if number % 3 == 2:
            cluster.crash(rng.choice(("streaming-1", "streaming-2")))
        elif number == 4:
            await answered(cluster, client.flush)


@pytest.mark.extended
def test_a_simulated_cluster_walks_its_growing_rows(walks: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(virtual_cluster, "Plan", partial(Plan, thresholds=TINY))
    simulate(partial(search_beside_crashes, random.Random(0)), seed=0)
    assert walks
