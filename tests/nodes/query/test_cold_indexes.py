"""Vector searches of a bucket cost what they touch, and warmup delays a load but not a failover."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.base.errors import CorruptedError
from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.index.graphs import cold_graph
from elanus.index.profiling import UNVERIFIED_INDEX
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.protocols.contracts import BuildTask, SegmentLoad, SegmentRead
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import PosixObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.mapped_column import MappedColumn
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run
from tests.nodes.query.test_cold_fields import MB, TRIP_S, Cost, SlowBucket
from tests.support.role_parts import new_data_node
from tests.support.small_blocks import shrink_blocks

pytestmark = pytest.mark.slow

ROWS, DIMENSION, K = 4000, 128, 10
KEY, VECTOR, INDEX = 100, 101, 7
SEGMENT_IDS = (0, 1)
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}, nullable=True),
    ),
)
VECTORS_MB = 2 * ROWS * DIMENSION * 4 / MB
PARAMS = {"HNSW": {"M": "8", "efConstruction": "32"}, "IVF_SQ8": {"nlist": "64"}}
KINDS = [
    ("HNSW", "COSINE", False),
    ("IVF_SQ8", "COSINE", False),
    *(
        pytest.param(index_type, metric, has_nulls, marks=pytest.mark.extended)
        for index_type in PARAMS
        for metric, has_nulls in (("L2", False), ("IP", True))
    ),
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, 1024)
    monkeypatch.setattr(cold_graph, "VECTOR_BYTES_MIN", 0)


def draw_vectors(seed: int, count: int) -> np.ndarray:
    """Return clustered unit vectors, which all metrics rank alike."""
    fixed, rng = np.random.default_rng(99), np.random.default_rng(seed)
    latent = fixed.normal(size=(200, 24))[rng.integers(200, size=count)] + 0.4 * rng.normal(size=(count, 24))
    vectors = latent @ fixed.normal(size=(24, DIMENSION))
    return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True), np.float32)


def stored_vectors(has_nulls: bool) -> Column:
    vectors, valid = draw_vectors(0, 2 * ROWS), np.arange(2 * ROWS) % 11 > 0
    return Column(vectors * valid[:, None], valid) if has_nulls else Column(vectors)


@cache
def build_segments(index_type: str, metric: str, has_nulls: bool) -> tuple[dict[str, bytes], tuple[SegmentEntry, ...]]:
    async def build(runtime: Runtime) -> Any:
        store, entries = MemoryObjectStore(), []
        params = {"index_type": index_type, "metric_type": metric, **PARAMS[index_type]}
        definition = IndexDefinition(index_id=INDEX, name="vector", field_name="vector", field_id=VECTOR, params=params)
        for segment_id in SEGMENT_IDS:
            keys = segment_id * ROWS + np.arange(ROWS)
            batch = Batch(ROWS, {KEY: Column(keys), VECTOR: stored_vectors(has_nulls).take(keys)})
            data = SegmentData(batch, np.ones(ROWS, np.uint64), None)
            entry = await write_segment(
                runtime, store, data, SCHEMA, SegmentDestination(1, "v", segment_id, 1, ORIGIN, "t", 4)
            )
            task = BuildTask(
                vchannel="v", collection_id=1, entry=entry, definition=definition, schema=SCHEMA, token="t"
            )
            entries.append(msgspec.structs.replace(entry, indexes=(await new_data_node(runtime, store).build(task),)))
        return {key: await store.get(key) for key in await store.list("")}, tuple(entries)

    return run(build)


class ColdNode:
    """A query node with an empty cache, and two indexed segments in its bucket."""

    def __init__(self, index_type: str, metric: str = "COSINE", has_nulls: bool = False) -> None:
        self.objects, self.entries = build_segments(index_type, metric, has_nulls)
        self.metric = metric
        self.vectors = stored_vectors(has_nulls)
        self.bucket = SlowBucket()
        self.recalls: list[float] = []

    def play(self, scenario: Callable[[], Awaitable[None]], cache_mb: float = 100) -> None:
        async def start_and_play(runtime: Runtime) -> None:
            runtime = self.runtime = replace(runtime, files=ForgettingDisk())
            for key, data in self.objects.items():
                await self.bucket.put(key, data)
            store = CachedObjectStore(runtime, self.bucket, "/cache", CacheLimits(disk_bytes_max=int(cache_mb * MB)))
            store.prepare()
            self.node = QueryNode(runtime, store, SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET))
            await scenario()

        run(start_and_play)

    async def measure(self, work: Awaitable[object]) -> Cost:
        self.bucket.request_count = self.bucket.read_bytes = 0
        start_s = self.runtime.clock.monotonic_s()
        await work
        trips = round((self.runtime.clock.monotonic_s() - start_s) / TRIP_S)
        return Cost(self.bucket.request_count, trips, self.bucket.read_bytes / MB)

    async def load(self, warmup: Warmup = Warmup.DISABLE, *, is_failover: bool = False) -> Cost:
        load = SegmentLoad(
            schema=SCHEMA,
            manifest=Manifest("v", 1, 1, "t", 1, segments=self.entries),
            metrics={VECTOR: self.metric},
            field_warmup={KEY: Warmup.SYNC, VECTOR: Warmup.DISABLE},
            index_warmup={INDEX: warmup},
            cold_fields=(VECTOR,) if warmup is Warmup.DISABLE else (),
            is_failover=is_failover,
        )
        return await self.measure(self.node.load(load))

    async def idle(self) -> Cost:
        return await self.measure(asyncio.sleep(50 * TRIP_S))

    async def search(self, seed: int = 1, count: int = 1, every: int = 1) -> Cost:
        """Search the rows whose keys are multiples of `every`, and record the recall."""
        queries = draw_vectors(seed, count)
        read = ShardRead(
            vchannel="v",
            level=ConsistencyLevel.STRONG,
            at_timestamp=1 << 62,
            filter=f"id % {every} == 0" if every > 1 else "",
            vector=VectorQuery(field_id=VECTOR, queries=queries, k=K, metric=self.metric),
        )
        request = SegmentRead(segment_ids=SEGMENT_IDS, deletes_through=ORIGIN, read=read)
        searching = asyncio.ensure_future(self.node.search(request))
        cost = await self.measure(searching)
        scores = queries @ np.asarray(self.vectors.values)[::every].T
        truths = every * np.argsort(np.where(scores == 0, np.inf, -scores))[:, :K]  # A null scores 0.
        keys = np.asarray(searching.result().keys.values).reshape(count, K)
        self.recalls += [np.isin(truth, hits).mean() for truth, hits in zip(truths, keys, strict=True)]
        return cost

    @property
    def index_types(self) -> set[str]:
        indexes = [segment.index(VECTOR) for segment in self.node._loaded.segments.values()]
        return {index.index_type for index in indexes if index is not None}


@pytest.mark.extended
@pytest.mark.parametrize(("index_type", "metric", "has_nulls"), KINDS)
def test_first_search_reads_codes_and_candidates(index_type: str, metric: str, has_nulls: bool) -> None:
    cold = ColdNode(index_type, metric, has_nulls)

    async def scenario() -> None:
        assert (await cold.load()).mb < 0.08 * VECTORS_MB
        assert (await cold.idle()).requests == 0
        assert (await cold.node.status()).resident_bytes < 0.1 * VECTORS_MB * MB
        cost = await cold.search()
        rounds = 2 if has_nulls else 1  # Nulls act as a filter, which may widen the search.
        assert cost.trips <= 2 + rounds and cost.requests <= 128 * rounds and cost.mb < 0.12 * VECTORS_MB * rounds
        assert (await cold.search()).requests == 0

    cold.play(scenario)


@pytest.mark.parametrize(("index_type", "metric", "has_nulls"), KINDS)
def test_recall_holds_with_a_cache_smaller_than_an_index(index_type: str, metric: str, has_nulls: bool) -> None:
    cold = ColdNode(index_type, metric, has_nulls)

    async def scenario() -> None:
        await cold.load()
        for seed in range(1, 9):
            assert (await cold.search(seed, count=2)).mb < VECTORS_MB / 2
        assert np.mean(cold.recalls) >= 0.95

    cold.play(scenario, cache_mb=cold.entries[0].indexes[0].file.size_bytes / MB)


@pytest.mark.parametrize("index_type", PARAMS)
@pytest.mark.parametrize("cache_mb", [100, VECTORS_MB / 2])
def test_selective_filter_reads_only_its_rows(index_type: str, cache_mb: float) -> None:
    cold = ColdNode(index_type)

    async def scenario() -> None:
        await cold.load()
        cost = await cold.search(every=300)
        assert cost.trips == 1 and cost.requests <= 27 and cost.mb <= 27 * 2048 / MB
        assert (await cold.search(seed=2, every=149)).requests <= 54, "nor do estimates take more requests"
        assert cold.recalls == [1.0, 1.0]

    cold.play(scenario, cache_mb)


def test_graph_replaces_the_codes_once_it_is_in_demand() -> None:
    cold = ColdNode("HNSW")

    async def scenario() -> None:
        await cold.load()
        await cold.search()
        segment = cold.node._loaded.segments[0]
        assert cold.index_types == {UNVERIFIED_INDEX} and segment.derived_bytes >= ROWS * DIMENSION / 4
        for seed in range(2, 14):
            await cold.search(seed)
        await cold.idle()
        assert cold.index_types == {"HNSW"} and segment.derived_bytes < ROWS * DIMENSION / 4
        assert (await cold.search(20, count=5)).requests == 0 and np.mean(cold.recalls) >= 0.95

    cold.play(scenario)


def test_codes_stay_in_memory_if_their_file_keeps_being_evicted() -> None:
    cold = ColdNode("HNSW")
    code_mb = cold.entries[0].indexes[0].code_bytes / MB

    async def scenario() -> None:
        await cold.load()
        for _ in range(5):
            await cold.search()
            await cold.idle()
        assert (await cold.search()).mb < code_mb and np.mean(cold.recalls) >= 0.95

    cold.play(scenario, cache_mb=2 * code_mb)


def test_damaged_codes_fail_the_search() -> None:
    cold = ColdNode("HNSW")
    (index,) = cold.entries[0].indexes
    data = bytearray(cold.objects[index.file.key])
    data[-index.code_bytes // 2] ^= 1
    cold.objects = cold.objects | {index.file.key: bytes(data)}

    async def scenario() -> None:
        await cold.load()
        with pytest.raises(CorruptedError):
            await cold.search()

    cold.play(scenario)


def test_load_without_warmup_builds_no_interim_index(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.index.scan.interim.EXACT_US_MIN", 0)
    cold = ColdNode("HNSW")
    cold.entries = tuple(msgspec.structs.replace(entry, indexes=()) for entry in cold.entries)

    async def scenario() -> None:
        assert (await cold.load()).mb + (await cold.idle()).mb < 0.08 * VECTORS_MB

    cold.play(scenario)


@pytest.mark.parametrize(("warmup", "is_failover"), [(Warmup.SYNC, False), (Warmup.SYNC, True), (Warmup.ASYNC, False)])
def test_only_a_planned_load_waits_for_warmup(warmup: Warmup, is_failover: bool) -> None:
    cold = ColdNode("HNSW")

    async def scenario() -> None:
        cost = await cold.load(warmup, is_failover=is_failover)
        assert (await cold.node.status()).resident_bytes > VECTORS_MB * MB, "also what is still on its way"
        if warmup is Warmup.SYNC and not is_failover:
            assert cost.mb > VECTORS_MB
        else:
            assert cost.mb < 0.08 * VECTORS_MB
            assert (await cold.load(warmup)).trips == 0, "nor does the next manifest wait"
            assert (await cold.idle()).mb > VECTORS_MB
        assert (await cold.search()).requests == 0 and cold.index_types == {"HNSW"}

    cold.play(scenario)


def test_release_stops_the_warmup() -> None:
    cold = ColdNode("HNSW")

    async def scenario() -> None:
        await cold.load(Warmup.SYNC, is_failover=True)
        await cold.node.release(SEGMENT_IDS, 0)
        assert (await cold.idle()).mb < 0.08 * VECTORS_MB
        assert cold.node._loaded.file_cache.resident_bytes == 0

    cold.play(scenario)


def test_opening_a_local_graph_verifies_its_vectors() -> None:
    """Otherwise the first search would, on the event loop."""
    cold = ColdNode("HNSW")

    async def scenario(runtime: Runtime) -> None:
        store = PosixObjectStore(runtime, "/objects")
        store.prepare(shared=False)
        for key, data in cold.objects.items():
            await store.put(key, data)
        cold.runtime = runtime
        cold.node = QueryNode(runtime, store, SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET))
        await cold.load()
        column = cold.node._loaded.segments[0].column(VECTOR)
        assert isinstance(column, MappedColumn) and column.is_verified

    run(lambda runtime: scenario(replace(runtime, files=ForgettingDisk())))
