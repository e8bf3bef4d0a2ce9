"""Decides when a segment is rewritten for its dead rows or dropped fields, however little space that reclaims.

Each segment waits for its own share of the deadline, counted from when its oldest dead row could first be purged. So
one delete that hits every segment spreads their rewrites over days, and a trickle of deletes costs a segment at most
four rewrites per deadline. A requested erasure makes its segments due at once.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from elanus.meta.records import Collection
from elanus.model.erasure import REWRITE_SHARE_MAX, REWRITE_SHARE_MIN
from elanus.model.segment import SegmentEntry
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import expiry_of_rows, ttl_ms
from elanus.nodes.coordinator.jobs.compaction.policy import LiveDefinitions

_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15
"""Fibonacci hashing, which spreads consecutive ids evenly."""


class ErasurePolicy(msgspec.Struct, frozen=True):
    """The erasure rules of one collection. A rewrite would now purge the rows that were dead by `purge_ms`."""

    collection: Collection
    purge_ms: int
    deadline_s: float
    ttl: Mapping[str, str]
    """See `BackgroundTasks.purge_ttl`."""

    def due_in_s(self, entry: SegmentEntry) -> float:
        """Return the least time until the segment must be rewritten; infinite if none of its rows is going to die."""
        if self.is_requested(entry):
            return 0.0
        return (self.dead_ms(entry) - self.purge_ms) / 1000 + _deadline_share(entry.segment_id) * self.deadline_s

    def dead_ms(self, entry: SegmentEntry) -> float:
        """Return when the segment's first row died or is going to, or its first field was dropped; or infinity."""
        deleted_ms = [physical_ms(oldest or newest) + 1 for oldest, newest in self._deletes(entry)]
        # A row may be written with an expiry time that has long passed.
        expired_ms = max(self._expired_ms(entry), physical_ms(entry.timestamp_min))
        return min([expired_ms, *deleted_ms])

    def due_through(self, entry: SegmentEntry) -> int:
        """Return the timestamp from which no read sees the dead rows that have made the segment due; 0 if none have.

        A dropped field and a requested erasure do not count: no lease holds back either.
        """
        due_ms = self.purge_ms - 1000 * _deadline_share(entry.segment_id) * self.deadline_s
        deleted = (oldest or newest for oldest, newest in self._deleted_rows(entry))
        timestamps = [timestamp for timestamp in deleted if physical_ms(timestamp) + 1 <= due_ms]
        expired_ms = self._expired_ms(entry)
        if max(expired_ms, physical_ms(entry.timestamp_min)) <= due_ms:
            timestamps.append(compose(max(0, int(expired_ms))))
        return max(timestamps, default=0)

    def has_expired_rows(self, entry: SegmentEntry, by_ms: int) -> bool:
        """Return whether a row of the segment has expired by this time."""
        return self._expired_ms(entry) <= by_ms

    def is_requested(self, entry: SegmentEntry) -> bool:
        """Return whether the segment may hold something that the last requested erasure covers."""
        point = self.collection.erasure
        if point is None or entry.deletable_after > point.timestamp:
            return False
        if not entry.scalar_field_ids:  # An earlier release wrote it, and recorded too little.
            return True
        if self._expired_ms(entry) <= min(point.time_ms, self.purge_ms):
            return True
        return any(oldest <= point.timestamp for oldest, _ in self._deletes(entry))

    def has_dead_data(self, entry: SegmentEntry) -> bool:
        """Return whether a rewrite would now remove a dropped field, or rows that are expired or marked as deleted."""
        if self.is_requested(entry) or self._dropped_field_ids(entry) or self._expired_ms(entry) <= self.purge_ms:
            return True
        return entry.deleted_count > 0 and physical_ms(entry.deleted_since) <= self.purge_ms

    def _dropped_field_ids(self, entry: SegmentEntry) -> list[int]:
        """Return the dropped fields that the segment's scalar file still holds."""
        schema = self.collection.schema
        if entry.schema_version >= schema.version:
            return []
        field_ids = entry.scalar_field_ids or (*entry.ranges, *entry.field_bytes)
        return list(filter(LiveDefinitions(schema, ()).has_left, field_ids))

    def _deletes(self, entry: SegmentEntry) -> Iterator[tuple[int, int]]:
        """Yield the oldest (0: not recorded) and newest timestamp of each set of deletes and each dropped field."""
        yield from self._deleted_rows(entry)
        for field_id in self._dropped_field_ids(entry):
            yield self.collection.fields_dropped_at.get(field_id, 0), self.collection.history_from

    def _deleted_rows(self, entry: SegmentEntry) -> Iterator[tuple[int, int]]:
        if entry.deleted_count:
            yield entry.deleted_since, entry.deleted_until
        for vector in entry.deletion_vectors:
            yield vector.timestamp_min, vector.timestamp_max

    def _expired_ms(self, entry: SegmentEntry) -> float:
        """Return the time by which the segment's first row has expired, or infinity."""
        if lifetime_ms := ttl_ms(self.ttl):
            return physical_ms(entry.timestamp_min) + lifetime_ms + 1
        expiry = expiry_of_rows(self.ttl, self.collection.schema, 0)
        times_us = None if expiry is None else entry.ranges.get(expiry.field_id)
        if times_us is None or not isinstance(times_us.lowest, int):
            return math.inf
        return -(-times_us.lowest // 1000)


def _deadline_share(segment_id: int) -> float:
    fraction = segment_id * _GOLDEN_RATIO % (1 << 64) / (1 << 64)
    return REWRITE_SHARE_MIN + fraction * (REWRITE_SHARE_MAX - REWRITE_SHARE_MIN)
