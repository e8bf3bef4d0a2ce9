"""Row-level TTL: hides rows whose expiry field lies in the past.

The set of live rows of a sealed segment changes only at the next expiry time, which is cached with the mask. So most
reads do not touch the field, and need no mask at all while no row has expired.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.model.columns import Column, Mask
from elanus.model.ttl import Expiry, unexpired_mask
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment

_NEVER: Final = np.iinfo(np.int64).max
CACHE_BYTES_MAX: Final = 64 * 1024 * 1024


class _LiveMask(NamedTuple):
    """A mask of live rows, valid in [since, until) in microseconds. None means that no row has expired."""

    since: int
    until: int
    mask: Mask | None


class LiveRowCache:
    """Computes masks of unexpired rows and caches those of sealed segments, bounded in bytes.

    Each access to the cache is a single dictionary operation, so threads may share it.
    """

    def __init__(self) -> None:
        self._known: dict[tuple[int, int], _LiveMask] = {}

    def of(self, reader: SegmentReader, expiry: Expiry) -> Mask | None:
        """Return the mask of unexpired rows. None means all."""
        if not isinstance(reader, SealedSegment):
            return _unexpired(reader.column(expiry.field_id), expiry.now_us).mask
        key = (reader.entry.segment_id, expiry.field_id)
        known = self._known.get(key)
        if known is None or not known.since <= expiry.now_us < known.until:
            known = _unexpired(reader.column(expiry.field_id), expiry.now_us)
            self._known.pop(key, None)
            self._known[key] = known
            self._free_space()
        return known.mask

    def forget_segment(self, segment_id: int) -> None:
        """Drop the masks of a released segment."""
        for key in list(self._known):
            if key[0] == segment_id:
                self._known.pop(key, None)

    def _free_space(self) -> None:
        """Evict the oldest masks down to the limit. Entries without a mask take no space."""
        masks = {key: one.mask.nbytes for key, one in list(self._known.items()) if one.mask is not None}
        excess = sum(masks.values()) - CACHE_BYTES_MAX
        for key, size_bytes in masks.items():
            if excess <= 0:
                return
            excess -= size_bytes
            self._known.pop(key, None)


def _unexpired(column: Column, now_us: int) -> _LiveMask:
    times, mask = np.asarray(column.values), unexpired_mask(column, now_us)
    gone, coming = times[~mask], times[mask if column.valid is None else mask & column.valid]
    return _LiveMask(
        since=int(gone.max(initial=-_NEVER)),
        until=int(coming.min(initial=_NEVER)),
        mask=None if len(gone) == 0 else mask,
    )
