"""The two passes of a column graph's build find what a build over one array finds, on any number of threads."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.index import build_column, registry
from elanus.index.build_column import BuildColumn
from elanus.index.calibrate import sample_dense
from elanus.index.contract import ResolvedIndex
from elanus.index.errors import VectorCopyNeededError
from elanus.index.file import read_array, read_trailer
from elanus.index.graphs import cold_graph, slack
from elanus.index.graphs.column_codes import encode_column, survey_column
from elanus.index.graphs.hnsw import BYTES, create_empty_graph
from elanus.index.graphs.walk_codes import COLD_CODES, ROW_CHECKSUMS, SQ8_CODES, WALK_CODES
from elanus.index.native.graph import KERNEL
from elanus.index.scan.brute_force import search_exact
from elanus.index.scan.faiss_kernels import faiss_metric, threads_set
from elanus.index.scan.nearest_rows import NearestRows
from elanus.index.scan.refine import scalar_codes
from elanus.index.scan.two_bit import TwoBitCodes
from elanus.index.scan_only import ScanOnlyIndex
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Vectors, as_float32, prepare, squared_norms
from elanus.model.types import Metric

pytestmark = pytest.mark.slow

PARAMS = {"M": 8, "efConstruction": 24}
_random = np.random.default_rng(1)
VECTORS = ((_random.normal(size=(1501, 12)) + 0.5) @ _random.normal(size=(12, 67))).astype(np.float32)


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()
    monkeypatch.setattr(build_column, "PASS_ROWS_MAX", 160)
    monkeypatch.setattr(build_column, "READING_THREADS_MIN", 8)
    monkeypatch.setattr(cold_graph, "VECTOR_BYTES_MIN", 0)


@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP])
def test_threads_find_the_true_neighbours_despite_an_offset_and_copies(metric: Metric) -> None:
    vectors = np.random.default_rng(2).normal(100, 1, (6000, 16)).astype(np.float32)
    vectors[::3] = vectors[0]
    nearest, rows = NearestRows(vectors[:20], 102, metric), np.arange(len(vectors))
    with threads_set(4):
        column = BuildColumn(vectors, None, metric)
        column.run_pass(lambda span, block: nearest.offer(rows[span], block, squared_norms(block)))
    assert np.array_equal(nearest.finish().scores, search_exact(Vectors(vectors), vectors[:20], 102, metric).scores)


@pytest.mark.parametrize(("metric", "kind"), [(Metric.COSINE, "float16"), (Metric.L2, "int8"), (Metric.IP, "float32")])
def test_the_passes_ignore_what_null_rows_hold(metric: Metric, kind: str) -> None:
    stored, non_null = VECTORS.astype(kind), np.arange(len(VECTORS)) % 7 > 0
    non_null[160:320] = False  # A whole block.
    stored[~non_null] = 100
    column, indexed = BuildColumn(stored, non_null, metric), prepare(as_float32(stored[non_null]), metric)
    with threads_set(4):
        survey = survey_column(column)
        frame = create_empty_graph(survey.bounds, faiss_metric(metric), PARAMS, BYTES)
        codes = encode_column(column, survey, frame, np.empty(stored.shape, np.uint8), has_kernel=True)
    assert np.array_equal(codes.sq8[non_null], scalar_codes(indexed, faiss_metric(metric), BYTES).sa_encode(indexed))
    expected = sample_dense(indexed, column.ranking)
    assert np.array_equal(codes.sample.own[:128], column.rows[expected.own[:128]])
    assert np.allclose(codes.sample.queries, expected.queries, atol=1e-3)
    assert expected.locate_truth(column.rows.searchsorted(codes.sample.truths[100]), 100).max() < 100


def test_the_codes_are_the_same_on_any_number_of_threads() -> None:
    def read_codes(threads: int) -> dict[str, bytes]:
        built = build_for_segment(ResolvedIndex("HNSW", Metric.COSINE, PARAMS, True), VECTORS, threads)
        file = memoryview(b"".join(built.parts))
        names = (SQ8_CODES, WALK_CODES, COLD_CODES, ROW_CHECKSUMS)
        return {name: read_array(file, read_trailer(file), name).tobytes() for name in names}

    codes = read_codes(1)
    assert codes == read_codes(8)
    assert codes[COLD_CODES] == TwoBitCodes(Vectors(VECTORS), Metric.COSINE).serialize()[0].tobytes()


def test_only_vectors_that_misrank_need_a_copy() -> None:
    resolved, stored = ResolvedIndex("HNSW", Metric.L2, PARAMS, True, may_copy_vectors=False), VECTORS.copy()
    stored[5, 5] = 1e6
    with pytest.raises(VectorCopyNeededError):
        build_for_segment(resolved, stored, 2)
    stored[5, 5] = 1e30
    built = build_for_segment(resolved, (stored.view(np.uint32) >> 16).astype(np.uint16), 2)
    assert isinstance(registry.load(memoryview(b"".join(built.parts))), ScanOnlyIndex)


def test_a_large_graph_has_more_slack_than_a_lucky_sample_asks_for(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [slack.least_factor(10, rows) for rows in (64_000, 160_000, 315_000, 10**7)] == [1, 1.26, 1.49, 1.5]
    monkeypatch.setattr(slack, "_lowest_factor", lambda *_: 1.0)
    monkeypatch.setattr(slack, "SMALL_GRAPH_ROWS", 100)
    built = build_for_segment(ResolvedIndex("HNSW", Metric.COSINE, PARAMS, True), VECTORS, 1)
    assert [point.factor for point in read_trailer(built.parts[-1]).slacks] == [1.5, 1.5, 1]
