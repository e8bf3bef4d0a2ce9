"""Full-text search over several segments at once matches searching them one by one."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.index.columns.sparse import SparseVectors, pack_sparse_queries
from elanus.index.compiled.postings import best_rows
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, B
from elanus.index.inverted_index.sparse_interim import build_postings
from elanus.index.inverted_index.term_statistics import term_statistics
from elanus.model.columns import Batch, Column
from elanus.model.reads import Hits, QueryResult, ShardRead, TermStatisticsRequest, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType, Metric
from elanus.search.cutoffs import ScoreFloor
from elanus.search.execute import SegmentExecutor
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.open_files import ResidentFile
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment
from elanus.testing.fakes.virtual_time import run
from tests.segment.segment_worlds import sealed_of

KEY, TERMS, VALUE = 100, 101, 102
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(KEY, "id", DataType.INT64, is_primary=True),
        FieldSchema(TERMS, "terms", DataType.SPARSE_FLOAT_VECTOR),
        FieldSchema(VALUE, "value", DataType.INT64),
    ),
)
SCORED = {K1: 1.2, B: 0.75, MEAN_LENGTH: 11.0}
WORDS, ROWS = 40, 50
SEEN = Visibility(1 << 60)


def counts_of(words: np.ndarray) -> bytes:
    """Encode a text as its term frequencies."""
    found, counts = np.unique(words, return_counts=True)
    return np.column_stack((found.astype("<u4"), counts.astype("<f4").view("<u4"))).tobytes()


@cache
def segments(metric: Metric) -> tuple[SealedSegment, ...]:
    """Return four segments, each reusing half of the previous one's keys with other texts. Many scores tie."""
    rng, found = np.random.default_rng(4), []
    for number in range(4):
        drawn = [np.minimum(rng.exponential(6, rng.integers(0, 12)), WORDS - 1).astype(int) for _ in range(ROWS)]
        texts = pa.array(list(map(counts_of, drawn)), pa.large_binary())
        keys = np.arange(ROWS) + number * ROWS // 2
        batch = Batch(ROWS, {KEY: Column(keys), TERMS: Column(texts), VALUE: Column(keys % 10)})
        segment = sealed_of(SegmentData(batch, np.full(ROWS, 5, np.uint64), None), SCHEMA, number + 1, 1)
        segment.indexes = {TERMS: ResidentFile(build_postings(SparseVectors(texts), metric, SCORED))}
        found.append(segment)
    return tuple(found)


def searched(metric: Metric, read: ShardRead) -> Hits:
    async def main(runtime: Runtime) -> Hits:
        return await SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET).read(
            segments(metric), read, SCHEMA, SEEN
        )

    return run(main)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    metric=st.sampled_from([Metric.BM25, Metric.IP]),
    words=st.sets(st.integers(0, WORDS + 3), min_size=1, max_size=6),
    k=st.sampled_from([1, 3, 10, 300]),
    filter=st.sampled_from(["", "value < 7", "id == 60", "value > 100"]),
    how=st.sampled_from([{}, {"radius": 1.5}, {"radius": 0.5, "range_filter": 2.0}, {"drop_ratio_search": 0.4}]),
)
def test_floor_from_earlier_segments_changes_no_result(
    metric: Metric, words: set[int], k: int, filter: str, how: dict[str, float]
) -> None:
    ranged = {name: value for name, value in how.items() if name != "drop_ratio_search"}
    params: dict[str, Any] = {name: value for name, value in how.items() if name not in ranged}
    vector = VectorQuery(
        field_id=TERMS,
        metric=str(metric),
        k=k,
        queries=pack_sparse_queries([counts_of(np.array(sorted(words)))]),
        params=params | (SCORED if metric is Metric.BM25 else {}),
        **ranged,
    )
    read = ShardRead(
        vchannel="v",
        level=ConsistencyLevel.STRONG,
        vector=vector,
        filter=filter,
        output_field_ids=(VALUE,),
        at_timestamp=9,
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(best_rows, "soon", best_rows.reference)  # whose scores do not change when the kernel is compiled
        with pytest.MonkeyPatch.context() as alone:
            alone.setattr(ScoreFloor, "raise_by", lambda floor, hits: None)
            requested = searched(metric, read)
        found = searched(metric, read)
    assert found.counts.tolist() == requested.counts.tolist()
    assert found.keys.values.tolist() == requested.keys.values.tolist()
    assert found.scores.tobytes() == requested.scores.tobytes()
    assert found.fields[VALUE].values.tolist() == requested.fields[VALUE].values.tolist()
    assert (found.read_timestamp, found.searched_row_count) == (requested.read_timestamp, requested.searched_row_count)


@pytest.mark.parametrize("inline_us_max", [2000.0, 0.0])
def test_terms_are_counted_in_all_segments(inline_us_max: float) -> None:
    request = TermStatisticsRequest(TERMS, np.array([0, 1, 7, 30, WORDS + 1], np.uint32))
    read = ShardRead(vchannel="v", level=ConsistencyLevel.STRONG, terms=request, at_timestamp=9)

    async def main(runtime: Runtime) -> QueryResult:
        execution = SegmentExecutor(runtime.compute, runtime.random, 2, inline_us_max=inline_us_max, memory=NO_BUDGET)
        return await execution.read(segments(Metric.BM25), read, SCHEMA, SEEN)

    found = run(main).terms
    texts = [segment.vectors(TERMS) for segment in segments(Metric.BM25)]
    parts = [term_statistics(None, one, request.terms, None) for one in texts if isinstance(one, SparseVectors)]
    assert found is not None
    assert len(parts) == 4
    assert (found.row_count, found.token_count) == (4 * ROWS, sum(part.token_count for part in parts))
    assert found.holder_counts.tolist() == np.sum([part.holder_counts for part in parts], axis=0).tolist()
