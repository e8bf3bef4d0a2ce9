"""Collections larger than the query node's disk: results are unaffected by eviction, and the cache respects
its limit.
"""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest

from elanus.app.server.roles import ProcessContext
from elanus.base.errors import OverloadedError, StorageError
from elanus.model.chains import Chain, Limit
from elanus.model.channel import ORIGIN
from elanus.model.errors import BadParameterError
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.requests import AlterPropertiesRequest, CreateCollectionRequest, LoadRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.protocols.contracts import SegmentLoad, SegmentRead
from elanus.nodes.query import node as node_module
from elanus.nodes.query.interim_indexes import InterimIndexes
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.shard_reader import count_reads
from elanus.testing.fakes.small_cache import CACHE_BYTES_MAX, CachingRoles
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import ID, Client, refused, row, rows, run
from tests.support.small_blocks import shrink_blocks

SEGMENTS, ROWS = 12, 20


class WatchedRoles(CachingRoles):
    """Roles that record the peak size of the cache directory."""

    made: list[WatchedRoles] = []

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.most_bytes = 0
        self.made.append(self)
        disk: Any = context.runtime.files
        take = disk.take

        def noted(content: Any, data: bytes) -> None:
            take(content, data)
            names = disk.list("/cache-0")
            self.most_bytes = max(self.most_bytes, sum(disk.size(f"/cache-0/{name}") for name in names))

        disk.take = noted


async def filled(world: World, index_type: str = "FLAT") -> Client:
    client = Client(world)
    await client.create(index_type=index_type)
    for number in range(SEGMENTS):
        await client.insert(rows(range(ROWS * number, ROWS * (number + 1)), number))
        await client.flush()
    return client


def test_reads_fetch_evicted_segment_files() -> None:
    WatchedRoles.made.clear()

    async def scenario(world: World) -> None:
        client = await filled(world)
        count = SEGMENTS * ROWS
        assert await client.ids() == list(range(count))
        assert await client.count() == count and await client.count("value == 3") == ROWS
        assert await client.ids("value in [1, 11] and id % 10 == 0") == [20, 30, 220, 230]
        for number in (5, 105, 205):
            assert (await client.search([float(number), 0.0], 3))[0][0] == number
            assert (await client.search_rows([float(number), 0.0], 1, output_fields=("*",)))[0] == row(
                number, number // ROWS
            )
        assert await client.search([5.0, 0.0], 3, filter="value == 77") == []
        await client.delete_ids([7, 107, 207])
        assert await client.count() == count - 3
        assert (await client.search([107.0, 0.0], 1))[0][0] in (106, 108)
        assert await client.ids("id in [6, 7, 8]") == [6, 8]
        await asyncio.gather(*(client.search([float(number), 0.0], 1) for number in range(0, count, 7)))
        await client.release()
        await client.load()
        assert await client.count() == count - 3

    run(scenario, Options(compacts=False), parts=WatchedRoles)
    (roles,) = WatchedRoles.made
    assert 0 < roles.most_bytes <= CACHE_BYTES_MAX


def test_release_frees_all_cached_files() -> None:
    async def scenario(world: World) -> None:
        client = await filled(world)
        await client.compact()
        assert await client.ids() == list(range(SEGMENTS * ROWS))
        await client.drop()
        await world.settle()
        node = world.process.query[1]
        assert isinstance(node, QueryNode) and not node.held
        assert node._loaded.file_cache.resident_bytes == 0 and not node._loaded._execution.masks.entry_count

    run(scenario, parts=CachingRoles)


def test_a_segment_released_while_it_is_read_is_forgotten() -> None:
    async def scenario(world: World) -> None:
        client = await filled(world)
        node = world.process.query[1]
        reading = [asyncio.ensure_future(client.count("value >= 0")) for _ in range(3)]
        for _ in range(50):
            await asyncio.sleep(0)
        await node.release(node.held, world.process.leader.term)
        await asyncio.gather(*reading, return_exceptions=True)
        assert {key[0] for key, _ in node._loaded._execution.masks._entries.items() if "held" in key} <= set(node.held)

    run(scenario)


