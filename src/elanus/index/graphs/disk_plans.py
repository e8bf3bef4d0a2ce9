"""Plans the searches of a graph whose vectors are on disk.

The kernel only estimates scores, and `rescoring` then reads the vectors of a few candidates. The walk reads two-bit
codes if the file has them (`walk_codes`), and otherwise the SQ8 codes.

Invariant: a search that may read any part of the graph's file verifies the whole file first.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from elanus.index.contract import BestRows, RowMask
from elanus.index.graphs.kernel_plans import KernelIndex, KernelPlanner
from elanus.index.native.graph import KernelGraph
from elanus.index.plans import Estimator, PlanCache, VectorSearch, VectorSearchPlan
from elanus.index.rescoring import plan_rescored
from elanus.index.vectors import Vectors
from elanus.index.ways import KernelWays, Way

_TWO_BIT_WAYS: Final = KernelWays(Way.TWO_BIT_WALK, Way.TWO_BIT_SCAN)
_SQ8_WAYS: Final = KernelWays(Way.SQ8_ESTIMATES, Way.SQ8_ESTIMATES)


class EstimableGraph(KernelIndex, Protocol):
    """A graph index that can estimate scores from its quantized codes, without reading the vectors."""

    def build_estimator(self, vectors: Vectors) -> Estimator: ...


class _GraphEstimatePlanner(KernelPlanner):
    """Returns approximate scores from a graph's codes, without rescoring. It never reads the vectors."""

    def __init__(self, index: KernelIndex, vectors: Vectors, graph: KernelGraph) -> None:
        super().__init__(index, vectors, _TWO_BIT_WAYS if graph.has_two_bits else _SQ8_WAYS)
        self._graph = graph

    def _vector_scan_us(self, passing: int, query_count: int) -> float:
        return math.inf

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        assert self._graph is not None
        return self._plan_kernel_scan(self._graph, request, mask)


class GraphEstimator:
    """An `Estimator` that finds candidates by searching a graph on its quantized vectors only.

    `count_candidates(k)` returns how many candidates are needed to include the true top k. `stored` has the full
    vectors with which the candidates are rescored afterwards.
    """

    def __init__(
        self,
        index: KernelIndex,
        vectors: Vectors,
        *,
        stored: Vectors,
        graph: KernelGraph,
        count_candidates: Callable[[int], int],
    ) -> None:
        self.stored = stored
        self._planner = _GraphEstimatePlanner(index, vectors, graph)
        self._count_candidates = count_candidates
        self._plans = PlanCache()

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return self._plans.find(request, mask) or self._plans.add(request, mask, self._plan_uncached(request, mask))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows:
        if depth is not None:
            deeper = request.for_queries(request.queries, depth)
            return self.plan(deeper, mask).run(deeper)
        index = self._planner.index
        vectors = self._planner.vectors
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
    """Plans searches that estimate scores from codes, and then rescore a few rows from disk.

    The whole index file is read only for an exact search, or if the codes cannot rank a query's neighbours.
    """

    def __init__(self, index: KernelIndex, vectors: Vectors, estimator: Estimator) -> None:
        super().__init__(index, vectors)
        self._estimator = estimator

    def estimator(self) -> Estimator | None:
        return self._estimator

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        if (len(self.vectors) if mask is None else mask.count) <= request.k:
            return None
        return plan_rescored(self._estimator, request, mask)

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        if not (self.index.scores_exactly or self.vectors.is_verified):  # The kernel's scan rescores any row.
            self.is_provisional = True
            return None
        scan = super().plan(request, mask)
        return scan and VectorSearchPlan(scan.cost_us, partial(_verify_and_run, self.index, scan))


def _verify_and_run(index: KernelIndex, plan: VectorSearchPlan, request: VectorSearch) -> BestRows:
    index.verify_all()
    return plan.run(request)
