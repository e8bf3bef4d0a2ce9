"""A search of one column, its plan, and the base of the planners with which indexes plan their own searches."""

from __future__ import annotations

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
    search_exact,
)
from elanus.index.vectors import Vectors, prepare
from elanus.model.types import Metric

NEARLY_ALL: Final = 0.99
"""Above this passing fraction, a mask does not change the search parameters."""
MEMO_ENTRIES_MAX: Final = 64
"""The plans, and the widths of walks, that one planner retains."""
_FIELDS_BY_PARAMETER: Final = {EXACT: "is_exact", BACKGROUND: "is_measurement", EFFORT: "effort"}


@dataclass(frozen=True)
class VectorSearch:
    """A vector search over one column.

    `queries` is float32 (q, dim), or the layout defined by the binary or sparse column module. `params` come from
    `registry.validate_search` and include `radius` and `range_filter`. Nodes send each other the last three fields
    among the parameters, from which they are removed here.
    """

    queries: np.ndarray
    k: int
    metric: Metric
    params: SearchParams = field(default_factory=dict)
    is_exact: bool = False
    """Whether the result must be that of brute force, bit for bit."""
    is_measurement: bool = False
    """Whether the search only measures recall, so that scores may differ by rounding."""
    effort: float | None = None
    """The multiple of the index's calibrated parameters to search with."""

    def __post_init__(self) -> None:
        if self.params and (internal := _FIELDS_BY_PARAMETER.keys() & self.params.keys()):
            params = dict(self.params)
            fields = {_FIELDS_BY_PARAMETER[name]: params.pop(name) for name in internal}
            self.__dict__.update(fields, params=params)  # It is frozen.

    @cached_property
    def prepared_queries(self) -> Floats:
        """The dense queries as scans take them, computed once for all segments."""
        return prepare(self.queries, self.metric)

    @cached_property
    def rotated_queries(self) -> dict[int, Floats]:
        """The prepared queries by the checksum of a rotation, which the segments' indexes have in common."""
        return {}

    def for_queries(self, queries: np.ndarray, k: int) -> VectorSearch:
        """Return the same search for the top k of these queries."""
        search = VectorSearch(queries, k, self.metric, self.params, self.is_exact, self.is_measurement, self.effort)
        if queries is self.queries:
            search.__dict__["rotated_queries"] = self.rotated_queries
        return search

    def with_params(self, params: SearchParams) -> VectorSearch:
        """Return the same search with other parameters, which replace its effort too."""
        return VectorSearch(self.queries, self.k, self.metric, params, self.is_exact, self.is_measurement)


class VectorSearchPlan(NamedTuple):
    """A search plan: its estimated microseconds on one core, and a function that runs it on any thread.

    The plan is valid for any search that differs only in its queries. The cost is that of the planned number of them.
    """

    cost_us: float
    run: Callable[[VectorSearch], BestRows]


@dataclass(slots=True)
class Scan:
    """The `run` of a plan that reads all passing rows, with what `splitting` has to know of it."""

    search: Callable[[VectorSearch], BestRows]
    search_part: Callable[[VectorSearch, RowPart], BestRows] | None
    pass_us: float
    """The cost of reading the rows, if the queries share that."""
    result_us: float
    """The cost of one exact score."""

    def __call__(self, request: VectorSearch) -> BestRows:
        return self.search(request)


