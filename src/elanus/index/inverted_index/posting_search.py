"""The base class and scoring parameters of the inverted indexes `sparse_index`, `text_postings` and `growing_postings`.

A search looks up each query's posting lists, takes the best rows from them, and sorts and pads the hits. A subclass
supplies the lookup (`lists`), its cost, and the top k (`best`).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from elanus.base.errors import check
from elanus.base.runtime.cancellation import until_cancelled
from elanus.index.columns.sparse import ENTRY_BYTES, Dimensions, UnreadSparseVectors, query_terms
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, ExactIndex, Floats, RowMask, Rows, SearchParams
from elanus.index.file import Trailer
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, B, Saturation
from elanus.index.plans import ExhaustivePlanner, IndexPlanner, PlanningIndex
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

CANDIDATES_FACTOR: Final = 10
"""The number of candidates that a search with `drop_ratio_search` collects, as a multiple of k.

Such a search picks its candidates by the query's highest-weighted terms only, and then scores them on all terms.
"""
CALL_US: Final = 60.0
"""The fixed cost of one query, in microseconds."""
PLANNED_TERMS_MAX: Final = 8192
"""The most terms that are looked up to estimate a search's cost, padding included."""
_SAMPLED_QUERIES: Final = 64
_LOOKUP_US: Final = 0.1
"""The least cost of looking up one term."""
PLAIN_FACTOR: Final = 8
"""The factor by which a kernel's NumPy fallback is slower than the compiled kernel."""
_UNSATURATED: Final = Saturation(0.0, 0.0, 0.0)
_ALL_PASS: Final = np.empty(0, np.uint8)
_ALL_PASS.flags.writeable = False


class SparseScoringParams(NamedTuple):
    """The scoring parameters of a sparse search, parsed once and then used for every index that it searches.

    Only scores with `floor < score <= ceiling` are hits. `dropped_share` is the user's `drop_ratio_search`: the share
    of the query's terms, lowest weights first, that are ignored while candidates are picked. `ratio` is the user's
    `dim_max_score_ratio`, which scales the upper bound of each term's score.

    For BM25, `shape` is (k1, b) and `mean_length` is the average document length. `saturation` has the coefficients
    derived from them.
    """

    saturation: Saturation
    shape: tuple[object, object]
    mean_length: float
    dropped_share: float
    ratio: float
    floor: float
    ceiling: float

    @classmethod
    def of(cls, params: SearchParams, metric: Metric) -> SparseScoringParams:
        """Parse validated search parameters."""
        return cls(
            saturation=Saturation.of(params) if metric is Metric.BM25 else _UNSATURATED,
            shape=(params.get(K1), params.get(B)),
            mean_length=read_number(params, MEAN_LENGTH, 1.0),
            dropped_share=read_number(params, "drop_ratio_search", 0.0),
            ratio=min(1.0, read_number(params, "dim_max_score_ratio", 1.0)),
            floor=_read_bound(params, "radius", -np.inf),
            ceiling=_read_bound(params, "range_filter", np.inf),
        )


class VisibleCounts(NamedTuple):
    """Cached BM25 statistics of the rows that a search can see.

    `mask` selects those rows (None: all), and `hidden` selects the others. `frequencies` maps each term that queries
    have used so far to its document frequency. `token_count` is the visible rows' total, or None until the first query.
    """

    mask: RowMask | None
    hidden: RowMask | None
    token_count: int | None
    frequencies: dict[int, int]


