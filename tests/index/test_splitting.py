"""The parts of a split search give the hits of the whole, and their number follows its cost."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

from elanus.index.contract import BestRows, RowMask
from elanus.index.effort import plan_search
from elanus.index.graphs import kernel_plans
from elanus.index.native.graph import KERNEL
from elanus.index.plans import Scan, VectorSearch, VectorSearchPlan
from elanus.index.scan.brute_force import RowPart, merge_best_rows
from elanus.index.scan.growing_codes import CodeScan, GrowingCodes
from elanus.index.splitting import split_search
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

ROWS, DIMENSION = 20_000, 48


def assert_same(actual: BestRows, expected: BestRows) -> None:
    np.testing.assert_array_equal(actual.rows, expected.rows)
    np.testing.assert_array_equal(actual.scores, expected.scores)


@pytest.mark.parametrize("has_codes", [False, True])
@pytest.mark.parametrize("seed", range(30))
def test_the_parts_of_a_scan_give_its_hits_bit_for_bit(
    seed: int, has_codes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, metric = np.random.default_rng(seed), (Metric.L2, Metric.IP, Metric.COSINE)[seed % 3]
    distinct = rng.normal(0, 20, (ROWS // 4, DIMENSION)).astype(rng.choice(["float32", "float16", "int8"]))
    vectors, index = Vectors(distinct[rng.integers(len(distinct), size=ROWS)]), None  # Ties cross the parts.
    if has_codes:
        assert KERNEL.wait()
        monkeypatch.setattr(kernel_plans, "INLINE_US_MAX", 0)
        index = CodeScan(GrowingCodes.of(vectors, metric), vectors)
    order = np.arange(ROWS) / ROWS
    keep = (None, rng.random(ROWS) < 0.9, rng.random(ROWS) < 0.3, order < 0.55, order > 0.45)[seed % 5]
    queries = rng.normal(0, 20, (rng.choice([1, 3, 9]), DIMENSION)).astype(np.float32)
    request = VectorSearch(queries, int(rng.choice([1, 10, 900])), metric)
    scan = plan_search(index, vectors, request, None if keep is None else RowMask.of(keep)).run
    assert isinstance(scan, Scan)
    for total in (2, 11):
        parts = [scan.search_part(request, RowPart(number, total)) for number in range(total)]
        assert_same(merge_best_rows(parts, metric), scan(request))


@pytest.mark.parametrize(
    ("row_count", "query_count", "k", "params", "idle_threads", "expected"),
    [
        pytest.param(10_000, 1, 10, {}, 64, range(1, 2), id="small"),
        pytest.param(10_000, 64, 10, {}, 64, range(2, 9), id="small batch"),
        pytest.param(10_000, 64, 10, {"effort": 2.0}, 64, range(2, 9), id="effort"),
        pytest.param(10_000, 64, 10, {"radius": 1.0}, 64, range(1, 3), id="range"),
        pytest.param(10_000, 2000, 1000, {}, 64, range(16, 64), id="large batch"),
        pytest.param(300_000, 1, 10, {}, 64, range(16, 32), id="lone scan"),
        pytest.param(300_000, 1, 10, {}, 1, range(1, 2), id="busy server"),
    ],
)
def test_a_scan_gets_the_parts_that_its_cost_is_worth(
    *, row_count: int, query_count: int, k: int, params: dict[str, float], idle_threads: int, expected: range
) -> None:
    request = VectorSearch(np.zeros((query_count, 768), np.float32), k, Metric.L2, params)
    plan = plan_search(None, Vectors(np.empty((row_count, 768), np.float32)), request, None)
    split = split_search(plan, request, 64, idle_threads)
    assert (1 if split is None else len(split.calls)) in expected


@pytest.mark.parametrize("idle_threads", [1, 64])
def test_an_index_gets_the_same_blocks_under_any_load_and_none_is_empty(idle_threads: int) -> None:
    request = VectorSearch(np.arange(5, dtype=np.float32)[:, None], 1, Metric.L2)
    plan = VectorSearchPlan(1e9, lambda block: BestRows(block.queries, block.queries.astype(np.int64)))
    calls, join = split_search(plan, request, 64, idle_threads)
    assert len(calls) == 5
    assert_same(join([call() for call in calls]), plan.run(request))


@pytest.mark.parametrize("case", ["copies", "listed copies", "few passing rows"])
def test_a_part_without_hits_does_not_hold_all_its_rows_as_candidates(case: str) -> None:
    rng, rows = np.random.default_rng(0), np.arange(200_000)
    values, half = rng.standard_normal((len(rows), 8), np.float32), len(rows) // 2
    values[half:] = 0  # Placeholders, which all tie.
    keep = {"copies": None, "listed copies": rows % 3 == 0, "few passing rows": (rows < half) | (rows % 4000 == 0)}
    mask = None if keep[case] is None else RowMask.of(keep[case])
    request = VectorSearch(values[:32], 30, Metric.COSINE)
    scan = plan_search(None, Vectors(values), request, mask).run
    expected = scan(request)
    tracemalloc.start()
    try:
        parts = [scan.search_part(request, RowPart(number, 2)) for number in range(2)]
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert_same(merge_best_rows(parts, request.metric), expected)
    assert peak_bytes < 16 << 20


@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP])
def test_a_batch_has_all_its_hits_although_scores_overflow(metric: Metric) -> None:
    values = np.random.default_rng(0).normal(0, 1e25, (500, 8)).astype(np.float32)
    request = VectorSearch(np.vstack((np.zeros((4, 8), np.float32), values[:4])), 5, metric)
    with np.errstate(all="ignore"):
        assert plan_search(None, Vectors(values), request, None).run(request).is_full
