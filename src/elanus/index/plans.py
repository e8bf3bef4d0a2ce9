"""The request and the plan of a search of one vector column, and the base classes of planners.

Planning is separate from running, so that a caller knows a search's cost before it chooses a thread. A plan does not
hold the queries, and can be cached for all searches with the same mask, k and parameters. A planner that returns no
plan leaves the search to brute force, which every planner inherits from `IndexPlanner`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final, NamedTuple, Protocol

import numpy as np

from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors, scored_cost_us, search_scored
from elanus.index.contract import BestRows, Bytes, Floats, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.defaults import BACKGROUND, EFFORT, EXACT
from elanus.index.profiling import SCAN, note_index_search, note_scan
from elanus.index.scan.brute_force import (
    FEW_QUERIES,
    SHORT_FLOATS_MAX,
    SHORT_ROWS_MAX,
    RowPart,
    cost_us,
    pairs_cost_us,
    scan_short,
    search_prepared,
)
from elanus.index.vectors import Vectors, prepare
from elanus.model.types import Metric

NEARLY_ALL: Final = 0.99
"""The share of passing rows above which a filtered search uses the same parameters as an unfiltered one."""
MEMO_ENTRIES_MAX: Final = 64
"""The most entries in each of a planner's caches, such as the cache of plans or of computed `ef` values."""
_FIELDS_BY_PARAMETER: Final = {EXACT: "is_exact", BACKGROUND: "is_measurement", EFFORT: "effort"}
"""Maps each internal key in a search's `params` to the `VectorSearch` field that its value is moved to."""


@dataclass(frozen=True)
class VectorSearch:
    """A top-k search of one vector column, for a batch of queries.

    Dense `queries` are float32 of shape (queries, dim). Binary and sparse columns define their own layouts. `params`
    are the validated search parameters, including `radius` and `range_filter`.

    Nodes send `is_exact`, `is_measurement` and `effort` to each other inside `params`. The constructor moves them to
    their fields.
    """

    queries: np.ndarray
    k: int
    metric: Metric
    params: SearchParams = field(default_factory=dict)
    is_exact: bool = False
    """Whether the search must return the same rows and scores as brute force, bit for bit."""
    is_measurement: bool = False
    """Whether the search only measures recall, so that scores may differ by rounding."""
    effort: float | None = None
    """The factor that scales the index's calibrated search parameters, such as `ef`; None for no scaling."""

    def __post_init__(self) -> None:
        if self.params and (internal := _FIELDS_BY_PARAMETER.keys() & self.params.keys()):
            params = dict(self.params)
            fields = {_FIELDS_BY_PARAMETER[name]: params.pop(name) for name in internal}
            self.__dict__.update(fields, params=params)  # It is frozen.

    @cached_property
    def prepared_queries(self) -> Floats:
        """The dense queries as contiguous float32, normalized for COSINE. They are computed once for all segments."""
        return prepare(self.queries, self.metric)

    @cached_property
    def rotated_queries(self) -> dict[int, Floats]:
        """A cache of the queries after IVF_RABITQ's rotation, keyed by the rotation's checksum.

        The indexes of a field's segments have the same rotation, so a search rotates its queries only once.
        """
        return {}

    def for_queries(self, queries: np.ndarray, k: int) -> VectorSearch:
        """Return a copy of the search with other queries and another k."""
        search = VectorSearch(queries, k, self.metric, self.params, self.is_exact, self.is_measurement, self.effort)
        if queries is self.queries:
            search.__dict__["rotated_queries"] = self.rotated_queries
        return search

    def split_queries(self, count: int) -> list[VectorSearch]:
        """Return `count` searches of consecutive queries. Segments share them, and so their `prepared_queries`."""
        if count not in self._splits:
            self._splits[count] = [self.for_queries(block, self.k) for block in np.array_split(self.queries, count)]
        return self._splits[count]

    @cached_property
    def _splits(self) -> dict[int, list[VectorSearch]]:
        return {}

    def with_params(self, params: SearchParams) -> VectorSearch:
        """Return a copy of the search that uses exactly `params`, without a factor (`effort`) that scales them."""
        return VectorSearch(self.queries, self.k, self.metric, params, self.is_exact, self.is_measurement)


class VectorSearchPlan(NamedTuple):
    """A search plan: its estimated microseconds on one core, and a function that runs it on any thread.

    The plan is valid for any search that differs only in its queries. `cost_us` assumes the number of queries that the
    plan was made for.
    """

    cost_us: float
    run: Callable[[VectorSearch], BestRows]


