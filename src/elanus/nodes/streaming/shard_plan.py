"""Which sealed segments a read of a shard needs, and on which nodes they are.

A plan is a function of a view and a read's shape. It is cached in the view, so it survives inserts and deletes. The
arguments apply on each call: the filter prunes segments, and the read timestamp and the TTL hide rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.base.telemetry.metrics import METRICS
from elanus.expr import Filter
from elanus.expr.row_policies import bind_condition, restrict
from elanus.model.read_shape import CACHED_SHAPE_BYTES_MAX, check_plan, shape_of
from elanus.model.reads import ShardRead
from elanus.model.segment import SegmentEntry
from elanus.nodes.streaming.shard import Shard, View
from elanus.segment.reader import Visibility

type Route = tuple[tuple[int, ...], tuple[int, ...]]
"""The ids of some nodes, and of the segments that are on each of exactly these."""

UNPRUNED_SEGMENTS_MAX: Final = 4
"""Looking keys up in this many segments of one node is cheaper than comparing them with the segments' bounds."""


_PLANS: Final = METRICS.counter(
    "elanus_read_plans_total", "Plans of shard searches and queries, by whether they were cached.", ("kind", "outcome")
)
SEARCH_PLANS: Final = {True: _PLANS.of("search", "cached"), False: _PLANS.of("search", "new")}
_QUERY_PLANS: Final = {True: _PLANS.of("query", "cached"), False: _PLANS.of("query", "new")}


class ShardPlan:
    """The `entries` of a view that are among `needed` and in the partitions of `visibility`."""

    def __init__(self, view: View, needed: Sequence[SegmentEntry], visibility: Visibility) -> None:
        self._locations = view.locations
        self._partition_ids = visibility.partition_ids
        self._dropped_ids = visibility.dropped_partitions
        self.pruned_count = len(view.manifest.segments) - len(needed)
        self.entries = [entry for entry in needed if _is_in_partitions(entry, visibility)]
        self.has_regions = len(self.entries) > 1 and any(entry.regions for entry in self.entries)
        """Whether a search's query vectors may rule out further segments (`search.vector_pruning`)."""
        self._routes = self._group_by_nodes(self.entries)
        self._all_written_at = max((entry.timestamp_min for entry in self.entries), default=0)
        self._none_expired_at = min((entry.timestamp_max for entry in self.entries), default=0)

    def route(
        self, read: ShardRead, timestamp: int, candidates: Sequence[SegmentEntry] | None = None
    ) -> tuple[Visibility, Sequence[Route]]:
        """Return what the read sees at `timestamp`, and the segments that may have such a row, grouped by nodes.

        `candidates` are the segments that the filter leaves; None means all.
        """
        visibility = Visibility(timestamp, self._partition_ids, self._dropped_ids, read.expire_before, read.expiry)
        if candidates is None:
            if timestamp >= self._all_written_at and read.expire_before <= self._none_expired_at:
                return visibility, self._routes
            candidates = self.entries
        return visibility, self._group_by_nodes([entry for entry in candidates if is_seen(entry, visibility)])

    def _group_by_nodes(self, entries: Sequence[SegmentEntry]) -> Sequence[Route]:
        routes: dict[tuple[int, ...], list[int]] = {}
        for entry in entries:
            routes.setdefault(self._locations[entry.segment_id], []).append(entry.segment_id)
        return [(node_ids, tuple(segment_ids)) for node_ids, segment_ids in routes.items()]


def prunes(view: View, filter_: Filter) -> bool:
    """Return whether the filter is compared with the segments' statistics."""
    is_few = len(view.manifest.segments) <= UNPRUNED_SEGMENTS_MAX and not view.is_spread
    return filter_.root is not None and (filter_.keys is None or not is_few)


def find_plan(shard: Shard, view: View, read: ShardRead, *, checks: bool) -> tuple[ShardPlan, bool]:
    """Return the read's plan, and whether the view had cached it. With `checks`, compare that with a fresh one."""
    # A shard drops a partition before it gets a new view. The set only grows, so its size identifies it.
    shape = shape_of(read)
    key = (shape, len(shard.dropped_partitions))
    plan: ShardPlan | None = view.plans.peek(key)
    is_cached = plan is not None
    if plan is None:
        plan = _new_plan(shard, view, read)
        if len(shape) <= CACHED_SHAPE_BYTES_MAX:
            view.plans.put(key, plan)
    elif checks:
        check_plan(vars(plan), vars(_new_plan(shard, view, read)))
    counters = _QUERY_PLANS if read.vector is None else SEARCH_PLANS
    counters[is_cached].value += 1
    return plan, is_cached


def _new_plan(shard: Shard, view: View, read: ShardRead) -> ShardPlan:
    return ShardPlan(view, view.manifest.segments, visibility_of(shard, view, read, 0))


def prune_segments(shard: Shard, view: View, read: ShardRead, filter_: Filter) -> Sequence[SegmentEntry] | None:
    """Return the segments that the filter and the row policies do not rule out; None means all.

    Raises UnavailableError if the view lacks a partition that the read requires.
    """
    if read.required_partition_ids != ():
        _require_partitions(shard, view, read.required_partition_ids)
    if read.policy:
        if view.partition_ids is not None and bind_condition(read.policy, shard.schema).is_inverted:
            _require_partitions(shard, view, None)  # A write asks for the rows that its principal may not change.
        filter_ = restrict(filter_, read.policy, shard.schema)
    if filter_.root is None or not prunes(view, filter_):
        return None
    candidates = None
    if filter_.keys is not None:
        # Further conditions on the rows of a few keys are cheaper to evaluate than to prune by.
        candidates = shard.segments_with_keys(view, filter_.keys)
    if candidates is None:
        candidates = view.ranges.needed(filter_)
    return candidates if len(candidates) < len(view.manifest.segments) else None


def _require_partitions(shard: Shard, view: View, partition_ids: tuple[int, ...] | None) -> None:
    """The proxy has checked these partitions too. So either its cache or this view is behind, and it should retry."""
    required = shard.partition_ids if partition_ids is None else set(partition_ids)
    missing = required & shard.dropped_partitions
    if view.partition_ids is not None:
        missing |= required.difference(view.partition_ids)
    if missing:
        raise UnavailableError(f"partition {min(missing)} is being loaded, released or dropped: try again")


def visibility_of(shard: Shard, view: View, read: ShardRead, timestamp: int) -> Visibility:
    """Return the read's visibility at `timestamp`, restricted to the loaded partitions."""
    partition_ids = read.partition_ids
    if view.partition_ids is not None:
        loaded = set(view.partition_ids)
        partition_ids = tuple(loaded if partition_ids is None else loaded.intersection(partition_ids))
    dropped = tuple(sorted(shard.dropped_partitions))
    return Visibility(timestamp, partition_ids, dropped, read.expire_before, read.expiry)


def is_seen(entry: SegmentEntry, visibility: Visibility) -> bool:
    """Return whether any row of the segment may be visible to the read."""
    is_in_time = entry.timestamp_min <= visibility.timestamp and entry.timestamp_max >= visibility.expire_before
    return is_in_time and _is_in_partitions(entry, visibility)


def _is_in_partitions(entry: SegmentEntry, visibility: Visibility) -> bool:
    partition_id, chosen = entry.partition_id, visibility.partition_ids
    return partition_id not in visibility.dropped_partitions and (chosen is None or partition_id in chosen)
