"""MAX_SIM's 1-bit codes find what an exact scan finds, and rescore few rows to do so."""

from __future__ import annotations

import gzip
import time
import tracemalloc
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.native.program import load
from elanus.base.native.targets import usable_targets
from elanus.base.telemetry.profile import record
from elanus.index import registry, sign_codes
from elanus.index.autoindex import prefer_sign_codes
from elanus.index.columns import vector_arrays
from elanus.index.columns.vector_arrays import MultiVectors, pack_vector_array_queries
from elanus.index.contract import BestRows, ResolvedIndex, RowMask, VectorIndex
from elanus.index.effort import plan_search
from elanus.index.errors import IndexParameterError
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.sign_codes import SignCodeIndex, SignCodes
from elanus.index.ways import Way
from elanus.model.columns import as_stored
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.testing.conformance.datasets import assert_well_formed

COSINE, IP, L2 = METRICS = (Metric.MAX_SIM_COSINE, Metric.MAX_SIM_IP, Metric.MAX_SIM_L2)
STORED = Path(__file__).parent / "stored" / f"sign_codes.{SignCodes.file_version}.gz"
Lists = Sequence[np.ndarray]


def unit(vectors: np.ndarray) -> np.ndarray:
    return np.asarray(vectors / np.linalg.norm(vectors, axis=-1, keepdims=True))


def column_of(rows: Lists, kind: DataType = DataType.FLOAT_VECTOR) -> MultiVectors:
    values = pa.array([as_stored(row.astype(np.float32), kind).tobytes() for row in rows], pa.large_binary())
    return MultiVectors(values, rows[0].shape[1], vector_type=kind)


def pack(queries: Lists) -> np.ndarray:
    return pack_vector_array_queries([query.astype(np.float32).tobytes() for query in queries])


def build(column: MultiVectors, metric: Metric) -> VectorIndex:
    resolved = ResolvedIndex(SignCodes.name, metric, {}, needs_file=True)
    return registry.load(memoryview(b"".join(registry.build(resolved, column, 1))))


def draw_passages(lengths: Sequence[int], dimension: int = 64, seed: int = 0) -> tuple[Lists, Lists]:
    """Return rows and queries whose vectors are words of a skewed vocabulary, each in the context of a topic."""
    rng = np.random.default_rng(seed)
    words, topics = (unit(rng.normal(size=(count, dimension))) for count in (2000, 12))

    def draw(length: int) -> np.ndarray:
        context = rng.dirichlet(np.full(len(topics), 0.3)) @ topics
        terms = words[rng.zipf(1.2, length) % len(words)]
        return unit(terms + context + 0.3 * words[rng.integers(len(words), size=length)])

    return list(map(draw, lengths)), list(map(draw, (8, 16, 32, 32, 40)))


def search(
    index: VectorIndex, column: MultiVectors, request: VectorSearch, mask: RowMask | None = None
) -> tuple[BestRows, dict[str, Any]]:
    """Return the hits, and what EXPLAIN would show."""
    with record("search", time.monotonic) as span:
        found = plan_search(index, column, request, mask).run(request)
    return found, {**span.details, "candidates": sum(count for name, count in span._counts if name == "candidates")}


def check_recall(rows: Lists, queries: Lists, metric: Metric, k: int = 10, mask: RowMask | None = None) -> float:
    """Check the recall and the scores, and return the share of the rows that a query rescored."""
    column, request = column_of(rows), VectorSearch(pack(queries), k, metric)
    found, details = search(build(column, metric), column, request, mask)
    truth = search_planned(None, column, request, mask)
    assert_well_formed(found, None, k, metric, None if mask is None else mask.keep)
    assert np.mean([np.isin(*pair).mean() for pair in zip(found.rows, truth.rows, strict=True)]) >= 0.95
    np.testing.assert_allclose(found.scores[found.rows == truth.rows], truth.scores[found.rows == truth.rows], 1e-3)
    assert details["way"] == Way.ONE_BIT_SCAN
    return float(details["candidates"] / len(queries) / len(rows))


@cache
def passages() -> tuple[Lists, Lists]:
    return draw_passages([0, 5, 12, 20] * 400)


def shift(lists: Lists) -> Lists:
    return [vectors + np.linspace(-1, 1, vectors.shape[1]) for vectors in lists]


