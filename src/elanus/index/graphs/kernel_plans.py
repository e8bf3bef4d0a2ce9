"""Plans the searches of the graph kernel (`index.native`), which has both a filtered walk and a scan.

A walk widens its pool as far as its slack and the rank of its k-th passing row require. A scan reads the index's codes
of all passing rows. The planner estimates the cost of both and of brute force, and chooses the cheapest.

A wrong estimate costs time, but no hits: a walk that would cost more than a scan gives up, and its query is scanned.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

import numpy as np

from elanus.base.lru import LruCache
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.index.contract import BestRows, RowMask, SearchParams, VectorIndex
from elanus.index.native.graph import KERNEL, SLACK_EF_MAX, WALK_EFFORT, KernelGraph, KernelSearch, Slack, Widths
from elanus.index.plans import (
    MEMO_ENTRIES_MAX,
    NEARLY_ALL,
    IndexPlanner,
    Scan,
    VectorSearch,
    VectorSearchPlan,
    estimate_scan_us,
)
from elanus.index.post_filter import plans_each_query
from elanus.index.profiling import SQ8_SCAN, TWO_BIT_SCAN, note_index_search, note_scan
from elanus.index.scan.brute_force import RowPart, pairs_cost_us
from elanus.index.vectors import Vectors
from elanus.index.ways import KernelWays, Way

KERNEL_WIDENING_MAX: Final = 32
"""The largest factor by which a graph search's candidate list may exceed its expected size before the search gives up.

A search that extends its list to rows nearly as close as the k-th best may still reach `SLACK_EF_MAX` entries.
"""
NUMPY_SETUP_US: Final = 50.0
"""The setup cost of a brute-force search in NumPy, in microseconds, which `estimate_scan_us` leaves out.

A scan in the graph kernel has no such cost.
"""
USUAL_RANK_FACTOR: Final = 1.5
"""The threshold at which a filter counts as rejecting unexpectedly many of the rows near a query.

If k passing rows are expected among a graph search's first 100 candidates, the threshold (`Widths.usual_rank`) is 150
candidates. Beyond it, the candidate list grows twice as fast.
"""
FIRST_WIDTH_SHARE: Final = 0.75
"""The share of its expected growth that a filtered graph search's candidate list gets at the start.