@dataclass(slots=True)
class Scan:
    """A callable search that reads every row that passes the filter, with cost estimates for splitting it.

    The module `splitting` uses the estimates to divide the search among threads. `search_part` searches one part of the
    rows. It is None if the search cannot be split by rows.
    """

    search: Callable[[VectorSearch], BestRows]
    search_part: Callable[[VectorSearch, RowPart], BestRows] | None
    pass_us: float
    """The microseconds to read the rows once for a whole batch of queries; 0 if each query reads them separately."""
    result_us: float
    """The cost of computing one hit's exact score, in microseconds."""

    def __call__(self, request: VectorSearch) -> BestRows:
        return self.search(request)


class PlanCache:
    """A cache of plans for searches with the same parameters, keyed by mask, k and number of queries."""

    __slots__ = ("_masked", "_unmasked")

    def __init__(self) -> None:
        self._unmasked: dict[tuple[int, int], VectorSearchPlan] = {}
        self._masked: tuple[RowMask | None, dict[tuple[int, int], VectorSearchPlan]] = None, {}
        """The most recent mask and its plans.

        A repeated filter reuses its mask, and so do searches of all live rows.
        """

    def find(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        last_mask, plans = (None, self._unmasked) if mask is None else self._masked
        if last_mask is mask:
            return plans.get((request.k, len(request.queries)))
        return None

    def add(self, request: VectorSearch, mask: RowMask | None, plan: VectorSearchPlan) -> VectorSearchPlan:
        """Retain a plan, and return it."""
        last_mask, plans = (None, self._unmasked) if mask is None else self._masked
        if last_mask is not mask:
            plans = {}
            self._masked = mask, plans
        if len(plans) >= MEMO_ENTRIES_MAX:
            plans.clear()
        plans[request.k, len(request.queries)] = plan
        return plan


class Estimator(Protocol):
    """Finds candidates by quantized scores, without reading the `stored` vectors.

    `rescoring` then scores them exactly.
    """

    @property
    def stored(self) -> Vectors: ...

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan a search that returns the candidates for the top k, best first by their estimated scores."""
        ...

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows | None:
        """Search again for enough candidates to contain the `depth` nearest rows. Return None if that cannot help.

        Call it if even the worst candidate so far could be in the top k, since a row that was not fetched could be too.
        Pass None as `depth` if the quantized scores have proved too inaccurate. The result is then the final top k.
        If `request.is_exact`, all codes should be compared, and no graph walked.
        """
        ...


def find_margin(estimator: Estimator) -> float:
    """Return how far an estimate may lag for a query of unit length, or NaN if the estimator states no `margin`."""
    return float(getattr(estimator, "margin", math.nan))


class IndexPlanner:
    """Plans searches of one vector column, all with the same parameters. Threads may share a planner.

    The base class plans only brute force, and subclasses add an index. Plans ignore `radius` and `range_filter` unless
    the planner `is_exhaustive`.
    """

    is_exhaustive = False
    """Whether `plan` always finds the true top k and applies `radius` itself.

    The cost of such a plan depends on the contents of the queries.
    """
    prunes_by_radius = False
    """Whether a radius makes a search cheaper."""
    is_cheaper_for_fewer = False
    """Whether a smaller k makes a search cheaper, so that it pays to request few rows first and more only if needed."""
    needs_estimates = False
    """Whether the vectors are not at hand, so that a search of several segments should rescore them all together."""
    is_provisional = False
    """Whether a better planner will soon be available, so that this planner and its plans must not be cached."""

    def __init__(self, vectors: Vectors | ScoredVectors) -> None:
        self.vectors = vectors

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan a top-k search with the index. Return None if a scan of the passing rows is cheaper."""
        return None

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan a scan of the index's quantized codes that finds the true top k.

        Return None if the index has no such scan, or if brute force is cheaper. The scores may differ from brute
        force's by rounding.
        """
        return None

    def prepare_unfiltered(self, request: VectorSearch) -> Callable[[VectorSearch], BestRows]:
        """Return a function that searches all rows with the index even if a scan is cheaper, to measure the index."""
        return (self.plan(request, None) or self.plan_scan(request, None)).run

    def estimator(self) -> Estimator | None:
        """Return an object that finds candidates by quantized scores alone, or None if the index cannot."""
        return None

    def prefers_direct_fetch(self, request: VectorSearch, mask: RowMask | None, segment_count: int) -> bool:
        """Return whether fetching all passing vectors takes fewer requests than estimating and rescoring.

        The search covers `segment_count` segments, which share one rescoring.
        """
        return False

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan a search by brute force."""
        vectors = self.vectors
        query_count = len(request.queries)
        scan_us = self.scan_us(request, mask)
        if not isinstance(vectors, Vectors):
            return VectorSearchPlan(scan_us, partial(self.scan, mask))
        passing = len(vectors) if mask is None else mask.count
        short_rows_max = min(SHORT_ROWS_MAX, SHORT_FLOATS_MAX // vectors.dimension)
        if query_count <= FEW_QUERIES and 0 < request.k <= passing <= short_rows_max:
            return VectorSearchPlan(scan_us, partial(_scan_short, vectors, mask))
        # The cost of absent vectors is a wait, which more threads do not shorten.
        search_part = partial(_scan_part, vectors, mask) if vectors.is_local else None
        pass_us = estimate_scan_us(vectors, passing, 1)
        return VectorSearchPlan(
            scan_us, Scan(partial(self.scan, mask), search_part, pass_us, pairs_cost_us(vectors, 1))
        )

    def scan(self, mask: RowMask | None, request: VectorSearch) -> BestRows:
        """Return the top k passing rows by brute force."""
        vectors = self.vectors
        note_scan(SCAN, len(request.queries), vectors, mask)
        if isinstance(vectors, Vectors):
            return search_prepared(vectors, request.prepared_queries, request.k, request.metric, mask)
        return search_scored(vectors, request.queries, request.k, request.metric, mask, {})

    def scan_into(self, result: BestRows, positions: Rows, request: VectorSearch, mask: RowMask | None) -> None:
        """Search the queries numbered `positions` by brute force, and overwrite their hits in `result`."""
        rest = request.for_queries(request.queries[positions], request.k)
        result.scores[positions], result.rows[positions] = self.scan(mask, rest)

    def scan_us(self, request: VectorSearch, mask: RowMask | None) -> float:
        """Estimate the microseconds of a brute-force search of the rows in `mask` (None: all)."""
        vectors = self.vectors
        if not isinstance(vectors, Vectors):
            return scored_cost_us(vectors, request.queries)
        return estimate_scan_us(vectors, len(vectors) if mask is None else mask.count, len(request.queries))


class ExhaustiveIndex(VectorIndex, Protocol):
    """A vector index that returns the true top k under any mask, and can estimate the cost of given queries."""

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float: ...


class ExhaustivePlanner(IndexPlanner):
    """Plans searches with an index that always returns the true top k, and so needs no post-filtering or rescoring."""

    is_exhaustive = True

    def __init__(
        self, index: ExhaustiveIndex, vectors: Vectors | ScoredVectors, *, prunes_by_radius: bool = False
    ) -> None:
        self.index = index
        self.vectors = vectors
        self.prunes_by_radius = prunes_by_radius

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        index = self.index
        return VectorSearchPlan(index.queries_cost_us(request.queries, mask), partial(_search_index, index, mask))


class PlanningIndex:
    """The base class of the indexes that plan their own searches. Plug-ins do not implement it."""

    unread_vectors: SparseVectors | None = None
    """A placeholder that saves loading the sparse vectors, if this index's searches never read them; else None."""
    reads_whole_column = False
    """Whether the index's fastest search reads vectors at random, so that all must be fetched and checksummed first."""
    walked_parts: Sequence[Bytes] = ()
    """The parts of the index file that a graph search reads at random, even when the raw vectors stay on disk."""
    fetches_by_query = False
    """Whether a search of a partly cached index file fetches just the parts that its queries need."""

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        """Return a new planner for the column that the index was built over."""
        raise NotImplementedError

    def complete_params(self, k: int, params: SearchParams) -> SearchParams:
        """Return the user's search parameters, plus calibrated top-k values for the ones that the user left out."""
        return params

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the microseconds that `query_count` top-k queries wait for the object store."""
        return 0.0


def estimate_scan_us(vectors: Vectors, passing: int, query_count: int) -> float:
    """Estimate the microseconds to scan `passing` rows by brute force, including any wait for the object store."""
    return cost_us(vectors, passing, query_count) + vectors.fetch_us(passing)


def is_nearly_all(mask: RowMask | None) -> bool:
    """Return whether the mask passes so large a share of the rows that a search can use unfiltered parameters."""
    return mask is None or mask.count > NEARLY_ALL * mask.row_count


def _search_index(index: VectorIndex, mask: RowMask | None, request: VectorSearch) -> BestRows:
    note_index_search(index, len(request.queries), request.k, request.params)
    return index.search(request.queries, request.k, mask, request.params)


def _scan_part(vectors: Vectors, mask: RowMask | None, request: VectorSearch, part: RowPart) -> BestRows:
    if part.number == 0:
        note_scan(SCAN, len(request.queries), vectors, mask)
    return search_prepared(vectors, request.prepared_queries, request.k, request.metric, mask, part)


def _scan_short(vectors: Vectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    note_scan(SCAN, len(request.queries), vectors, mask)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    return scan_short(vectors, request.prepared_queries, request.k, request.metric, rows)