def stretch(lists: Lists) -> Lists:
    rng = np.random.default_rng(1)
    return [vectors * rng.lognormal(0, 0.5, (len(vectors), 1)) for vectors in lists]


@pytest.mark.slow
@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize("change", [list, shift, stretch])
def test_few_rescored_rows_give_the_recall(metric: Metric, change: Callable[[Lists], Lists]) -> None:
    rows, queries = map(change, passages())
    assert check_recall(rows, queries, metric) < 0.2
    assert check_recall(rows, queries, metric, k=100) < 0.7


@pytest.mark.extended
@pytest.mark.parametrize(
    ("lengths", "dimension"),
    [([1000] * 250, 32), ([1, 3, 10, 300] * 200, 64), ([10] * 1200, 16), ([4] * 900, 200), ([2] * 900, 1100)],
    ids=["long rows", "unequal rows", "16 dimensions", "two groups", "projected"],
)
def test_other_shapes_keep_the_recall(lengths: list[int], dimension: int) -> None:
    rows, queries = draw_passages(lengths, dimension)
    assert check_recall(rows, queries, COSINE) < 0.7
    check_recall(rows, queries, IP, k=30)


@pytest.mark.parametrize("share", [0.2, 0.98])
def test_any_mask_is_served_by_the_codes(share: float) -> None:
    rows, queries = passages()
    assert (
        check_recall(rows, queries, COSINE, mask=RowMask.of(np.random.default_rng(2).random(len(rows)) < share)) < 0.2
    )


@pytest.mark.slow
def test_short_rows_are_found_behind_overrated_long_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(0)

    def draw(count: int) -> np.ndarray:
        return unit(rng.normal(size=(count, 128)))

    def near(cosine: float) -> np.ndarray:
        other = draw(len(query))
        return cosine * query + np.sqrt(1 - cosine**2) * unit(other - (other * query).sum(1, keepdims=True) * query)

    query = draw(32)
    rows = [draw(400) for _ in range(150)] + [np.r_[draw(368), near(0.315)] for _ in range(20)]
    rows += [near(0.323) for _ in range(5)] + [draw(32) for _ in range(300)]
    check_recall(rows, [query], COSINE)
    monkeypatch.setattr(sign_codes, "STRATUM_RATIO", 1e9)
    with pytest.raises(AssertionError):
        check_recall(rows, [query], COSINE)


@pytest.mark.parametrize("metric", METRICS)
def test_rows_that_share_their_codes_are_all_scored(metric: Metric) -> None:
    rng = np.random.default_rng(3)
    centres = 100 * unit(rng.normal(size=(5, 32)))
    rows = [centres + rng.normal(size=centres.shape) * 0.3 * (row % 2) for row in range(300)]
    assert check_recall(rows[1::2], [centres + rng.normal(size=centres.shape)], metric) == 1


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1e17, 1e30])
@pytest.mark.filterwarnings("ignore:.*encountered in:RuntimeWarning")
def test_extreme_values_give_the_hits_of_a_scan(scale: float) -> None:
    rows, queries = draw_passages([3] * 200)
    for metric, row_scale, query_scale in ((COSINE, scale, 1), (IP, scale, 1), (IP, 1, scale), (IP, 1e-3, 1e8 * scale)):
        column = column_of([row * row_scale for row in rows])
        request = VectorSearch(pack([queries[0] * query_scale]), 3, metric)
        found, _ = search(build(column, metric), column, request)
        np.testing.assert_allclose(found.scores, search_planned(None, column, request).scores, 1e-5)


def test_empty_rows_and_queries_are_no_hits() -> None:
    rows, queries = draw_passages([0] * 200 + [2] * 3)
    request = VectorSearch(pack([queries[0], queries[0][:0]]), 5, IP)
    for count, expected in ((200, [0, 0]), (203, [3, 0])):
        column = column_of(rows[:count])
        index = build(column, IP)
        assert (search(index, column, request)[0].rows >= 0).sum(axis=1).tolist() == expected
        assert (index.search(request.queries, 5, None, {}).rows >= 0).sum(axis=1).tolist() == expected


