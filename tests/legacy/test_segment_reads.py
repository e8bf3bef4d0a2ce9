"""The released steps of a segment's read return the rows that a brute-force reading of the data gives."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace as replace_fields
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.expr import parse_filter
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.index.contract import BestRows, RowMask
from elanus.legacy import bound_reads, inline_reads, postings, prepared_messages, read_plans, row_masks, segment_reads
from elanus.legacy.row_masks import run_steps
from elanus.model.columns import Column
from elanus.model.reads import Boost, BoostSet, OrderKey, ShardRead, TermStatisticsRequest, VectorQuery
from elanus.model.requests import CreateCollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.ttl import Expiry
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.nodes.protocols.reads import DECLINED
from elanus.nodes.streaming import shard_reader
from elanus.search.locations import LOCATIONS_ID
from elanus.search.merging.reduce import merge_hits
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.formats import storage
from elanus.segment.reader import Visibility
from elanus.testing.client import ID, Client, row
from elanus.testing.harness.standalone import Options, World, play

VECTOR_ID, VALUE_ID = 101, 102
QUERIES = np.float32([[9.8, 0]])
VECTOR = VectorQuery(field_id=VECTOR_ID, metric="L2", k=3, queries=QUERIES)
QUERY = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, output_field_ids=(VALUE_ID,))
SEARCH = replace(QUERY, vector=VECTOR, limit=3)


class Segments:
    """A shard with the keys 0 to 9 sealed and 10 to 19 growing. Key n has the vector (n, 0) and the value 100 - n."""

    def __init__(self, world: World) -> None:
        (self.shard,) = world.process.streaming.shards()
        (node,) = world.process.query.values()
        (self.sealed,) = node._loaded.segments.values()
        (self.growing,) = self.shard.view.growing_readers()
        self.readers = [self.sealed, self.growing]
        self.runtime = world.process.runtime
        self.objects = world.process.leader.context.objects
        self.executor: Any = world.process.streaming._execution
        self.visibility = Visibility(self.shard.last_timestamp)
        self.odd = parse_filter("id % 2 == 1", self.shard.schema)

    def plan(self, read: ShardRead, text: str = "") -> Any:
        filter_ = parse_filter(text, self.shard.schema)
        return self.executor.plan(self.readers, read, self.shard.schema, filter_, self.visibility)


def with_segments(check: Callable[[Segments], Awaitable[None]]) -> Callable[[], None]:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(key, 100 - key) for key in range(10)])
        await client.flush()
        await world.settle()
        await client.insert([row(key, 100 - key) for key in range(10, 20)])
        await client.count()
        await check(Segments(world))

    def test() -> None:
        play(scenario, Options())

    return test


@with_segments
async def test_bound_search_locates_merges_and_fetches(segments: Segments) -> None:
    parts = [("sealed", segments.plan(SEARCH))]
    shard = bound_reads.bind_shard(inline_reads.InlinePlan(None, parts, 1, 10, False, 5), SEARCH, 1e6)
    locations = bound_reads.locate([shard], QUERIES)
    assert [key for _, key, _, _ in locations] == [10, 9, 11]
    assert bound_reads.locate([shard, shard], QUERIES) is None, "a key repeats"
    (search,) = shard.plans
    assert search.locate(QUERIES, iter(kernel() for kernel in search.kernels(QUERIES))) == search.locate(QUERIES)
    sources = bound_reads.rows_by_segment(locations)
    assert bound_reads.fetch_rows(locations, sources, [VALUE_ID]) == [(90,), (91,), (89,)]
    assert bound_reads.fetch_columns(locations, sources, [VALUE_ID])[VALUE_ID].values.tolist() == [90, 91, 89]

    reply = prepared_messages.encode_rows(locations[1:], SEARCH, 7, 10)
    merged = prepared_messages.decode_rows(prepared_messages.merge_replies([reply], SEARCH, locations[:1], 5, 10))
    assert (merged.keys, merged.read_timestamp, merged.searched_row_count) == ([10, 9, 11], 7, 20)
    assert merged.column(VALUE_ID).values.tolist() == [90, 91, 89]
    assert prepared_messages.merge_replies([reply, DECLINED], SEARCH) == DECLINED


@with_segments
async def test_steps_of_a_query(segments: Segments) -> None:
    plan, sealed, odd = segments.plan(QUERY, "id % 2 == 1"), segments.sealed, segments.odd
    plan.hold_columns(sealed)
    plan.account_caches(sealed)
    rows = run_steps(plan.find_rows(sealed))
    assert rows.tolist() == [1, 3, 5, 7, 9]
    read = replace(QUERY, order=(OrderKey(field_id=VALUE_ID),), limit=2)
    result = read_plans.segment_result(sealed, rows, read, odd, 5)
    assert (result.keys.values.tolist(), result.fields[VALUE_ID].values.tolist()) == ([9, 7], [91, 93])
    counting = replace(QUERY, count_only=True)
    assert read_plans.segment_result(sealed, rows, counting, odd, 5).row_count == 5
    assert read_plans.fetches_late([sealed], QUERY, odd) and not read_plans.fetches_late([sealed], counting, odd)
    assert read_plans.result_cost_us(sealed, 1000, QUERY) > read_plans.result_cost_us(sealed, 1, QUERY) > 0
    assert read_plans.row_bytes(sealed, [VALUE_ID]) == read_plans.row_bytes(sealed, []) + 8
    read_plans.name_missing_rows(sealed, [VALUE_ID], rows, with_timestamps=True)

    fields = {LOCATIONS_ID: Column(np.array([3, 1]))}
    run_steps(read_plans.fetch_located([sealed], QUERY, fields))
    assert {field_id: column.values.tolist() for field_id, column in fields.items()} == {VALUE_ID: [97, 99]}

    masking = segments.executor.masking
    assert segment_reads.counted_rows(sealed, odd, segments.visibility, None, masking) == 5


@with_segments
async def test_steps_of_a_search(segments: Segments) -> None:
    sealed, boosting = segments.sealed, BoostSet(boosts=(Boost(weight=10.0, filter="id % 2 == 1"),))
    nearest = BestRows(np.float32([[1, 2, 0]]), np.array([[9, 8, -1]]))
    boosted = read_plans.apply_boosts(nearest, sealed, boosting, [segments.odd], segments.runtime.random, False)
    assert (boosted.rows.tolist(), boosted.scores[0, :2].tolist()) == ([[8, 9, -1]], [2, 10])
    for holds in (read_plans.cuts_off_by_score, read_plans.rescores_late):
        assert holds(VECTOR, 5) and not holds(replace(VECTOR, boosting=boosting), 5)
    search = segment_reads.SegmentSearch(sealed, VECTOR, Metric.L2, sealed.vectors(VECTOR_ID), None, (), None, None)
    assert search.of_queries(QUERIES + 1).vector.queries.tolist() == (QUERIES + 1).tolist()

    partials = segment_reads.Partials(segments.runtime.compute, SEARCH, lambda parts: merge_hits(parts, 1, 3, False))
    for place, key in ((1, 4), (0, 6)):
        await partials.add(place, search.hits(BestRows(np.float32([[0]]), np.array([[key]])), (), 5), 1)
    assert [part.keys.values.tolist() for part in partials.parts] == [[6], [4]]

    reopened = await storage.open_segment(
        segments.runtime, segments.objects, sealed.entry, segments.shard.schema, {101}
    )
    assert reopened.vectors(VECTOR_ID).take(np.array([4])).tolist() == [[4, 0]]
    shard_plan = inline_reads.plan_shard(segments.shard, segments.shard.view, SEARCH, segments.odd)
    assert shard_plan.entries == [sealed.entry] and shard_plan.awaited_turns == 0


@with_segments
async def test_masks_are_cached_and_forgotten(segments: Segments) -> None:
    cache: Any = DerivedCache()
    readers, odd = segments.readers, segments.odd
    keep = np.arange(10) % 2 == 1
    assert segment_reads.masks_us(readers, odd, cache) > 0
    uncached = segment_reads.uncached_masks(readers, odd, cache, 0.0)
    assert [mask.reader for mask in uncached] == readers
    for mask in uncached:
        row_masks.cache_mask(mask, keep, cache)
    assert segment_reads.masks_us(readers, odd, cache) == 0
    cache.forget_plans()
    assert cache.plans_of(RowMask.of(keep)) is None
    cache.forget_segment(segments.sealed.entry.segment_id)
    assert [mask.reader for mask in segment_reads.uncached_masks(readers, odd, cache, 0.0)] == [segments.sealed]
    row_masks.cache_mask(segments.sealed, odd, RowMask.of(keep), cache)
    assert row_masks.uncached_mask(segments.sealed, odd, cache) is None

    growing = segments.growing.held([VALUE_ID])
    assert growing.partition_ids_at(np.array([0, 9])).tolist() == [segments.sealed.entry.partition_id] * 2


@with_segments
async def test_live_rows_are_those_that_have_not_expired(segments: Segments) -> None:
    living, sealed = row_masks.LiveRowCache(), segments.sealed
    expiry = Expiry(field_id=VALUE_ID, now_us=95)
    visibility = replace_fields(segments.visibility, expiry=expiry)
    living.prepare(sealed, visibility)
    living.forget_segment(sealed.entry.segment_id)
    assert living.pending_us(sealed, visibility) == 0
    (mask,) = living.of_sealed(sealed, visibility).values()
    assert np.flatnonzero(mask).tolist() == np.flatnonzero(living.of(sealed, expiry)).tolist() == [0, 1, 2, 3, 4]
    assert living.of_sealed(sealed, segments.visibility) == {}


@pytest.mark.parametrize(
    "count", [inline_reads.count_inline, inline_reads.count_prepared, segment_reads.count_segments]
)
def test_reads_are_counted(count: Callable[[int, int], None]) -> None:
    counters = shard_reader.SEARCHED_SEGMENTS, shard_reader.PRUNED_SEGMENTS
    before = [counter.value for counter in counters]
    count(2, 3)
    assert [counter.value - earlier for counter, earlier in zip(counters, before, strict=True)] == [2, 3]


def test_indexed_segment_is_scanned_by_key_and_searched_by_terms() -> None:
    options = {"max_length": "64", "enable_analyzer": "true"}
    text = FieldSchema(0, "text", DataType.VARCHAR, type_params=options)
    terms = FieldSchema(0, "terms", DataType.SPARSE_FLOAT_VECTOR)
    bm25 = FunctionSchema(0, "bm25", 1, input_field_names=("text",), output_field_names=("terms",))

    async def scenario(world: World) -> None:
        schema = CollectionSchema(name="c", fields=(ID, text, terms), functions=(bm25,))
        await world.proxy.create_collection(CreateCollectionRequest(schema=schema))
        client = Client(world, fields=(ID, text))
        await client.insert([{"id": key, "text": "owl" if key == 7 else "red kite"} for key in range(1100)])
        await client.flush()
        await client.index("terms", {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25"})
        await client.wait_indexed()
        await client.load()
        await world.settle()
        (node,) = world.process.query.values()
        (segment,) = node._loaded.segments.values()
        stored = await storage.open_segment(world.process.runtime, node._objects, segment.entry, segment.schema)
        owl = np.frombuffer(stored.column(102).values[7].as_py(), np.uint32).copy()

        compute, masking = world.process.runtime.compute, world.process.streaming._execution.masking
        visibility = Visibility(segment.entry.timestamp_max)
        first = await segment_reads.first_matching_rows(compute, stored, MATCH_ALL, 2, visibility, masking)
        assert first.tolist() == [0, 1]

        request = TermStatisticsRequest(field_id=102, terms=owl[:1])
        (inline,) = segment_reads.count_terms_inline([segment], request, [None])
        awaited = await segment_reads.count_segment_terms(compute, segment, request, None)
        for statistics in (inline, awaited):
            assert (statistics.row_count, statistics.token_count, statistics.holder_counts.tolist()) == (
                1100,
                2199,
                [1],
            )

        vector = VectorQuery(field_id=102, metric="BM25", k=1, queries=owl[None])
        (index,) = postings.postings_of([segment], vector)
        read = replace(QUERY, vector=vector, output_field_ids=())
        scoring = {"bm25_k1": 1.2, "bm25_b": 0.75, "bm25_avgdl": 2.0}
        hits = postings.search_postings([postings.SegmentPostings(segment, index, None)], read, scoring)
        assert hits.keys.values.tolist() == [7]

    play(scenario, Options())
