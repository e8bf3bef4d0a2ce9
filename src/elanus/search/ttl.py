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
    """The unexpired rows of a segment, valid for times in [since, until). A `mask` of None means all rows."""

    since: int
    until: int
    mask: Mask | None

    @property
    def nbytes(self) -> int:
        return 0 if self.mask is None else self.mask.nbytes


def find_expiry_times(segment: SealedSegment, visibility: Visibility) -> dict[int, int]:
    """Return {field id: time}, such that a row has expired if its value in that field is older than the time.

    A collection's TTL gives an entry for the row timestamps. An expiry field gives an entry with the current time.
    """
    times = {}
    if visibility.expire_before > segment.entry.timestamp_min:
        times[TIMESTAMP_ID] = visibility.expire_before
    if visibility.expiry is not None:
        times[visibility.expiry.field_id] = visibility.expiry.now_us
    return times


def compute_live_mask(reader: SegmentReader, field_id: int, time: int) -> LiveMask:
    """Return the rows that have not expired at `time`, by an expiry field or the row timestamps. Runs on any thread."""
    if field_id == TIMESTAMP_ID:
        timestamps = reader.timestamps
        mask = timestamps >= np.uint64(time)
        last_expired = timestamps.max(where=~mask, initial=0)
        first_unexpired = timestamps.min(where=mask, initial=TIMESTAMP_MAX)
        return LiveMask(int(last_expired) + 1, int(first_unexpired) + 1, mask)
    column = reader.column(field_id)
    times = np.asarray(column.values)
    mask = unexpired_mask(column, time)
    expired = times[~mask]
    unexpired = times[mask if column.valid is None else mask & column.valid]
    return LiveMask(
        int(expired.max(initial=-_NEVER)), int(unexpired.min(initial=_NEVER)), mask if len(expired) else None
    )