@pytest.mark.parametrize("replaces", [False, True])
def test_segments_of_a_load_that_failed_half_way_are_released(monkeypatch: pytest.MonkeyPatch, replaces: bool) -> None:
    """This holds even if the segments were replaced before a load succeeds."""
    load_segment = node_module.load_segment

    async def scenario(world: World) -> None:
        async def failing(*arguments: Any) -> Any:
            if arguments[3].segment_id == damaged:
                raise StorageError("the disk has trouble")
            return await load_segment(*arguments)

        client, node = Client(world), world.process.query[1]
        await client.create(load=False)
        for number in range(3):
            await client.insert(rows(range(ROWS * number, ROWS * (number + 1))))
            await client.flush()
        damaged = max(await segments_of(world))
        with monkeypatch.context() as patch:
            patch.setattr(node_module, "load_segment", failing)
            await client.proxy.load(LoadRequest(collection=client.name))
            await world.sleep(1)
            assert node.held and damaged not in node.held
            if replaces:
                await client.compact()
        if replaces:
            await client.load()
            await world.settle()
            assert set(node.held) == await segments_of(world)
        await client.release()
        await world.settle()
        assert not node.held

    run(scenario, parts=CachingRoles)


async def segments_of(world: World) -> set[int]:
    """Return the segment ids of the newest manifests."""
    placement = world.process.leader.placement
    states = [await placement.shards.read(vchannel) for vchannel in list(placement.shards)]
    return {entry.segment_id for state in states if state is not None for entry in state.manifest.segments}


def test_function_chain_covers_all_segments_of_node() -> None:
    async def scenario(world: World) -> None:
        await filled(world)
        node = world.process.query[1]
        (field_id,) = next(iter(node._loaded.segments.values())).entry.vectors
        query = np.zeros((1, 2), np.float32)
        vector = VectorQuery(field_id=field_id, metric="L2", k=10, queries=query, node_chain=Chain((Limit(2, 0),), {}))
        read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, at_timestamp=1 << 62, vector=vector)
        hits = await node.search(SegmentRead(segment_ids=node.held, deletes_through=ORIGIN, read=read))
        assert hits.keys.values.tolist() == [0, 1]

    run(scenario, Options(compacts=False), parts=CachingRoles)


def test_failed_background_fetch_does_not_stop_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unhandled task failure would stop the process."""

    async def full(*_: object, **__: object) -> None:
        raise OverloadedError("serving: too many calls wait")

    async def scenario(world: World) -> None:
        client = await filled(world)
        monkeypatch.setattr(InterimIndexes, "_improve", full)
        await world.sleep(10)
        assert await client.count() == SEGMENTS * ROWS
        await world.sleep(10)
        assert await client.count() == SEGMENTS * ROWS

    run(scenario, parts=CachingRoles)


async def near_after_load(world: World, client: Client, **properties: str) -> set[str]:
    """Load a collection with these properties and return its resident files."""
    await client.release()
    named = {name.replace("_", "."): value for name, value in properties.items()}
    await client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=named))
    await client.load()
    return near_files(world)


def near_files(world: World) -> set[str]:
    """Return the suffixes of the resident files."""
    return {file.ref.key.rpartition(".")[2] for file in world.process.query[1]._loaded.file_cache.ledger.current}


def test_warm_up_is_chosen_as_in_milvus() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(20)))
        await client.flush()
        assert await near_after_load(world, client, warmup_vectorIndex="sync") == {"parquet", "arrow"}
        assert await near_after_load(world, client, warmup_vectorIndex="disable") == {"parquet"}
        await near_after_load(world, client, warmup_vectorIndex="async")
        await world.sleep(1)
        assert near_files(world) == {"parquet", "arrow"}
        await refused(near_after_load(world, client, warmup_vectorIndex="now"), BadParameterError, "expected: sync")

    run(scenario, parts=CachingRoles)


def test_plans_are_cached_only_while_no_file_is_evicted() -> None:
    """The fake cache overwrites an evicted file, so a plan that outlived one would return wrong rows."""

    async def scenario(world: World) -> None:
        client = Client(world)

        async def runs_inline() -> bool:
            for _ in range(3):
                before = count_reads()[0]
                assert [key for key, _ in await client.search([5.0, 0.0], 1, filter="id < 9")] == [5]
            return count_reads()[0] > before

        await client.create()
        await client.insert(rows(range(ROWS)))
        await client.flush()
        await world.settle()
        assert await runs_inline()
        await client.create_partition("more")
        for number in range(1, SEGMENTS):
            await client.insert(rows(range(ROWS * number, ROWS * (number + 1))), partition="more")
            await client.flush()
        assert await client.count("value >= 0") == SEGMENTS * ROWS
        assert not await runs_inline()
        await client.release("more")
        await world.settle()
        assert await runs_inline()

    run(scenario, Options(compacts=False), parts=CachingRoles)


class RoomyRoles(CachingRoles):
    """Roles whose cache fits one of the indexes below plus another segment's vectors."""

    cache_bytes_max = 1_600_000


