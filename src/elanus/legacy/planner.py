"""Functions of the planner from before each index planned its own searches."""

from __future__ import annotations

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import RowMask, VectorIndex
from elanus.index.graphs.kernel_plans import KernelPlanner
from elanus.index.planner import Scorer
from elanus.index.plans import (
    Estimator,
    VectorSearch,
    VectorSearchPlan,
)
from elanus.index.vectors import Vectors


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
