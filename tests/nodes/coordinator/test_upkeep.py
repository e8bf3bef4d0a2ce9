"""Background work follows what changed: which segments a compaction rewrites, how, and what runs at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace as replace_fields
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.limits import KIB, MIB
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer, MemoryBudget
from elanus.base.telemetry.events import Events, Level
from elanus.index.file import read_trailer
from elanus.index.native.graph import KERNEL
from elanus.model.requests import CollectionRequest, CompactionState, CompactRequest, IndexRequest
from elanus.model.segment import SegmentEntry
from elanus.model.types import CompactionStatus
from elanus.nodes import task_cost
from elanus.nodes.data.node import DataNode
from elanus.testing.fakes.virtual_time import run as run_virtual
from elanus.testing.harness.standalone import Options, World
from tests.containment.stores import disk_of, path_of
from tests.nodes.node_calls import Client, rows, run
from tests.support.role_parts import new_task_memory

INDEXED_ROWS = 1100


async def entries_of(world: World, client: Client) -> tuple[SegmentEntry, ...]:
    description = await world.proxy.describe_collection(CollectionRequest(collection=client.name))
    state = await world.process.leader.placement.shards.read(description.virtual_channels[0])
    assert state is not None
    return state.manifest.segments


async def ids_of(world: World, client: Client) -> set[int]:
    return {entry.segment_id for entry in await entries_of(world, client)}


async def compact(world: World, client: Client, target_bytes: int = 0) -> CompactionState:
    reply = await world.proxy.compact(CompactRequest(collection=client.name, target_bytes=target_bytes))
    while (state := await world.proxy.compaction_state(reply.compaction_id)).state is not CompactionStatus.COMPLETED:
        await world.sleep(0.1)
    assert not state.failed
    return state


async def flush_rows(client: Client, first: int, count: int, **more: Any) -> None:
    await client.insert(rows(range(first, first + count)), **more)
    await client.flush()


def machine(
    cores: int = 1, memory_bytes: int = 0, node: type[DataNode] = DataNode, log: list[Any] | None = None
) -> Callable[[ProcessContext], Roles]:
    """Return the roles of a server with so many cores, and with a budget that counts only what is accounted."""

    def make(context: ProcessContext) -> Roles:
        runtime = replace_fields(context.runtime, memory=MemoryBudget(memory_bytes, context.runtime.clock))
        events = context.events if log is None else Events(runtime.clock.now_ms, level=Level.WARNING, sink=log.append)
        roles = Roles(replace_fields(context, runtime=runtime, building_threads=cores, events=events))
        roles.data_kind = node
        return roles

    return make


# --- what is rewritten ----------------------------------------------------------------------------------------------
def test_compaction_leaves_alone_what_it_would_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.nodes.coordinator.jobs.compaction.delete_resolution.DELAY_RATIO", 1e9)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.create_partition("p")
        await flush_rows(client, 0, 200)
        (clean,) = await ids_of(world, client)
        await flush_rows(client, 200, 200, partition="p")
        before = await ids_of(world, client)
        for target_bytes in (0, 1 << 60, 64 * MIB, 0):
            state = await compact(world, client, target_bytes)
            assert sorted(state.merges) == [((one,), one) for one in sorted(before)]
            limits = {entry.segment_id: entry.bytes_max for entry in await entries_of(world, client)}
            assert limits == dict.fromkeys(before, target_bytes if target_bytes == 64 * MIB else 0)
        await client.delete_ids([300])
        await client.flush()  # Only the delete file knows which segment has lost a row.
        await compact(world, client)
        marked = await ids_of(world, client)
        assert marked & before == {clean}
        await compact(world, client)
        assert await ids_of(world, client) == marked, "the deleted row is still readable at earlier timestamps"
        await world.sleep(61)
        await compact(world, client)
        assert sorted(entry.row_count for entry in await entries_of(world, client)) == [199, 200]
        assert clean in await ids_of(world, client)

    run(scenario, Options(compacts=False, retention_ms=60_000))


@pytest.mark.slow
@pytest.mark.parametrize("loaded_bytes_max", [1 << 60, 1500 * KIB])
def test_a_large_target_size_is_honoured_as_far_as_memory_allows(loaded_bytes_max: int) -> None:
    log: list[Any] = []

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        for first in range(0, 12_000, 1500):
            await flush_rows(client, first, 1500)
        await compact(world, client)
        before = await entries_of(world, client)
        await compact(world, client, 64 * MIB)
        after = await entries_of(world, client)
        lowered = [event for event in log if "compaction.target_size_lowered" in str(event)]
        if loaded_bytes_max > 64 * MIB:
            assert len(before) > len(after) == 1 and not lowered
        else:
            assert len(before) > len(after) > 1 and len(lowered) == 1
        assert sum(entry.row_count for entry in after) == 12_000
        await compact(world, client)
        assert max(after, key=lambda entry: entry.size_bytes) in await entries_of(world, client)

    options = Options(compacts=False, segment_bytes_max=64 * KIB, growing_bytes_max=64 * KIB)
    run(scenario, replace(options, loaded_bytes_max=loaded_bytes_max), parts=machine(log=log))


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_merge_starts_from_its_largest_inputs_graph(is_damaged: bool) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss builds all graphs in full")
    assert KERNEL.wait()
    vectors = np.random.default_rng(0).random((3100, 2)).tolist()

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="AUTOINDEX", load=False)
        for keys in (range(INDEXED_ROWS), range(INDEXED_ROWS, 3100)):
            await client.insert([row | {"vector": vectors[row["id"]]} for row in rows(keys)])
            await client.flush()
        await client.wait_indexed()
        largest = max(await entries_of(world, client), key=lambda entry: entry.row_count)
        if is_damaged:
            disk_of(world).damage(path_of(world, graph_of(largest)), 1000, 1)
        await client.delete_ids(range(3000, 3100))
        await client.flush()
        await world.sleep(1)
        await compact(world, client)
        (merged,) = await entries_of(world, client)
        trailer = read_trailer(await world.process.objects.map(graph_of(merged)))
        assert (trailer.row_count, round(trailer.removed_share, 6)) == (3000, 0 if is_damaged else 100 / 2000)
        await client.load()
        assert [(await client.search(vectors[key], 1))[0][0] for key in (5, 2500)] == [5, 2500]
        await world.sleep(120)  # The damaged file is collected.

    def graph_of(entry: SegmentEntry) -> str:
        return next(index.file.key for index in entry.indexes if index.resolved_type == "HNSW")

    run(scenario, Options(compacts=False, retention_ms=0))


# --- what runs at once ----------------------------------------------------------------------------------------------
class SlowBuilds(DataNode):
    """Its vector builds take a minute once they have their memory, and it records the most at once."""

    running = most_running = most_reserved_bytes = 0

    async def _index_vectors(self, *arguments: Any) -> Any:
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        self.most_reserved_bytes = max(self.most_reserved_bytes, self._runtime.memory.held_bytes(Consumer.BUILDS))
        await self._runtime.clock.sleep(60)
        self.running -= 1
        return await super()._index_vectors(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize(("cores", "memory_mib", "at_once"), [(8, 1024, 4), (2, 1024, 1), (8, 256, 2)])
def test_builds_are_admitted_by_cores_and_memory(
    cores: int, memory_mib: int, at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_cost, "SHORT_S_MAX", 0.0)
    monkeypatch.setattr(task_cost, "COPYING_RATIO", 4000)  # Each build needs some 40 MiB, and as much scratch.

    async def scenario(world: World) -> None:
        clients = [Client(world, f"c{number}") for number in range(5)]
        for client in clients:
            await client.create(index_type="IVF_FLAT", load=False)
            await flush_rows(client, 0, INDEXED_ROWS)
        for client in clients:
            await client.wait_indexed()
        node = world.process.data
        assert isinstance(node, SlowBuilds) and node.most_running == at_once
        assert node.most_reserved_bytes <= BACKGROUND_SHARE * memory_mib * MIB

    monkeypatch.setattr(task_cost, "streamed_build_bytes", lambda *_: None)
    run(scenario, parts=machine(cores, memory_mib * MIB, SlowBuilds))


class HeldMerges(DataNode):
    """Its merges never end."""

    merge_count = 0

    async def compact(self, task: Any) -> Any:
        self.merge_count += 1
        await asyncio.Event().wait()


@pytest.mark.parametrize("short_s_max", [0.0, 5.0])
def test_the_indexes_of_a_flush_wait_for_no_merge(short_s_max: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """The segment is of a size to be merged with the running merge's output."""
    monkeypatch.setattr(task_cost, "SHORT_S_MAX", short_s_max)

    async def scenario(world: World) -> None:
        client, node = Client(world), world.process.data
        await client.create(index_type="IVF_FLAT", load=False)
        await flush_rows(client, 0, 500)
        await flush_rows(client, 500, 500)
        await world.sleep(10)
        assert isinstance(node, HeldMerges) and node.merge_count == 1
        await flush_rows(client, 1000, INDEXED_ROWS)
        await world.sleep(10)
        (index,) = await world.proxy.describe_index(IndexRequest(collection=client.name))
        assert index.pending_rows == 0

    run(scenario, parts=machine(node=HeldMerges))


def test_merges_leave_memory_for_first_indexes_and_start_in_order() -> None:
    async def main(runtime: Any) -> None:
        clock = runtime.clock
        memory, started_s = new_task_memory(clock, MemoryBudget(1000, clock)), {}
        origin_s = clock.monotonic_s()

        async def task(name: str, size_bytes: int, *, is_urgent: bool = False) -> None:
            async with memory.reserve(Consumer.BUILDS, size_bytes, is_urgent=is_urgent):
                started_s[name] = round((clock.monotonic_s() - origin_s) / 100)
                await clock.sleep(100)

        merges = [task(name, size) for name, size in (("first", 400), ("second", 350), ("third", 100))]
        await asyncio.gather(*merges, task("flush", 300, is_urgent=True))
        assert started_s == {"first": 0, "flush": 0, "second": 1, "third": 1}

    run_virtual(main)
