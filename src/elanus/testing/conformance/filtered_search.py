"""Checks the guarantee of `index.planner` for filtered searches on any index type.

It must hold however the filter correlates with the queries, and however weak the search parameters are.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Bools, ExactIndex, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.plans import NEARLY_ALL
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import Data, GroundTruth, assert_well_formed, recalls_by_score

K: Final = 10
RECALL_MIN: Final = 0.95
SHARES: Final = (0.0001, 0.003, 0.01, 0.05, 0.1, 0.34, 0.5, 0.8, 0.95, 0.99, 1.0)
CORRELATED_QUERIES: Final = 24
COMPLETE_QUERIES: Final = 4
"""Queries per mask for an exact index."""


@dataclass(frozen=True)
class Subject:
    """An index under test, with its vectors as stored (`data`) and as the planner takes them (`column`).

    `weak` and `strong` are cheap and expensive search parameters. `is_strong`: the latter reach `RECALL_MIN` without a
    filter.
    """

    index: VectorIndex
    data: Data
    column: Vectors | ScoredVectors
    weak: Mapping[str, object]
    strong: Mapping[str, object]
    is_strong: bool = True

    @property
    def metric(self) -> Metric:
        """The index's metric."""
        return self.index.metric


def check_uncorrelated(subject: Subject) -> None:
    """Check filters that are independent of the queries, with single and batched queries."""
    metric, column, queries = subject.metric, subject.column, subject.data.queries
    efforts = [subject.strong, subject.weak]
    if isinstance(subject.index, ExactIndex):  # The planner does not compensate for its lossy parameters.
        queries, efforts = queries[:COMPLETE_QUERIES], [subject.strong]
    truth = subject.data.truth(metric).first(len(queries))
    for share in SHARES:
        keep = _passing("random", share, truth.ranking[0])
        mask = RowMask.of(keep)
        for params in efforts:
            request = VectorSearch(queries, K, metric, params)
            batched = search_planned(subject.index, column, request, mask)
            alone = _joined(
                [search_planned(subject.index, column, replace(request, queries=one[None]), mask) for one in queries]
            )
            if params and share > NEARLY_ALL:  # Here the search parameters determine the result.
                assert (batched.rows == alone.rows).all(), "many queries in a call find other rows than each alone"
            for found in (batched, alone):
                recalls = _check_guarantee(found, np.tile(keep, (len(queries), 1)), truth)
                if share <= NEARLY_ALL or (params is subject.strong and subject.is_strong):
                    _check_recall(recalls, f"{share:g} pass")


def check_correlated(subject: Subject) -> None:
    """Check filters whose passing rows are near the query, far from it, or random.

    The index gets weak parameters and reports zero cost, so that the planner always uses it.
    """
    index, metric, data = subject.index, subject.metric, subject.data
    request = VectorSearch(data.queries[:CORRELATED_QUERIES], K, metric, subject.weak)
    if isinstance(index, ExactIndex):
        request = replace(request, queries=data.queries[:COMPLETE_QUERIES], params=subject.strong)
    else:
        index = FreeIndex(index)
    truth = data.truth(metric).first(len(request.queries))
    for kind in ("near", "far", "random"):
        recalls = []
        for share in SHARES[:-1]:
            keeps = np.array([_passing(kind, share, ranking) for ranking in truth.ranking])
            found = [
                search_planned(index, subject.column, replace(request, queries=query[None]), RowMask.of(keep))
                for query, keep in zip(request.queries, keeps, strict=True)
            ]
            recalls.append(_check_guarantee(_joined(found), keeps, truth))
            _check_recall(recalls[-1], f"{kind} {share:g} pass")
        assert np.mean(recalls) >= RECALL_MIN, f"recall {np.mean(recalls):.3f} over all shares, {kind}"


def _check_guarantee(found: BestRows, keeps: Bools, truth: GroundTruth) -> np.ndarray:
    """Check that each query has min(k, passing) passing rows with correct scores. Return each query's recall."""
    assert_well_formed(found, truth.scores, K, truth.metric)
    present = found.rows >= 0
    assert np.take_along_axis(keeps, np.maximum(found.rows, 0), axis=1)[present].all(), "a row that does not pass"
    assert (present.sum(axis=1) == np.minimum(K, keeps.sum(axis=1))).all(), f"rows are missing: {keeps.mean():g} pass"
    return recalls_by_score(found, truth.scores, truth.best(K, keeps), truth.metric)


def _check_recall(recalls: np.ndarray, what: str) -> None:
    """Check the recall guarantee, allowing two standard errors for the small sample."""
    noise = 2 * recalls.std() / np.sqrt(len(recalls))
    assert recalls.mean() + noise >= RECALL_MIN, f"recall {recalls.mean():.3f}, {what}"


def _joined(found: Sequence[BestRows]) -> BestRows:
    return BestRows(*(np.concatenate(column) for column in zip(*found, strict=True)))


def passing_rows(kind: str, share: float, scores: np.ndarray, metric: Metric) -> Bools:
    """Like `_passing`, given the query's scores (n,) instead of its ranking."""
    return _passing(kind, share, np.argsort(-scores if metric.larger_is_better else scores, kind="stable"))


def _passing(kind: str, share: float, ranking: Rows) -> Bools:
    """Return a mask of `share` of the rows, at least one.

    `kind` selects them at "random", "near" the query with this `ranking` (n,), or "far" from it, so that all near rows
    fail.
    """
    count = max(1, round(share * len(ranking)))
    keep = np.zeros(len(ranking), np.bool_)
    order = np.random.default_rng(count).permutation(len(ranking)) if kind == "random" else ranking
    keep[order[-count:] if kind == "far" else order[:count]] = True
    return keep


class FreeIndex:
    """Wraps a real index and reports zero cost for every search that it does not leave to a scan."""

    def __init__(self, index: VectorIndex) -> None:
        self.index_type, self.metric = index.index_type, index.metric
        self.row_count, self.dimension, self.size_bytes = index.row_count, index.dimension, index.size_bytes
        self.search, self.params_for, self.candidates = index.search, index.params_for, index.candidates
        self.scores_exactly, self._cost_us = index.scores_exactly, index.cost_us

    def cost_us(self, k: int, params: SearchParams) -> float:
        return np.inf if self._cost_us(k, params) == np.inf else 0.0
