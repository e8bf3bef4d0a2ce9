"""The search planner: chooses between an index and a scan, and guarantees recall under a filter.

*The guarantee.* A search returns min(k, passing) rows, all of which pass the mask, at any selectivity and however the
mask correlates with the query. If at most `NEARLY_ALL` of the rows pass, mean recall over queries that resemble the
data is at least 0.95, however low the search parameters are, and no lower than with the same parameters and no mask. A
mask that passes more rows, such as a few deletes, changes nothing: the user's parameters determine recall, and without
any, the calibrated ones do (`defaults`). Only an IVF search that would wait for the object store keeps Milvus's.
`testing.conformance.filtered_search` checks this for every index type, including plug-ins.

An HNSW search that just drops failing rows breaks both parts: at 2 % selectivity half of the results are missing, and
if the failing rows surround the query, all of them are. So a filtered search uses one of two strategies.

*Post-filtering*: fetch the `width` nearest rows from the index without the filter, using calibrated search parameters
that find them, and keep the rows that pass. If k pass, they are the k nearest passing rows, because every nearer row
was seen. Each query thus verifies its own result, and no estimate of the mask's correlation is needed. If fewer pass,
their fraction is a local selectivity estimate that sets the next width. A quantized index is asked for more candidates
than the width, again by its calibration, and these are rescored from the raw vectors.

*Brute force*: score the passing rows. Its cost is known in advance and falls as fewer rows pass, while the width needed
for post-filtering grows.

A cost model with measured constants picks the cheaper strategy. A width that proves too small is increased step by
step, but only while that is estimated to be cheaper than brute force, so a search costs at most a small multiple of
brute force. If the index returns too few rows (a graph may have unreachable nodes), brute force is the fallback.

Bytes that are only in the object store count too, and outweigh the rest. So a selective filter on a cold segment
fetches the blocks of its rows instead of much of the index.

The graph kernel (`index.native`) has both strategies built in. Its walk widens itself until it is as wide as the rank
of its k-th passing row and its slack require, and its scan reads the index's codes. A walk that would cost more than
the scan gives up, and its query is scanned.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.index.columns.whole_query_scan import ScoredVectors, best_scored_among, scored_cost_us, search_scored
from elanus.index.contract import BestRows, Bools, ExactIndex, Floats, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.defaults import EXACT as EXACT
from elanus.index.defaults import NO_EFFORT, default_params
from elanus.index.inverted_file.ivf import IvfIndex
from elanus.index.inverted_index.sparse_index import as_scored
from elanus.index.native.graph import (
    KERNEL,
    SLACK_EF_MAX,
    WALK_EFFORT,
    KernelGraph,
    KernelSearch,
    KernelSearchable,
    Widths,
)
from elanus.index.nullable import NullableIndex
from elanus.index.profiling import SCAN, SQ8_SCAN, note_index_search, note_scan
from elanus.index.rescoring import CodedVectors
from elanus.index.scan.brute_force import (
    FEW_QUERIES,
    SHORT_FLOATS_MAX,
    SHORT_ROWS_MAX,
    are_apart,
    best_among,
    best_of,
    cost_us,
    empty_best_rows,
    pairs_cost_us,
    scan_short,
    score_all,
    search_exact,
)
from elanus.index.scan.growing_codes import CodeScan
from elanus.index.scan.interim import InterimIndex
from elanus.index.scan.range_search import in_range
from elanus.index.vectors import Vectors, prepare
from elanus.model.types import Metric

ATTEMPTS_MAX: Final = 3
NEARLY_ALL: Final = 0.99
"""Above this passing fraction, a mask does not change the search parameters."""
WIDENING_MAX: Final = 4
"""The maximum growth of the width per attempt, however few rows passed.

