"""Which sealed segments a read of a shard needs, and on which nodes they are.

A plan is a function of a view, the segments that the filter does not rule out, and the partitions. It is cached in the
view, so it ends with it. What depends on the time (the read timestamp, the TTL and the choice of a replica) is decided
on each call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from elanus.expr import Filter
from elanus.expr.row_policies import bind_condition, restrict
from elanus.model.errors import PartitionNotLoadedError
from elanus.model.reads import ShardRead
from elanus.model.segment import SegmentEntry
from elanus.nodes.streaming.shard import Shard, View
from elanus.segment.reader import Visibility

Route: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]
"""The ids of some nodes, and of the segments that are on each of exactly these."""

UNPRUNED_SEGMENTS_MAX: Final = 4
"""Looking keys up in this many segments of one node is cheaper than comparing them with the segments' bounds."""


class ShardPlan:
    """The `entries` of a view that a read of some partitions needs. `pruned_count` were ruled out by its filter."""

    def __init__(self, view: View, needed: Sequence[SegmentEntry], visibility: Visibility) -> None:
        self._needed = needed  # The cache's key is its id.
        self._locations = view.locations
        self._visibility = visibility
        self.pruned_count = len(view.manifest.segments) - len(needed)
        self.entries = [entry for entry in needed if _is_in_partitions(entry, visibility)]
        self.has_regions = len(self.entries) > 1 and any(entry.regions for entry in self.entries)
        """Whether a search's query vectors may rule out further segments (`search.vector_pruning`)."""
        self.awaited_turns = 0
        """How many of the next reads should not be tried inline."""
        self._routes = self._route(self.entries)
        self._all_written_at = max((entry.timestamp_min for entry in self.entries), default=0)
        self._none_expired_at = min((entry.timestamp_max for entry in self.entries), default=0)

    def bind(self, read: ShardRead, timestamp: int) -> tuple[Visibility, Sequence[Route]]:
        """Return what the read sees at `timestamp`, and the segments that may have such a row, grouped by nodes."""
        seen, before, expiry = self._visibility, read.expire_before, read.expiry
        if timestamp != seen.timestamp or before != seen.expire_before or expiry is not seen.expiry:
            seen = self._visibility = Visibility(timestamp, seen.partition_ids, seen.dropped_partitions, before, expiry)
        if timestamp >= self._all_written_at and before <= self._none_expired_at:
            return seen, self._routes
        return seen, self._route([entry for entry in self.entries if is_seen(entry, seen)])

    def _route(self, entries: Sequence[SegmentEntry]) -> Sequence[Route]:
        routes: dict[tuple[int, ...], list[int]] = {}
        for entry in entries:
            routes.setdefault(self._locations[entry.segment_id], []).append(entry.segment_id)
        return [(node_ids, tuple(segment_ids)) for node_ids, segment_ids in routes.items()]


def prunes(view: View, filter_: Filter) -> bool:
    """Return whether the filter is compared with the segments' statistics, so that the plan depends on it."""
    is_few = len(view.manifest.segments) <= UNPRUNED_SEGMENTS_MAX and not view.is_spread
    return filter_.root is not None and (filter_.keys is None or not is_few)


def plan_shard(shard: Shard, view: View, read: ShardRead, filter_: Filter) -> ShardPlan:
    """Return the plan of a read, from the view's cache if possible."""
    if read.policy:
        filter_ = _with_policy(shard, view, read, filter_)
    needed: Sequence[SegmentEntry] = view.manifest.segments
    if prunes(view, filter_):
        by_key = None if filter_.keys is None else shard.segments_with_keys(view, filter_.keys)
        # Further conditions on the rows of a few keys are cheaper to evaluate than to prune by.
        needed = view.ranges.needed(filter_) if by_key is None else by_key
    # Partitions are only ever added to the dropped ones, so their number identifies them.
    key = id(needed), read.partition_ids, len(shard.dropped_partitions)
    plan: ShardPlan | None = view.plans.peek(key)
    if plan is None:
        plan = ShardPlan(view, needed, visibility_of(shard, view, read, 0))
        view.plans.put(key, plan)
    return plan


def _with_policy(shard: Shard, view: View, read: ShardRead, filter_: Filter) -> Filter:
    """Return the filter that prunes a restricted read.

    A write asks for the rows that its principal may not change, and must not miss those of a released partition.
    """
    loaded = view.partition_ids
    if loaded is not None and bind_condition(read.policy, shard.schema).is_inverted:
        for partition_id in shard.partition_ids.difference(loaded):
            raise PartitionNotLoadedError(
                partition_id, prefix="a write under row policies needs every partition loaded"
            )
    return restrict(filter_, read.policy, shard.schema)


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