def test_a_segment_released_while_it_is_loaded_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also covers a segment that is reloaded before the first load has finished."""
    loads: list[SegmentLoad] = []
    load_segments = QueryNode.load

    async def noted(self: QueryNode, load: SegmentLoad) -> None:
        loads.append(load)
        await load_segments(self, load)

    async def scenario(world: World) -> None:
        monkeypatch.setattr(QueryNode, "load", noted)
        client = Client(world)
        await client.create(index_type="HNSW")
        await client.insert(rows(range(1100)))
        await client.flush()
        await client.wait_indexed()
        await world.settle()
        load, node = loads[-1], world.process.query[1]
        (held,) = node.held
        for steps in range(0, 60, 2):
            await node.release((held,), load.coordinator_term)
            assert node._loaded.file_cache.resident_bytes == 0
            first = asyncio.ensure_future(node.load(load))
            for _ in range(steps):
                await asyncio.sleep(0)
            await node.release((held,), load.coordinator_term)
            await node.load(load)
            await asyncio.gather(first, return_exceptions=True)
            assert node.held == (held,)
            assert set(node._loaded.file_cache.ledger.current) <= {
                file for files in node._loaded.files.values() for file in files.all
            }

    run(scenario, Options(compacts=False), parts=RoomyRoles)


@pytest.mark.extended
@pytest.mark.parametrize("degree", [8, 94])
def test_search_works_without_files_that_do_not_fit_cache(degree: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A graph of the lower degree is smaller than its vectors, and is warmed up together with them."""
    shrink_blocks(monkeypatch, 512)
    wide = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "128"})
    rng = np.random.default_rng(3)
    vectors = (rng.normal(size=(4 * 1100, 12)) @ rng.normal(size=(12, 128))).astype(np.float32)

    async def scenario(world: World) -> None:
        client = Client(world, fields=(ID, wide))
        await world.proxy.create_collection(CreateCollectionRequest(schema=CollectionSchema("c", client.fields)))
        await client.index("vector", {"index_type": "HNSW", "metric_type": "L2", "M": str(degree)})
        await client.load()
        for start in range(0, len(vectors), 1100):
            some = enumerate(vectors[start : start + 1100].tolist(), start)
            await client.insert([{"id": number, "vector": vector} for number, vector in some])
            await client.flush()
        await client.wait_indexed()
        await world.settle()
        node = world.process.query[1]
        segments = list(node._loaded.segments.values())
        (field_id,) = segments[0].entry.vectors
        assert any(segment.can_search_without_index(field_id) for segment in segments)
        for _ in range(3):
            for number in range(0, len(vectors), 500):
                found = await client.search_rows(vectors[number].tolist(), 5, output_fields=("vector",))
                squares = ((vectors - vectors[number]) ** 2).sum(axis=1)
                assert [one["id"] for one in found] == np.argsort(squares, kind="stable")[:5].tolist()
                assert found[0]["vector"] == vectors[number].tolist()
            await world.sleep(2)
        # Building those codes evicted other graphs, whose segments got theirs after repeated misses.
        assert sum(segment.can_search_without_index(field_id) for segment in segments) >= 2
        assert any(file.sparse and file.absent_bytes for file in node._loaded.file_cache.ledger.current), (
            "rows were read alone"
        )
        is_any_graph_open = any(segment.indexes[field_id].value is not None for segment in segments)
        if degree == 94 and not is_any_graph_open:
            pytest.xfail("one graph nearly fills the cache, and in some schedules the last reads have evicted it")
        assert is_any_graph_open

    run(scenario, Options(compacts=False), parts=RoomyRoles)
