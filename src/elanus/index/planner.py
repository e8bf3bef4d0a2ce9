"""Search through a row mask, with a promise.

*The promise.* min(k, passing) rows come back, every one of them passing, at every selectivity and whatever the mask has
to do with the query. Where no more than `NEARLY_ALL` of the rows pass, their recall, as a mean over queries like the
data, is at least 0.95, however little effort the search parameters ask for, and no less than what the same parameters
find without a mask. A mask that more rows pass, such as a few deletes, changes nothing: recall is what the parameters
give. `testing.conformance_filtered` holds every index type to it, those of other packages too.

An HNSW walk that merely drops the rows that fail breaks both halves: at 2 % passing, half of the answer is missing, and
where the failing rows surround the query, all of it. So a filtered search goes one of two ways.

*Neighbourhood*: ask the index, unfiltered, for the `width` nearest rows, with an effort that its calibration says finds
them, and keep those that pass. If k of them pass, they are the k nearest passing rows, because everything nearer was
seen. The answer proves itself, query by query; no estimate of the mask's correlation is needed. If fewer pass, their
share is a local estimate of the selectivity and says how wide to look next. An index over codes is asked for more
candidates than the width, again by its calibration, and these are scored from the vectors.

*Exact*: score the passing rows. Its cost is known beforehand and falls with the selectivity, while the width grows.

A cost model in measured constants picks the cheaper way first; a neighbourhood that turned out too small is widened
step by step, and only while that is estimated cheaper than scoring, so a search costs at most a small multiple of the
exact one.

If the index gives up early (a graph may leave rows unreachable), the exact search answers instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from elanus.base.errors import check
from elanus.index.columns.whole_query_scan import ScoredVectors, best_scored_among, scored_cost_us, search_scored
from elanus.index.contract import BestRows, Bools, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.exact_index import CompleteIndex
from elanus.index.inverted_index.sparse_index import as_scored
from elanus.index.scan.brute_force import (
    best_among,
    best_of,
    cost_us,
    empty_answer,
    pairs_cost_us,
    score_all,
    search_exact,
)
from elanus.index.scan.interim import InterimIndex
from elanus.index.scan.range_search import in_range
from elanus.index.scan.sq8 import ByteCodes, coded_cost_us, codes_of, search_coded
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

ATTEMPTS_MAX: Final = 3
NEARLY_ALL: Final = 0.99
"""Passing share above which a mask does not change how hard the index tries."""
WIDENING_MAX: Final = 4
"""Times wider an attempt is than the one before, however few rows passed there: a handful tells little, and a step too
far costs more than one more step."""
WIDTH_ENTRIES_MAX: Final = 4 << 20
"""Entries (queries x width) of one unfiltered answer held at once."""
FEW_SCORES: Final = 64
"""Up to here a set tells sooner than NumPy that no two are equal."""
RANGE_FACTORS: Final = (4, 32)
"""How far beyond k a search looks for rows outside `range_filter` before it scores all of them."""


EXACT: Final = "exact"
"""The search parameter by which a caller asks for the very best rows, whatever an index would find."""
NO_EFFORT: Final = frozenset((EXACT, "radius", "range_filter"))
"""Search parameters that do not say how hard an index is to try; all others do."""


@dataclass(frozen=True)
class VectorSearch:
    """`queries` float32 (q, dim), for binary and sparse vectors as their modules say; `params` as
    `registry.validate_search` returned them, `radius` and `range_filter` included."""

    queries: np.ndarray
    k: int
    metric: Metric
    params: SearchParams = field(default_factory=dict)


SearchRequest: TypeAlias = VectorSearch
"""The same, as packages with index types of their own may know it."""


class Planned(NamedTuple):
    """The way of a search that is still to be made: about how many microseconds it takes on one core, and what makes
    it, on any thread. It is the way of every search that differs in its queries alone and has as many."""

    cost_us: float
    run: Callable[[VectorSearch], BestRows]


def search_planned(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> BestRows:
    """The k best kept rows of every query, with their exact scores. `index` None searches exactly; otherwise it indexes
    all of `vectors`.

    With `radius` in the parameters only rows inside the range count, and answers may be short.
    """
    return planned(index, vectors, request, mask).run(request)


def planned(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> Planned:
    """`search_planned` with its way chosen, for a caller who runs it where its cost allows."""
    if index is not None:
        check(index.row_count == len(vectors) and index.metric is request.metric, "the index is of other vectors")
    codes = codes_of(index)
    if request.params.get(EXACT) and not isinstance(index, CompleteIndex):
        index = None
    if index is None and not isinstance(vectors, Vectors):
        return Planned(scored_cost_us(vectors, request.queries), partial(_search_column, vectors, mask))
    if mask is not None:
        check(len(mask.keep) == len(vectors), "the mask is of other rows")
        mask = None if mask.count == len(vectors) else mask
    if isinstance(index, CompleteIndex):
        return Planned(index.queries_cost_us(request.queries, mask), partial(_search_complete, index, mask))
    best = _planned_best(index, vectors, request, mask, codes)
    if "radius" not in request.params:
        return best
    if "range_filter" not in request.params:
        return Planned(best.cost_us, partial(_search_radius, best))
    return Planned(best.cost_us, partial(_search_ring, index, vectors, mask))


def estimate_us(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None = None
) -> float:
    """Estimated microseconds of `search_planned` on one core, for who does not go on to make the search."""
    return planned(index, vectors, request, mask).cost_us


def _search_complete(index: VectorIndex, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """By an index that needs nobody's help."""
    return index.search(request.queries, request.k, mask, request.params)


