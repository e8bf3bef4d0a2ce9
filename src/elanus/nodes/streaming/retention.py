"""Refuses a pinned read that could return a row whose retention period is over, even if no rewrite has purged it yet.

An old timestamp alone is no reason: that of an idle shard's last write is old too, and an export of rows that nobody
deletes may take hours. So the manifest records when the shard had deletes, as a bounded number of periods. Where two
are joined, a read inside the gap is refused early by at most its length: 1/62 of the retention period.

For a read with a lease, the proxy starts that period at the read's own timestamp (`nodes.proxy.reads.pinned`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

import numpy as np

from elanus.model.history import unretained_timestamp
from elanus.model.reads import ShardRead
from elanus.model.timestamp import compose, physical_ms
from elanus.model.ttl import Expiry, unexpired_mask
from elanus.nodes.streaming.shard import Shard, View
from elanus.segment.deletes import Deletes

DELETE_PERIODS_MAX: Final = 64
Periods = tuple[tuple[int, int], ...]


def add_delete_periods(periods: Periods, records: Sequence[Deletes], purge_before: int) -> Periods:
    """Return periods that also cover these later records. All that begin by `purge_before` become one."""
    timestamps = [_timestamp_of(record) for record in records if len(record)]
    if not timestamps:
        return periods
    firsts = np.array([*(first for first, _ in periods), *timestamps], np.int64)
    lasts = np.array([*(last for _, last in periods), *timestamps], np.int64)
    retained = np.flatnonzero(firsts[1:] > purge_before)  # Gap n follows period n.
    lengths = firsts[retained + 1] - lasts[retained]
    gaps = np.sort(retained[np.argsort(-lengths, kind="stable")[: DELETE_PERIODS_MAX - 1]])
    return tuple(zip(firsts[np.r_[0, gaps + 1]].tolist(), lasts[np.r_[gaps, -1]].tolist(), strict=True))


def check_retention(shard: Shard, view: View, read: ShardRead) -> None:
    """Raise ReadTimeoutError if the read may see a row that was deleted or had expired by `read.retained_from`."""
    if _has_deletes(shard, view, read.at_timestamp, read.retained_from) or _has_expired_rows(view, read):
        raise unretained_timestamp(read.at_timestamp)


def _timestamp_of(record: Deletes) -> int:
    return int(record.timestamps[0])


def _has_deletes(shard: Shard, view: View, after: int, through: int) -> bool:
    """Return whether the shard may have a delete with `after` < timestamp <= `through`."""
    manifest = view.manifest
    if after >= min(through, shard.last_timestamp):
        return False
    if any(first <= through and last > after for first, last in manifest.delete_periods):
        return True
    # Earlier releases recorded no periods.
    newest = [entry.deleted_until for entry in manifest.segments]
    newest += (vector.timestamp_max for vector in manifest.deletion_vectors)
    if any(after < timestamp <= through for timestamp in newest):
        return True
    records = list(filter(len, shard.deletes.parts_between(manifest.flushed_through, shard.last_position)))
    return bisect_right(records, after, key=_timestamp_of) < bisect_right(records, through, key=_timestamp_of)


def _has_expired_rows(view: View, read: ShardRead) -> bool:
    """Return whether a row may have expired between the read's time and the start of the retention period."""
    overdue_ms = physical_ms(read.retained_from) - read.living_at_us // 1000
    if not read.living_at_us or overdue_ms <= 0:
        return False
    if read.expiry is not None:
        return _has_expiry_times(view, read.expiry, read.expiry.now_us + 1000 * overdue_ms)
    spans = [(entry.timestamp_min, entry.timestamp_max) for entry in view.manifest.segments]
    spans += ((segment.timestamp_min, read.at_timestamp) for segment in view.growing if segment.row_count)
    expired_before = read.expire_before + compose(overdue_ms)
    return any(oldest < expired_before and newest >= read.expire_before for oldest, newest in spans)


def _has_expiry_times(view: View, expiry: Expiry, through_us: int) -> bool:
    for entry in view.manifest.segments:
        times_us = entry.ranges.get(expiry.field_id)
        if times_us is None or not isinstance(times_us.lowest, int) or not isinstance(times_us.highest, int):
            continue
        if times_us.lowest <= through_us and times_us.highest > expiry.now_us:
            return True
    columns = (segment.column(expiry.field_id, segment.row_count) for segment in view.growing if segment.row_count)
    return any(
        (unexpired_mask(column, expiry.now_us) & ~unexpired_mask(column, through_us)).any() for column in columns
    )
