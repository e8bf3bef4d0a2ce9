"""Learned sparse vectors and their indexes are fetched by block, and give the results of a local node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.index import registry
from elanus.index.columns.sparse import pack_sparse_queries
from elanus.index.contract import ResolvedIndex, RowMask
from elanus.index.inverted_index.sparse_index import PostingsIndex
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column, to_arrow
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.nodes.data import node as data_node
from elanus.nodes.protocols.contracts import BuildTask, SegmentLoad, SegmentRead
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.memory import MemoryObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run
from tests.index.absent_bytes import AbsentBytes
from tests.nodes.query import test_cold_fields
from tests.nodes.query.test_cold_fields import SlowBucket
from tests.support.role_parts import new_data_node
from tests.support.small_blocks import shrink_blocks

pytestmark = pytest.mark.slow

SEGMENTS, ROWS, TERMS = 3, 1500, 600
KEY, VECTOR, INDEX = 100, 101, 7
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "vector", DataType.SPARSE_FLOAT_VECTOR, nullable=True),
    ),
)


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, 512)
    monkeypatch.setattr(test_cold_fields, "TRIP_S", 0.02)


def draw_vectors(seed: int, count: int, term_count: int) -> list[bytes]:
    """Return vectors whose low dimensions are frequent enough to be stored densely."""
    rng = np.random.default_rng(seed)
    vectors = []
    for _ in range(count):
        terms = np.unique((TERMS * rng.random(term_count) ** 2).astype(np.uint32))
        vectors.append(np.column_stack((terms, rng.random(len(terms), np.float32).view(np.uint32))).tobytes())
    return vectors


@cache
def build_store(has_nulls: bool, has_checksums: bool) -> tuple[dict[str, bytes], tuple[SegmentEntry, ...]]:
    params = {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "IP"}
    definition = IndexDefinition(index_id=INDEX, name="vector", field_name="vector", field_id=VECTOR, params=params)
    valid = np.arange(ROWS) % 7 > 0 if has_nulls else None

    async def build(runtime: Runtime) -> Any:
        store, entries = MemoryObjectStore(), []
        for segment_id in range(SEGMENTS):
            vectors = draw_vectors(segment_id, ROWS, 30)
            if valid is not None:
                vectors = [vector if is_valid else b"" for vector, is_valid in zip(vectors, valid, strict=True)]
            keys = Column(segment_id * ROWS + np.arange(ROWS))
            batch = Batch(ROWS, {KEY: keys, VECTOR: Column(pa.array(vectors, pa.large_binary()), valid)})
            destination = SegmentDestination(1, "v", segment_id, 1, ORIGIN, "t", 4)
            rows = SegmentData(batch, np.ones(ROWS, np.uint64), None)
            entry = await write_segment(runtime, store, rows, SCHEMA, destination)
            task = BuildTask(
                vchannel="v", collection_id=1, entry=entry, definition=definition, schema=SCHEMA, token="t"
            )
            with mock.patch.object(data_node, "has_blocks", registry.has_blocks if has_checksums else lambda _: False):
                index = await new_data_node(runtime, store).build(task)
            entries.append(msgspec.structs.replace(entry, indexes=(index,)))
        return {key: await store.get(key) for key in await store.list("")}, tuple(entries)

    return run(build)


class Nodes:
    """A query node whose cache holds `share` of its bucket, and one with local files."""

    def __init__(self, share: float, *, has_nulls: bool = False, has_checksums: bool = True) -> None:
        self._objects, self._entries = build_store(has_nulls, has_checksums)
        self._cache_bytes = int(share * sum(map(len, self._objects.values())))
        self.index_bytes = sum(entry.indexes[0].file.size_bytes for entry in self._entries)
        self._bucket = SlowBucket()

    def play(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def start_and_play(runtime: Runtime) -> None:
            runtime = replace(runtime, files=ForgettingDisk())
            local = MemoryObjectStore()
            for key, data in self._objects.items():
                await self._bucket.put(key, data)
                await local.put(key, data)
            cached = CachedObjectStore(runtime, self._bucket, "/cache", CacheLimits(disk_bytes_max=self._cache_bytes))
            cached.prepare()
            load = SegmentLoad(
                schema=SCHEMA,
                manifest=Manifest("v", 1, 1, "t", 1, segments=self._entries),
                metrics={VECTOR: "IP"},
                field_warmup={KEY: Warmup.SYNC, VECTOR: Warmup.DISABLE},
                index_warmup={INDEX: Warmup.DISABLE},
                cold_fields=(VECTOR,),
            )
            self._nodes = [
                QueryNode(runtime, store, SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET))
                for store in (cached, local)
            ]
            for node in self._nodes:
                await node.load(load)
            await scenario()

        run(start_and_play)

    async def compare(self, **options: Any) -> int:
        """Check that both nodes give the same rows, and return the bytes that were fetched."""
        read = ShardRead(vchannel="v", level=ConsistencyLevel.STRONG, at_timestamp=1 << 62, **options)
        request = SegmentRead(segment_ids=tuple(range(SEGMENTS)), deletes_through=ORIGIN, read=read)
        before_bytes = self._bucket.read_bytes
        results = []
        for node in self._nodes:
            result: Any = await (node.search(request) if read.vector else node.query(request))
            assert len(result.keys)
            results.append([to_arrow(column) for column in (result.keys, *result.fields.values())])
        assert results[0] == results[1]
        return self._bucket.read_bytes - before_bytes

    async def search(self, seed: int, query_count: int = 1, **options: Any) -> int:
        queries = pack_sparse_queries(draw_vectors(100 + seed, query_count, 4))
        return await self.compare(vector=VectorQuery(field_id=VECTOR, queries=queries, metric="IP", k=10), **options)


@pytest.mark.parametrize("has_nulls", [False, True])
def test_a_search_and_a_get_fetch_their_blocks(has_nulls: bool) -> None:
    nodes = Nodes(0.2, has_nulls=has_nulls)

    async def scenario() -> None:
        sizes = [await nodes.search(seed) for seed in range(12)]
        assert np.mean(sizes) < nodes.index_bytes / 15
        await nodes.search(12, 3, filter="id % 50 == 0", output_field_ids=(VECTOR,))
        for key in (0, 1, 1507, 4499):
            assert await nodes.compare(filter=f"id == {key}", output_field_ids=(VECTOR,)) < nodes.index_bytes / 100
        await nodes.compare(filter="id >= 0", output_field_ids=(VECTOR,))

    nodes.play(scenario)


def test_indexes_that_fit_are_completed_after_a_few_searches() -> None:
    nodes = Nodes(0.8)

    async def scenario() -> None:
        for seed in range(5):
            await nodes.search(seed)
            await asyncio.sleep(2)
        assert await nodes.search(5, 10) == 0

    nodes.play(scenario)


def test_an_index_without_block_checksums_is_fetched_whole() -> None:
    nodes = Nodes(0.8, has_checksums=False)

    async def scenario() -> None:
        assert await nodes.search(0) >= nodes.index_bytes
        assert await nodes.search(1) == 0

    nodes.play(scenario)


@pytest.mark.parametrize("params", [{}, {"drop_ratio_search": 0.4}, {"radius": 0.5}])
@pytest.mark.parametrize("passing_step", [1, 2, 200])
def test_a_search_reads_only_bytes_that_it_has_verified(params: dict[str, Any], passing_step: int) -> None:
    resolved = ResolvedIndex("SPARSE_INVERTED_INDEX", Metric.IP, {"inverted_index_algo": "DAAT_MAXSCORE"}, True)
    parts = registry.build(resolved, pa.array(draw_vectors(0, ROWS, 30), pa.large_binary()), 1)
    whole = PostingsIndex(memoryview(b"".join(parts)))
    mask = None if passing_step == 1 else RowMask.of(np.arange(ROWS) % passing_step == 0)
    for seed in range(6):
        file = AbsentBytes(parts)
        queries = pack_sparse_queries(draw_vectors(seed, 1 + seed % 3, 8))
        found = PostingsIndex(file.data, file).search(queries, 10, mask, params)
        np.testing.assert_equal(tuple(found), tuple(whole.search(queries, 10, mask, params)))
        assert file.trip_count == 2 and file.fetched_bytes < len(file.data) / 3
