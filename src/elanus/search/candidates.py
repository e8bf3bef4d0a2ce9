"""The candidates of a search, which are scores and row locations, and the choice of the hits among them.

The k-th best score of all candidates is the *cutoff*. Primary keys are read only for candidates that reach it. Of
candidates with equal keys the best counts, and equal scores are ordered by key.

A segment in key order has no repeated key, so its k nearest rows are all that it can contribute. Any other segment, and
one that was searched only for its share of k (`shares`), states a *frontier*: a score that none of its unseen rows
beats. Such a segment is searched deeper for the queries whose frontier reaches the cutoff.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Final, cast

import msgspec
import numpy as np

from elanus.base.runtime.offload import HIT_US
from elanus.index.contract import BestRows, Floats, RowMask
from elanus.index.known_scores import KnownScores
from elanus.index.plans import VectorSearch
from elanus.index.rescoring import EstimatedRows, RescoredRows, rescore_queries
from elanus.index.scan.brute_force import empty_best_rows
from elanus.index.scan.range_search import in_range
from elanus.model.columns import Column, Rows
from elanus.model.reads import Hits
from elanus.search.locations import LOCATIONS_ID, ROW_BITS, VISIT_US, LocatedRows
from elanus.search.merging.reduce import best_of_one, best_rows, hit_ranks, rank_keys
from elanus.search.scoring import SegmentScorer
from elanus.segment.reader import SegmentReader

_SCORES: Final = attrgetter("scores")
_LOCATIONS: Final = attrgetter("locations")
_WORST: Final = np.float32(np.inf)


class Source(msgspec.Struct, frozen=True):
    """The rows of one segment that a search may return.

    `position` is the segment's index in the read's list of segment readers. `mask` selects the rows (None: all),
    `passing` is the number of selected rows, and `scorer` searches them. If `is_estimated`, the full vectors are not
    at hand, and scores are estimated from quantized vectors.
    """

    position: int
    scorer: SegmentScorer
    mask: RowMask | None
    passing: int
    is_estimated: bool = False


class Candidates(msgspec.Struct, frozen=True):
    """The `depth` nearest rows that a search of some segments has found, as matrices with one line per query.

    Each of `locations` packs a segment's position and a row number, or is -1 for an empty slot. Each line is sorted
    best first, unless the scores were first estimated and then recomputed (`are_rescored`).

    `frontier` is set if the searched segments (`sources`) may hold further hits. It has, for each query, a score that
    no unfetched row beats, or NaN if no row is left.
    """

    depth: int
    scores: Floats
    locations: Rows
    elements: Rows | None = None
    sources: Sequence[Source] = ()
    frontier: Floats | None = None
    are_rescored: bool = False

    def of_queries(self, queries: slice) -> Candidates:
        """Return the candidates of some queries."""
        return msgspec.structs.replace(
            self,
            scores=self.scores[queries],
            locations=self.locations[queries],
            elements=None if self.elements is None else self.elements[queries],
            frontier=None if self.frontier is None else self.frontier[queries],
        )

    def replace_queries(self, queries: Rows, deeper: Candidates) -> Candidates:
        """Return a copy in which the candidates of the queries numbered `queries` are replaced by those in `deeper`.

        `deeper` is the result of searching those queries again for more rows. `self.frontier` must not be None.
        """
        if len(queries) == len(self.scores):
            return deeper
        assert self.frontier is not None
        width = max(self.scores.shape[1], deeper.scores.shape[1])

        def combine(own: np.ndarray, other: np.ndarray | None) -> np.ndarray:
            combined = np.full((len(own), width), -1, own.dtype)
            combined[:, : own.shape[1]] = own
            combined[queries] = -1
            combined[queries, : deeper.scores.shape[1]] = other
            return combined

        frontier = self.frontier.copy()
        frontier[queries] = np.nan if deeper.frontier is None else deeper.frontier
        return msgspec.structs.replace(
            self,
            depth=deeper.depth,
            scores=combine(self.scores, deeper.scores),
            locations=combine(self.locations, deeper.locations),
            elements=None if self.elements is None else combine(self.elements, deeper.elements),
            frontier=frontier,
        )


def locate_nearest(source: Source, nearest: BestRows, may_repeat_keys: bool, k: int) -> Candidates:
    """Convert the result of searching one segment into `Candidates`, which can be merged with other segments'.

    If the segment might have to be searched again, the result also has a score that no unfetched row beats
    (`frontier`). That is the case if rows remain, and either fewer than `k` were fetched or the segment may repeat
    primary keys.
    """
    scores, rows = nearest
    elements = None
    lists = source.scorer.lists
    depth = rows.shape[1]
    if lists is not None:
        owners = lists.rows_of(rows.clip(0).ravel()).reshape(rows.shape)
        rows, elements = np.where(rows < 0, -1, owners), rows - lists.bounds[owners]
    locations = rows.astype(np.int64, copy=False) | source.position << ROW_BITS  # The padding has all bits set.
    if (depth >= k and not may_repeat_keys) or depth >= source.passing:
        return Candidates(depth, scores, locations, elements)
    frontier = scores[:, -1].copy()
    frontier[rows[:, -1] < 0] = np.nan
    return Candidates(depth, scores, locations, elements, (source,), frontier)


def rescore_sources(
    sources: Sequence[Source],
    estimates: Sequence[EstimatedRows],
    request: VectorSearch,
    known: KnownScores | None,
) -> Candidates:
    """Return the `request.k` nearest rows of several segments by exact scores, plus the rows that tie with the k-th.

    `estimates[i]` has the rows of `sources[i]` with approximate scores. Those of the nearest rows that lie outside the
    request's range become empty slots. Pass `known` if vectors must be fetched; for a single query, the rows that are
    too near then do not count among the k. Runs on any thread.
    """
    radius = cast("float | None", request.params.get("radius"))
    range_filter = None
    # Each query reads hundreds of rows around its own boundary, so a batch does better with whole columns.
    if known is not None and len(request.queries) == 1:
        range_filter = cast("float | None", request.params.get("range_filter"))
    rescored = rescore_queries(estimates, request.queries, request.k, request.metric, radius, range_filter, known)
    return as_candidates(sources, rescored, request)


def as_candidates(sources: Sequence[Source], rescored: Sequence[RescoredRows], request: VectorSearch) -> Candidates:
    """Convert each query's nearest rows among the sources, which are all that reach some score, into `Candidates`."""
    depth = request.k
    metric = request.metric
    scores, locations = empty_best_rows(len(rescored), max(1, *(len(line.rows) for line in rescored)), metric)
    positions = np.array([source.position for source in sources], np.int64)
    for number, line in enumerate(rescored):
        scores[number, : len(line.rows)] = line.scores
        locations[number, : len(line.rows)] = line.rows | positions[line.owners] << ROW_BITS
    frontier = None
    if depth < sum(source.passing for source in sources):
        sign = np.float32(-1 if metric.larger_is_better else 1)
        worst = (sign * scores).max(axis=1, where=locations >= 0, initial=-_WORST)
        frontier = np.where((locations >= 0).sum(axis=1) < depth, np.nan, sign * np.nextafter(worst, _WORST))
    if "radius" in request.params:
        locations[~in_range(scores, metric, request.params)] = -1
    return Candidates(depth, scores, locations, None, () if frontier is None else sources, frontier, are_rescored=True)


