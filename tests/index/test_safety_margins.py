"""Each margin of the rescoring and of range searches has a case that loses hits without it."""

from __future__ import annotations

import numpy as np

from elanus.index.contract import BestRows, RowMask
from elanus.index.plans import IndexPlanner, VectorSearch, VectorSearchPlan
from elanus.index.range_plans import SHALLOW_DEPTHS, plan_range_search
from elanus.index.rescoring import EstimatedRows, rescore_queries
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

QUERY = np.ones((1, 1), np.float32)


def column_of(values: np.ndarray) -> Vectors:
    """Return vectors of one dimension, whose inner product with `QUERY` is their value."""
    return Vectors(values.astype(np.float32)[:, None])


def test_a_segment_whose_codes_underrate_its_rows_still_gives_its_hits() -> None:
    """The other segment's estimates are exact, so its rows alone would show no error."""
    scores, rows = np.linspace(1, 0.5, 100, dtype=np.float32), np.arange(100)[None]
    exact = EstimatedRows(column_of(scores), BestRows(scores[None], rows))
    underrated = EstimatedRows(column_of(scores + 1), BestRows(scores[None] - 1, rows))
    (hits,) = rescore_queries([exact, underrated], QUERY, 10, Metric.IP)
    assert hits.owners.tolist() == [1] * 10 and sorted(hits.rows.tolist()) == list(range(10))


class LateMissPlanner(IndexPlanner):
    """An index that, like a graph, finds the first quarter of the top k, and misses every second row after it."""

    is_cheaper_for_fewer = True

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        def search(search: VectorSearch) -> BestRows:
            assert isinstance(self.vectors, Vectors)
            sure_count = search.k // 4
            rows = np.concatenate((np.arange(sure_count), np.arange(sure_count + 1, len(self.vectors), 2)))[: search.k]
            return BestRows(self.vectors.values[rows].T.copy(), rows[None])

        return VectorSearchPlan(1000.0 * request.k, search)


def test_a_range_that_ends_late_in_a_shallow_attempt_is_searched_deeper() -> None:
    scores, hit_count = -np.arange(4000.0), SHALLOW_DEPTHS[0]
    planner = LateMissPlanner(column_of(scores))
    request = VectorSearch(QUERY, 1000, Metric.IP, {"radius": float(scores[hit_count])})
    hits = plan_range_search(planner, planner.plan(request, None), request, None).run(request)
    assert hits.rows[hits.rows >= 0].tolist() == list(range(hit_count))
