"""A segment's graph holds only links and codes, and gives exact scores with its vectors in memory and on disk.

After a change of the format, `python tests/index/graphs/test_column_graph.py` writes the new version's stored file.
"""

from __future__ import annotations

import lzma
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.contract import BaseIndex, ResolvedIndex, RowMask, VectorIndex
from elanus.index.file import read_trailer
from elanus.index.graphs.column_graph import COLUMN_GRAPH_VERSION
from elanus.index.native.graph import KERNEL, KernelGraph, KernelSearch, Widths
from elanus.index.planner import Scorer, VectorSearch, search_planned
from elanus.index.segment_build import BuiltIndex, build_for_segment
from elanus.index.vectors import Residency, Vectors
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import Data
from elanus.testing.conformance.recall import measure_served_recall
from tests.support.embeddings import read_demo_embeddings

pytestmark = pytest.mark.slow

ROWS, DIMENSION = 3000, 136
VECTORS, QUERIES = np.split(np.ascontiguousarray(300 * read_demo_embeddings()[: ROWS + 40, :DIMENSION]), [ROWS])
PARAMS = {"M": 12, "efConstruction": 60}
STORED = Path(__file__).parents[1] / "stored" / f"hnsw.{COLUMN_GRAPH_VERSION}.xz"
STORED_ROWS = 1024
BOTH_WAYS = (Residency.MEMORY, Residency.DISK)


@pytest.fixture(autouse=True)
def _compiled() -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()


def build(vectors: np.ndarray, metric: Metric = Metric.COSINE, non_null: np.ndarray | None = None) -> BuiltIndex:
    return build_for_segment(ResolvedIndex("HNSW", metric, dict(PARAMS), True), vectors, 1, non_null)


@cache
def build_plain(metric: Metric = Metric.COSINE) -> BuiltIndex:
    return build(VECTORS, metric)


def load(built: BuiltIndex) -> VectorIndex:
    return registry.load(memoryview(b"".join(built.parts)))


def on_disk(vectors: np.ndarray) -> Vectors:
    column = Vectors(vectors)
    column.note_residency(Residency.DISK)
    return column


def check_both_ways(built: BuiltIndex, stored: np.ndarray, keep: np.ndarray | None = None) -> None:
    assert built.version == COLUMN_GRAPH_VERSION
    assert built.searched_bytes <= 1.02 * build_plain().searched_bytes
    for residency in BOTH_WAYS:
        mask = None if keep is None else RowMask.of(keep)
        assert measure_served_recall(load(built), Data(stored, QUERIES), 10, mask, residency) >= 0.95


@pytest.mark.parametrize(
    ("data_type", "stored", "metric"),
    [
        (DataType.FLOAT16_VECTOR, VECTORS.astype(np.float16), Metric.COSINE),
        (DataType.BFLOAT16_VECTOR, (VECTORS.view(np.uint32) >> 16).astype(np.uint16), Metric.IP),
        (DataType.INT8_VECTOR, VECTORS.astype(np.int8), Metric.L2),
    ],
)
def test_narrow_types_get_the_same_graph(data_type: DataType, stored: np.ndarray, metric: Metric) -> None:
    resolved = ResolvedIndex("HNSW", metric, PARAMS | {"code": "FP16"}, True)
    check_both_ways(build_for_segment(resolved, stored, 1, data_type=data_type), stored)


def test_hnsw_sq_is_the_same_graph() -> None:
    built = build_for_segment(ResolvedIndex("HNSW_SQ", Metric.COSINE, PARAMS | {"sq_type": "SQ8"}, True), VECTORS, 1)
    assert b"".join(built.parts[:-1]) == b"".join(build_plain().parts[:-1])
    check_both_ways(built, VECTORS)


@pytest.mark.parametrize("null_share", [0.001, 0.6])
def test_nulls_keep_their_rows_and_the_next_build_reuses_the_links(null_share: float) -> None:
    non_null = np.random.default_rng(0).random(ROWS) >= null_share
    stored = VECTORS.copy()
    stored[::50] = QUERIES[0]
    stored[~non_null] = 0
    built = build(stored, Metric.L2, non_null)
    check_both_ways(built, stored, non_null)
    copies = np.flatnonzero((stored == QUERIES[0]).all(axis=1))
    assert load(built).search(QUERIES[:1], len(copies), None, {"ef": 100}).rows[0].tolist() == copies.tolist()
    base = BaseIndex(memoryview(b"".join(built.parts)), stored, non_null)
    rebuilt = build_for_segment(
        ResolvedIndex("HNSW", Metric.L2, dict(PARAMS), True, base=base), stored[9:], 1, non_null[9:]
    )
    assert read_trailer(rebuilt.parts[-1]).reused_rows > 0.95 * non_null.sum()
    check_both_ways(rebuilt, stored[9:], non_null[9:])


def test_codes_that_misrank_leave_the_walk_to_the_column() -> None:
    stored = VECTORS.copy()
    stored[5, 5] = 1e6
    built = build(stored, Metric.L2)
    assert load(built).walks_column
    check_both_ways(built, stored)


def measure_row_recall(index: VectorIndex, column: Vectors, request: VectorSearch) -> float:
    """Compare rows, since the scores of near-copies are within any tolerance. The plan is that of a single query."""
    plan = Scorer(index, column).plan(request.for_queries(request.queries[:1], request.k), None)
    true_rows = search_planned(None, column, request).rows
    return float((plan.run(request).rows[:, :, None] == true_rows[:, None]).any(axis=2).mean())


