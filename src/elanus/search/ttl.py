"""TTL: hides rows that are older than the collection's TTL, or whose expiry field lies in the past.

The set of live rows of a sealed segment changes only at the next expiry time, which is cached with the mask. So most
reads do not touch the column, and need no mask at all while no row has expired.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.lru import LruCache
from elanus.model.columns import Column, Mask
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.ttl import Expiry, unexpired_mask
from elanus.segment.deletes import Timestamps
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

_NEVER: Final = np.iinfo(np.int64).max
_ROW_US: Final = 0.005
CACHE_BYTES_MAX: Final = 64 * 1024 * 1024
CACHE_ENTRIES_MAX: Final = 65536


class LiveMask(NamedTuple):
    """A mask of live rows, valid for times in [since, until). None means that no row has expired."""

    since: int
    until: int
    mask: Mask | None


class LiveRowCache:
    """Computes masks of unexpired rows and caches those of sealed segments. Threads may share it."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self.masks = LruCache[tuple[int, int], LiveMask](CACHE_ENTRIES_MAX, bytes_max=bytes_max)
        """By segment id and field id."""

    def of(self, reader: SegmentReader, expiry: Expiry) -> Mask | None:
        """Return the mask of the rows whose expiry field has not passed. None means all."""
        if isinstance(reader, SealedSegment):
            return self._cached(reader, expiry.field_id, expiry.now_us).mask
        return _unexpired(reader.column(expiry.field_id), expiry.now_us).mask

    def of_sealed(self, segment: SealedSegment, visibility: Visibility) -> dict[tuple[int, int], Mask]:
        """Return the masks of both kinds of TTL that hide a row, each under a key that changes when the mask does."""
        times = _times(segment, visibility)
        found = {field_id: self._cached(segment, field_id, time) for field_id, time in times.items()}
        return {(field_id, one.since): one.mask for field_id, one in found.items() if one.mask is not None}

    def pending_us(self, reader: SegmentReader, visibility: Visibility) -> float:
        """Estimate what `prepare` would cost; 0 if a mask of all visible rows needs nothing that is not cached."""
        if not isinstance(reader, SealedSegment):
            return 0.0
        is_earlier = visibility.timestamp < reader.entry.timestamp_max
        cost_us = reader.decode_us((TIMESTAMP_ID,), reader.row_count) if is_earlier else 0.0
        if visibility.expire_before or visibility.expiry is not None:
            for field_id, time in _times(reader, visibility).items():
                known = self.masks.get((reader.entry.segment_id, field_id))
                if known is None or not known.since <= time < known.until:
                    cost_us += _ROW_US * reader.row_count + reader.decode_us((field_id,), reader.row_count)
        return cost_us

    def prepare(self, segment: SealedSegment, visibility: Visibility) -> None:
        """Cache the TTL masks and timestamps that the read needs. Runs on any thread."""
        self.of_sealed(segment, visibility)
        if visibility.timestamp < segment.entry.timestamp_max:
            _ = segment.timestamps

    def _cached(self, segment: SealedSegment, field_id: int, time: int) -> LiveMask:
        key = (segment.entry.segment_id, field_id)
        known = self.masks.get(key)
        if known is None or not known.since <= time < known.until:
            if field_id == TIMESTAMP_ID:
                known = _written_from(segment.timestamps, time)
            else:
                known = _unexpired(segment.column(field_id), time)
            self.masks.put(key, known, 0 if known.mask is None else known.mask.nbytes)
        return known

    def forget_segment(self, segment_id: int) -> None:
        """Drop the masks of a released segment."""
        for key, _ in self.masks.items():  # noqa: PERF102 (not a dictionary)
            if key[0] == segment_id:
                self.masks.pop(key)


def _times(segment: SealedSegment, visibility: Visibility) -> dict[int, int]:
    """Return the time that each field is compared with, for the kinds of TTL that may hide a row."""
    times = {}
    if visibility.expire_before > segment.entry.timestamp_min:
        times[TIMESTAMP_ID] = visibility.expire_before
    if visibility.expiry is not None:
        times[visibility.expiry.field_id] = visibility.expiry.now_us
    return times


def _written_from(timestamps: Timestamps, expire_before: int) -> LiveMask:
    mask = timestamps >= np.uint64(expire_before)
    gone, coming = timestamps.max(where=~mask, initial=0), timestamps.min(where=mask, initial=TIMESTAMP_MAX)
    return LiveMask(int(gone) + 1, int(coming) + 1, mask)


def _unexpired(column: Column, now_us: int) -> LiveMask:
    times, mask = np.asarray(column.values), unexpired_mask(column, now_us)
    gone, coming = times[~mask], times[mask if column.valid is None else mask & column.valid]
    return LiveMask(
        since=int(gone.max(initial=-_NEVER)),
        until=int(coming.min(initial=_NEVER)),
        mask=None if len(gone) == 0 else mask,
    )
