"""Plans the searches of a graph whose vectors are not at hand: on disk, or in the object store.

The graph only estimates scores, and `rescoring` then reads the vectors of a few candidates. The walk reads two-bit
codes (`walk_codes`) if the node's files exceed its memory, and otherwise the more exact SQ8 codes.

Invariant: a search that may read any part of the graph's file verifies the whole file first.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, cast

import numpy as np

from elanus.index.contract import BestRows, RowMask
from elanus.index.graphs.kernel_plans import KernelIndex, KernelPlanner
from elanus.index.native.graph import KernelGraph
from elanus.index.plans import Estimator, IndexPlanner, PlanCache, VectorSearch, VectorSearchPlan
from elanus.index.post_filter import Attempt, PostFilter
from elanus.index.profiling import SQ8_SCAN, note_scan
from elanus.index.rescoring import RescoringPlanner
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors
from elanus.index.ways import KernelWays, Way

FAISS_SCAN_FACTOR: Final = 4
"""About how many times as long as the graph kernel faiss takes to scan SQ8 codes."""
_TWO_BIT_WAYS: Final = KernelWays(Way.TWO_BIT_WALK, Way.TWO_BIT_SCAN)
_SQ8_WAYS: Final = KernelWays(Way.SQ8_ESTIMATES, Way.SQ8_ESTIMATES)


class EstimableGraph(KernelIndex, Protocol):
    """A graph index that can estimate scores from its quantized codes, without reading the vectors."""

    def build_estimator(self, vectors: Vectors) -> Estimator: ...

    def scan_codes(self, queries: np.ndarray, k: int, mask: RowMask | None) -> BestRows: ...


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


class _FaissEstimatePlanner(PostFilter):
    """Returns approximate scores from a graph's SQ8 codes by faiss, which stands in for the graph kernel."""

    index: EstimableGraph

    def __init__(self, index: EstimableGraph, vectors: Vectors) -> None:
        super().__init__(index, vectors)
        self._rescores = False

    def _fetch_us(self, attempt: Attempt, query_count: int) -> float:
        return 0.0

    def scan_us(self, request: VectorSearch, mask: RowMask | None) -> float:
        passing = len(self.vectors) if mask is None else mask.count
        return FAISS_SCAN_FACTOR * len(request.queries) * self.index.kernel_graph.rows_us(passing)

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return VectorSearchPlan(self.scan_us(request, mask), partial(self.scan, mask))

    def scan(self, mask: RowMask | None, request: VectorSearch) -> BestRows:
        note_scan(SQ8_SCAN, len(request.queries), self.vectors, mask, Way.SQ8_ESTIMATES)
        return self.index.scan_codes(request.queries, request.k, mask)


class GraphEstimator:
    """An `Estimator` that finds candidates by searching a graph on its quantized vectors only.

    `count_candidates(k)` returns how many candidates are needed to include the true top k. `stored` has the full
    vectors with which the candidates are rescored afterwards. Without the kernel's `graph`, faiss searches.
    """

    def __init__(
        self,
        index: KernelIndex,
        vectors: Vectors,
        *,
        stored: Vectors,
        graph: KernelGraph | None,
        count_candidates: Callable[[int], int],
    ) -> None:
        self.stored = stored
        self._index = index
        self._vectors = vectors
        self._has_kernel = graph is not None
        self.margin = (graph or index.kernel_graph).margin
        self._planner: IndexPlanner
        if graph is None:
            self._planner = _FaissEstimatePlanner(cast("EstimableGraph", index), vectors)
        else:
            self._planner = _GraphEstimatePlanner(index, vectors, graph)
        self._count_candidates = count_candidates
        self._plans = PlanCache()

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return self._plans.find(request, mask) or self._plans.add(request, mask, self._plan_uncached(request, mask))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows:
        if depth is not None:
            deeper = request.for_queries(request.queries, depth)
            plan = self._plan_uncached(deeper, mask, may_walk=False) if request.is_exact else self.plan(deeper, mask)
            return plan.run(deeper)
        index = self._index
        vectors = self._vectors
        if not (vectors.is_local and self._has_kernel):  # A scan fetches only the passing rows, and a walk all.
            return search_exact(vectors, request.queries, request.k, request.metric, mask)
        index.verify_all()
        vectors.verify_all()
        planner = KernelPlanner(index, vectors)
        return (planner.plan(request, mask) or planner.plan_scan(request, mask)).run(request)

    def _plan_uncached(self, request: VectorSearch, mask: RowMask | None, *, may_walk: bool = True) -> VectorSearchPlan:
        planner = self._planner
        count = min(self._count_candidates(request.k), len(planner.vectors) if mask is None else mask.count)
        wider = request.for_queries(request.queries, count)
        plan = (planner.plan(wider, mask) if may_walk else None) or planner.plan_scan(wider, mask)
        return VectorSearchPlan(plan.cost_us, lambda search: plan.run(search.for_queries(search.queries, count)))


class DiskPlanner(RescoringPlanner, KernelPlanner):
    """Plans the graph kernel's searches that estimate scores from codes, and then rescore a few rows.

    The whole index file is read only for an exact search, or if the codes cannot rank a query's neighbours.
    """

    def __init__(self, index: KernelIndex, vectors: Vectors, estimator: Estimator) -> None:
        KernelPlanner.__init__(self, index, vectors)
        RescoringPlanner.__init__(self, vectors, estimator)

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        if not (self.index.scores_exactly or self.vectors.is_verified):  # The kernel's scan rescores any row.
            self.is_provisional = True
            return None
        scan = KernelPlanner.plan(self, request, mask)
        return scan and VectorSearchPlan(scan.cost_us, partial(_verify_and_run, self.index, scan))


def _verify_and_run(index: KernelIndex, plan: VectorSearchPlan, request: VectorSearch) -> BestRows:
    index.verify_all()
    return plan.run(request)