A handful of rows is a poor estimate, and overshooting costs more than one extra attempt.
"""
KERNEL_WIDENING_MAX: Final = 32
"""The most by which the graph kernel widens a walk beyond what the mask's selectivity suggests."""
NUMPY_SETUP_US: Final = 50.0
"""What a brute-force search of a few rows costs beyond its estimate, unlike a scan by the kernel."""
SPARE_CANDIDATES: Final = 8
"""The fewest rows beyond k that an exact search takes from the kernel's scan, whose scores round differently."""
WIDTH_ENTRIES_MAX: Final = 4 << 20
"""The maximum size (queries x width) of an unfiltered result held in memory at once."""
FEW_SCORES: Final = 64
"""Up to this many scores, a Python set detects ties faster than NumPy."""
RANGE_FACTORS: Final = (4, 32)
"""The multiples of k that a search with `range_filter` fetches from the index before it falls back to brute force."""


MEMO_ENTRIES_MAX: Final = 64
"""The plans, and the widths of walks, that one scorer retains."""


@dataclass(frozen=True)
class VectorSearch:
    """A vector search over one column.

    `queries` is float32 (q, dim), or the layout defined by the binary or sparse column module. `params` come from
    `registry.validate_search` and include `radius` and `range_filter`.
    """

    queries: np.ndarray
    k: int
    metric: Metric
    params: SearchParams = field(default_factory=dict)

    @cached_property
    def prepared_queries(self) -> Floats:
        """The dense queries as scans take them, computed once for all segments."""
        return prepare(self.queries, self.metric)


SearchRequest: TypeAlias = VectorSearch
"""An alias of `VectorSearch` that index plug-ins may use."""


class VectorSearchPlan(NamedTuple):
    """A search plan: its estimated microseconds on one core, and a function that runs it on any thread.

    The plan is valid for any search that differs only in its query vectors and has the same number of them.
    """

    cost_us: float
    run: Callable[[VectorSearch], BestRows]


