"""Clustering compaction: range-partitions a shard's rows by the clustering key, so that filters prune more segments.

It is an external sort that needs little data node memory. Each pass orders the segments by their minimum values and
repartitions those that overlap: a small group becomes the same number of segments with adjacent ranges, independently
of other groups. In the next pass, segments with similar ranges are neighbours. So the number of passes is about the
logarithm of the segment count, with the group size as base.

It ends when no two segments overlap, except in a single boundary value. Rows that arrive in key order, such as
timestamps, are rewritten once. Only segments that will not be repartitioned again are indexed immediately; the others
are searched through interim indexes.

Vectors have no natural order, so each clustering creates one: k-means cells, numbered so that nearby cells are adjacent
(`index.clustering.kmeans_order`), and the cell numbers are sorted. A segment not produced under that order may hold
vectors of any cell. So once there are new rows, the next clustering creates a new order and repartitions everything.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from elanus.index.clustering.kmeans_order import CELLS_MAX, cells_of
from elanus.model.schema import FieldSchema
from elanus.model.segment import Cells, Manifest, Region, SegmentEntry
from elanus.nodes.coordinator.jobs.compaction.policy import bytes_allowed, has_new_deletes

GROUP_SEGMENTS_MAX: Final = 8
"""Maximum size of a group that is repartitioned together, in full segments."""
GROUP_SCALARS_MAX: Final = 4
"""Maximum scalar data of a group, in full segments; all of it is held in memory."""
PASSES_MAX: Final = 8
"""Any overlap left after this many passes affects few segments."""


class _Range(NamedTuple):
    """A minimum and a maximum: both booleans, both numbers or both strings."""

    lowest: Any
    highest: Any


class Order(NamedTuple):
    """A sort order for rows: by a field's values, or by the cells of its vectors."""

    field_id: int
    cells: Cells | None = None

    @property
    def order_id(self) -> int:
        """The id of the cell order, or 0 when sorting by value."""
        return 0 if self.cells is None else self.cells.order_id


def order_by(key: FieldSchema, manifest: Manifest, segment_bytes_max: int, order_id: int) -> Order:
    """Return the order for clustering a shard by `key`.

    A vector key gets a new order with id `order_id`, unless the shard is already sorted in the last one.
    """
    if not key.data_type.is_vector:
        return Order(key.field_id)
    regions = [entry.regions.get(key.field_id, Region()) for entry in manifest.segments]
    last = Order(key.field_id, Cells(max((region.order_id for region in regions), default=0), key.dimension, b""))
    if last.order_id and not plan_pass(manifest, last, segment_bytes_max):
        return last
    return Order(key.field_id, cells_of(regions, key.dimension, order_id))


def plan_pass(manifest: Manifest, order: Order, segment_bytes_max: int) -> list[tuple[SegmentEntry, ...]]:
    """Return the groups of segments to repartition in the next pass, each within one partition. Empty when done."""
    plans: list[tuple[SegmentEntry, ...]] = []
    for partition_id in sorted({entry.partition_id for entry in manifest.segments}):
        entries = [entry for entry in manifest.segments if entry.partition_id == partition_id]
        groups: list[_Group] = []
        for entry in sorted(entries, key=lambda one: _destination(one, order)):
            if not groups or not groups[-1].takes(entry):
                groups.append(_Group(entry, order, segment_bytes_max))
        found = [tuple(group.entries) for group in groups]
        plans += [group for group in found if len(group) > 1 or not _is_clustered(group[0], manifest, order)]
    return plans


def overlapping_segments(made: Iterable[SegmentEntry], others: Iterable[SegmentEntry], order: Order) -> set[int]:
    """Return the ids of the segments in `made` that overlap `others`; the next pass repartitions them again."""
    known = [found for entry in others if (found := _range(entry, order)) is not None]
    return {
        entry.segment_id
        for entry in made
        if (own := _range(entry, order)) is not None
        and any(own.lowest < one.highest and one.lowest < own.highest for one in known)
    }


def _is_clustered(entry: SegmentEntry, manifest: Manifest, order: Order) -> bool:
    """Return whether clustering produced the segment and it has no newer deletes. Older releases stored no ranges."""
    is_made = entry.clustered_by == order.field_id and bool(entry.ranges)
    if order.cells is not None:
        is_made = is_made and entry.regions.get(order.field_id, Region()).order_id == order.order_id
    return is_made and not has_new_deletes(entry, manifest)


def _destination(entry: SegmentEntry, order: Order) -> tuple[Any, ...]:
    """Return the sort key: minimum, then maximum. Segments without a range come last."""
    known = _range(entry, order)
    return (True, entry.segment_id) if known is None else (False, known.lowest, known.highest, entry.segment_id)


def _range(entry: SegmentEntry, order: Order) -> _Range | None:
    if order.cells is not None:
        region = entry.regions.get(order.field_id, Region())
        is_known = region.order_id == order.order_id
        return _Range(region.first_cell, region.last_cell) if is_known else _Range(0, CELLS_MAX)
    known = entry.ranges.get(order.field_id)
    return None if known is None or known.lowest is None else _Range(known.lowest, known.highest)


class _Group:
    """Adjacent segments that overlap or would fit into one segment."""

    def __init__(self, first: SegmentEntry, order: Order, segment_bytes_max: int) -> None:
        self.entries = [first]
        self._order = order
        self._segment_bytes_max = segment_bytes_max
        self._size = first.size_bytes
        self._scalars = _scalar_bytes(first)
        self._fitting = bytes_allowed(first, segment_bytes_max)
        known = _range(first, order)
        self._highest: Any = None if known is None else known.highest

    def takes(self, entry: SegmentEntry) -> bool:
        """Add the next segment if it belongs to this group, and return whether it did."""
        size, scalars = self._size + entry.size_bytes, self._scalars + _scalar_bytes(entry)
        free = self._segment_bytes_max
        if size > GROUP_SEGMENTS_MAX * free or scalars > GROUP_SCALARS_MAX * free:
            return False
        fitting = min(self._fitting, bytes_allowed(entry, free))
        known = _range(entry, self._order)
        shares_values = known is not None and self._highest is not None and known.lowest < self._highest
        if size > fitting and not shares_values:
            return False
        self.entries.append(entry)
        self._size, self._scalars, self._fitting = size, scalars, fitting
        if known is not None:
            self._highest = known.highest if self._highest is None else max(self._highest, known.highest)
        return True


def _scalar_bytes(entry: SegmentEntry) -> int:
    return entry.scalar_bytes or entry.scalars.size_bytes