def _search_column(vectors: ScoredVectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """All of a column that scores a whole query at once."""
    scored = as_scored(vectors, request.metric, request.params)
    return search_scored(scored, request.queries, request.k, request.metric, mask, request.params)


# --- the best k -----------------------------------------------------------------------------------------------------


def _planned_best(
    index: VectorIndex | None,
    vectors: Vectors | ScoredVectors,
    request: VectorSearch,
    mask: RowMask | None,
    codes: ByteCodes | None,
) -> Planned:
    """The best k of whatever range: from the index, or from all kept rows where that is cheaper."""
    found = _planned_walk(index, vectors, request, mask, codes)
    return _planned_scan(vectors, request, mask, codes) if found is None else found


def _planned_walk(
    index: VectorIndex | None,
    vectors: Vectors | ScoredVectors,
    request: VectorSearch,
    mask: RowMask | None,
    codes: ByteCodes | None,
) -> Planned | None:
    """By the index; None where a look at all kept rows is cheaper."""
    passing = len(vectors) if mask is None else mask.count
    if index is None or passing <= request.k:
        return None
    reach, count = _first_reach(index, request, mask), len(request.queries)
    index_us = _index_us(index, vectors, request, reach)
    if count > 1 and _goes_alone(index, request, mask):
        scan_us = count * _planned_scan(vectors, replace(request, queries=request.queries[:1]), mask, codes).cost_us
    else:
        scan_us = _planned_scan(vectors, request, mask, codes).cost_us
    if index_us >= scan_us:
        return None
    if mask is None:
        return Planned(index_us, partial(_search_whole, index, vectors))
    return Planned(index_us, partial(_search_filtered, index, vectors, mask, reach))


def _goes_alone(index: VectorIndex, request: VectorSearch, mask: RowMask | None) -> bool:
    """Whether each query of a call goes the way that it would go alone.

    Many queries together are scored in a fraction of the time that they take alone. But who asks with an effort has
    measured what it finds, in large calls as a rule, and is to find the same rows query by query."""
    takes_effort = not isinstance(index, InterimIndex) and not request.params.keys() <= NO_EFFORT
    return takes_effort and _is_nearly_all(mask)


def _planned_scan(
    vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None, codes: ByteCodes | None
) -> Planned:
    """Of all kept rows: by way of codes that an index keeps, or from the vectors alone."""
    exact_us = _exact_us(vectors, request, mask)
    passing = len(vectors) if mask is None else mask.count
    if codes is not None and isinstance(vectors, Vectors) and passing > request.k:
        coded_us = len(request.queries) * coded_cost_us(codes, vectors, request.k)
        if coded_us < exact_us:
            return Planned(coded_us, partial(_search_coded, codes, vectors, mask))
    return Planned(exact_us, partial(_exact, vectors, mask))


def _search_coded(codes: ByteCodes, vectors: Vectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """The kernel, and the library that compiles it, are loaded for searches that go this way, for no others."""
    if not codes.are_ready():
        return _exact(vectors, mask, request)
    return search_coded(codes, vectors, request.queries, request.k, request.metric, mask)


def _search_whole(index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch) -> BestRows:
    found = nearest(index, vectors, request, request.k, request.params)
    if not found.is_full:
        _answer_exactly(found, np.flatnonzero(found.rows[:, -1] < 0), vectors, request, None)
    return _ties_ordered(found, request.metric)


def _exact(vectors: Vectors | ScoredVectors, mask: RowMask | None, request: VectorSearch) -> BestRows:
    """The best k of all kept rows, of whatever range."""
    if isinstance(vectors, Vectors):
        return search_exact(vectors, request.queries, request.k, request.metric, mask)
    return search_scored(vectors, request.queries, request.k, request.metric, mask, {})


def nearest(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, width: int, params: SearchParams
) -> BestRows:
    """The `width` nearest rows that the index finds, by their own scores."""
    if index.scores_exactly:
        return index.search(request.queries, width, None, params)
    count = min(index.row_count, index.candidates(width, params))
    rows = index.search(request.queries, count, None, params).rows
    if isinstance(vectors, Vectors):
        return best_among(vectors, request.queries, width, request.metric, rows)
    return best_scored_among(vectors, request.queries, width, request.metric, rows)


def _search_filtered(
    index: VectorIndex, vectors: Vectors | ScoredVectors, mask: RowMask, reach: _Reach, request: VectorSearch
) -> BestRows:
    step = max(1, WIDTH_ENTRIES_MAX // reach.width)
    if len(request.queries) <= step:
        return _search_around(index, vectors, request, mask, reach)
    blocks = [request.queries[start : start + step] for start in range(0, len(request.queries), step)]
    parts = [_search_around(index, vectors, replace(request, queries=block), mask, reach) for block in blocks]
    return BestRows(np.concatenate([part.scores for part in parts]), np.concatenate([part.rows for part in parts]))


def _search_around(
    index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask, reach: _Reach
) -> BestRows:
    """What passes within reach of each query; of those with too little there, ever farther, and in the end exactly."""
    answer = empty_answer(len(request.queries), request.k, request.metric)
    left, pending = request, np.arange(len(request.queries))
    for _ in range(ATTEMPTS_MAX):
        near = nearest(index, vectors, left, reach.width, reach.params)
        kept = mask.keep[near.rows] & (near.rows >= 0)
        counts = kept.sum(axis=1)
        done = counts >= request.k
        _take_first(answer, pending[done], BestRows(near.scores[done], near.rows[done]), kept[done])
        pending = pending[~done]
        if not len(pending):
            return _ties_ordered(answer, request.metric)
        left = replace(request, queries=request.queries[pending])
        reach = _wider(index, request, reach, float(counts[~done].mean()))
        is_dearer = _index_us(index, vectors, left, reach) >= _exact_us(vectors, left, mask)
        if is_dearer or len(pending) * reach.width > 2 * WIDTH_ENTRIES_MAX:
            break
    _answer_exactly(answer, pending, vectors, request, mask)
    return _ties_ordered(answer, request.metric)


def _take_first(answer: BestRows, places: Rows, near: BestRows, kept: Bools) -> None:
    """Write the first k kept rows of each line of `near` to the lines `places` of `answer`."""
    k = answer.rows.shape[1]
    if len(kept) == 1:
        first = np.flatnonzero(kept[0])[:k]
        answer.scores[places], answer.rows[places] = near.scores[:, first], near.rows[:, first]
        return
    chosen = kept & (np.cumsum(kept, axis=1) <= k)
    answer.scores[places] = near.scores[chosen].reshape(-1, k)
    answer.rows[places] = near.rows[chosen].reshape(-1, k)


def _answer_exactly(
    answer: BestRows, places: Rows, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> None:
    found = _exact(vectors, mask, replace(request, queries=request.queries[places]))
    answer.scores[places] = found.scores
    answer.rows[places] = found.rows


def _ties_ordered(found: BestRows, metric: Metric) -> BestRows:
    """Equal scores by row; indexes leave them as they met them."""
    if found.scores.size <= FEW_SCORES and len(set(found.scores.ravel().tolist())) == found.scores.size:
        return found
    tied = found.scores[:, 1:] == found.scores[:, :-1]
    if not (tied & (found.rows[:, 1:] < found.rows[:, :-1])).any():
        return found
    badness = -found.scores if metric.larger_is_better else found.scores
    rows = np.where(found.rows < 0, np.iinfo(np.int64).max, found.rows)
    order = np.lexsort((rows, badness), axis=-1)
    return BestRows(np.take_along_axis(found.scores, order, axis=1), np.take_along_axis(found.rows, order, axis=1))


# --- costs ----------------------------------------------------------------------------------------------------------


class _Reach(NamedTuple):
    """How far around a query an attempt looks: at the `width` nearest rows, with `params` whose effort finds as many of
    them as it takes on average to have k pass; with the user's own and no more where it is not `is_calibrated`.

    The rest of the width is there to have k pass nearly always. Where a row of it is missed, its successor takes its
    place."""

    width: int
    params: SearchParams
    is_calibrated: bool = True


def _first_reach(index: VectorIndex, request: VectorSearch, mask: RowMask | None) -> _Reach:
    """As if the mask had nothing to do with the query."""
    k, params = request.k, request.params
    if mask is None:
        return _Reach(k, params, is_calibrated=False)
    share = max(mask.count, 1) / len(mask.keep)
    if _is_nearly_all(mask):
        return _Reach(_width(k, share), params, is_calibrated=False)
    return _Reach(_width(k, share), index.params_for(k, math.ceil(k / share), params))


def _is_nearly_all(mask: RowMask | None) -> bool:
    """Whether the caller's own effort decides what is found, not a calibrated one."""
    return mask is None or mask.count > NEARLY_ALL * len(mask.keep)


def _wider(index: VectorIndex, request: VectorSearch, reach: _Reach, passed: float) -> _Reach:
    """After an attempt in which so few passed. The passing rows may all stand at the far end."""
    wanted = _width(request.k, (passed + 0.5) / reach.width)
    width = min(max(wanted, 2 * reach.width), WIDENING_MAX * reach.width)
    return _Reach(width, index.params_for(request.k, width, request.params))


def _width(k: int, share: float) -> int:
    """Nearest rows of which k pass where that share of all does: by the mean count and 1.5 standard deviations."""
    return math.ceil((k + 1.5 * math.sqrt(k) + 1) / share)


def _exact_us(vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None) -> float:
    if not isinstance(vectors, Vectors):
        return scored_cost_us(vectors, request.queries)
    passing = len(vectors) if mask is None else mask.count
    return cost_us(vectors, passing, len(request.queries))


def _index_us(index: VectorIndex, vectors: Vectors | ScoredVectors, request: VectorSearch, reach: _Reach) -> float:
    """Scoring what it finds included; infinite where the width is most of the index, or where no width would do."""
    count = index.candidates(reach.width, reach.params)
    if reach.is_calibrated and (2 * reach.width > index.row_count or count > index.row_count):
        return math.inf
    if index.scores_exactly:
        return index.cost_us(reach.width, reach.params) * len(request.queries)
    scoring = pairs_cost_us(vectors, count) if isinstance(vectors, Vectors) else 0.0
    return (index.cost_us(count, reach.params) + scoring) * len(request.queries)


# --- ranges ---------------------------------------------------------------------------------------------------------


def _search_radius(best: Planned, request: VectorSearch) -> BestRows:
    """Of the best k those that are near enough."""
    found = best.run(request)
    outside = ~in_range(found.scores, request.metric, request.params)
    found.rows[outside] = -1
    found.scores[outside] = empty_answer(1, 1, request.metric).scores[0, 0]
    return found


def _search_ring(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, mask: RowMask | None, request: VectorSearch
) -> BestRows:
    """The best k of those that are neither too far nor too near."""
    found_nearby = _ring_nearby(index, vectors, request, mask)
    if found_nearby is not None:
        return found_nearby
    if not isinstance(vectors, Vectors):
        return search_scored(vectors, request.queries, request.k, request.metric, mask, request.params)
    rows = np.arange(len(vectors)) if mask is None else mask.rows
    answer = empty_answer(len(request.queries), request.k, request.metric)
    for place, query in enumerate(request.queries):
        scores = score_all(vectors, query, request.metric, rows)
        inside = np.flatnonzero(in_range(scores, request.metric, request.params))
        best = best_of(scores[inside], rows[inside], request.k, request.metric)
        answer.scores[place], answer.rows[place] = best.scores[0], best.rows[0]
    return answer


def _ring_nearby(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> BestRows | None:
    """The answer if the nearest few multiples of k hold it, k rows inside the range or a row already beyond it, and an
    index finds them sooner than all rows are scored."""
    radius_only = {name: value for name, value in request.params.items() if name != "range_filter"}
    for factor in RANGE_FACTORS:
        wider = replace(request, k=factor * request.k)
        best = _planned_walk(index, vectors, wider, mask, None)
        if best is None:
            return None
        found = best.run(wider)
        inside = in_range(found.scores, request.metric, request.params) & (found.rows >= 0)
        beyond = ~in_range(found.scores[:, -1], request.metric, radius_only)
        if (beyond | (inside.sum(axis=1) >= request.k)).all():
            return _first_inside(found, inside, request)
    return None


def _first_inside(found: BestRows, inside: Bools, request: VectorSearch) -> BestRows:
    answer = empty_answer(len(found.rows), request.k, request.metric)
    rank = np.cumsum(inside, axis=1) - 1
    chosen = inside & (rank < request.k)
    place = np.nonzero(chosen)[0]
    answer.scores[place, rank[chosen]] = found.scores[chosen]
    answer.rows[place, rank[chosen]] = found.rows[chosen]
    return answer