def search_planned(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> BestRows:
    """Return each query's top k rows within the mask, with exact scores.

    If `index` is None the search uses brute force; otherwise the index must cover all of `vectors`. With a `radius`
    parameter only rows within the range are hits, so results may be short.
    """
    return plan_vector_search(index, vectors, request, mask).run(request)


def plan_vector_search(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> VectorSearchPlan:
    """Plan `search_planned` without running it, so that the caller can choose a thread by its cost."""
    return Scorer(index, vectors).plan(request, mask)


class Scorer:
    """Plans the searches of one column that have one metric and the same parameters. Threads may share it.

    What depends on neither the queries nor the rows is prepared once, so a new mask costs only the choice of a plan.
    """

    __slots__ = ("_kernel", "_masked", "_unmasked", "index", "row_count", "vectors")

    def __init__(self, index: VectorIndex | None, vectors: Vectors | ScoredVectors) -> None:
        self.index = index
        self.vectors = vectors
        self.row_count = len(vectors)
        if index is not None:
            check(index.row_count == self.row_count, "the index does not match the vectors or the metric")
        self._kernel: _KernelScorer | None = None
        self._unmasked: dict[tuple[int, int], VectorSearchPlan] = {}
        """The plans of all rows, by k and the number of queries."""
        self._masked: tuple[RowMask, tuple[int, int], VectorSearchPlan] | None = None
        """The last plan of some rows. A repeated filter's mask comes again, and so does that of the live rows."""

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan the search of the rows in `mask` (None: all)."""
        index, vectors = self.index, self.vectors
        if mask is not None and mask.row_count != self.row_count:
            raise InvariantError("the mask and the vectors differ in length")
        if index is not None and index.metric is not request.metric:
            raise InvariantError("the index does not match the vectors or the metric")
        if mask is not None and mask.count == self.row_count:
            mask = None
        if isinstance(index, ExactIndex):
            cost_us = index.queries_cost_us(request.queries, mask)
            return VectorSearchPlan(cost_us, partial(_search_complete, index, mask))
        if not isinstance(vectors, Vectors):
            if index is None or request.params.get(EXACT):
                cost_us = scored_cost_us(vectors, request.queries)
                return VectorSearchPlan(cost_us, partial(_search_column, vectors, mask))
            return self._plan_uncached(request, mask)
        key = request.k, len(request.queries)
        if mask is not None:
            last = self._masked
            if last is None or last[0] is not mask or last[1] != key:
                last = self._masked = mask, key, self._plan_uncached(request, mask)
            return last[2]
        plan = self._unmasked.get(key)
        if plan is None:
            plan = self._plan_uncached(request, None)
            if len(self._unmasked) < MEMO_ENTRIES_MAX:
                self._unmasked[key] = plan
        return plan

    def _plan_uncached(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        index, vectors = self.index, self.vectors
        best = None
        if request.params.get(EXACT):
            best = self._plan_exact_by_codes(request, mask)
            index = None
        elif index is not None:
            best = self.plan_kernel(request, mask) or _plan_index_search(index, vectors, request, mask)
        if best is None:
            best = _plan_scan(vectors, request, mask)
        if "radius" not in request.params:
            return best
        if "range_filter" not in request.params:
            return VectorSearchPlan(best.cost_us, partial(_search_radius, best))
        return VectorSearchPlan(best.cost_us, partial(_search_ring, index, vectors, mask))

    def plan_kernel(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan a top-k search by the graph kernel's walk or scan; return None if the kernel cannot serve the index.

        Its scores may differ from those of a scan of the vectors by rounding.
        """
        passing = self.row_count if mask is None else mask.count
        if passing <= request.k:
            return None
        if self._kernel is None:
            index, vectors = self.index, self.vectors
            if not isinstance(index, KernelSearchable) or index.kernel_graph is None or not KERNEL.is_possible:
                return None
            if not isinstance(vectors, Vectors) or not (index.scores_exactly or vectors.is_verified):
                return None  # The kernel may read any vector, whereas the general path reads only the candidates'.
            graph = index.kernel_graph if index.scores_exactly else index.kernel_graph.scored_by(vectors)
            self._kernel = _KernelScorer(index, graph, vectors)
        return self._kernel.plan(request, mask, passing)

    def _plan_exact_by_codes(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan an `EXACT` search whose candidates come from the kernel's scan; return None unless that is cheaper.

        The result is brute force's, bit for bit, since an iterator compares the scores of separate searches.
        """
        vectors = self.vectors
        if self.index is None or not isinstance(vectors, Vectors):
            return None
        count = request.k + request.k // 16 + SPARE_CANDIDATES
        scan = self.plan_kernel(replace(request, k=count), mask)
        rescoring_us = len(request.queries) * pairs_cost_us(vectors, count)
        if scan is None or scan.cost_us + rescoring_us >= _exact_us(vectors, request, mask):
            return None
        return VectorSearchPlan(
            scan.cost_us + rescoring_us, partial(_search_exactly_by_codes, scan, count, vectors, mask)
        )


def estimate_us(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> float:
    """Estimate the microseconds of `search_planned` on one core, for callers that do not need the plan."""
    return plan_vector_search(index, vectors, request, mask).cost_us


def plan_estimates(codes: CodedVectors, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a search for the candidates of the top k, which have estimated scores and are left to `rescoring`."""
    index, k = codes.index, request.k
    if _is_nearly_all(mask):
        params = _first_reach(index, codes, request, mask).params
        request = replace(request, params=params)
    else:
        params = index.params_for(k, k, request.params)
    count = min(index.candidates(k, params), len(codes) if mask is None else mask.count)
    plan = _plan_top_k(index, codes, replace(request, k=count), mask)
    return VectorSearchPlan(plan.cost_us, lambda search: plan.run(replace(search, k=count)))


def _search_complete(index: VectorIndex, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Search an exact index, which needs no post-filtering or rescoring."""
    note_index_search(index, len(request.queries), request.k, request.params)
    return index.search(request.queries, request.k, mask, request.params)


def _search_column(vectors: ScoredVectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Scan a column that scores one query at a time."""
    note_scan(SCAN, len(request.queries), vectors, mask)
    scored = as_scored(vectors, request.metric, request.params)
    return search_scored(scored, request.queries, request.k, request.metric, mask, request.params)


# --- top k ----------------------------------------------------------------------------------------------------------


def _plan_top_k(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan:
    """Plan a top-k search, ignoring any range: with the index, or with a scan if that is cheaper."""
    found = _plan_index_search(index, vectors, request, mask)
    return found or _plan_scan(vectors, request, mask)


def _plan_scan(vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a search by brute force."""
    exact_us = _exact_us(vectors, request, mask)
    if isinstance(vectors, Vectors) and not isinstance(vectors, CodedVectors) and len(request.queries) <= FEW_QUERIES:
        passing = len(vectors) if mask is None else mask.count
        if 0 < request.k <= passing <= min(SHORT_ROWS_MAX, SHORT_FLOATS_MAX // vectors.dimension):
            return VectorSearchPlan(exact_us, partial(_scan_short, vectors, mask))
    return VectorSearchPlan(exact_us, partial(_exact, vectors, mask))


def _scan_short(vectors: Vectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    note_scan(SCAN, len(request.queries), vectors, mask)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    return scan_short(vectors, request.prepared_queries, request.k, request.metric, rows)


def _plan_index_search(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan | None:
    """Plan a search with the index; return None if scanning the passing rows is cheaper."""
    passing = len(vectors) if mask is None else mask.count
    if index is None or passing <= request.k:
        return None
    reach = _first_reach(index, vectors, request, mask)
    count = len(request.queries)
    index_us = _index_us(index, vectors, request, reach)
    if count > 1 and _plans_per_query(index, request, mask):
        scan_us = count * _exact_us(vectors, replace(request, queries=request.queries[:1]), mask)
    else:
        scan_us = _exact_us(vectors, request, mask)
    if index_us >= scan_us:
        return None
    if mask is None:
        return VectorSearchPlan(index_us, partial(_search_whole, index, vectors, reach.params))
    return VectorSearchPlan(index_us, partial(_search_filtered, index, vectors, mask, reach))


def _plans_per_query(index: VectorIndex, request: VectorSearch, mask: RowMask | None) -> bool:
    """Return whether each query of a batch must get the plan that it would get alone.

    A batched scan is far cheaper per query. But a user who sets search parameters has usually measured recall with
    large batches, and should get the same rows from single queries.
    """
    takes_effort = not isinstance(index, InterimIndex) and not request.params.keys() <= NO_EFFORT
    return takes_effort and _is_nearly_all(mask)


def _search_whole(
    index: VectorIndex, vectors: Vectors | ScoredVectors, params: SearchParams, request: VectorSearch
) -> BestRows:
    found = nearest(index, vectors, request, request.k, {**request.params, **params})
    if not found.is_full:
        _search_exactly(found, np.flatnonzero(found.rows[:, -1] < 0), vectors, request, None)
    return _order_ties(found, request.metric)


def _exact(vectors: Vectors | ScoredVectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """Return the top k passing rows by brute force, ignoring any range."""
    note_scan(SCAN, len(request.queries), vectors, mask)
    if isinstance(vectors, CodedVectors):
        return vectors.scan(request.queries, request.k, mask)
    if isinstance(vectors, Vectors):
        return search_exact(vectors, request.queries, request.k, request.metric, mask)
    return search_scored(vectors, request.queries, request.k, request.metric, mask, {})


def nearest(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, width: int, params: SearchParams
) -> BestRows:
    """Return the `width` nearest rows that the index finds, with the scores of `vectors`."""
    if index.scores_exactly or isinstance(vectors, CodedVectors):
        note_index_search(index, len(request.queries), width, params)
        return index.search(request.queries, width, None, params)
    count = min(index.row_count, index.candidates(width, params))
    note_index_search(index, len(request.queries), count, params)
    rows = index.search(request.queries, count, None, params).rows
    if isinstance(vectors, Vectors):
        return best_among(vectors, request.queries, width, request.metric, rows)
    return best_scored_among(vectors, request.queries, width, request.metric, rows)


def _search_filtered(
    index: VectorIndex,
    vectors: Vectors | ScoredVectors,
    mask: RowMask,
    reach: _PostFilterAttempt,
    request: VectorSearch,
) -> BestRows:
    step = max(1, WIDTH_ENTRIES_MAX // reach.width)
    if len(request.queries) <= step:
        return _post_filter(index, vectors, request, mask, reach)
    blocks = [request.queries[start : start + step] for start in range(0, len(request.queries), step)]
    parts = [_post_filter(index, vectors, replace(request, queries=block), mask, reach) for block in blocks]
    return BestRows(np.concatenate([part.scores for part in parts]), np.concatenate([part.rows for part in parts]))


def _post_filter(
    index: VectorIndex,
    vectors: Vectors | ScoredVectors,
    request: VectorSearch,
    mask: RowMask,
    reach: _PostFilterAttempt,
) -> BestRows:
    """Post-filter each query's nearest rows. Widen the search for queries with too few, then use brute force."""
    result = empty_best_rows(len(request.queries), request.k, request.metric)
    left, pending = request, np.arange(len(request.queries))
    for _ in range(ATTEMPTS_MAX):
        near = nearest(index, vectors, left, reach.width, reach.params)
        passing = mask.contains(near.rows) & (near.rows >= 0)
        counts = passing.sum(axis=1)
        done = counts >= request.k
        _take_first(result, pending[done], BestRows(near.scores[done], near.rows[done]), passing[done])
        pending = pending[~done]
        if not len(pending):
            return _order_ties(result, request.metric)
        left = replace(request, queries=request.queries[pending])
        reach = _wider(index, request, reach, float(counts[~done].mean()))
        costs_more = _index_us(index, vectors, left, reach) >= _exact_us(vectors, left, mask)
        if costs_more or len(pending) * reach.width > 2 * WIDTH_ENTRIES_MAX:
            break
    _search_exactly(result, pending, vectors, request, mask)
    return _order_ties(result, request.metric)


def _take_first(result: BestRows, positions: Rows, near: BestRows, passing: Bools) -> None:
    """Write the first k kept rows of each line of `near` to the lines `positions` of `result`."""
    k = result.rows.shape[1]
    if len(passing) == 1:
        first = np.flatnonzero(passing[0])[:k]
        result.scores[positions], result.rows[positions] = near.scores[:, first], near.rows[:, first]
        return
    chosen = passing & (np.cumsum(passing, axis=1) <= k)
    result.scores[positions] = near.scores[chosen].reshape(-1, k)
    result.rows[positions] = near.rows[chosen].reshape(-1, k)


def _search_exactly(
    result: BestRows, positions: Rows, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> None:
    found = _exact(vectors, mask, replace(request, queries=request.queries[positions]))
    result.scores[positions] = found.scores
    result.rows[positions] = found.rows


def _order_ties(found: BestRows, metric: Metric) -> BestRows:
    """Order equal scores by row; indexes return them in visit order."""
    if found.scores.size <= FEW_SCORES and len(set(found.scores.ravel().tolist())) == found.scores.size:
        return found
    tied = found.scores[:, 1:] == found.scores[:, :-1]
    if not (tied & (found.rows[:, 1:] < found.rows[:, :-1])).any():
        return found
    badness = -found.scores if metric.larger_is_better else found.scores
    rows = np.where(found.rows < 0, np.iinfo(np.int64).max, found.rows)
    order = np.lexsort((rows, badness), axis=-1)
    return BestRows(np.take_along_axis(found.scores, order, axis=1), np.take_along_axis(found.rows, order, axis=1))


# --- the graph kernel -----------------------------------------------------------------------------------------------


def plan_kernel(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan | None:
    """Plan one search like `Scorer.plan_kernel`."""
    return Scorer(index, vectors).plan_kernel(request, mask)


class _KernelScorer:
    """Chooses between the walk and the scan of one graph, whose scores come from `vectors`."""

    __slots__ = ("_all_rows_us", "_efs", "_graph", "_index", "_row_count", "_vectors")

    def __init__(self, index: Any, graph: KernelGraph, vectors: Vectors) -> None:
        """`index` is a `VectorIndex` that is `KernelSearchable`."""
        self._index = index
        self._graph = graph
        self._vectors = vectors
        self._row_count = len(vectors)
        self._all_rows_us = _scan_us(vectors, self._row_count, 1)
        self._efs: dict[tuple[int, int | None], int] = {}

    def plan(self, request: VectorSearch, mask: RowMask | None, passing: int) -> VectorSearchPlan:
        graph, vectors = self._graph, self._vectors
        k, params, count = request.k, request.params, len(request.queries)
        rank = k * self._row_count / passing
        coded_us = graph.scan_us(k, passing)
        if count * coded_us < min(NUMPY_SETUP_US, count * graph.walk_us(k, int(rank))):  # Nothing can cost less.
            return self._plan_scan(request, mask, count * coded_us, 0.0)
        is_nearly_all = passing > NEARLY_ALL * self._row_count
        exact_us = self._all_rows_us if is_nearly_all else _scan_us(vectors, passing, 1)
        alone_us = min(coded_us, exact_us)
        if count > 1:
            exact_us = _scan_us(vectors, passing, count)
        if params.get(EXACT) or graph.walk_us(k, int(rank)) >= alone_us:  # No walk is narrower than the rank.
            return self._plan_scan(request, mask, count * coded_us, exact_us)
        unfiltered_ef = self._ef_for(k, None, params)
        if is_nearly_all:
            ef, per_rank = unfiltered_ef, 1.0
        else:  # The calibration as a line through two ranks.
            ef, far = self._ef_for(k, k, params), max(2 * k, math.ceil(rank))
            per_rank = max(1.0, (self._ef_for(k, far, params) - ef) / (far - k))
        expected = int(ef + per_rank * (rank - k))
        first_ef = max(unfiltered_ef, (ef + 3 * expected) // 4)  # A filter never narrows the walk.
        expected = max(unfiltered_ef, expected)
        slack = self._index.slack_for(k, None if is_nearly_all else math.ceil(rank), params)
        expected = max(expected, slack.typical_ef)
        walk_us = graph.walk_us(k, expected)
        is_alone = count == 1 or _plans_per_query(self._index, request, mask)
        if walk_us >= alone_us or (not is_alone and count * walk_us >= exact_us):
            return self._plan_scan(request, mask, count * coded_us, exact_us)
        if mask is None and not slack.value:
            widths = Widths.fixed(ef)
        else:
            widest = max(KERNEL_WIDENING_MAX * expected, SLACK_EF_MAX if slack.value else 0)
            ef_max = max(2 * expected, min(graph.ef_within(alone_us), widest))
            widths = Widths(ef, per_rank, math.ceil(1.5 * rank), first_ef, ef_max, slack.value)
            params = {name: value for name, value in params.items() if name != WALK_EFFORT} | {"ef": expected}
            if slack.value:
                params["slack"] = round(slack.value, 3)
        return VectorSearchPlan(count * walk_us, partial(self._run, graph.walk(k, mask, widths), mask, params))

    def _ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        ef = self._efs.get((k, rank))
        if ef is None:
            if len(self._efs) >= MEMO_ENTRIES_MAX:
                self._efs = {}
            ef = self._efs[k, rank] = self._index.ef_for(k, rank, params)
        return ef

    def _plan_scan(
        self, request: VectorSearch, mask: RowMask | None, coded_us: float, exact_us: float
    ) -> VectorSearchPlan:
        """Plan a scan of the passing rows: of their codes by the kernel, or of the vectors if that is cheaper."""
        if exact_us + NUMPY_SETUP_US <= coded_us:
            return _plan_scan(self._vectors, request, mask)
        return VectorSearchPlan(coded_us, partial(self._run, self._graph.scan(request.k, mask), mask, None))

    def _run(
        self, search: KernelSearch, mask: RowMask | None, walked: SearchParams | None, request: VectorSearch
    ) -> BestRows:
        """Search, by the general path while the kernel is being compiled. `walked` has the parameters of a walk."""
        index, vectors = self._index, self._vectors
        if not KERNEL.entries:
            return _plan_top_k(None if request.params.get(EXACT) else index, vectors, request, mask).run(request)
        if walked is None:
            note_scan(SQ8_SCAN, len(request.queries), vectors, mask)
        else:
            note_index_search(index, len(request.queries), request.k, walked)
        found, short = search.run(request.queries)
        if short:
            positions = np.flatnonzero(found.rows[:, -1] < 0)
            rest = replace(request, queries=request.queries[positions])
            coded_us = len(positions) * self._graph.scan_us(rest.k, self._row_count if mask is None else mask.count)
            scan = self._plan_scan(rest, mask, coded_us, _exact_us(vectors, rest, mask))
            found.scores[positions], found.rows[positions] = scan.run(rest)
        return found


def _search_exactly_by_codes(
    scan: VectorSearchPlan, count: int, vectors: Vectors, mask: RowMask | None, request: VectorSearch
) -> BestRows:
    """Rescore the `count` rows of the kernel's scan, and use brute force where rounding leaves the result open."""
    near = scan.run(replace(request, k=count))
    found = best_among(vectors, request.queries, request.k, request.metric, near.rows)
    is_settled = are_apart(vectors, request.queries, request.metric, found.scores[:, -1], near.scores[:, -1])
    if not is_settled.all():
        _search_exactly(found, np.flatnonzero(~is_settled), vectors, request, mask)
    return found


# --- costs ----------------------------------------------------------------------------------------------------------


class _PostFilterAttempt(NamedTuple):
    """One post-filtering attempt: fetch the `width` nearest rows with `params`.

    The parameters are calibrated for the average number of rows needed for k to pass; if not `is_calibrated`, they are
    the user's, unchanged. The rest of the width is a margin that makes k rows pass nearly always. If a row in the
    margin is missed, the next one takes its place.
    """

    width: int
    params: SearchParams
    is_calibrated: bool = True


def _first_reach(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> _PostFilterAttempt:
    """Choose the first attempt, assuming that the mask is independent of the query."""
    k, params = request.k, request.params
    share = 1.0 if mask is None else max(mask.count, 1) / mask.row_count
    width = k if mask is None else _width(k, share)
    if not _is_nearly_all(mask):
        return _PostFilterAttempt(width, index.params_for(k, math.ceil(k / share), params))
    # A MAX_SIM index has no calibration of its own, and applies that of its elements' index.
    if params.keys() <= NO_EFFORT and not request.metric.compares_lists:
        calibrated = _PostFilterAttempt(width, default_params(index, k, params))
        may_be_cold = isinstance(index, IvfIndex | NullableIndex)
        if not (may_be_cold and _fetch_us(index, vectors, len(request.queries), calibrated)):
            return calibrated
    return _PostFilterAttempt(width, params, is_calibrated=False)


def _is_nearly_all(mask: RowMask | None) -> bool:
    """Return whether so many rows pass that the caller's parameters apply instead of calibrated ones."""
    return mask is None or mask.count > NEARLY_ALL * mask.row_count


def _wider(index: VectorIndex, request: VectorSearch, reach: _PostFilterAttempt, passed: float) -> _PostFilterAttempt:
    """Choose the next attempt after one where only `passed` rows passed. Passing rows may all be at the far end."""
    needed = _width(request.k, (passed + 0.5) / reach.width)
    width = min(max(needed, 2 * reach.width), WIDENING_MAX * reach.width)
    return _PostFilterAttempt(width, index.params_for(request.k, width, request.params))


def _width(k: int, share: float) -> int:
    """Return the width at which k rows pass at selectivity `share`: the mean plus 1.5 standard deviations."""
    return math.ceil((k + 1.5 * math.sqrt(k) + 1) / share)


def _exact_us(vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None) -> float:
    if not isinstance(vectors, Vectors):
        return scored_cost_us(vectors, request.queries)
    if isinstance(vectors, CodedVectors):
        return vectors.scan_us(mask) * len(request.queries)
    passing = len(vectors) if mask is None else mask.count
    return _scan_us(vectors, passing, len(request.queries))


def _scan_us(vectors: Vectors, passing: int, query_count: int) -> float:
    return cost_us(vectors, passing, query_count) + vectors.fetch_us(passing)


def _fetch_us(
    index: VectorIndex, vectors: Vectors | ScoredVectors, query_count: int, reach: _PostFilterAttempt
) -> float:
    """Estimate an attempt's wait for the object store.

    Beside complete vectors the index counts as present, or scans would win every time and it would never arrive.
    """
    if not isinstance(vectors, Vectors) or vectors.is_local:
        return 0.0
    wait_us = 0.0
    if isinstance(index, IvfIndex | InterimIndex | NullableIndex):
        wait_us += index.fetch_us(reach.width, reach.params, query_count)
    if not index.scores_exactly:
        wait_us += vectors.fetch_us(query_count * index.candidates(reach.width, reach.params))
    return wait_us


def _index_us(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, reach: _PostFilterAttempt
) -> float:
    """Estimate an attempt's cost with rescoring; infinite if the width is most of the index or is unreachable."""
    count = index.candidates(reach.width, reach.params)
    if reach.is_calibrated and (2 * reach.width > index.row_count or count > index.row_count):
        return math.inf
    fetch_us = _fetch_us(index, vectors, len(request.queries), reach)
    if index.scores_exactly or isinstance(vectors, CodedVectors):
        return index.cost_us(reach.width, reach.params) * len(request.queries) + fetch_us
    scoring = pairs_cost_us(vectors, count) if isinstance(vectors, Vectors) else 0.0
    return (index.cost_us(count, reach.params) + scoring) * len(request.queries) + fetch_us


# --- ranges ---------------------------------------------------------------------------------------------------------


def _search_radius(best: VectorSearchPlan, request: VectorSearch) -> BestRows:
    """Return the top k rows that are within the radius."""
    found = best.run(request)
    outside = ~in_range(found.scores, request.metric, request.params)
    found.rows[outside] = -1
    found.scores[outside] = empty_best_rows(1, 1, request.metric).scores[0, 0]
    return found


def _search_ring(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, mask: RowMask | None, request: VectorSearch
) -> BestRows:
    """Return the top k rows between `range_filter` and `radius`."""
    found_nearby = _ring_nearby(index, vectors, request, mask)
    if found_nearby is not None:
        return found_nearby
    note_scan(SCAN, len(request.queries), vectors, mask)
    if not isinstance(vectors, Vectors):
        return search_scored(vectors, request.queries, request.k, request.metric, mask, request.params)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    result = empty_best_rows(len(request.queries), request.k, request.metric)
    for position, query in enumerate(request.queries):
        scores = score_all(vectors, query, request.metric, rows)
        inside = np.flatnonzero(in_range(scores, request.metric, request.params))
        best = best_of(scores[inside], rows[inside], request.k, request.metric)
        result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
    return result


def _ring_nearby(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> BestRows | None:
    """Try to answer a `range_filter` search from the index's nearest few multiples of k; otherwise return None.

    This succeeds if they include k rows within the range or a row beyond the radius, and the index is cheaper than a
    scan.
    """
    radius_only = {name: value for name, value in request.params.items() if name != "range_filter"}
    for factor in RANGE_FACTORS:
        wider = replace(request, k=factor * request.k)
        best = _plan_index_search(index, vectors, wider, mask)
        if isinstance(index, CodeScan) and KERNEL.entries:
            best = plan_kernel(index, vectors, replace(wider, params={}), mask)
        if best is None:
            return None
        found = best.run(wider)
        inside = in_range(found.scores, request.metric, request.params) & (found.rows >= 0)
        beyond = ~in_range(found.scores[:, -1], request.metric, radius_only)
        if (beyond | (inside.sum(axis=1) >= request.k)).all():
            return _first_inside(found, inside, request)
    return None


def _first_inside(found: BestRows, inside: Bools, request: VectorSearch) -> BestRows:
    result = empty_best_rows(len(found.rows), request.k, request.metric)
    rank = np.cumsum(inside, axis=1) - 1
    chosen = inside & (rank < request.k)
    position = np.nonzero(chosen)[0]
    result.scores[position, rank[chosen]] = found.scores[chosen]
    result.rows[position, rank[chosen]] = found.rows[chosen]
    return result
