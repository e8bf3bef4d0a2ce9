"""Bundles: in-memory copies of many small sealed segments, which a read treats as one segment.

Compaction cannot merge segments of different partitions, and a read pays a fixed cost for each. A bundle holds their
rows back to back in the form of a growing segment, which allows mixed partitions and repeated keys. It copies only
immutable data. Its members still decide which rows are visible, and it remembers their answer until a row is deleted.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np

from elanus.model.columns import Mask, Rows, concatenate
from elanus.model.schema import CollectionSchema
from elanus.segment.deletes import never_deleted
from elanus.segment.growing import GrowingReader, GrowingSegment
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment

_DELETED_COUNT: Final = attrgetter("deleted_count")


class _Visible(NamedTuple):
    """The rows of these members that are left after this many deletes, the last of them at `since`. None means all."""

    members: Sequence[SealedSegment]
    deleted_count: int
    since: int
    mask: Mask | None


class Bundle(GrowingSegment):
    """Some fields, including the primary key, of segments with one schema. `spans` has each member's rows.

    Creating it reads their files, on any thread. Raises CacheMissError or CorruptedError.
    """

    def __init__(self, schema: CollectionSchema, members: Sequence[SealedSegment], field_ids: Set[int]) -> None:
        super().__init__(0, schema)
        counts = [member.row_count for member in members]
        bounds = list(accumulate(counts, initial=0))
        self.spans = dict(zip(members, map(slice, bounds, bounds[1:]), strict=True))
        self.row_count = bounds[-1]
        for field in self.schema.fields:
            if field.field_id in field_ids:
                column = concatenate([member.column(field.field_id) for member in members])
                self._add_column(field, column, 0)
                self.size_bytes += column.nbytes
        self._timestamps.extend(np.concatenate([member.timestamps for member in members]))
        self._deleted_at.extend(never_deleted(self.row_count))
        self._partitions.extend(np.repeat([member.entry.partition_id for member in members], counts))
        self._keys.add(self.column(self.primary_id, self.row_count).values, 0)
        self.timestamp_min = min(member.entry.timestamp_min for member in members)
        self.timestamp_max = max(member.entry.timestamp_max for member in members)
        self.current: _Visible | None = None
        """What the last read saw that included all writes and deletes of its members."""


class BundleReader(GrowingReader):
    """Reads the rows of some of a bundle's members."""

    def __init__(self, bundle: Bundle, members: Sequence[SealedSegment]) -> None:
        super().__init__(bundle, bundle.row_count)
        self.members = members
        self._bundle = bundle

    def may_hide_rows(self, visibility: Visibility) -> bool:
        return True

    def visible(self, visibility: Visibility, rows: Rows | None = None) -> Mask | None:
        bundle = self._bundle
        deleted_count = sum(map(_DELETED_COUNT, self.members))
        current = bundle.current
        if current is None or current.deleted_count != deleted_count or current.members != self.members:
            since = max(bundle.timestamp_max, *(member.deleted.timestamp_max for member in self.members))
            mask = self._ask_members(Visibility(since))
            current = bundle.current = _Visible(self.members, deleted_count, since, mask)
        mask = (
            current.mask
            if visibility.timestamp >= current.since
            else self._ask_members(Visibility(visibility.timestamp))
        )
        if mask is not None and rows is not None:
            mask = mask[rows]
        if visibility.expire_before <= bundle.timestamp_min:
            return mask
        is_fresh = (self.timestamps if rows is None else self.timestamps[rows]) >= np.uint64(visibility.expire_before)
        return is_fresh if mask is None else mask & is_fresh

    def _ask_members(self, visibility: Visibility) -> Mask | None:
        spans = self._bundle.spans
        masks = [member.visible(visibility) for member in self.members]
        if len(masks) == len(spans) and all(mask is None for mask in masks):
            return None
        is_visible = np.zeros(self.row_count, np.bool_)
        for member, mask in zip(self.members, masks, strict=True):
            is_visible[spans[member]] = True if mask is None else mask
        return is_visible
