"""Scheduling of concurrent background tasks, and manual compaction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.app.server.roles import Roles
from elanus.base.errors import TooLargeError
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.index.scan import interim
from elanus.index.scan.interim import InterimIndex
from elanus.index.scan.two_bit import TwoBitCodes
from elanus.meta.manifests import Manifests
from elanus.model.channel import ORIGIN
from elanus.model.errors import BadParameterError
from elanus.model.requests import (
    CollectionRequest,
    CompactionState,
    CompactReply,
    CompactRequest,
    IndexReply,
    IndexRequest,
    SegmentInfo,
)
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, IndexFile, Manifest, SegmentEntry, TextFile
from elanus.model.types import CompactionStatus, DataType, IndexStatus
from elanus.nodes import task_cost
from elanus.nodes.coordinator.jobs import background_tasks
from elanus.nodes.coordinator.jobs.compaction.manual import ManualCompactions, Merge
from elanus.nodes.coordinator.jobs.compaction.policy import (
    CompactionPolicy,
    LiveDefinitions,
    drop_files,
    find_burst,
    merged_soon,
    plan_compactions,
    plan_rewrites,
    replace_segments,
)
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.data.memory import FREE_BYTES_TTL_S, WAIT_S_MAX, TaskMemory
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask, CompactTask, Data
from elanus.nodes.query import interim_indexes
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.fakes.virtual_time import run as virtual
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import FIELDS, ID, Client, refused, rows, run
from tests.support.role_parts import new_task_memory

ROWS = 2000
FEW = 1100
"""Just enough for an index."""
MIB = 1 << 20
CLUSTERED = tuple(msgspec.structs.replace(field, is_clustering_key=field.name == "value") for field in FIELDS)


# --- short tasks beside long ones -----------------------------------------------------------------------------------
class HeldNode(DataNode):
    """A data node whose long tasks block until released."""

    most_at_once = 0
    long_tasks = 0
    merge_count = 0

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.held = asyncio.Event()

    async def build(self, task: BuildTask) -> IndexFile:
        if task.definition.field_name != "vector":
            return await super().build(task)
        return await self._hold(lambda: super(HeldNode, self).build(task))

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        self.merge_count += 1
        return await self._hold(lambda: super(HeldNode, self).compact(task))

    async def _hold(self, call: Callable[[], Any]) -> Any:
        self.long_tasks += 1
        self.most_at_once = max(self.most_at_once, self.long_tasks)
        try:
            await self.held.wait()
            return await call()
        finally:
            self.long_tasks -= 1


class HeldRoles(Roles):
    data_kind = HeldNode


async def _index(client: Client, field: str) -> IndexReply:
    (reply,) = await client.proxy.describe_index(IndexRequest(collection=client.name, field=field))
    return reply


def _node(world: World) -> HeldNode:
    node = world.process.data
    assert isinstance(node, HeldNode)
    return node


@pytest.mark.extended
def test_a_small_index_is_built_beside_long_work(composed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # With this threshold, indexing 16 kB of vectors and merging count as long tasks; a scalar index does not.
    monkeypatch.setattr(task_cost, "SHORT_S_MAX", 0.002)

    async def scenario(world: World) -> None:
        clients = [Client(world, name) for name in ("one", "two", "three")]
        for client in clients:
            await client.create(load=False, index_type="FLAT" if client is clients[2] else "HNSW")
            await client.insert(rows(range(ROWS)))
            await client.flush()
        await clients[2].proxy.compact(CompactRequest(collection="three"))
        await world.sleep(30)
        for client in clients[:2]:
            await client.index("value", {"index_type": "STL_SORT"})
        await world.sleep(1)
        for client in clients[:2]:
            assert (await _index(client, "value")).state is IndexStatus.FINISHED
            assert (await _index(client, "vector")).state is IndexStatus.IN_PROGRESS
        assert _node(world).most_at_once == 1, "long tasks run one at a time"
        _node(world).held.set()
        for client in clients:
            await client.wait_indexed()

    composed(scenario, parts=HeldRoles)


def test_short_tasks_overtake_without_starving_long_ones() -> None:
    async def scenario(world: World) -> None:
        leader = world.process.leader
        workers = TaskSlots(leader.context, leader.peers, lambda shard, token: None)
        done: list[str] = []

        async def task(name: str, lasts_s: float) -> None:
            async def begin(node: Data, token: str) -> None:
                await world.sleep(lasts_s)
                done.append(name)

            await workers.run("shard", lasts_s, begin)

        async def stream() -> None:
            for number in range(10):
                waiting.append(asyncio.ensure_future(task(f"later {number}", 20)))
                await world.sleep(15)

        waiting = [asyncio.ensure_future(task(name, lasts_s)) for name, lasts_s in (("a", 50), ("b", 90), ("c", 30))]
        waiting += [asyncio.ensure_future(task("short", 1))]
        await stream()
        await asyncio.gather(*waiting)
        assert done[:3] == ["short", "a", "later 0"]
        assert done.index("c") < done.index("b") < done.index("later 9")

    run(scenario)


# --- hand-overs -----------------------------------------------------------------------------------------------------
class Witness(DataNode):
    """A data node that records each vector index build and whether a manifest already listed the segment."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.built: list[tuple[int, bool]] = []
        self.placement: Any = None

    async def build(self, task: BuildTask) -> IndexFile:
        state = await self.placement.shards.read(task.vchannel)
        self.built.append((task.entry.segment_id, state.manifest.segment(task.entry.segment_id) is not None))
        return await super().build(task)