class InvertedIndex[L](ExactIndex, PlanningIndex):
    """The base class of inverted indexes of sparse vectors, which have a posting list for each dimension.

    The type parameter `L` is how a subclass represents the posting lists of one query. The attribute `visible` is a
    cache of BM25 statistics that only the module `term_statistics` uses.
    """

    _sorts_hits = False
    """Whether `best` returns the best row first."""

    def __init__(self, trailer: Trailer, size_bytes: int, term_count: int) -> None:
        self.index_type = trailer.index_type
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = size_bytes
        self.unread_vectors: UnreadSparseVectors = UnreadSparseVectors(self.row_count)
        self._term_count = term_count
        self._last: tuple[bytes, L] | None = None
        self.visible: VisibleCounts | None = None

    @property
    def term_count(self) -> int:
        """The number of posting lists."""
        return self._term_count

    @property
    def lengths(self) -> Floats:
        """For BM25, the token count of each row."""
        raise NotImplementedError

    @property
    def token_count(self) -> int:
        """For BM25, the total number of tokens in all rows."""
        raise NotImplementedError

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return ExhaustivePlanner(self, vectors, prunes_by_radius=True)

    def holders(self, dimensions: Dimensions) -> tuple[Rows, Rows]:
        """Return each dimension's position in the index (-1 if absent) and its document frequency."""
        raise NotImplementedError

    def count_among(self, positions: Rows, rows: RowMask) -> Rows:
        """Return the document frequency of some dimensions among the rows in the mask `rows`.

        `positions` are the dimensions' positions in the index, as `holders` returns them.
        """
        raise NotImplementedError

    def count_without(self, dimensions: Dimensions, hidden: RowMask | None) -> Rows:
        """Return each dimension's document frequency among the rows that are not in `hidden` (None: all rows)."""
        positions, counts = self.holders(dimensions)
        if hidden is not None:
            occurs = positions >= 0
            counts[occurs] -= self.count_among(positions[occurs], hidden)
        return counts

    def lists(self, dimensions: Dimensions, weights: Floats) -> L:
        """Return the posting lists of a query's terms, whose dimensions must be ascending."""
        raise NotImplementedError

    def lists_cost_us(self, lists: L, mask: RowMask | None) -> float:
        """Estimate the microseconds that finding the best rows in one query's posting `lists` takes on one core."""
        raise NotImplementedError

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of a typical query. `queries_cost_us` is more accurate."""
        raise NotImplementedError

    def best(self, lists: L, k: int, mask: RowMask | None, scoring: SparseScoringParams) -> tuple[Floats, Rows]:
        """Return the scores and rows of up to k best rows within the mask, in any order."""
        raise NotImplementedError

    def _prepare(self, queries: Sequence[L]) -> None:
        """Verify the checksums of several queries' posting lists at once, so that the lists are fetched together."""

    def _rank(self, scores: Floats, rows: Rows, k: int) -> BestRows:
        """Return one query's hits sorted best first, and padded to k."""
        if not self._sorts_hits:
            return best_of(scores, rows, k, self.metric)
        if len(rows) == k:
            return BestRows(scores[None], rows[None])
        padded = empty_best_rows(1, k, self.metric)
        padded.scores[0, : len(rows)], padded.rows[0, : len(rows)] = scores, rows
        return padded

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return the top k, which is exact unless `params` trade recall for speed.

        `queries` are packed as described in `columns.sparse`.
        """
        scoring = SparseScoringParams.of(params, self.metric)
        if len(queries) == 1:
            return self._rank(*self.best(self.find_lists(queries[0]), k, mask, scoring), k)
        by_query = list(map(self.find_lists, queries))
        self._prepare(by_query)
        hits = [self._rank(*self.best(lists, k, mask, scoring), k) for lists in until_cancelled(by_query)]
        hits.append(empty_best_rows(0, k, self.metric))
        return BestRows(*(np.concatenate(column) for column in zip(*hits, strict=True)))

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        if queries.nbytes > PLANNED_TERMS_MAX * ENTRY_BYTES:
            return self._extrapolate_cost_us(queries, mask)
        return sum(
            [CALL_US + self.lists_cost_us(self.find_lists(queries[at]), mask) for at in range(len(queries))], 0.0
        )

    def _extrapolate_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimate the cost from evenly spaced queries and terms, since a search is planned on the event loop."""
        sampled = queries[:: math.ceil(len(queries) / _SAMPLED_QUERIES)].view("<u8")
        step = math.ceil(sampled.size / PLANNED_TERMS_MAX)
        costs_us = [self.lists_cost_us(self.find_lists(query[::step].copy()), mask) for query in sampled]
        return (
            len(queries) * (CALL_US + step * sum(costs_us) / len(sampled)) + _LOOKUP_US * queries.nbytes / ENTRY_BYTES
        )

    def find_lists(self, packed: np.ndarray) -> L:
        """Look up the posting lists of one query, which is packed as described in `columns.sparse`.

        The last result is cached, since a search needs it twice: to estimate its cost, and to run.
        """
        if packed.nbytes > PLANNED_TERMS_MAX * ENTRY_BYTES:
            return self.lists(*query_terms(packed))
        key = packed.tobytes()
        last = self._last
        if last is None or last[0] != key:
            last = self._last = (key, self.lists(*query_terms(packed)))
        return last[1]


def read_number(params: SearchParams, name: str, default: float) -> float:
    """Return the float search parameter `name`, or `default` if it is not set. `params` must be validated already."""
    value = params.get(name, default)
    check(isinstance(value, float), f"{name} was not validated")
    return float(value)  # type: ignore[arg-type]


def _read_bound(params: SearchParams, name: str, default: float) -> float:
    """Return a bound of a range search, rounded to float32 like a score, or `default` if it is not set."""
    if name in params:
        return float(np.float32(read_number(params, name, default)))
    return default


def view_passing(mask: RowMask | None) -> np.ndarray:
    """Return a row mask as the kernels take it: read-only 0/1 bytes, or an empty array if all rows pass."""
    if mask is None:
        return _ALL_PASS
    passing = mask.keep.view(np.uint8)
    passing.flags.writeable = False
    return passing


def mark_heaviest(weights: np.ndarray, dropped: int) -> np.ndarray:
    """Return a mask over `weights` that is False for the `dropped` smallest ones, by absolute value.

    A weight that ties with one that is kept is kept too.
    """
    sizes = np.abs(weights)
    return np.asarray(sizes >= np.partition(sizes, dropped)[dropped])
