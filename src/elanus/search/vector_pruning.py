"""Segment pruning for searches of collections that are clustered by a vector field.

A search first probes each query's nearest segment. The k-th best hit there, or among the growing rows, is a bound: the
last hit of the full search is no worse. The search then visits the segments whose bounding spheres
(`index.clustering.bounding_spheres`) might hold a hit as good, and skips the others, which provably does not change the
result.

If the clusters overlap, nothing can be pruned and the probe only adds latency. It is then disabled with exponential
backoff, and all segments are searched at once.

Operators can enable approximate pruning: each query visits only its nearest `segment_ratio` * sqrt(n) of n segments,
and goes on to the others only if it found fewer than k hits. Exact searches, which iterators need, use only provable
pruning.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.index.clustering.bounding_spheres import BoundingSpheres
from elanus.index.declaration import FLOAT_METRICS
from elanus.index.planner import EXACT
from elanus.index.vectors import as_float32
from elanus.model.columns import Mask
from elanus.model.reads import Hits, QueryResult, VectorQuery
from elanus.model.segment import SegmentEntry
from elanus.model.types import Metric
from elanus.search.grouping.reduce import merge_searched

type ByNode = Mapping[int, tuple[int, ...]]

PAUSE_MAX: Final = 64
"""The most consecutive searches that skip pruning, and search all segments at once, after pruning saved nothing."""
NUMBER_MAX: Final = 1e12
"""The largest magnitude of a query's components for pruning. With larger ones, products would overflow float32."""
PRODUCTS_MAX: Final = 8 << 20
"""The most multiplications spent on comparing queries with bounding spheres: about two milliseconds.

A larger batch of queries needs nearly all segments anyway.
"""


class _ProbeBackoff:
    """Exponential backoff for two-phase searches (nearest segments first), when the first phase prunes no segment."""

    def __init__(self) -> None:
        self._pause = 0
        self._left = 0

    def begin(self) -> bool:
        """Return whether the next search should try to prune, by searching the nearest segments first."""
        self._left -= 1
        return self._left < 0

    def end(self, *, has_paid: bool) -> None:
        """Record whether searching the nearest segments first has pruned any other segment (`has_paid`)."""
        self._pause = 0 if has_paid else min(2 * self._pause + 1, PAUSE_MAX)
        self._left = self._pause


@dataclass(frozen=True)
class PruningPlan:
    """A search in two phases: first each query's nearest segment, then only the segments that may have better hits.

    `requested` has the ids of all segments to search, by node. `others` has the ids left for the second phase.
    `bounds[i, j]` is the best score that query j can reach in `others[i]`. Segments that are not marked in `near` are
    skipped whatever their bound, unless a query has fewer than k hits.
    """

    requested: ByNode
    others: npt.NDArray[np.int64]
    bounds: npt.NDArray[np.float64]
    near: Mask
    trials: _ProbeBackoff

    @property
    def first(self) -> ByNode:
        """The segments to search in the first phase."""
        others = set(self.others.tolist())
        return self._those(lambda segment_id: segment_id not in others)

    def left(self, parts: Sequence[Hits | QueryResult], vector: VectorQuery) -> ByNode:
        """Return the segments to search in the second phase, given the hits of the first."""
        searched = [part for part in parts if isinstance(part, Hits)]
        hits = searched[0] if len(searched) == 1 else merge_searched(searched, vector)
        larger_is_better = Metric(vector.metric).larger_is_better
        worst = -math.inf if larger_is_better else math.inf
        is_full = hits.counts == vector.k
        last = np.append(hits.scores, 0)[np.cumsum(hits.counts) - 1].astype(np.float64)
        needed = np.where(is_full, last, worst if vector.radius is None else vector.radius)
        may_help = ~(self.bounds < needed if larger_is_better else self.bounds > needed).all(axis=1)
        self.trials.end(has_paid=not may_help.all())
        chosen = set(self.others[may_help & (self.near | ~is_full.all())].tolist())
        return self._those(chosen.__contains__)

    def _those(self, are_chosen: Callable[[int], bool]) -> ByNode:
        by_node = {node_id: tuple(filter(are_chosen, segment_ids)) for node_id, segment_ids in self.requested.items()}
        return {node_id: segment_ids for node_id, segment_ids in by_node.items() if segment_ids}


@dataclass(frozen=True)
class _Field:
    """The segments that have bounding spheres for one vector field, with those spheres (`balls`)."""

    segment_ids: npt.NDArray[np.int64]
    balls: BoundingSpheres
    trials: _ProbeBackoff


class SegmentRegions:
    """The bounding spheres of the vectors in a fixed list of segments, by which a search skips distant segments."""

    def __init__(self, entries: Sequence[SegmentEntry]) -> None:
        self._entries = [entry for entry in entries if entry.regions]
        self._fields: dict[int, _Field | None] = {}

    def plan_phases(self, vector: VectorQuery, requested: ByNode, segment_ratio: float) -> PruningPlan | None:
        """Plan a search that visits the segments nearest to the queries first, so that it can skip distant ones.

        Return None if all `requested` segments should be searched at once. A positive `segment_ratio` makes the
        skipping approximate: of n segments, each query visits only the nearest `segment_ratio * sqrt(n)`.
        """
        if not self._entries or not (vector.is_plain and Metric(vector.metric) in FLOAT_METRICS):
            return None
        if vector.field_id not in self._fields:
            self._fields[vector.field_id] = _field(self._entries, vector.field_id)
        field = self._fields[vector.field_id]
        if field is None or len(vector.queries) * field.balls.centres.size > PRODUCTS_MAX:
            return None
        if vector.params.get(EXACT):
            segment_ratio = 0.0
        if not segment_ratio and not field.trials.begin():
            return None
        queries = as_float32(vector.queries)
        metric = Metric(vector.metric)
        if np.abs(queries).max(initial=0) > NUMBER_MAX:
            return None
        is_requested = np.isin(
            field.segment_ids, [segment_id for segment_ids in requested.values() for segment_id in segment_ids]
        )
        segment_ids = field.segment_ids[is_requested]
        nearest, bounds = (scores[is_requested] for scores in field.balls.scores(queries, metric))
        order = np.argsort(-nearest if metric.larger_is_better else nearest, axis=0, kind="stable")
        is_other = np.ones(len(order), np.bool_)
        is_near = np.zeros(len(order), np.bool_)
        is_other[order[:1]] = False
        is_near[order[: math.ceil(segment_ratio * math.sqrt(len(order))) or len(order)]] = True
        if not is_other.any():
            return None
        return PruningPlan(requested, segment_ids[is_other], bounds[is_other], is_near[is_other], field.trials)


def _field(entries: Sequence[SegmentEntry], field_id: int) -> _Field | None:
    with_spheres = [entry for entry in entries if field_id in entry.regions and entry.regions[field_id].counts]
    if not with_spheres:
        return None
    balls = BoundingSpheres.of([entry.regions[field_id] for entry in with_spheres])
    return _Field(np.array([entry.segment_id for entry in with_spheres]), balls, _ProbeBackoff())
