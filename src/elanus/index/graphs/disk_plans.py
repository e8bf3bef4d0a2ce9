"""Plans a graph's searches when its vectors are on disk: the kernel only estimates, and `rescoring` reads a few rows.

The walk reads two-bit codes if the file has them (`walk_codes`), and otherwise the SQ8 codes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from elanus.index.contract import BestRows, RowMask
from elanus.index.graphs.kernel_plans import KernelPlanner
from elanus.index.native.graph import KERNEL, KernelGraph
from elanus.index.plans import Estimator, PlanCache, VectorSearch, VectorSearchPlan
from elanus.index.rescoring import plan_rescored
from elanus.index.vectors import Vectors


class _CodePlanner(KernelPlanner):
    """Takes the scores of a graph's codes for final, and never prefers the vectors."""

    def __init__(self, index: Any, vectors: Vectors, graph: KernelGraph) -> None:
        super().__init__(index, vectors)
        self._graph = graph

    def _vector_scan_us(self, passing: int, query_count: int) -> float:
        return math.inf

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        assert self._graph is not None
        return self._plan_kernel_scan(self._graph, request, mask)


class GraphEstimator:
    """Implements `Estimator`. `count_candidates(k)` of the best rows by the `graph`'s codes include the best k."""

    def __init__(
        self,
        index: Any,
        vectors: Vectors,
        *,
        stored: Vectors,
        graph: KernelGraph,
        count_candidates: Callable[[int], int],
    ) -> None:
        self.stored = stored
        self._planner = _CodePlanner(index, vectors, graph)
        self._count_candidates = count_candidates
        self._plans = PlanCache()

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return self._plans.find(request, mask) or self._plans.add(request, mask, self._plan_uncached(request, mask))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows:
        if depth is not None:
            deeper = request.for_queries(request.queries, depth)
            return self.plan(deeper, mask).run(deeper)
        index, vectors = self._planner.index, self._planner.vectors
        index.verify_all()
        vectors.verify_all()
        planner = KernelPlanner(index, vectors)
        return (planner.plan(request, mask) or planner.plan_scan(request, mask)).run(request)

    def _plan_uncached(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        planner = self._planner
        count = min(self._count_candidates(request.k), len(planner.vectors) if mask is None else mask.count)
        wider = request.for_queries(request.queries, count)
        plan = planner.plan(wider, mask) or planner.plan_scan(wider, mask)
        return VectorSearchPlan(plan.cost_us, lambda search: plan.run(search.for_queries(search.queries, count)))


class DiskPlanner(KernelPlanner):
    """Searches by an estimator. It reads the whole file only for an exact search, or if the kernel or codes fail."""

    def __init__(self, index: Any, vectors: Vectors, estimator: Estimator) -> None:
        super().__init__(index, vectors)
        self._estimator = estimator

    def estimator(self) -> Estimator | None:
        return self._estimator if KERNEL.entries else None

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        self.is_provisional = not KERNEL.entries
        if self.is_provisional:
            return self._plan_without_kernel(request, mask)
        if (len(self.vectors) if mask is None else mask.count) <= request.k:
            return None
        return plan_rescored(self._estimator, request, mask)

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        scan = super().plan(request, mask)
        return scan and VectorSearchPlan(scan.cost_us, partial(_verify_and_run, self.index, scan))


def _verify_and_run(index: Any, plan: VectorSearchPlan, request: VectorSearch) -> BestRows:
    index.verify_all()
    return plan.run(request)
