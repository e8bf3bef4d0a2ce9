"""A row is indexed twice, after its flush and after one merge, whatever the pause between the batches."""

from __future__ import annotations

import asyncio
from typing import Final
from unittest import mock

import numpy as np
import pytest

from elanus.model.requests import AlterPropertiesRequest, IndexRequest
from elanus.model.segment import IndexFile
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, row, run

pytestmark = pytest.mark.slow

BATCH_ROWS: Final = 550
VECTORS: Final = np.random.default_rng(1).random((6 * BATCH_ROWS, len(row(0)["vector"]))).tolist()
IDLE_S: Final = 100


@pytest.mark.parametrize(
    ("pause_s", "flushed_by", "ended_by"),
    [(1.2, "size", "client"), (40, "size", "idleness"), (5, "client", "client")],
)
def test_three_flushes_are_merged_once(pause_s: float, flushed_by: str, ended_by: str) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        properties = {"default_indexes.enabled": "false"}
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))
        for number, start in enumerate(range(0, len(VECTORS), BATCH_ROWS)):
            await client.insert([row(key, vector=VECTORS[key]) for key in range(start, start + BATCH_ROWS)])
            if flushed_by == "client" and number % 2:
                await client.flush()
            await world.sleep(pause_s)
        if ended_by == "client":
            await client.flush()
        await world.sleep(15 if ended_by == "client" else 2 * IDLE_S)

    async def measure_batch(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        await client.insert([row(key, vector=VECTORS[key]) for key in range(BATCH_ROWS)])
        batch_bytes.extend(shard.growing_bytes for shard in world.process.streaming.shards())

    batch_bytes: list[int] = []
    run(measure_batch)
    growing_bytes_max = int((1.5 if flushed_by == "size" else 3) * sum(batch_bytes))
    with mock.patch.object(DataNode, "build", autospec=True, side_effect=DataNode.build) as build:
        run(scenario, Options(growing_bytes_max=growing_bytes_max, growing_idle_s=IDLE_S, segment_bytes_max=130_000))
    assert [call.args[1].entry.row_count // BATCH_ROWS for call in build.call_args_list] == [2, 2, 2, 6]


def test_a_shard_that_expects_rows_is_asked_ever_more_rarely() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        for start in (0, 1100):
            await client.insert([row(key, vector=VECTORS[key]) for key in range(start, start + 1100)])
            await world.sleep(0.3)
        await world.sleep(60)
        ask = BackgroundScheduler._is_ingesting
        with mock.patch.object(BackgroundScheduler, "_is_ingesting", autospec=True, side_effect=ask) as questions:
            await world.sleep(300)
        assert 0 < questions.call_count <= 12

    run(scenario, Options(growing_bytes_max=16384, growing_idle_s=600))


@pytest.mark.parametrize("build_s", [0, 3, 7, 12])
@pytest.mark.parametrize("batch_count", [6, 12])
def test_a_row_is_indexed_at_most_twice_when_builds_lag(batch_count: int, build_s: float) -> None:
    built_rows, build = [], DataNode.build

    async def scenario(world: World) -> None:
        async def build_slowly(node: DataNode, task: BuildTask) -> IndexFile:
            built_rows.append(task.entry.row_count)
            await world.sleep(build_s * task.entry.row_count / 1100)
            return await build(node, task)

        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        properties = {"default_indexes.enabled": "false"}
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))
        with mock.patch.object(DataNode, "build", build_slowly):
            for start in range(0, 1100 * batch_count, 1100):
                await client.insert([row(start + offset, vector=VECTORS[offset]) for offset in range(1100)])
                await world.sleep(2)
            await client.flush()
            await world.sleep(60 + 3 * batch_count * build_s)

    run(scenario, Options(growing_bytes_max=16384, segment_bytes_max=250_000))
    assert max(built_rows) > 3 * 1100, "the segments were not merged"
    assert sum(built_rows) <= 2 * 1100 * batch_count, built_rows


@pytest.mark.parametrize(("filling_s", "is_delayed"), [(1, True), (100, False)])
def test_a_build_waits_for_a_merge_only_if_the_next_segment_can_be_full_in_time(
    filling_s: float, is_delayed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elanus.nodes.coordinator.jobs.index_builds.build_s", lambda *_: 45.0)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        await client.insert([row(0)])
        await world.sleep(filling_s)
        await client.insert([row(key, vector=VECTORS[key]) for key in range(1, 1100)])
        await client.insert([row(1100)])
        await world.sleep(10)
        (index,) = await world.proxy.describe_index(IndexRequest(collection="c"))
        assert (index.indexed_rows < 1100) == is_delayed

    run(scenario, Options(growing_bytes_max=16384))


@pytest.mark.parametrize(("build_s", "warns"), [(20, False), (400, True)])
def test_the_status_warns_once_unindexed_rows_have_grown_for_ten_minutes(build_s: float, warns: bool) -> None:
    build, one_core = DataNode.build, asyncio.Lock()

    async def scenario(world: World) -> None:
        async def build_slowly(node: DataNode, task: BuildTask) -> IndexFile:
            async with one_core:
                await world.sleep(build_s)
            return await build(node, task)

        async def list_warnings() -> list[str]:
            return [warning.kind for warning in (await world.process.coordinator.status_report()).warnings]

        client = Client(world)
        await client.create(index_type="IVF_FLAT", properties={"default_indexes.enabled": "false"})
        with mock.patch.object(DataNode, "build", build_slowly):
            for start in range(0, 1100 * 7, 1100):
                assert await list_warnings() == [] or start >= 1100 * 6
                await client.insert([row(start + offset, vector=VECTORS[offset]) for offset in range(1100)])
                await client.flush()
                await world.sleep(101)
            assert await list_warnings() == ["index_backlog"] * warns

    run(scenario, Options(compacts=False))


@pytest.mark.parametrize(
    ("burst_rows", "searched_s_ago", "keeps_writing", "built_rows"),
    [
        (1100, 0, False, [1100, 4400]),
        (1100, 0, True, [1100]),
        (1100, None, False, [4400]),
        (1100, 100, False, [4400]),
        (1050, 0, False, [4350]),
        (1700, 0, False, [5000]),
    ],
)
def test_a_burst_is_indexed_before_its_merge_only_while_it_is_searched(
    burst_rows: int,
    searched_s_ago: float | None,
    keeps_writing: bool,
    built_rows: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("elanus.nodes.coordinator.jobs.compaction.policy.BURST_ROWS_MIN", 1050)
    monkeypatch.setattr("elanus.nodes.coordinator.jobs.index_builds.build_s", lambda *_: 45.0)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT", properties={"default_indexes.enabled": "false"})
        await client.insert([row(key, vector=VECTORS[key]) for key in range(3300)])
        await client.flush()
        await world.sleep(60)
        if searched_s_ago is not None:
            await client.search(VECTORS[0])
            await world.sleep(searched_s_ago)
        await client.ids("id == 1")  # A query scans no vectors.
        with mock.patch.object(DataNode, "build", autospec=True, side_effect=DataNode.build) as build:
            await client.insert([row(3300 + key, vector=VECTORS[key]) for key in range(burst_rows)])
            await client.flush()
            for key in range(30):
                if keeps_writing:
                    await client.insert([row(-1 - key)])
                await world.sleep(1)
        assert [call.args[1].entry.row_count for call in build.call_args_list] == built_rows

    run(scenario)