def test_parameters_only_widen_the_rescoring() -> None:
    rows, queries = passages()
    column = column_of(rows)
    index = build(column, COSINE)

    def count(params: dict[str, Any]) -> int:
        return int(search(index, column, VectorSearch(pack(queries[2:3]), 10, COSINE, params))[1]["candidates"])

    assert count({}) == count({"retrieval_ann_ratio": 1.0}) == count({"ef": 10}) == count({"effort": 0.5}) < 300
    assert count({"retrieval_ann_ratio": 30.0}) >= 300
    assert count({"effort": 8.0}) >= 320


@pytest.mark.slow
@pytest.mark.parametrize("dimension", [5, 130])
@pytest.mark.parametrize("kind", [DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR])
def test_the_kernel_and_numpy_give_the_same_bits(
    dimension: int, kind: DataType, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not KERNEL.wait():
        pytest.skip("the kernel cannot run here")
    rows, queries = draw_passages([1, 7, 40] * 30, dimension)
    index = build(column_of(stretch(rows), kind), L2)
    assert isinstance(index, SignCodeIndex)
    chosen, query = np.flatnonzero(np.arange(len(rows)) % 7), queries[-1].astype(np.float32)
    by_kernel = index.estimate(query, chosen)
    monkeypatch.setattr(KERNEL, "entries", {})
    assert np.array_equal(index.estimate(query, chosen), by_kernel)


@pytest.mark.extended
def test_every_target_of_this_cpu_gives_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: nothing is compiled")
    rows, queries = draw_passages([1, 7, 40] * 30, 130)
    index = build(column_of(rows), IP)
    assert isinstance(index, SignCodeIndex) and KERNEL.wait()
    query, chosen = queries[-1].astype(np.float32), np.arange(len(rows))
    expected = index.estimate(query, chosen)
    for target in usable_targets():
        image = KERNEL.compile([target])
        assert image is not None
        monkeypatch.setattr(KERNEL, "entries", load(image))
        assert np.array_equal(index.estimate(query, chosen), expected), target.name


@pytest.mark.parametrize("metric", METRICS)
def test_no_search_copies_the_column(metric: Metric, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector_arrays, "BLOCK_FLOATS", 1 << 14)
    rows, queries = passages()
    column, request = column_of(rows, DataType.FLOAT16_VECTOR), VectorSearch(pack(queries[:1]), 10, metric)
    masks = None, RowMask.of(np.arange(len(rows)) % 9 > 0)
    tracemalloc.start()
    try:
        for mask in masks:
            search_planned(None, column, request, mask)
        assert tracemalloc.get_traced_memory()[1] < column.values.nbytes / 4
    finally:
        tracemalloc.stop()


def test_a_stored_file_is_searchable() -> None:
    """After raising the version, add the file of `registry.build` for this column."""
    rows, queries = draw_passages([3] * 100, 8)
    column, request = column_of(rows), VectorSearch(pack(queries), 5, L2)
    index = registry.load(memoryview(gzip.decompress(STORED.read_bytes())))
    candidates = index.search(request.queries, 20, None, {}).rows
    assert all(
        np.isin(*pair).all() for pair in zip(search_planned(None, column, request).rows, candidates, strict=True)
    )


def test_only_autoindex_for_max_sim_on_floats_gets_codes() -> None:
    def prefer(kind: DataType, index_type: str, metric: str) -> ResolvedIndex | None:
        field = FieldSchema(100, "s[v]", DataType.ARRAY_OF_VECTOR, element_type=kind, type_params={"dim": "8"})
        return prefer_sign_codes(
            registry.validate_definition({"index_type": index_type, "metric_type": metric}, field), field
        )

    for metric in ("", "MAX_SIM", *METRICS):
        assert prefer(DataType.FLOAT_VECTOR, "AUTOINDEX", metric) and prefer(DataType.BFLOAT16_VECTOR, "", metric)
    assert not prefer(DataType.FLOAT_VECTOR, "HNSW", COSINE)
    assert not prefer(DataType.FLOAT_VECTOR, "AUTOINDEX", "COSINE")
    assert not prefer(DataType.INT8_VECTOR, "AUTOINDEX", IP)
    assert not prefer(DataType.BINARY_VECTOR, "AUTOINDEX", "")
    with pytest.raises(IndexParameterError, match="invalid index type"):
        prefer(DataType.FLOAT_VECTOR, SignCodes.name, COSINE)
