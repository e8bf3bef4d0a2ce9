"""The candidates of a search, which are scores and locations, and the choice of its hits among them.

The k-th best score of all candidates is the *cutoff*, and only those within it need their keys. Of equal keys the best
counts, and equal scores are ordered by key. A segment in key order has no repeated key, so its k nearest rows settle
both. Any other source states a *frontier*, and is searched deeper if its unseen rows could change the hits.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

import msgspec
import numpy as np

from elanus.base.runtime.offload import HIT_US
from elanus.index.contract import BestRows, Floats, RowMask
from elanus.index.rescoring import rescore
from elanus.model.columns import Column, Rows
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.search.locations import LOCATIONS_ID, ROW_BITS, VISIT_US, LocatedRows
from elanus.search.merging.reduce import best_of_one, best_rows, hit_ranks, rank_keys
from elanus.search.scoring import SegmentScorer
from elanus.segment.reader import SegmentReader

_SCORES: Final = attrgetter("scores")
_LOCATIONS: Final = attrgetter("locations")
_WORST: Final = np.float32(np.inf)


class Source(msgspec.Struct, frozen=True):
    """The `passing` rows in `mask` (None: all) of the segment at `position`."""

    position: int
    scorer: SegmentScorer
    mask: RowMask | None
    passing: int


class Candidates(msgspec.Struct, frozen=True):
    """The `depth` nearest rows of each query, as matrices with a line for each. The location -1 is padding.

    If `sources` have more rows that might count, none of them has a better score than the query's `frontier`, which is
    NaN where no row is left. `are_rescored` marks the candidates of `rescore_estimates`, which are in no order.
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


def locate_nearest(source: Source, nearest: BestRows, may_repeat_keys: bool) -> Candidates:
    """Convert a segment's nearest rows, or elements, to candidates."""
    scores, rows = nearest
    elements, lists, depth = None, source.scorer.lists, rows.shape[1]
    if lists is not None:
        owners = lists.rows_of(rows.clip(0).ravel()).reshape(rows.shape)
        rows, elements = np.where(rows < 0, -1, owners), rows - lists.bounds[owners]
    locations = rows.astype(np.int64, copy=False) | source.position << ROW_BITS  # The padding has all bits set.
    if not may_repeat_keys or depth >= source.passing:
        return Candidates(depth, scores, locations, elements)
    frontier = scores[:, -1].copy()
    frontier[rows[:, -1] < 0] = np.nan
    return Candidates(depth, scores, locations, elements, (source,), frontier)


def rescore_estimates(
    sources: Sequence[Source], estimates: Sequence[BestRows], queries: Floats, depth: int, metric: Metric
) -> Candidates:
    """Return the `depth` nearest rows of all these sources, and their ties, by exact scores. Runs on any thread."""
    columns = [codes.stored for source in sources if (codes := source.scorer.codes) is not None]
    found = rescore(columns, estimates, queries, depth, metric)
    if not found:
        return Candidates(depth, np.zeros((len(queries), 1), np.float32), np.full((len(queries), 1), -1))
    scores = np.concatenate([one.scores for one in found.values()], axis=1)
    locations = np.concatenate([one.rows | sources[at].position << ROW_BITS for at, one in found.items()], axis=1)
    if depth >= sum(source.passing for source in sources):
        return Candidates(depth, scores, locations, are_rescored=True)
    sign = np.float32(-1 if metric.larger_is_better else 1)
    worst = (sign * scores).max(axis=1, where=locations >= 0, initial=-_WORST)
    frontier = np.where((locations >= 0).sum(axis=1) < depth, np.nan, sign * np.nextafter(worst, _WORST))
    return Candidates(depth, scores, locations, None, sources, frontier, are_rescored=True)


def estimate_choice_us(readers: Sequence[SegmentReader], found: Sequence[Candidates], k: int) -> float:
    """Estimate the cost of `choose_hits`. The first segment stands for all in what keys cost."""
    hit_count, count = k * len(found[0].scores), 0
    for one in found:
        count += one.scores.size
    key_us = readers[0].decode_us((readers[0].primary_id,), min(count, hit_count))
    return HIT_US * count + (VISIT_US + key_us) * min(len(found), hit_count)


def choose_hits(
    readers: Sequence[SegmentReader], found: Sequence[Candidates], k: int, larger_is_better: bool
) -> tuple[Hits, list[int]]:
    """Return each query's top k with their locations, and the indexes of the candidates that must be deeper for them
    to be final. They are in the order of their segments, with the rescored ones last. Runs on any thread."""
    scores, locations, elements = found[0].scores, found[0].locations, found[0].elements
    if len(found) > 1:
        scores = np.concatenate(list(map(_SCORES, found)), axis=1)
        locations = np.concatenate(list(map(_LOCATIONS, found)), axis=1)
        elements = None if elements is None else np.concatenate([one.elements for one in found], axis=1)
    is_row = locations >= 0
    costs = -scores if larger_is_better else scores.copy()
    costs[~is_row] = _WORST
    is_near = is_row
    if costs.shape[1] > k:
        ordered = costs.copy()
        ordered.partition(k - 1, axis=1)
        is_near = is_row & ~(costs > ordered[:, k - 1 : k])  # Ties stay, since their keys decide.
    key_ids, is_grouped = (readers[0].primary_id,), len(costs) == 1 and not found[-1].are_rescored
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
    open_, last = [], None
    for number, one in enumerate(found):
        if one.frontier is not None:
            if last is None:
                last, is_full = np.empty(len(costs), np.float32), counts == k
                last[:] = _WORST
                last[is_full] = costs[is_near][chosen[counts.cumsum()[is_full] - 1]]
            if True in ((-one.frontier if larger_is_better else one.frontier) <= last).tolist():
                open_.append(number)
    return hits, open_