def test_codes_that_misrank_give_no_estimates() -> None:
    stored = VECTORS[:, :32].copy()  # Too few dimensions for two-bit codes.
    stored[5, 5] = 1e6
    request = VectorSearch(QUERIES[:, :32].copy(), 1, Metric.L2)
    assert measure_row_recall(load(build(stored, Metric.L2)), on_disk(stored), request) >= 0.95


@pytest.mark.parametrize("seed", range(4))
def test_a_search_from_disk_finds_the_nearest_of_many_near_copies(seed: int) -> None:
    near_copies = VECTORS[seed] + np.random.default_rng(seed).normal(0, 0.1, (100, DIMENSION)).astype(np.float32)
    stored = np.concatenate([VECTORS, near_copies[:70]])
    built, request = build(stored, Metric.L2), VectorSearch(near_copies[70:], 10, Metric.L2)
    assert built.two_bit_bytes
    assert measure_row_recall(load(built), on_disk(stored), request) >= 0.95


def test_a_small_graph_calibrates_its_two_bit_codes_without_wide_walks(monkeypatch: pytest.MonkeyPatch) -> None:
    counts, walk = [], KernelGraph.walk

    def record_walk(graph: KernelGraph, k: int, mask: RowMask | None, widths: Widths) -> KernelSearch:
        if graph.has_two_bits:
            counts.append(k)
        return walk(graph, k, mask, widths)

    monkeypatch.setattr(KernelGraph, "walk", record_walk)
    stored = VECTORS[:STORED_ROWS]
    built = build(stored)
    assert built.two_bit_bytes and max(counts, default=0) < 100
    assert measure_served_recall(load(built), Data(stored, QUERIES), 100, None, Residency.DISK) >= 0.95


def test_refine_k_widens_the_walk() -> None:
    resolved = ResolvedIndex("HNSW_SQ", Metric.COSINE, PARAMS | {"sq_type": "SQ8", "refine": True}, True)
    index = load(build_for_segment(resolved, VECTORS, 1))
    narrow, refined, wide = (
        measure_row_recall(index, Vectors(VECTORS), VectorSearch(QUERIES, 10, Metric.COSINE, params))
        for params in ({"ef": 10}, {"ef": 10, "refine_k": 4.0}, {"ef": 40})
    )
    assert narrow < refined == wide


@pytest.mark.parametrize("has_outlier", [False, True])
def test_a_process_without_the_kernel_keeps_the_recall(has_outlier: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    stored, non_null = VECTORS.copy(), np.arange(ROWS) % 7 > 0
    stored[5, 5] += 1e6 * has_outlier
    built = build(stored, Metric.L2, non_null)
    build_plain()
    monkeypatch.setattr(KERNEL, "entries", {})
    monkeypatch.setattr(KERNEL, "is_possible", False)
    check_both_ways(built, stored, non_null)


@pytest.mark.parametrize("data_type", [DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR])
def test_the_previous_version_is_searched_by_its_sq8_codes(data_type: DataType) -> None:
    resolved = ResolvedIndex("HNSW", Metric.COSINE, dict(PARAMS), True)
    built = build_for_segment(resolved, VECTORS, 1, data_type=data_type, allows_column_graph=False)
    assert (built.version, built.two_bit_bytes) == (2, 0)
    assert Scorer(load(built), on_disk(VECTORS)).index_planner.estimator() is not None
    assert measure_served_recall(load(built), Data(VECTORS, QUERIES), 10, None, Residency.DISK) >= 0.95


def check_estimates(index: VectorIndex, vectors: np.ndarray) -> None:
    """Check that two-bit estimates are close and unbiased, which rescoring would hide at the cost of reads."""
    request = VectorSearch(QUERIES, len(vectors), index.metric)
    estimates = Scorer(index, on_disk(vectors)).index_planner.estimator().plan(request, None).run(request)
    exact = np.take_along_axis(Data(vectors, QUERIES).scores(index.metric), estimates.rows, axis=1)
    errors = (estimates.scores - exact) / exact.std()
    assert 0.05 < errors.std() < 0.3
    assert abs(errors.mean()) < errors.std() / np.sqrt(len(QUERIES))  # One query's errors are correlated.


@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
def test_two_bits_estimate_every_metric(metric: Metric) -> None:
    check_estimates(load(build_plain(metric)), VECTORS)


def test_the_stored_file_has_the_codes_that_the_kernel_expects() -> None:
    check_estimates(registry.load(memoryview(lzma.decompress(STORED.read_bytes()))), VECTORS[:STORED_ROWS])


@pytest.mark.parametrize("scale", [0, 1e-30, 1e17, 1e36])
@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
def test_queries_of_any_size_get_k_rows_from_disk(metric: Metric, scale: float) -> None:
    request = VectorSearch(QUERIES[:2] * np.float32(scale), 10, metric)
    hits = search_planned(load(build_plain(metric)), on_disk(VECTORS), request)
    assert hits.is_full and not np.isnan(hits.scores).any()
    assert len(set(hits.rows[0].tolist())) == 10


def test_an_exact_search_from_disk_is_that_of_a_scan() -> None:
    request = VectorSearch(QUERIES[:1], 20, Metric.COSINE, is_exact=True)
    hits, expected = (search_planned(index, on_disk(VECTORS), request) for index in (load(build_plain()), None))
    assert (hits.rows.tobytes(), hits.scores.tobytes()) == (expected.rows.tobytes(), expected.scores.tobytes())


if __name__ == "__main__" and not STORED.exists() and KERNEL.wait():
    STORED.write_bytes(lzma.compress(b"".join(build(VECTORS[:STORED_ROWS]).parts)))
