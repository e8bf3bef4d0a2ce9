"""TTL: hides rows that are older than the collection's TTL, or whose expiry field lies in the past.

The set of live rows of a sealed segment changes only at the next expiry time, which is cached with the mask. So most
reads do not touch the column, and need no mask at all while no row has expired.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.model.columns import Mask
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.ttl import unexpired_mask
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

_NEVER: Final = np.iinfo(np.int64).max


class LiveMask(NamedTuple):
    """A mask of live rows, valid for times in [since, until). None means that no row has expired."""

    since: int
    until: int
    mask: Mask | None

    @property
    def nbytes(self) -> int:
        return 0 if self.mask is None else self.mask.nbytes


def find_expiry_times(segment: SealedSegment, visibility: Visibility) -> dict[int, int]:
    """Return the time that each field is compared with, for the kinds of TTL that may hide a row."""
    times = {}
    if visibility.expire_before > segment.entry.timestamp_min:
        times[TIMESTAMP_ID] = visibility.expire_before
    if visibility.expiry is not None:
        times[visibility.expiry.field_id] = visibility.expiry.now_us
    return times


def compute_live_mask(reader: SegmentReader, field_id: int, time: int) -> LiveMask:
    """Compare an expiry field, or the rows' timestamps, with the time. Runs on any thread."""
    if field_id == TIMESTAMP_ID:
        timestamps = reader.timestamps
        mask = timestamps >= np.uint64(time)
        gone, coming = timestamps.max(where=~mask, initial=0), timestamps.min(where=mask, initial=TIMESTAMP_MAX)
        return LiveMask(int(gone) + 1, int(coming) + 1, mask)
    column = reader.column(field_id)
    times, mask = np.asarray(column.values), unexpired_mask(column, time)
    gone, coming = times[~mask], times[mask if column.valid is None else mask & column.valid]
    return LiveMask(int(gone.max(initial=-_NEVER)), int(coming.min(initial=_NEVER)), mask if len(gone) else None)
