"""Result merging and execution checked against row-by-row references, and the mask cache against no cache."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.expr import parse_filter
from elanus.index.contract import RowMask
from elanus.model.channel import ORIGIN
from elanus.model.columns import Column
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.types import ConsistencyLevel
from elanus.search.execute import SegmentExecutor
from elanus.search.masks import MaskContext
from elanus.search.merging.reduce import key_ranks, merge_found, merge_hits
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.growing import GrowingSegment
from elanus.segment.merge import sealed_rows
from elanus.segment.reader import Visibility
from elanus.testing.fakes.virtual_time import InlineCompute, SeededRandom
from tests.segment.segment_worlds import batch_of, deletes_of, position, schema_of, sealed_of, select
from tests.support.seeded_random import short_lists

HIT = st.sampled_from([(key, score) for key in range(9) for score in (0.0, 0.5, 1.0, 2.0)])
PARTS = st.lists(st.lists(st.lists(HIT, max_size=5), min_size=2, max_size=2), min_size=1, max_size=4)


def keys_column(keys: list[int], strings: bool) -> Column:
    if strings:
        return Column(pa.array([f"k{key}" for key in keys], pa.large_string()))
    return Column(np.array(keys, np.int64))


def hits_of(queries: list[list[tuple[int, float]]], strings: bool) -> Hits:
    flat = [hit for hits in queries for hit in hits]
    return Hits(
        counts=np.array([len(hits) for hits in queries], np.int64),
        keys=keys_column([key for key, _ in flat], strings),
        scores=np.array([score for _, score in flat], np.float32),
        fields={7: Column(np.array([key * 10 + score for key, score in flat]))},
        read_timestamp=len(flat),
        searched_row_count=3,
    )


@given(PARTS, st.sampled_from([1, 2]), st.integers(1, 6), st.booleans(), st.booleans())
def test_hits_are_merged_as_if_sorted_one_by_one(
    parts: Any, query_count: int, limit: int, larger: bool, strings: bool
) -> None:
    check_merge([part[:query_count] for part in parts], limit, larger, strings)


@pytest.mark.parametrize("key_count", [30, 10**9])
@pytest.mark.parametrize("strings", [False, True])
def test_a_large_batch_with_ties_is_merged_in_the_same_way(key_count: int, strings: bool) -> None:
    random = np.random.default_rng(key_count)

    def draw_hits() -> list[tuple[int, float]]:
        keys = 10**9 + random.integers(key_count, size=random.integers(12))  # They sort as strings do.
        return [(key, int(random.integers(-8, 8)) / 4) for key in keys.tolist()]

    check_merge([[draw_hits() for _ in range(40)] for _ in range(8)], 10, strings, strings)


def check_merge(parts: Any, limit: int, larger: bool, strings: bool) -> None:
    query_count = len(parts[0])
    merged = merge_hits([hits_of(part, strings) for part in parts], query_count, limit, larger)
    expected = []
    for query in range(query_count):
        best: dict[int, float] = {}
        for key, score in (hit for part in parts for hit in part[query]):
            best[key] = score if key not in best else (max if larger else min)(best[key], score)
        ranked = sorted(best.items(), key=lambda one: (-one[1] if larger else one[1], one[0]))
        expected.append(ranked[:limit])
    assert merged.counts.tolist() == [len(hits) for hits in expected]
    flat = [hit for hits in expected for hit in hits]
    assert merged.scores.tolist() == [score for _, score in flat]
    assert merged.fields[7].values.tolist() == [key * 10 + score for key, score in flat]
    assert merged.searched_row_count == 3 * len(parts)
    assert merged.read_timestamp == max(sum(map(len, part)) for part in parts)


@given(
    st.lists(st.lists(st.tuples(st.integers(0, 8), st.integers(1, 50)), max_size=6), min_size=1, max_size=4), st.data()
)
def test_merged_rows_keep_newest_version_of_each_key(parts: Any, data: st.DataObject) -> None:
    strings, limit = data.draw(st.booleans()), data.draw(st.integers(-1, 5))
    found = [
        QueryResult(
            row_count=len(part),
            keys=keys_column([key for key, _ in part], strings),
            timestamps=np.array([stamp for _, stamp in part], np.uint64),
            fields={7: Column(np.array([key * 100 + stamp for key, stamp in part], np.int64))},
        )
        for part in parts
    ]
    newest: dict[int, int] = {}
    for key, stamp in (row for part in parts for row in part):
        newest[key] = max(stamp, newest.get(key, 0))
    expected = [key * 100 + stamp for key, stamp in sorted(newest.items())]
    merged = merge_found(found, limit)
    assert merged.fields[7].values.tolist() == (expected if limit < 0 else expected[:limit])
    assert merged.row_count == len(merged.fields[7])


@given(st.lists(st.text(max_size=3), max_size=12))
def test_ranks_of_strings_compare_as_their_bytes(keys: list[str]) -> None:
    ranks = key_ranks(pa.array(keys, pa.large_string())).tolist()
    order = sorted(range(len(keys)), key=lambda n: keys[n].encode())
    assert sorted(range(len(keys)), key=lambda n: ranks[n]) == order
    assert len(set(ranks)) == len(set(keys))


# --- execution ------------------------------------------------------------------------------------------------------
ROWS = st.lists(short_lists(range(16), 1, 5), min_size=1, max_size=8)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("delete"), short_lists(range(16), 1, 4)),
        st.tuples(st.just("read"), st.integers(0, 60)),
    ),
    min_size=1,
    max_size=10,
)


@pytest.mark.extended
@pytest.mark.parametrize("strings", [False, True])
@given(parts=ROWS, steps=STEPS)
def test_cached_masks_match_fresh_ones(strings: bool, parts: list[list[int]], steps: list[Any]) -> None:
    schema = schema_of(strings)
    growing = GrowingSegment(1, schema)
    for number, part in enumerate(parts, 1):
        growing.append(batch_of(part, strings), np.full(len(part), 1), number, position(number))
    data = sealed_rows([growing.reader()], 1, schema, len(parts), 0)
    assert data is not None
    segment = sealed_of(data, schema, 1, 1)
    everything = RowMask.of(np.ones(segment.row_count, np.bool_))
    cache = MaskContext(DerivedCache(), SeededRandom(0))
    filters = [parse_filter(text, schema, {}) for text in ("", 'name like "n1%"', "name is null")]
    now = len(parts)
    for kind, what in steps:
        if kind == "delete":
            now += 1
            segment.apply_deletes(deletes_of(what, now, 0, strings), position(now))
            continue
        visibility = Visibility(min(what, now))
        for one in filters:
            fresh = MaskContext(DerivedCache(), SeededRandom(0))
            retained = (select(segment, one, visibility, cache) or everything).rows
            assert retained.tolist() == (select(segment, one, visibility, fresh) or everything).rows.tolist()


@pytest.mark.extended
@given(parts=ROWS, sealed=st.integers(0, 4), k=st.integers(1, 20), query=st.integers(0, 15))
def test_a_search_finds_the_nearest_distinct_keys(parts: list[list[int]], sealed: int, k: int, query: float) -> None:
    query += 0.25  # Avoids ties, whose order at the limit is unspecified.
    schema = schema_of(False)
    readers: list[Any] = []
    for number, part in enumerate(parts, 1):
        growing = GrowingSegment(number, schema)
        growing.append(batch_of(part, False), np.full(len(part), 1), number, position(number))
        growing.apply_deletes(deletes_of([3], 50, 0, False))
        data = sealed_rows([growing.reader()], 1, schema, 100, 0)
        assert data is not None
        readers.append(sealed_of(data, schema, number, 1) if number <= sealed else growing.reader())
    vector = VectorQuery(field_id=101, metric="L2", k=k, queries=np.array([[query, 1]], np.float32))
    read = ShardRead(
        vchannel="v", level=ConsistencyLevel.STRONG, at_timestamp=100, vector=vector, filter="id != 5", limit=k
    )
    execution = SegmentExecutor(InlineCompute(0), SeededRandom(0), 1, memory=NO_BUDGET)
    hits = asyncio.run(execution.read(readers, read, schema, Visibility(100)))
    alive = {key for part in parts for key in part} - {3, 5}
    nearest = sorted(alive, key=lambda key: ((key - query) ** 2, key))[:k]
    assert hits.keys.values.tolist() == nearest
    assert hits.scores.tolist() == [float((key - query) ** 2) for key in nearest]
    found = asyncio.run(execution.read(readers, msgspec.structs.replace(read, vector=None), schema, Visibility(100)))
    assert found.read_position == ORIGIN
    assert ([] if found.keys is None else found.keys.values.tolist()) == sorted(alive)[:k]
