"""Interim indexes of growing segments have the visibility of an exact scan, and high recall."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.index.contract import RowMask
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.growing_codes import CodeScan, GrowingCodes
from elanus.index.scan.interim import InterimIndex, build_head, is_worth_a_head
from elanus.index.scan.two_bit import TwoBitCodes
from elanus.index.vectors import Vectors
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType, Metric
from elanus.segment import interim_index
from elanus.segment.growing import GrowingSegment
from elanus.segment.interim_index import build_interim_head
from elanus.segment.reader import Visibility
from elanus.testing.conformance.datasets import assert_well_formed, recall_by_score, reference_best, reference_scores
from tests.segment.segment_worlds import deletes_of, keys_of, position

DIMENSION = 32
K = 10
METRICS = (Metric.L2, Metric.IP, Metric.COSINE)
SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}),
    ),
)
ALL = VectorSearch


def values_of(count: int, seed: int) -> np.ndarray:
    random = np.random.default_rng(seed)
    centres = np.random.default_rng(0).normal(size=(30, DIMENSION))
    return np.asarray(centres[random.integers(0, 30, count)] + 0.5 * random.normal(size=(count, DIMENSION)), np.float32)


class Grown:
    """A segment of records of 250 rows, timestamps 10, 20, 30 …, two partitions in turn."""

    def __init__(self) -> None:
        self.segment = GrowingSegment(1, SCHEMA)
        self.end = 0

    def append(self, records: int) -> None:
        for _ in range(records):
            self.end += 10
            first = self.segment.row_count
            keys = keys_of(list(range(first, first + 250)), strings=False)
            batch = Batch(250, {100: keys, 101: Column(values_of(250, self.end))})
            self.segment.append(batch, np.full(250, 1 + self.end // 10 % 2), self.end, position(self.end))

    def delete(self, keys: list[int]) -> None:
        self.end += 10
        self.segment.apply_deletes(deletes_of(keys, self.end, 0, strings=False))

    def build(self, metric: Metric) -> None:
        self.segment.interim.end(101, TwoBitCodes(self.vectors(), metric))

    def vectors(self) -> Vectors:
        found = self.segment.vectors(101, self.segment.row_count)
        assert isinstance(found, Vectors)
        return found


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    metric=st.sampled_from(METRICS),
    before=st.integers(1, 6),
    after=st.integers(0, 4),
    deleted=st.lists(st.integers(0, 2500), max_size=300),
    at=st.integers(0, 130),
    partition=st.sampled_from([None, 1, 2]),
    k=st.sampled_from([1, K, 100]),
)
def test_interim_index_has_same_visibility_as_scan(
    metric: Metric, before: int, after: int, deleted: list[int], at: int, partition: int | None, k: int
) -> None:
    grown = Grown()
    grown.append(before)
    grown.build(metric)
    grown.append(after)
    grown.delete(deleted)
    reader = grown.segment.reader()
    index, vectors = reader.index(101), grown.vectors()
    assert index is not None
    keep = reader.visible(Visibility(at, None if partition is None else (partition,)))
    mask = None if keep is None else RowMask.of(keep)
    queries = values_of(20, 999)
    found = search_planned(index, vectors, VectorSearch(queries, k, metric), mask)
    scores = reference_scores(vectors.values, queries, metric)
    assert_well_formed(found, scores, k, metric, keep)
    passing = len(vectors) if mask is None else mask.count
    assert ((found.rows >= 0).sum(axis=1) == min(k, passing)).all()
    assert recall_by_score(found, scores, reference_best(scores, k, metric, keep), metric) >= 0.95


@pytest.mark.parametrize("metric", METRICS)
def test_index_finds_indexed_and_newer_rows_for_any_batch_size(metric: Metric) -> None:
    """Bypasses the planner, which would scan so few rows. Includes filters that pass only old or only new rows."""
    grown = Grown()
    grown.append(8)
    grown.build(metric)
    grown.append(4)
    index, vectors, queries = grown.segment.reader().index(101), grown.vectors(), values_of(30, 5)
    assert isinstance(index, InterimIndex)
    scores = reference_scores(vectors.values, queries, metric)
    rows = np.arange(len(vectors))
    for keep in (None, rows < 2000, rows >= 2000, rows % 7 == 0, rows < 0, rows == 2999):
        mask = None if keep is None else RowMask.of(keep)
        found = index.search(queries, K, mask, {})
        assert_well_formed(found, scores, K, metric, keep)
        assert recall_by_score(found, scores, reference_best(scores, K, metric, keep), metric) >= 0.95


def test_older_reader_ignores_newer_index() -> None:
    grown = Grown()
    grown.append(5)
    older = grown.segment.reader()
    grown.append(1)
    grown.build(Metric.L2)
    assert older.index(101) is None
    assert grown.segment.reader().index(101) is not None


def test_index_is_built_only_when_useful_and_one_at_a_time() -> None:
    small, large = (Vectors(np.ones((rows, 384), np.float32)) for rows in (4_000, 60_000))
    grown = Grown()
    heads = grown.segment.interim
    assert not heads.begin(101, small, Metric.L2)
    assert heads.begin(101, large, Metric.L2)
    assert not heads.begin(101, large, Metric.L2)
    head = over(58_000)
    heads.end(101, head)
    assert not heads.begin(101, large, Metric.L2), "the tail is short"
    assert is_worth_a_head(large, head, Metric.COSINE), "of another metric"
    assert is_worth_a_head(large, over(55_000), Metric.L2)
    assert heads.begin(102, large, Metric.L2)
    heads.end(102, None)
    assert not heads.begin(102, large, Metric.L2), "one more would be as useless"
    assert heads.index(102, large) is None


def test_index_is_extended_until_row_count_doubles() -> None:
    values = np.tile(values_of(20_000, 1), 12)
    first = build_head(Vectors(values[:9_000]), Metric.L2)
    assert first is not None
    more, most = (build_head(Vectors(values[:count]), Metric.L2, first) for count in (12_000, 20_000))
    assert more is not None and most is not None
    assert (more.row_count, more.sampled_count) == (12_000, 9_000)
    assert (most.row_count, most.sampled_count) == (20_000, 20_000)


def test_index_is_rebuilt_when_later_rows_drift() -> None:
    """The rebuild waits until there are many such rows; the old quantization ranges do not fit them."""
    values = np.tile(values_of(20_000, 1), 12)
    values[12_000:] += 1000
    some, most = Vectors(values[:16_000]), Vectors(values)
    first = build_head(Vectors(values[:12_000]), Metric.L2)
    assert first is not None and is_worth_a_head(some, first, Metric.L2)
    closed = build_head(some, Metric.L2, first)
    assert closed is not None
    assert (closed.row_count, closed.takes_more, first.takes_more) == (12_000, False, True)
    assert not is_worth_a_head(some, closed, Metric.L2) and is_worth_a_head(most, closed, Metric.L2)
    rebuilt = build_head(most, Metric.L2, closed)
    assert rebuilt is None or rebuilt.sampled_count == 20_000


def test_no_index_is_built_if_quantization_cannot_discriminate() -> None:
    values = np.tile(values_of(20_000, 1), 12)
    assert build_head(Vectors(values), Metric.L2) is not None
    assert build_head(Vectors(np.repeat(values[:1], 20_000, axis=0)), Metric.L2) is None
    assert build_head(Vectors(np.zeros((20_000, 384), np.float32)), Metric.L2) is None


def over(rows: int) -> TwoBitCodes:
    """Return an interim index over `rows` rows."""
    return TwoBitCodes(Vectors(np.ones((rows, 32), np.float32)), Metric.L2)


def test_interim_index_is_one_object_until_rows_are_added() -> None:
    """Cached plans compare it by identity, so a new object would make every search plan again."""
    grown = Grown()
    grown.append(2)
    grown.build(Metric.L2)
    index = grown.segment.interim.index(101, grown.vectors())
    assert index is not None and grown.segment.interim.index(101, grown.vectors()) is index
    grown.append(1)
    assert grown.segment.interim.index(101, grown.vectors()).row_count == 750


def build_growing_head(grown: Grown, metric: Metric) -> None:
    heads = grown.segment.interim
    assert heads.begin(101, grown.vectors(), metric)
    heads.end(101, build_interim_head(grown.vectors(), metric, {}, heads.head(101)))


def assert_scan_is_exact(grown: Grown, metric: Metric, keep: np.ndarray | None = None) -> None:
    index, vectors, queries = grown.segment.reader().index(101), grown.vectors(), values_of(5, 999)
    assert isinstance(index, CodeScan) and index.kernel_graph is not None
    mask = None if keep is None else RowMask.of(keep)
    exact = search_exact(vectors, queries, K, metric, mask)
    planned = [search_planned(index, vectors, VectorSearch(query[None], K, metric), mask) for query in queries]
    assert np.array_equal(np.concatenate([hits.rows for hits in planned]), exact.rows)
    scanned = index.kernel_graph.scan(K, mask).run(queries)[0]
    assert np.array_equal(scanned.rows, exact.rows) and np.allclose(scanned.scores, exact.scores, rtol=1e-4)


@pytest.fixture
def grown() -> Grown:
    """A segment that is large enough for SQ8 codes, and the kernel that scans them."""
    pytest.importorskip("numba", reason="numba is not installed: growing rows get two-bit codes")
    assert KERNEL.wait()
    grown = Grown()
    grown.append(9)
    return grown


@pytest.mark.slow
@pytest.mark.parametrize("metric", METRICS)
def test_reads_extend_the_codes_and_scan_them_exactly(grown: Grown, metric: Metric) -> None:
    build_growing_head(grown, metric)
    older = grown.segment.reader()
    for records in (0, 1, 12):
        grown.append(records)
        rows = np.arange(grown.segment.row_count)
        for keep in (None, rows % 3 > 0, rows >= len(rows) - 20):
            assert_scan_is_exact(grown, metric, keep)
        assert not grown.segment.interim.wants(101, grown.vectors(), metric)
    index = older.index(101)
    assert index is not None and index.row_count == older.row_count


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["a row outside the range", "many rows"])
def test_codes_that_a_read_cannot_extend_are_left_to_a_build(grown: Grown, cause: str) -> None:
    build_growing_head(grown, Metric.L2)
    if cause == "many rows":
        grown.append(40)
    else:
        outside = 1.3 * np.abs(grown.vectors().values).max() * np.eye(1, DIMENSION, dtype=np.float32)
        batch = Batch(1, {100: keys_of([-1], strings=False), 101: Column(outside)})
        grown.segment.append(batch, np.ones(1, np.int64), grown.end + 1, position(grown.end + 1))
    assert grown.segment.reader().index(101) is None and grown.segment.interim.stale
    build_growing_head(grown, Metric.L2)
    assert not grown.segment.interim.stale
    assert_scan_is_exact(grown, Metric.L2)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, np.float16, np.int8])
@pytest.mark.parametrize(("scale", "offset"), [(10, 0), (1, 100), (0, 0), (0, 5)])
@pytest.mark.parametrize("metric", METRICS)
def test_codes_serve_every_type_and_range(grown: Grown, dtype: type, scale: int, offset: int, metric: Metric) -> None:
    vectors, queries = Vectors((scale * values_of(500, 1) + offset).astype(dtype)), values_of(5, 2)
    codes = GrowingCodes.of(vectors, metric)
    assert codes is not None
    described = CodeScan(codes, vectors).kernel_graph
    assert described is not None
    exact = search_exact(vectors, queries, K, metric)
    np.testing.assert_allclose(described.scan(K, None).run(queries)[0].scores, exact.scores, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("suits_two_bits", [True, False])
def test_a_large_column_moves_on_to_two_bit_codes_if_they_suit_it(
    grown: Grown, suits_two_bits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elanus.index.scan.growing_codes.CODED_ROWS_MAX", 2500)
    monkeypatch.setattr(interim_index, "build_head", TwoBitCodes if suits_two_bits else lambda *_: None)
    build_growing_head(grown, Metric.L2)
    grown.append(2)
    build_growing_head(grown, Metric.L2)
    assert isinstance(grown.segment.reader().index(101), InterimIndex if suits_two_bits else CodeScan)
    assert not grown.segment.interim.wants(101, grown.vectors(), Metric.L2)


@pytest.mark.slow
@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP])
def test_an_outlier_that_makes_the_codes_too_coarse_ends_their_use(grown: Grown, metric: Metric) -> None:
    build_growing_head(grown, metric)
    batch = Batch(1, {100: keys_of([-1], strings=False), 101: Column(np.full((1, DIMENSION), -999, np.float32))})
    grown.segment.append(batch, np.ones(1, np.int64), grown.end + 1, position(grown.end + 1))
    assert grown.segment.reader().index(101) is None
    build_growing_head(grown, metric)
    assert not isinstance(grown.segment.reader().index(101), CodeScan)
    assert not grown.segment.interim.wants(101, grown.vectors(), metric)


@pytest.mark.slow
def test_a_range_search_scans_the_codes(grown: Grown, monkeypatch: pytest.MonkeyPatch) -> None:
    build_growing_head(grown, Metric.L2)
    index, vectors, query = grown.segment.reader().index(101), grown.vectors(), values_of(1, 999)
    exact = search_exact(vectors, query, 2 * K, Metric.L2)
    params = {"radius": 1e9, "range_filter": float(exact.scores[0, 2:4].mean())}
    monkeypatch.delattr("elanus.index.range_plans.score_all")
    hits = search_planned(index, vectors, VectorSearch(query, K, Metric.L2, params), None)
    assert np.array_equal(hits.rows, exact.rows[:, 3 : 3 + K])


def test_rows_whose_scores_may_overflow_get_no_codes() -> None:
    assert GrowingCodes.of(Vectors(np.full((5, DIMENSION), 1e30, np.float32)), Metric.IP) is None