class PlanCache:
    """The plans of searches that have the same parameters, by their rows, k and number of queries."""

    __slots__ = ("_masked", "_unmasked")

    def __init__(self) -> None:
        self._unmasked: dict[tuple[int, int], VectorSearchPlan] = {}
        self._masked: tuple[RowMask | None, dict[tuple[int, int], VectorSearchPlan]] = None, {}
        """The plans of the last mask. A repeated filter's mask comes again, and so does that of the live rows."""

    def find(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        last_mask, plans = (None, self._unmasked) if mask is None else self._masked
        return plans.get((request.k, len(request.queries))) if last_mask is mask else None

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
    """Finds candidates without reading the `stored` vectors, and leaves them to `rescoring`."""

    @property
    def stored(self) -> Vectors: ...

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan a search for the rows that may be among the top k. They are best first, by estimated scores."""
        ...

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows | None:
        """Search again, because the last candidate may still be a hit. Return None if that would gain nothing.

        The result has the candidates for the top `depth`. For None the codes have failed, and it has the top k itself.
        """
        ...


class IndexPlanner:
    """Plans an index's searches of one column that have the same parameters. Threads may share it.

    This base class stands for no index. Its plans ignore a range, unless it is `is_exhaustive`.
    """

    is_exhaustive = False
    """Whether `plan` always gives the true top k within the range, at a cost that depends on the queries."""
    prunes_by_radius = False
    """Whether a radius makes a search cheaper."""
    is_cheaper_for_fewer = False
    """Whether the cost of a search follows k, so that it pays to ask for less at first."""
    is_provisional = False
    """Whether the segment's state will soon allow a better planner, so that neither this nor its plans are kept."""

    def __init__(self, vectors: Vectors | ScoredVectors) -> None:
        self.vectors = vectors

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Plan a top-k search with the index. Return None if a scan of the passing rows is cheaper."""
        return None

    def plan_code_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan | None:
        """Like `plan`, for the true top k. The scores may differ from those of `plan_scan` by rounding."""
        return None

    def prepare_unfiltered(self, request: VectorSearch) -> Callable[[VectorSearch], BestRows]:
        """Return a search of all rows that uses the index however cheap a scan is, for a measurement on a sample."""
        return (self.plan(request, None) or self.plan_scan(request, None)).run

    def estimator(self) -> Estimator | None:
        """Return what searches the index alone, if it has codes for that."""
        return None

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        """Plan a search by brute force."""
        vectors, query_count = self.vectors, len(request.queries)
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
            return search_exact(vectors, request.queries, request.k, request.metric, mask)
        return search_scored(vectors, request.queries, request.k, request.metric, mask, {})

    def scan_into(self, result: BestRows, positions: Rows, request: VectorSearch, mask: RowMask | None) -> None:
        """Replace the results of the queries at these positions by those of `scan`."""
        rest = request.for_queries(request.queries[positions], request.k)
        result.scores[positions], result.rows[positions] = self.scan(mask, rest)

    def scan_us(self, request: VectorSearch, mask: RowMask | None) -> float:
        """Estimate the microseconds of `scan`."""
        vectors = self.vectors
        if not isinstance(vectors, Vectors):
            return scored_cost_us(vectors, request.queries)
        return estimate_scan_us(vectors, len(vectors) if mask is None else mask.count, len(request.queries))


class ExhaustiveIndex(VectorIndex, Protocol):
    """A `VectorIndex` that is also an `ExactIndex`."""

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float: ...


class ExhaustivePlanner(IndexPlanner):
    """The planner of an `ExactIndex`, which needs no post-filtering or rescoring."""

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
    """The base class of the indexes that plan their own searches. It is no part of the plug-in contract."""

    unread_vectors: SparseVectors | None = None
    """Stands in for the column if searches never read that."""
    reads_whole_column = False
    """Whether searches are fastest once all vectors are verified, since they may then read any."""
    walked_parts: Sequence[Bytes] = ()
    """The parts of the file of which even a search beyond memory reads some at random."""
    fetches_by_query = False
    """Whether a search of a partly cached file fetches the parts that its queries need."""

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        """Return a new planner for the column that the index was built over."""
        raise NotImplementedError

    def complete_params(self, k: int, params: SearchParams) -> SearchParams:
        """Add the calibrated values of the parameters that a user, who has set others, has left out."""
        return params

    def fetch_us(self, k: int, params: SearchParams, query_count: int) -> float:
        """Estimate the wait for the object store of this many queries."""
        return 0.0


def estimate_scan_us(vectors: Vectors, passing: int, query_count: int) -> float:
    """Estimate the microseconds of a scan of this many rows, with its wait for them."""
    return cost_us(vectors, passing, query_count) + vectors.fetch_us(passing)


def is_nearly_all(mask: RowMask | None) -> bool:
    """Return whether so many rows pass that the caller's parameters apply instead of calibrated ones."""
    return mask is None or mask.count > NEARLY_ALL * mask.row_count


def _search_index(index: VectorIndex, mask: RowMask | None, request: VectorSearch) -> BestRows:
    note_index_search(index, len(request.queries), request.k, request.params)
    return index.search(request.queries, request.k, mask, request.params)


def _scan_part(vectors: Vectors, mask: RowMask | None, request: VectorSearch, part: RowPart) -> BestRows:
    if part.number == 0:
        note_scan(SCAN, len(request.queries), vectors, mask)
    return search_exact(vectors, request.queries, request.k, request.metric, mask, part)


def _scan_short(vectors: Vectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    note_scan(SCAN, len(request.queries), vectors, mask)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    return scan_short(vectors, request.prepared_queries, request.k, request.metric, rows)
