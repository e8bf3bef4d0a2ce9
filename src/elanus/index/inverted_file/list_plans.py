"""Plans the searches of IVF indexes.

`ListPlanner` post-filters, and rescores a quantized index's candidates from the vectors. If the vectors are on disk,
`CodedVectors` returns candidates by their quantized scores alone, and `rescoring` reads only the best of all segments.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, Protocol

import numpy as np

from elanus.base.lru import LruCache
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Floats, RowMask, SearchParams, VectorIndex
from elanus.index.plans import MEMO_ENTRIES_MAX, Estimator, VectorSearch, VectorSearchPlan, is_nearly_all
from elanus.index.post_filter import PostFilter, as_planning
from elanus.index.profiling import SCAN, note_index_search, note_scan
from elanus.index.rescoring import READ_ROW_US
from elanus.index.scan.brute_force import best_among, search_rows, try_rescore
from elanus.index.vectors import Vectors
from elanus.index.ways import Way

_ALL_LISTS: Final = {"nprobe": 1 << 16}
"""The search parameters that scan every list of an IVF index."""
LISTED_SCORES_MAX: Final = 256
"""The most hits for which one query's candidates are rescored by the shortcut `try_rescore`.

For more hits, the general function `best_among` is faster.
"""


def zero_nans(estimates: BestRows) -> BestRows:
    """Replace NaN scores by 0, in place. faiss's fast scan produces NaN if all codes in a list are equal."""
    estimates.scores[np.isnan(estimates.scores)] = 0.0
    return estimates


class ListIndex(VectorIndex, Protocol):
    """The methods of an IVF index that the search planner calls.

    `prepare_parameters` creates faiss's search parameter object, which `scan_lists` then takes as `parameters`.
    """

    def prepare_parameters(self, params: SearchParams, mask: RowMask | None = None) -> Any: ...

    def scan_lists(self, request: VectorSearch, count: int, parameters: Any) -> BestRows: ...


class CodedVectors(Vectors):
    """A dense vector column whose searches use the quantized vectors in its IVF index, and so give approximate scores.

    It implements `plans.Estimator`.
    """

    index: ListIndex
    stored: Vectors

    def __init__(self, index: ListIndex, stored: Vectors) -> None:
        self.__dict__.update(index=index, stored=stored)  # Vectors is frozen

    def __len__(self) -> int:
        return len(self.stored)

    @property
    def is_local(self) -> bool:
        return self.stored.is_local

    def _rows_us(self, row_count: int) -> float:
        return READ_ROW_US * row_count + self.stored.fetch_us(row_count)

    def _lists_us(self) -> float:
        return self.index.cost_us(1, _ALL_LISTS) + as_planning(self.index).fetch_us(1, _ALL_LISTS, 1)

    def scan_us(self, mask: RowMask | None) -> float:
        """Estimate the microseconds of one query in `scan`.

        That method scans all IVF lists or reads the raw vectors of the rows in `mask`, whichever is cheaper.
        """
        return min(self._lists_us(), self._rows_us(len(self) if mask is None else mask.count))

    def scan(self, queries: Floats, k: int, mask: RowMask | None) -> BestRows:
        """Return the top k of the rows in `mask` (None: all), comparing the queries with every one of them.

        The scores come from the quantized codes, or from the raw vectors if so few rows pass that this is cheaper.
        """
        if mask is None or self._lists_us() < self._rows_us(mask.count):
            return self.index.search(queries, k, mask, _ALL_LISTS)
        self.stored.prefetch(mask.rows)
        return search_rows(self.stored, queries, k, self.index.metric, mask.rows)

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        index = self.index
        planner = _ListEstimatePlanner(self)
        k = request.k
        if is_nearly_all(mask):
            params = planner.choose_first_attempt(request, mask).params
            request = request.with_params(params)
        else:
            params = index.params_for(k, k, request.params)
        count = min(index.candidates(k, params), len(self) if mask is None else mask.count)
        request = request.for_queries(request.queries, count)
        plan = planner.plan(request, mask) or planner.plan_scan(request, mask)
        return VectorSearchPlan(plan.cost_us, lambda search: plan.run(search.for_queries(search.queries, count)))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> None:
        """Return None: no more candidates are available, since an IVF search's parameters fix their number."""


class ListPlanner(PostFilter):
    """Plans the searches of an IVF index, and caches faiss's parameter objects between them.

    The caching pays because a scan of IVF lists evicts the CPU cache, which slows every Python call between two scans.
    """

    index: ListIndex

    def __init__(self, index: ListIndex, vectors: Vectors | ScoredVectors) -> None:
        super().__init__(index, vectors, bounds_fetches=True)
        self._prepared = LruCache[tuple[object, ...], tuple[int, Any]](MEMO_ENTRIES_MAX)
        """The candidate count and faiss's parameter object, keyed by a search's width and parameters."""

    def find_nearest(self, request: VectorSearch, width: int, params: SearchParams) -> BestRows:
        index = self.index
        vectors = self.vectors
        assert isinstance(vectors, Vectors)
        key = (width, *params.items())
        count, parameters = self._prepared.peek(key) or self._prepare(key, width, params)
        note_index_search(index, len(request.queries), count, params)
        nearest: BestRows = index.scan_lists(request, count, parameters)
        if not self._rescores:
            return nearest if index.scores_exactly else zero_nans(nearest)
        rows = nearest.rows
        best = None
        if len(rows) == 1 and width <= min(count, LISTED_SCORES_MAX) and rows.item(rows.argmin()) >= 0:
            best = try_rescore(vectors, request.prepared_queries[0], width, request.metric, rows[0])
        return best or best_among(vectors, request.queries, width, request.metric, rows)

    def _prepare(self, key: tuple[object, ...], width: int, params: SearchParams) -> tuple[int, Any]:
        index = self.index
        if self._rescores:
            count = min(index.row_count, index.candidates(width, params))
        else:
            count = width
        return self._prepared.put(key, (count, index.prepare_parameters(params)))

    def estimator(self) -> Estimator | None:
        if self.index.scores_exactly or not isinstance(self.vectors, Vectors):
            return None
        return CodedVectors(self.index, self.vectors)


class _ListEstimatePlanner(ListPlanner):
    """A planner whose searches return approximate scores from an IVF index's quantized codes, without rescoring."""

    vectors: CodedVectors

    def __init__(self, codes: CodedVectors) -> None:
        super().__init__(codes.index, codes)
        self._rescores = False

    def plan_scan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return VectorSearchPlan(self.scan_us(request, mask), partial(self.scan, mask))

    def scan(self, mask: RowMask | None, request: VectorSearch) -> BestRows:
        note_scan(SCAN, len(request.queries), self.vectors, mask, Way.LISTS)
        return self.vectors.scan(request.queries, request.k, mask)

    def scan_us(self, request: VectorSearch, mask: RowMask | None) -> float:
        return self.vectors.scan_us(mask) * len(request.queries)
