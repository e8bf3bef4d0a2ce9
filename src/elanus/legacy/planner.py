"""Functions of the planner from before each index planned its own searches."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Floats, RowMask, VectorIndex
from elanus.index.graphs.kernel_plans import KernelPlanner
from elanus.index.planner import Scorer
from elanus.index.plans import Estimator, VectorSearch, VectorSearchPlan
from elanus.index.rescoring import EstimatedRows, rescore_queries
from elanus.index.scan.brute_force import best_of
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.search.candidates import Candidates, Source, rescore_sources


def plan_estimates(codes: Estimator, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a search for the candidates of the top k, which have estimated scores."""
    return codes.plan(request, mask)


def plan_scorer_kernel(self: Scorer, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
    """Plan a top-k search by the graph kernel; return None if the kernel cannot serve the index."""
    planner = self.index_planner
    passing = self.row_count if mask is None else mask.count
    if not isinstance(planner, KernelPlanner) or passing <= request.k:
        return None
    return planner.plan(request, mask) or planner.plan_scan(request, mask)


def plan_kernel(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan | None:
    """Plan one search like `plan_scorer_kernel`."""
    return plan_scorer_kernel(Scorer(index, vectors), request, mask)


def rescore(
    columns: Sequence[Vectors], estimates: Sequence[BestRows], queries: Floats, k: int, metric: Metric
) -> dict[int, BestRows]:
    """Return, by position, the columns' rows that are among a query's overall top k or tie with them."""
    rescored = rescore_queries(list(map(EstimatedRows, columns, estimates)), queries, k, metric)
    by_position = {}
    for position in np.unique(np.concatenate([line.owners for line in rescored])).tolist():
        own = [(line.scores[line.owners == position], line.rows[line.owners == position]) for line in rescored]
        lines = [best_of(scores, rows, k, metric) for scores, rows in own]
        by_position[position] = BestRows(*map(np.concatenate, zip(*lines, strict=True)))
    return by_position


def rescore_estimates(
    sources: Sequence[Source], estimates: Sequence[BestRows], queries: Floats, depth: int, metric: Metric
) -> Candidates:
    """Return the `depth` nearest rows of all these sources, and their ties, by exact scores."""
    columns = [codes.stored for source in sources if (codes := source.scorer.codes) is not None]
    return rescore_sources(sources, list(map(EstimatedRows, columns, estimates)), VectorSearch(queries, depth, metric))