If a filter is expected to raise `ef` from 20 to 120, the search starts with 20 + 0.75 * 100 = 95 entries.
"""


class KernelIndex(VectorIndex, Protocol):
    """An index with a graph or codes that the graph kernel can search. See `KernelSearchable` for the members."""

    kernel_graph: KernelGraph
    null_count: int
    walk_cost_factor: float
    walks_column: bool

    def ef_for(self, k: int, rank: int | None, params: SearchParams) -> int: ...

    def slack_for(self, k: int, rank: int | None, params: SearchParams) -> Slack: ...

    def verify_all(self) -> None: ...


class _WalkSize(NamedTuple):
    """The rules for the size of a graph search's candidate list, as in `Widths` but without the upper limit.

    `expected_ef` is the list's likely final size.
    """

    ef: int
    ef_per_rank: float
    usual_rank: int
    first_ef: int
    slack: float
    expected_ef: int


class KernelPlanner(IndexPlanner):
    """A planner that chooses the cheapest way to search: graph traversal, a scan of quantized vectors, or brute force.

    The compiled search code must be loaded, and must be allowed to read any of the `vectors`. `ways` has the names that
    EXPLAIN shows for the first two methods. By default they are the names for a stored index.
    """

    vectors: Vectors

    def __init__(self, index: KernelIndex, vectors: Vectors, ways: KernelWays | None = None) -> None:
        self.index = index
        self.vectors = vectors
        self._ways = ways
        self._graph: KernelGraph | None = None
        self._row_count: int = len(vectors) - index.null_count
        self._all_rows_us = 0.0
        self._efs = LruCache[tuple[int, int | None], int](MEMO_ENTRIES_MAX)
        self.is_cheaper_for_fewer = index.kernel_graph.has_links

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        passing_count = self._row_count if mask is None else mask.count
        if passing_count <= request.k:
            return None
        graph = self._graph or self._describe_graph()
        k = request.k
        query_count = len(request.queries)
        rank = k * self._row_count / passing_count
        code_scan_us = graph.scan_us(k, passing_count)
        narrowest_us = self.index.walk_cost_factor * graph.walk_us(k, int(rank))
        if query_count * code_scan_us < min(NUMPY_SETUP_US, query_count * narrowest_us):  # Nothing can cost less.
            return self._plan_kernel_scan(graph, request, mask)
        is_filtered = passing_count <= NEARLY_ALL * self._row_count
        if is_filtered:
            exact_us = self._vector_scan_us(passing_count, 1)
        else:
            exact_us = self._all_rows_us = self._all_rows_us or self._vector_scan_us(self._row_count, 1)
        one_scan_us = min(code_scan_us, exact_us)
        if query_count > 1:
            exact_us = self._vector_scan_us(passing_count, query_count)
        if not request.is_exact and narrowest_us < one_scan_us:
            size = self._size_walk(k, rank, request.params, is_filtered=is_filtered)
            walk_us = self.index.walk_cost_factor * graph.walk_us(k, size.expected_ef)
            is_alone = query_count == 1 or plans_each_query(request, mask)
            if walk_us < one_scan_us and (is_alone or query_count * walk_us < exact_us):
                return VectorSearchPlan(
                    query_count * walk_us, self._prepare_walk(graph, request, mask, size, one_scan_us)
                )
        if exact_us + NUMPY_SETUP_US <= query_count * code_scan_us:
            return None
        return self._plan_kernel_scan(graph, request, mask)

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        return self.plan(request, mask)

    def prepare_unfiltered(self, request: VectorSearch) -> Callable[[VectorSearch], BestRows]:
        graph = self._graph or self._describe_graph()
        size = self._size_walk(request.k, request.k, request.params, is_filtered=False)
        return self._prepare_walk(graph, request, None, size, graph.rows_us(self._row_count))

    def _describe_graph(self) -> KernelGraph:
        """Return the index's graph in the form that the compiled search code takes, set up for exact scores.

        The result is cached in `_graph`.
        """
        index = self.index
        graph = index.kernel_graph if index.scores_exactly else index.kernel_graph.scored_by(self.vectors)
        self._graph = graph.on_vectors() if index.walks_column else graph
        return self._graph

    def _name_ways(self, graph: KernelGraph) -> KernelWays:
        if self._ways is None:
            self._ways = KernelWays(Way.SQ8_WALK if graph.walked_name == "sq8" else Way.VECTOR_WALK, Way.SQ8_SCAN)
        return self._ways

    def _vector_scan_us(self, passing: int, query_count: int) -> float:
        return estimate_scan_us(self.vectors, passing, query_count)

    def _size_walk(self, k: int, rank: float, params: SearchParams, *, is_filtered: bool) -> _WalkSize:
        """Choose how the candidate list of a top-k graph search starts and grows.

        `rank` is the expected rank, among all rows, of the k-th nearest row that passes the filter.
        """
        unfiltered_ef = self._ef_for(k, None, params)
        ef = unfiltered_ef
        ef_per_rank = 1.0
        if is_filtered:  # Approximate the calibrated ef by a line through two ranks.
            ef = self._ef_for(k, k, params)
            far_rank = max(2 * k, math.ceil(rank))
            ef_per_rank = max(1.0, (self._ef_for(k, far_rank, params) - ef) / (far_rank - k))
        widening = int(ef_per_rank * (rank - k))
        first_ef = max(unfiltered_ef, ef + int(FIRST_WIDTH_SHARE * widening))  # A filter never narrows the walk.
        slack = self.index.slack_for(k, math.ceil(rank) if is_filtered else None, params)
        expected_ef = max(unfiltered_ef, ef + widening, slack.typical_ef)
        return _WalkSize(ef, ef_per_rank, math.ceil(USUAL_RANK_FACTOR * rank), first_ef, slack.value, expected_ef)

    def _prepare_walk(
        self, graph: KernelGraph, request: VectorSearch, mask: RowMask | None, size: _WalkSize, scan_us: float
    ) -> Callable[[VectorSearch], BestRows]:
        """Return a function that runs the graph search.

        A query is scanned instead if its graph search would take more than about `scan_us` microseconds.
        """
        reported_params = request.params
        if mask is None and not size.slack:
            widths = Widths.fixed(size.ef)
        else:
            widest = max(KERNEL_WIDENING_MAX * size.expected_ef, SLACK_EF_MAX if size.slack else 0)
            ef_max = max(2 * size.expected_ef, min(graph.ef_within(scan_us), widest))
            widths = Widths(size.ef, size.ef_per_rank, size.usual_rank, size.first_ef, ef_max, size.slack)
            reported_params = {name: value for name, value in reported_params.items() if name != WALK_EFFORT} | {
                "ef": size.expected_ef
            }
            if size.slack:
                reported_params["slack"] = round(size.slack, 3)
        return partial(self._run, graph, graph.walk(request.k, mask, widths), mask, reported_params)

    def _ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        return self._efs.peek((k, rank)) or self._efs.put((k, rank), self.index.ef_for(k, rank, params))

    def _plan_kernel_scan(self, graph: KernelGraph, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan a scan of the quantized codes of the rows that pass `mask`."""
        scan_us = len(request.queries) * graph.scan_us(request.k, self._row_count if mask is None else mask.count)
        search = partial(self._run, graph, graph.scan(request.k, mask), mask, None)
        if scan_us <= INLINE_US_MAX or not KERNEL.entries:
            return VectorSearchPlan(scan_us, search)
        search_part = partial(self._scan_part, graph, mask)
        return VectorSearchPlan(scan_us, Scan(search, search_part, 0.0, pairs_cost_us(self.vectors, 1)))

    def _scan_part(self, graph: KernelGraph, mask: RowMask | None, request: VectorSearch, part: RowPart) -> BestRows:
        row_count = len(self.vectors)
        if mask is None:
            rows = np.arange(*part.slice_of(row_count).indices(row_count))
        else:
            rows = mask.rows[part.slice_of(mask.count)]
        mask = RowMask.of_rows(rows, row_count)
        note_scan(SQ8_SCAN, len(request.queries), self.vectors, mask, self._name_ways(graph).scan)
        return graph.scan(request.k, mask).run(request.queries)[0]

    def _run(
        self,
        graph: KernelGraph,
        search: KernelSearch,
        mask: RowMask | None,
        walked: SearchParams | None,
        request: VectorSearch,
    ) -> BestRows:
        """Run the prepared `search` for the request's queries. Queries that get fewer than k hits are redone by a scan.

        `walked` has the parameters to show in the search profile if `search` traverses the graph. It is None if
        `search` is itself a scan.
        """
        if not KERNEL.entries:  # Only for a planner that a program has made itself, without `choose_planner`.
            return IndexPlanner(self.vectors).scan(mask, request)
        self._note_search(graph, mask, walked, request)
        best, short_count = search.run(request.queries)
        if short_count:
            positions = np.flatnonzero(best.rows[:, -1] < 0)
            remaining = request.for_queries(request.queries[positions], request.k)
            by_codes = self._plan_kernel_scan(graph, remaining, mask)
            by_vectors = self.plan_scan(remaining, mask)
            scan = by_vectors if by_vectors.cost_us + NUMPY_SETUP_US <= by_codes.cost_us else by_codes
            best.scores[positions], best.rows[positions] = scan.run(remaining)
        return best

    def _note_search(
        self, graph: KernelGraph, mask: RowMask | None, walked: SearchParams | None, request: VectorSearch
    ) -> None:
        ways = self._name_ways(graph)
        query_count = len(request.queries)
        if walked is None:
            note_scan(TWO_BIT_SCAN if graph.has_two_bits else SQ8_SCAN, query_count, self.vectors, mask, ways.scan)
        else:
            note_index_search(self.index, query_count, request.k, walked, graph.walked_name, ways.walk)