class WitnessRoles(Roles):
    data_kind = Witness


def _witness(world: World) -> Witness:
    node = world.process.data
    assert isinstance(node, Witness)
    node.placement = world.process.leader.placement
    return node


@pytest.mark.extended
def test_a_merged_segment_has_its_index_before_it_replaces_others() -> None:
    async def scenario(world: World) -> None:
        client, witness = Client(world), _witness(world)
        await client.create(index_type="HNSW")
        for first in (0, ROWS):
            await client.insert(rows(range(first, first + ROWS)))
            await client.flush()
            await client.delete_ids([first + 5])
            await client.wait_indexed()
        await world.settle()
        assert [stands for _, stands in witness.built] == [True, False]
        assert set(await _segments(client)) == {witness.built[-1][0]}
        assert (await _index(client, "vector")).indexed_rows >= 2 * ROWS - 2
        assert await client.count() == 2 * ROWS - 2

    run(scenario, parts=WitnessRoles)


@pytest.mark.slow
def test_sealed_rows_have_an_interim_index_until_theirs_is_built(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interim, "EXACT_US_MIN", 0.0)  # Build one even for small segments, where a scan is faster.
    monkeypatch.setattr(
        interim_indexes, "build_interim_head", lambda vectors, metric, params: TwoBitCodes(vectors, metric)
    )
    wide = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "32"})
    vectors = np.random.default_rng(3).normal(size=(ROWS, 32)).astype(np.float32)

    async def scenario(world: World) -> None:
        client = Client(world, fields=(ID, wide))
        await client.create(index_type="HNSW")
        await client.insert([{"id": number, "vector": vector} for number, vector in enumerate(vectors.tolist())])
        await client.flush()
        await world.sleep(5)
        (segment,) = world.process.query[1]._loaded.segments.values()
        (field_id,) = segment.entry.vectors
        assert isinstance(segment.index(field_id), InterimIndex)
        assert (await client.search(vectors[7].tolist(), 1))[0][0] == 7
        _node(world).held.set()
        await client.wait_indexed()
        await world.sleep(1)
        built = segment.index(field_id)
        assert built is not None
        assert built.index_type == "HNSW"
        assert segment.interim.index(field_id, segment.vectors(field_id)) is None

    run(scenario, parts=HeldRoles)