def estimate_choice_us(readers: Sequence[SegmentReader], found: Sequence[Candidates], k: int) -> float:
    """Estimate the cost of choosing each query's top k among the candidates `found`, in microseconds.

    Reading primary keys is assumed to cost as much in every segment as in the first.
    """
    hit_count = k * len(found[0].scores)
    count = 0
    for candidates in found:
        count += candidates.scores.size
    key_us = readers[0].decode_us((readers[0].primary_id,), min(count, hit_count))
    return HIT_US * count + (VISIT_US + key_us) * min(len(found), hit_count)


def choose_hits(
    readers: Sequence[SegmentReader], found: Sequence[Candidates], k: int, larger_is_better: bool
) -> tuple[Hits, list[int]]:
    """Merge the candidates of several searches (`found`) into each query's top k hits.

    Return the hits, and the indexes into `found` of the searches that may have missed a hit. If there are none, the
    hits are final. They have no field values yet, only the segment and row number of each.

    `found` must be in segment order, with any rescored candidates last. Runs on any thread.
    """
    scores = found[0].scores
    locations = found[0].locations
    elements = found[0].elements
    if len(found) > 1:
        scores = np.concatenate(list(map(_SCORES, found)), axis=1)
        locations = np.concatenate(list(map(_LOCATIONS, found)), axis=1)
        elements = None if elements is None else np.concatenate([candidates.elements for candidates in found], axis=1)
    is_row = locations >= 0
    costs = -scores if larger_is_better else scores.copy()
    costs[~is_row] = _WORST
    is_near = is_row
    if costs.shape[1] > k:
        ordered = costs.copy()
        ordered.partition(k - 1, axis=1)
        is_near = is_row & ~(costs > ordered[:, k - 1 : k])  # Ties stay, since their keys decide.
    key_ids = (readers[0].primary_id,)
    is_grouped = len(costs) == 1 and not found[-1].are_rescored
    while True:
        near = locations[is_near]
        (keys,) = LocatedRows(readers, near, is_grouped=is_grouped).take(key_ids).values()
        ranks = rank_keys(keys) if elements is None else hit_ranks(rank_keys(keys), elements[is_near])
        if len(costs) == 1:
            chosen = best_of_one(costs[is_near], ranks, k)
            counts = np.array([len(chosen)])
        else:
            queries = is_near.nonzero()[0]
            chosen = best_rows(queries, costs[is_near], ranks, k)
            counts = np.bincount(queries[chosen], minlength=len(costs))
        if len(chosen) == k * len(costs) or is_near is is_row or len(near) == len(chosen):
            break
        is_near = is_row  # Repeated keys have left room beyond the cutoff.
    hits = Hits(
        counts=counts,
        keys=keys.take(chosen),
        scores=scores[is_near][chosen],
        fields={LOCATIONS_ID: Column(near[chosen])},
        elements=None if elements is None else elements[is_near][chosen],
    )
    return hits, list(find_open_queries(found, hits, k, larger_is_better))


def find_open_queries(found: Sequence[Candidates], hits: Hits, k: int, larger_is_better: bool) -> dict[int, Rows]:
    """Return which searches may have missed one of the top k hits, and for which queries.

    `found` has the candidates of each search, and `hits` are the best of them all. The result maps an index into
    `found` to query numbers.
    """
    frontiers = {
        number: candidates.frontier for number, candidates in enumerate(found) if candidates.frontier is not None
    }
    if not frontiers:
        return {}
    stacked = np.array(list(frontiers.values()))  # (candidates, q)
    if len(hits.scores) == k * len(hits.counts):
        cutoffs = hits.scores[k - 1 :: k]
    else:
        is_full = hits.counts == k
        cutoffs = np.full(len(is_full), -_WORST if larger_is_better else _WORST)
        cutoffs[is_full] = hits.scores[hits.counts.cumsum()[is_full] - 1]
    is_open = stacked >= cutoffs if larger_is_better else stacked <= cutoffs
    if not np.count_nonzero(is_open):
        return {}
    return {number: line.nonzero()[0] for number, line in zip(frontiers, is_open, strict=True) if line.any()}
