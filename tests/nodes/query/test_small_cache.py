"""In a store that is larger than its cache, a search rescores once for all segments, and the codes stay cached."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.index.graphs import cold_graph
from elanus.index.native.graph import KERNEL
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.reads import Grouping, Hits, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.coordinator.status.placement import warn_of_caches
from elanus.nodes.protocols.contracts import BuildTask, SegmentLoad, SegmentRead
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.memory import MemoryObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.segment.cache.eviction import Rank, rank_copy
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.testing.conformance.distributions import CORPUS, EMBEDDING_CORPUS, MINORITY_CORPUS, Distribution
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run
from tests.nodes.query import test_cold_fields
from tests.nodes.query.test_cold_fields import SlowBucket
from tests.support.embeddings import read_demo_embeddings
from tests.support.role_parts import new_data_node
from tests.support.small_blocks import shrink_blocks

pytestmark = pytest.mark.slow

SEGMENTS, ROWS, DIMENSION, K = 4, 1600, 384, 10
KEY, VECTOR, GROUP, INDEX = 100, 101, 102, 7
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(VECTOR, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}),
        FieldSchema(GROUP, "tenant", DataType.INT64),
    ),
)
KEYS = np.arange(SEGMENTS * ROWS)
PLAIN = EMBEDDING_CORPUS[0]
REQUESTS_MAX = 50
"""For a top 10. Rescoring each segment apart takes 32 requests for each."""


@pytest.fixture(autouse=True)
def _small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()
    shrink_blocks(monkeypatch, 2048, fetched_column_bytes_max=1 << 16)
    monkeypatch.setattr(cold_graph, "VECTOR_BYTES_MIN", 0)
    monkeypatch.setattr(test_cold_fields, "TRIP_S", 0.02)


@cache
def build_store(distribution: Distribution) -> tuple[Any, dict[str, bytes], tuple[SegmentEntry, ...]]:
    real = read_demo_embeddings() if distribution in EMBEDDING_CORPUS else None
    data = distribution.draw(len(KEYS), 400, DIMENSION, real=real)
    params = {"index_type": "HNSW", "metric_type": distribution.metric.value, "M": "18", "efConstruction": "64"}
    definition = IndexDefinition(index_id=INDEX, name="vector", field_name="vector", field_id=VECTOR, params=params)

    async def build(runtime: Runtime) -> Any:
        store, entries = MemoryObjectStore(), []
        for segment_id, keys in enumerate(np.split(KEYS, SEGMENTS)):
            batch = Batch(ROWS, {KEY: Column(keys), VECTOR: Column(data.stored[keys]), GROUP: Column(keys % 100)})
            destination = SegmentDestination(1, "v", segment_id, 1, ORIGIN, "t", 4)
            rows = SegmentData(batch, np.ones(ROWS, np.uint64), None)
            entry = await write_segment(runtime, store, rows, SCHEMA, destination)
            task = BuildTask(
                vchannel="v", collection_id=1, entry=entry, definition=definition, schema=SCHEMA, token="t"
            )
            entries.append(msgspec.structs.replace(entry, indexes=(await new_data_node(runtime, store).build(task),)))
        return data, {key: await store.get(key) for key in await store.list("")}, tuple(entries)

    return run(build)


class Node:
    """A query node whose cache holds `share` of its bucket."""

    def __init__(self, share: float, distribution: Distribution = PLAIN) -> None:
        self.data, self._objects, self.entries = build_store(distribution)
        self.metric = distribution.metric
        self.cache_bytes = int(share * sum(map(len, self._objects.values())))
        self.bucket = SlowBucket()
        self._searched_count = 0

    def play(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def start_and_play(runtime: Runtime) -> None:
            runtime = replace(runtime, files=ForgettingDisk())
            for key, data in self._objects.items():
                await self.bucket.put(key, data)
            self.store = CachedObjectStore(runtime, self.bucket, "/cache", CacheLimits(disk_bytes_max=self.cache_bytes))
            self.store.prepare()
            self.node = QueryNode(
                runtime, self.store, SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET)
            )
            await scenario()
            await self.node.release(self.node.held, 0)
            await asyncio.sleep(5)
            assert self.node._loaded.file_cache.resident_bytes == 0 and not self.store._pins

        run(start_and_play)

    async def load(self, warmup: Warmup = Warmup.SYNC, **options: Any) -> None:
        load = SegmentLoad(
            schema=SCHEMA,
            manifest=Manifest("v", 1, 1, "t", 1, segments=self.entries),
            metrics={VECTOR: self.metric.value},
            field_warmup={KEY: Warmup.SYNC, GROUP: Warmup.SYNC, VECTOR: Warmup.DISABLE},
            index_warmup={INDEX: warmup},
            cold_fields=(VECTOR,) if warmup is Warmup.DISABLE else (),
            **options,
        )
        await self.node.load(load)

    async def settle(self) -> None:
        """Load, and search until the prefetches have ended."""
        await self.load()
        for _ in range(8):
            await self.search(self.draw())
            await asyncio.sleep(2)

    def draw(self, count: int = 1) -> np.ndarray:
        """Return the numbers of queries that were not searched yet."""
        self._searched_count += count
        return np.arange(self._searched_count - count, self._searched_count)

    async def search(self, numbers: np.ndarray, filter_text: str = "", segments: Any = None, **options: Any) -> Hits:
        options = {"k": K} | options
        vector = VectorQuery(field_id=VECTOR, queries=self.data.queries[numbers], metric=self.metric.value, **options)
        level = ConsistencyLevel.STRONG
        read = ShardRead(vchannel="v", level=level, at_timestamp=1 << 62, filter=filter_text, vector=vector)
        return await self.node.search(
            SegmentRead(segment_ids=segments or self.node.held, deletes_through=ORIGIN, read=read)
        )

    async def count_requests(self, work: Awaitable[object]) -> int:
        before = self.bucket.request_count
        await work
        return self.bucket.request_count - before

    async def measure(self, count: int, filter_text: str = "", keep: Any = KEYS >= 0) -> tuple[float, float]:
        """Search for new queries in turn, and return the mean of their requests and of their recall."""
        before, recalls = self.bucket.request_count, []
        for number in self.draw(count):
            hits = await self.search(np.array([number]), filter_text)
            scores = self.data.scores(self.metric)[number] * (1 if self.metric.larger_is_better else -1)
            least = np.sort(scores[keep])[-K]
            assert keep[hits.keys.values].all()
            recalls.append(np.count_nonzero(scores[hits.keys.values] >= least - 1e-5 * (1 + abs(least))) / K)
        return (self.bucket.request_count - before) / count, float(np.mean(recalls))

    def count_ranks(self, rank: Rank) -> int:
        return sum(rank_copy(copy) is rank for copy in self.node._loaded.file_cache.ledger.copies)


@pytest.mark.parametrize("has_kernel", [True, False])
@pytest.mark.parametrize(("share", "graph_count"), [(0.8, SEGMENTS), (0.5, SEGMENTS), (0.12, 0)])
def test_a_search_makes_few_requests_at_any_size_of_cache(
    share: float, graph_count: int, has_kernel: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(share)
    if not has_kernel:
        monkeypatch.setattr(KERNEL, "entries", {})
        monkeypatch.setattr(KERNEL, "request", lambda: False)

    async def scenario() -> None:
        await node.settle()
        for filter_text, keep in (("", KEYS >= 0), ("tenant < 10", KEYS % 100 < 10), ("tenant == 7", KEYS % 100 == 7)):
            requests, recall = await node.measure(12, filter_text, keep)
            assert requests <= REQUESTS_MAX and recall >= 0.97, filter_text
        await asyncio.sleep(2)
        assert (node.count_ranks(Rank.GRAPH), node.count_ranks(Rank.CODES)) == (graph_count, SEGMENTS - graph_count)
        assert node.store.disk_bytes <= node.cache_bytes

    node.play(scenario)


@pytest.mark.parametrize("share", [0.5, 0.25])
def test_a_repeated_search_fetches_nothing(share: float) -> None:
    node = Node(share)

    async def scenario() -> None:
        await node.settle()
        for _ in range(40):
            numbers = node.draw()
            await node.search(numbers)
            await asyncio.sleep(1)
            assert await node.count_requests(node.search(numbers)) == 0

    node.play(scenario)


def test_a_store_that_fits_makes_no_request() -> None:
    node = Node(1.08)

    async def scenario() -> None:
        await node.load()
        assert (await node.measure(5))[0] == 0

    node.play(scenario)


@pytest.mark.parametrize("share", [0.5, 0.12])
def test_batches_groups_and_ranges_are_rescored_once(share: float) -> None:
    node = Node(share)

    async def check_range(limit: int, nearest_rank: int, farthest_rank: int, requests_max: int) -> None:
        (number,) = numbers = node.draw()
        order = node.data.truth(node.metric).ranking[number]
        descending = node.data.scores(node.metric)[number][order]
        edges = np.append(2, (descending[:-1] + descending[1:]) / 2).tolist()
        bounds = {"radius": edges[farthest_rank], "range_filter": edges[nearest_rank] if nearest_rank else None}
        searching = asyncio.ensure_future(node.search(numbers, k=limit, **bounds))
        assert await node.count_requests(searching) <= requests_max
        keys, expected = searching.result().keys.values, order[nearest_rank:farthest_rank]
        assert np.isin(keys, expected).all() and np.isin(expected[:limit], keys).mean() >= 0.9

    async def scenario() -> None:
        await node.settle()
        assert await node.count_requests(node.search(node.draw(2))) <= 2 * REQUESTS_MAX
        searching = asyncio.ensure_future(
            node.search(node.draw(), grouping=Grouping(field_id=GROUP, data_type=DataType.INT64))
        )
        assert await node.count_requests(searching) <= 4 * REQUESTS_MAX  # It starts with more than K rows.
        assert len({*(searching.result().keys.values % 100)}) == K
        await check_range(10, 0, 100, 2 * REQUESTS_MAX)
        await check_range(1000, 0, 5, REQUESTS_MAX)
        await check_range(10, 5, 100, 3 * REQUESTS_MAX)
        await check_range(1000, 0, 400, len(KEYS))
        await check_range(2, 500, 600, len(KEYS))

    node.play(scenario)


@pytest.mark.parametrize("share", [0.5, 0.12])
def test_a_large_k_or_batch_fetches_the_vectors_at_most_once(share: float) -> None:
    node = Node(share)

    async def scenario() -> None:
        await node.settle()
        for query_count, k in ((1, 1000), (60, K)):
            before = node.bucket.read_bytes
            assert await node.count_requests(node.search(node.draw(query_count), k=k)) <= 3 * REQUESTS_MAX
            assert node.bucket.read_bytes - before <= 1.3 * 4 * SEGMENTS * ROWS * DIMENSION

    node.play(scenario)


def test_few_rows_are_fetched_directly_if_that_takes_fewer_requests() -> None:
    node = Node(0.5)

    async def scenario() -> None:
        await node.load(Warmup.DISABLE)
        assert await node.measure(1, "id < 200", KEYS < 200) == (1, 1.0)
        assert await node.measure(1, "id % 500 == 499", KEYS % 500 == 499) == (12, 1.0)

    node.play(scenario)


def test_concurrent_searches_keep_their_hits_while_copies_are_replaced() -> None:
    node = Node(0.25)

    async def scenario() -> None:
        await node.settle()
        before = node.bucket.request_count
        figures = await asyncio.gather(*(node.measure(20) for _ in range(4)))
        assert min(recall for _, recall in figures) >= 0.97
        assert (node.bucket.request_count - before) / 80 <= 1.5 * REQUESTS_MAX
        await asyncio.sleep(2)
        assert node.count_ranks(Rank.GRAPH) + node.count_ranks(Rank.CODES) == SEGMENTS

    node.play(scenario)


def test_a_hot_segment_displaces_the_others() -> None:
    node = Node(0.35)

    async def scenario() -> None:
        await node.settle()
        for _ in range(70):
            await node.search(node.draw(), segments=(2,))
            await asyncio.sleep(0.5)
        assert await node.count_requests(node.search(node.draw(5), segments=(2,))) == 0

    node.play(scenario)


def test_the_warning_says_which_cache_keeps_the_codes_and_the_graphs() -> None:
    node = Node(0.5)

    async def scenario() -> None:
        await node.settle()
        status = await node.node.status()
        (warning,) = warn_of_caches({1: status})
        assert f"{status.code_bytes / 2**20:.1f} MiB for the codes" in warning.message
        assert status.code_bytes < status.graph_bytes < node.cache_bytes

    node.play(scenario)


@pytest.mark.parametrize(
    ("is_move", "warmup", "is_warmed"),
    [(True, Warmup.SYNC, True), (True, Warmup.DISABLE, False), (False, Warmup.SYNC, False)],
)
def test_a_move_warms_the_vectors_of_an_unindexed_segment(
    is_move: bool, warmup: Warmup, is_warmed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elanus.index.scan.interim.EXACT_US_MIN", 1e9)
    node = Node(1.1)
    node.entries = (msgspec.structs.replace(node.entries[0], indexes=()),)

    async def scenario() -> None:
        await node.load(warmup, is_move=is_move)
        assert (node.bucket.read_bytes > 4 * ROWS * DIMENSION) == is_warmed

    node.play(scenario)


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("distribution", [*EMBEDDING_CORPUS, *MINORITY_CORPUS, *CORPUS], ids=lambda one: one.label)
def test_recall_holds_on_the_corpus_with_remote_vectors(distribution: Distribution) -> None:
    for share in (0.5, 0.12):
        node = Node(share, distribution)

        async def scenario(node: Node = node) -> None:
            await node.settle()
            assert (await node.measure(40))[1] >= 0.95
            assert (await node.measure(20, "tenant < 30", KEYS % 100 < 30))[1] >= 0.95

        node.play(scenario)


def test_segments_that_are_read_in_turn_lose_no_group_member() -> None:
    grouping, found = Grouping(field_id=GROUP, data_type=DataType.INT64, size=3), {}

    async def scenario(share: float) -> None:
        await node.settle()
        found[share] = await node.search(np.arange(6), grouping=grouping, params={"exact": True})

    for share in (0.2, 2.0):
        node = Node(share)
        node.play(partial(scenario, share))
    small, large = found.values()
    assert (small.counts >= large.counts).all() and large.counts.min() > K
    assert set(small.groups.values) == set(large.groups.values)