@pytest.mark.extended
def test_index_build_is_deferred_for_segment_about_to_be_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cost, "VECTOR_BYTES_PER_S", 880.0)  # An index takes ten seconds.

    async def scenario(world: World) -> None:
        client, witness = Client(world), _witness(world)
        await client.create(index_type="HNSW")
        for first in range(0, 3 * FEW, FEW):
            await client.insert(rows(range(first, first + FEW)))  # enough to be sealed immediately
            await client.insert(rows([100_000 + first]))
            await world.sleep(3)
        assert witness.built == []
        await client.flush()
        await client.wait_indexed()
        assert len(witness.built) == 1
        # The build does not wait for rows that keep growing for longer than it would take.
        await client.insert(rows(range(200_000, 200_000 + 4 * FEW)))
        await client.insert(rows([300_000]))
        await world.sleep(100)
        assert len(set(witness.built)) == 2  # The second segment is large enough for a default index too.

    run(scenario, Options(growing_bytes_max=36_000), parts=WitnessRoles)


class SlowNode(DataNode):
    """A data node whose long tasks take ten seconds."""

    async def build(self, task: BuildTask) -> IndexFile:
        await self._runtime.clock.sleep(10)
        return await super().build(task)

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        await self._runtime.clock.sleep(10)
        return await super().compact(task)


class SlowRoles(Roles):
    data_kind = SlowNode


@pytest.mark.extended
def test_one_collection_uses_all_data_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cost, "SHORT_S_MAX", 0.0)
    took_s: dict[int, float] = {}

    def scenario_of(node_count: int) -> Callable[[ClusterWorld], Any]:
        async def scenario(world: ClusterWorld) -> None:
            client = Client(world)
            await client.create(index_type="HNSW", shard_count=3, load=False)
            for first in (0, 3 * FEW):
                await client.insert(rows(range(first, first + 3 * FEW)))
                await client.flush()
            began_s = world.clock.monotonic_s()
            await client.wait_indexed()
            took_s[node_count] = world.clock.monotonic_s() - began_s

        return scenario

    for node_count in (1, 3):
        play_cluster(scenario_of(node_count), ClusterOptions(data=node_count), make=SlowRoles)
    # Nine tasks: three nodes run a shard each, and one node runs a first index beside a merge or its build.
    assert took_s[1] > 1.5 * took_s[3]


class PoorNode(DataNode):
    """A data node with memory to index 1,500 rows or merge 2,500."""

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        counts = [entry.row_count for entry in task.manifest.segments if entry.segment_id in task.inputs]
        if sum(counts) > 2500 * len(task.output_ids):
            raise TooLargeError("too many rows")
        return await super().compact(task)

    async def build(self, task: BuildTask) -> IndexFile:
        if task.entry.row_count > 1500:
            raise TooLargeError("too many rows")
        return await super().build(task)


class PoorRoles(Roles):
    data_kind = PoorNode


@pytest.mark.extended
def test_segment_too_large_to_index_is_split(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="HNSW")
        for first in (0, 2 * ROWS):
            await client.insert(rows(range(first, first + 2 * ROWS)))
            await client.flush()
        await client.wait_indexed()
        await world.settle()
        counts = [one.row_count for one in (await _segments(client)).values()]
        assert max(counts) <= 1500
        assert sum(counts) == await client.count() == 4 * ROWS

    composed(scenario, parts=PoorRoles)


@pytest.mark.extended
@pytest.mark.sampled(1)
def test_segment_too_large_to_rewrite_is_split(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="FLAT")
        await client.insert(rows(range(4 * ROWS)))
        await client.flush()
        assert [one.row_count for one in (await _segments(client)).values()] == [4 * ROWS]
        await client.delete_ids(list(range(2 * ROWS)))
        await client.flush()
        await world.sleep(60)
        assert len(await _segments(client)) == 4
        assert await client.count() == 2 * ROWS

    composed(scenario, parts=PoorRoles, retention_ms=0)


@pytest.mark.extended
def test_the_limit_on_merges_is_one_collections_and_expires(composed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_tasks, "MERGE_LIMIT_S", 200.0)

    async def fill(client: Client, first: int) -> None:
        for start in range(first, first + 2400, 600):
            await client.insert(rows(range(start, start + 600)))
            await client.flush()

    async def scenario(world: World) -> None:
        heavy, plain = Client(world, "heavy"), Client(world, "plain")
        await heavy.create(index_type="HNSW", load=False)
        await heavy.insert(rows(range(2000)))
        await heavy.flush()
        await heavy.wait_indexed()
        await plain.create(load=False)
        await fill(plain, 0)
        await world.settle()
        assert (await heavy.segment_count(), await plain.segment_count()) == (2, 1)

        leader = world.process.leader
        record = leader.catalog.collection(CollectionRequest(collection="heavy")).record
        limited = leader.background.merges.policy(record).segment_bytes_max
        await world.sleep(201)
        assert limited < leader.background.merges.policy(record).segment_bytes_max

    composed(scenario, parts=PoorRoles)


class FullNode(DataNode):
    """A data node without memory for any merge."""

    merge_count = 0

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        self.merge_count += 1
        raise TooLargeError("too many rows")


class FullRoles(Roles):
    data_kind = FullNode


def test_task_that_never_fits_is_retried_with_backoff(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client, node = Client(world), world.process.data
        await client.create(index_type="FLAT", load=False)
        await client.insert(rows(range(100)))
        await client.flush()
        await client.delete_ids(list(range(50)))
        await client.flush()
        await world.sleep(600)
        assert isinstance(node, FullNode)
        assert 10 <= node.merge_count <= 20

    composed(scenario, parts=FullRoles, retention_ms=0)


@pytest.mark.slow
def test_split_segments_stay_ordered_by_clustering_key(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=CLUSTERED)
        await client.create(index_type="FLAT", load=False)
        await client.insert(rows(range(ROWS)))
        await client.flush()
        await _compacted(world, client, major=True)
        await client.proxy.drop_index(IndexRequest(collection=client.name, index_name="vector"))
        await client.index("vector", {"index_type": "HNSW", "metric_type": "L2"})
        await client.wait_indexed()
        process = world.process
        (collection,) = process.leader.catalog.collections.values()
        head = await Manifests(process.runtime, process.meta, process.objects).read(collection.record.vchannels[0])
        assert head is not None
        assert len(head.manifest.segments) == 2
        assert all(entry.clustered_by for entry in head.manifest.segments)

    composed(scenario, parts=PoorRoles)


def test_tasks_wait_for_memory_and_oversized_ones_are_rejected() -> None:
    async def scenario(runtime: Runtime) -> None:
        shares = [0.5]
        memory = new_task_memory(runtime.clock, MemoryBudget(1000, runtime.clock, lambda: int(1000 * shares[0])))
        with pytest.raises(TooLargeError):
            async with memory.reserve(Consumer.BUILDS, 801):
                pass
        async with memory.reserve(Consumer.BUILDS, 300):
            began_s = runtime.clock.monotonic_s()
            second = asyncio.ensure_future(_hold(memory, 200))
            await runtime.clock.sleep(100)
            assert not second.done(), "it waits for the first one, however long that takes"
            shares[0] = 0.1
        await second
        assert runtime.clock.monotonic_s() - began_s < 102
        shares[0] = 0.7
        await runtime.clock.sleep(1)  # until the budget measures again
        with pytest.raises(TooLargeError):
            await _hold(memory, 200)
        shares[0] = 0.8
        await runtime.clock.sleep(1)
        small = asyncio.ensure_future(_hold(memory, 50))
        await runtime.clock.sleep(2)
        assert not memory.list_warnings()
        await runtime.clock.sleep(WAIT_S_MAX - 4)
        (warning,) = memory.list_warnings()
        assert not small.done() and "waiting for memory" in warning.message
        await runtime.clock.sleep(4)
        assert small.done() and not memory.list_warnings(), "no other task runs, so none would free memory"
        await small
        shares[0] = 0.1
        await runtime.clock.sleep(1)
        async with memory.reserve(Consumer.BUILDS, 10):
            shares[0] = 0.8
            await runtime.clock.sleep(1)
            small = asyncio.ensure_future(_hold(memory, 50))
            await runtime.clock.sleep(3 * WAIT_S_MAX)
            assert not small.done(), "only one task may exceed the budget"
        await small
        await _hold(new_task_memory(runtime.clock, MemoryBudget()), 1 << 60)

    virtual(scenario)


def test_a_backlog_of_oversized_tasks_waits_only_once() -> None:
    async def scenario(runtime: Runtime) -> None:
        clock, used = runtime.clock, [500]
        budget = MemoryBudget(1000, clock)
        budget.track(Consumer.GROWING, lambda: used[0])
        memory = new_task_memory(clock, budget)

        async def refused_after_s(size_bytes: int) -> float:
            began_s = clock.monotonic_s()
            with pytest.raises(TooLargeError):
                await _hold(memory, size_bytes)
            return clock.monotonic_s() - began_s

        assert [await refused_after_s(size) for size in (500, 700, 301)] == pytest.approx([WAIT_S_MAX, 0, 0])
        used[0] = 700
        assert await refused_after_s(250) == pytest.approx(WAIT_S_MAX), "it fitted during the previous wait"
        await clock.sleep(FREE_BYTES_TTL_S)
        assert await refused_after_s(500) == pytest.approx(WAIT_S_MAX)
        used[0] = 100
        await _hold(memory, 500)

    virtual(scenario)


async def _hold(memory: TaskMemory, size_bytes: int) -> None:
    async with memory.reserve(Consumer.BUILDS, size_bytes):
        pass


# --- manual compaction ---
async def _compacted(world: World, client: Client, **request: Any) -> tuple[CompactReply, CompactionState]:
    reply = await client.proxy.compact(CompactRequest(collection=client.name, **request))
    while (state := await client.proxy.compaction_state(reply.compaction_id)).state is not CompactionStatus.COMPLETED:
        await world.sleep(0.1)
    return reply, state


async def _segments(client: Client) -> dict[int, SegmentInfo]:
    found = await client.proxy.list_segments(CollectionRequest(collection=client.name))
    return {one.segment_id: one for one in found}


def test_manual_compaction_covers_every_segment(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2, properties=REPEATED_KEYS)
        assert (await _compacted(world, client))[0] == CompactReply(-1, 0)
        await client.create_partition("p")
        for turn in range(3):
            await client.insert(rows(range(100)), partition="p" if turn else "")
            await client.flush()
            before = set(await _segments(client))
            reply, state = await _compacted(world, client)
            assert reply.plan_count == state.completed == len({sources for sources, _ in state.merges})
            assert {segment_id for sources, _ in state.merges for segment_id in sources} >= before
            assert set(await _segments(client)) == {target for _, target in state.merges}
            listed = await client.proxy.compaction_tasks(CollectionRequest(collection=client.name))
            assert {target for _, target in state.merges} <= {target for _, target in listed.merges}

    composed(scenario)


@pytest.mark.extended
def test_target_size_bounds_segments_and_persists(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        for first in range(0, 3 * ROWS, ROWS):
            await client.insert(rows(range(first, first + ROWS)))
        await client.flush()
        (whole,) = (await _segments(client)).values()
        target = whole.memory_bytes // 3
        await _compacted(world, client, target_bytes=target)
        await world.settle()
        parts = await _segments(client)
        assert len(parts) >= 3
        assert max(one.memory_bytes for one in parts.values()) < 1.2 * target
        assert sum(one.row_count for one in parts.values()) == 3 * ROWS
        await refused(_compacted(world, client, target_bytes=1), BadParameterError, "take at least 1 MB")
        await _compacted(world, client)
        assert len(await _segments(client)) == 1

    composed(scenario)


def test_manual_compaction_includes_output_of_running_merge(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client, node = Client(world), _node(world)
        await client.create(load=False)
        for first in (0, 100, 200):
            await client.insert(rows(range(first, first + 100)))
            await client.flush()
            if first == 100:
                await world.sleep(5)
        assert node.long_tasks == 1, "the first two are being merged"
        before = set(await _segments(client))
        request = [await client.proxy.compact(CompactRequest(collection=client.name)) for _ in range(2)]
        await world.sleep(5)
        assert set(await _segments(client)) == before
        node.held.set()
        await world.settle()
        (whole,) = (await _segments(client)).values()
        assert whole.row_count == 300
        assert node.merge_count == 2, "the last caller finds it done"
        for reply in request:
            state = await client.proxy.compaction_state(reply.compaction_id)
            assert (state.state, state.failed) == (CompactionStatus.COMPLETED, 0)
            ((sources, target),) = state.merges
            assert (set(sources), target) == (before, whole.segment_id)

    composed(scenario, parts=HeldRoles)


def test_successors_of_merged_segments_are_resolved_in_one_step() -> None:
    compactions = ManualCompactions(MIB)
    made = [_manifest(np.random.default_rng(turn), 8).segments for turn in range(12)]
    made = [
        tuple(msgspec.structs.replace(entry, segment_id=8 * turn + entry.segment_id) for entry in entries)
        for turn, entries in enumerate(made)
    ]
    for inputs, outputs in pairwise(made):
        compactions.completed(Merge("v", inputs, MIB, divides=True), outputs)
    compactions.add(1, 2, [Merge("v", made[0], MIB, 2, divides=True)])
    (merge,) = compactions.waiting(1, _manifest(np.random.default_rng(0), 0))
    assert merge.segment_ids == set(range(8 * len(made)))


def test_deletes_only_compaction_skips_other_segments(composed: Any) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.create_partition("p")
        await client.insert(rows(range(100)))
        await client.flush()
        assert (await _compacted(world, client, deletes_only=True))[0] == CompactReply(-1, 0)
        (old,) = await _segments(client)
        await client.delete_ids([1])
        await client.insert(rows(range(100, 200)), partition="p")
        await client.flush()
        _, state = await _compacted(world, client, deletes_only=True)
        assert [sources for sources, _ in state.merges] == [(old,)]

    composed(scenario)


def test_compaction_completes_when_collection_is_dropped(composed: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_cost, "SHORT_S_MAX", 0.0)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(10)))
        await client.flush()
        request = [await client.proxy.compact(CompactRequest(collection=client.name)) for _ in range(3)]
        await world.sleep(1)
        await client.drop()
        _node(world).held.set()
        await world.sleep(30)
        for reply in request:
            state = await world.proxy.compaction_state(reply.compaction_id)
            assert state.state is CompactionStatus.COMPLETED

    composed(scenario, parts=HeldRoles)


# --- plans ----------------------------------------------------------------------------------------------------------
def _manifest(rng: np.random.Generator, count: int) -> Manifest:
    entries = [
        SegmentEntry(
            segment_id=number,
            partition_id=int(rng.integers(2)),
            row_count=1,
            schema_version=1,
            deletes_through=ORIGIN,
            timestamp_min=0,
            timestamp_max=0,
            scalars=FileRef(str(number), int(rng.integers(1, 120)) * MIB, 0),
            bytes_max=int(rng.choice([0, 0, 30 * MIB])),
        )
        for number in range(count)
    ]
    return Manifest(vchannel="v", collection_id=1, version=1, token="", term=1, segments=tuple(entries))


def test_plans_respect_size_bounds() -> None:
    rng = np.random.default_rng(5)
    bound = 100 * MIB
    for count in range(40):
        manifest = _manifest(rng, count)
        merging = [
            {entry.segment_id for entry in plan} for plan in plan_compactions(manifest, CompactionPolicy(bound, 2))
        ]
        combined = plan_rewrites(manifest, bound, merging)
        assert all(sum(not ids.isdisjoint(e.segment_id for e in plan) for plan in combined) == 1 for ids in merging)
        plans = plan_rewrites(manifest, bound)
        assert sorted(entry.segment_id for plan in plans for entry in plan) == list(range(count))
        for plan in (*plans, *combined, *plan_compactions(manifest, CompactionPolicy(bound, 2))):
            assert len({entry.partition_id for entry in plan}) == 1
            assert len(plan) == 1 or sum(entry.size_bytes for entry in plan) <= bound
        for plan in plan_compactions(manifest, CompactionPolicy(bound, 2)):
            (request,) = {entry.bytes_max for entry in plan}
            assert not request or sum(entry.size_bytes for entry in plan) <= request
        # No two groups would fit together, except for one remainder per partition.
        sizes = [sum(entry.size_bytes for entry in plan) for plan in plans]
        assert sum(2 * size <= bound for size in sizes) <= 2
        assert msgspec.json.decode(msgspec.json.encode(manifest), type=Manifest) == manifest


def test_size_capped_segments_do_not_block_other_merges() -> None:
    manifest = _manifest(np.random.default_rng(1), 8)
    sizes = [(20, 20), (20, 20), (25, 0), (25, 0), (25, 0), (9, 20), (9, 20), (25, 0)]
    segments = tuple(
        msgspec.structs.replace(
            entry, partition_id=0, scalars=FileRef(str(size), size * MIB, 0), bytes_max=bytes_max * MIB
        )
        for entry, (size, bytes_max) in zip(manifest.segments, sizes, strict=True)
    )
    plans = plan_compactions(msgspec.structs.replace(manifest, segments=segments), CompactionPolicy(100 * MIB, 2))
    assert [sorted(entry.segment_id for entry in plan) for plan in plans] == [[2, 3, 4, 7], [5, 6]]


def test_merged_soon_accounts_for_running_merges() -> None:
    manifest = _manifest(np.random.default_rng(1), 5)
    sizes = (30, 30, 50, 95, 10)
    segments = tuple(
        msgspec.structs.replace(entry, partition_id=0, scalars=FileRef(str(size), size * MIB, 0), bytes_max=0)
        for entry, size in zip(manifest.segments, sizes, strict=True)
    )
    whole = msgspec.structs.replace(manifest, segments=segments)
    policy = CompactionPolicy(130 * MIB, 2)
    assert merged_soon(whole, [{0, 1}], policy) == {-1, 2}
    assert merged_soon(whole, [{0, 1, 2}], policy) == set()
    assert merged_soon(whole, [], policy) == {0, 1, 2, 4}


@pytest.mark.parametrize(
    ("indexed_rows", "waiting_rows", "partition_id", "shard_count", "is_burst"),
    [
        (80_000, 12_000, 0, 1, True),
        (40_000, 12_000, 0, 1, False),
        (200_000, 12_000, 0, 1, False),
        (80_000, 12_000, 1, 1, False),
        (40_000, 6000, 0, 1, False),
        (40_000, 6000, 0, 2, True),
    ],
)
def test_a_burst_is_only_what_would_be_merged_with_far_more_indexed_rows(
    indexed_rows: int, waiting_rows: int, partition_id: int, shard_count: int, is_burst: bool
) -> None:
    manifest = _manifest(np.random.default_rng(1), 3)
    large, *small = (
        msgspec.structs.replace(entry, row_count=count, partition_id=0, scalars=FileRef("", count, 0), bytes_max=0)
        for entry, count in zip(manifest.segments, (indexed_rows, waiting_rows, waiting_rows), strict=True)
    )
    index = IndexFile(1, 101, "HNSW", "L2", FileRef("", 0, 0))
    large = msgspec.structs.replace(large, partition_id=partition_id, indexes=(index,))
    manifest = msgspec.structs.replace(manifest, segments=(large, *small))
    burst_ids = find_burst(manifest, CompactionPolicy(MIB, 2), {1: waiting_rows, 2: waiting_rows}, shard_count)
    assert burst_ids == ({1, 2} if is_burst else set())


def test_merge_omits_text_files_of_concurrently_dropped_field() -> None:
    """The file was passed on when the merge began and may be deleted before it ends."""
    retained, dropped = (TextFile(FileRef(name, 9 * MIB, 0), 1) for name in ("kept", "dropped"))
    key, first, second = (FieldSchema(number, str(number), DataType.TEXT) for number in (100, 101, 102))
    old = _manifest(np.random.default_rng(1), 2)
    texts = [{101: (retained,), 102: (dropped,)}, {}]
    inputs = [msgspec.structs.replace(one, texts=own) for one, own in zip(old.segments, texts, strict=True)]
    output = msgspec.structs.replace(inputs[0], segment_id=9)
    schema = CollectionSchema("c", (key, first, second)).without({102})
    before = msgspec.structs.replace(old, segments=tuple(inputs))
    meanwhile = drop_files(LiveDefinitions(schema, ()))(before)
    assert isinstance(meanwhile, Manifest)
    for manifest, expected in ((before, texts[0]), (meanwhile, {101: (retained,)})):
        after = replace_segments(inputs, [output], 0)(manifest)
        assert isinstance(after, Manifest)
        assert [entry.texts for entry in after.segments] == [expected]
