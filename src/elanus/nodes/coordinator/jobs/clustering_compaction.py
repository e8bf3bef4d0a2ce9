"""Dealing out the rows of a shard by the values of its clustering key, so that a filter on it opens few segments.

It is a sort of which data nodes hold little at a time. In each pass, segments are put in the order of their least
values, and those that share some are dealt out anew: a few together become as many segments of neighbouring values,
by themselves and beside the others. The next pass meets those of the same values side by side. So the number of passes
is about the logarithm of the number of segments, to the base of how many are dealt out together.

It ends when no two segments share values, but for one value that ends the one and begins the other. Rows that come in
the order of their key, as times do, are rewritten once. Only what will not be dealt out again gets its indexes at once;
searches go through interim indexes until then.

Vectors have no order, so one is made for each clustering: cells, neighbours beside one another (`index.cells`), whose
numbers are what is sorted. A segment that no clustering of that order has made may hold vectors in any cell. So once
there are new rows, the next clustering makes a new order and deals out all.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from elanus.index.clustering.kmeans_order import CELLS_MAX, cells_of
from elanus.model.schema import FieldSchema
from elanus.model.segment import Cells, Manifest, Region, SegmentEntry
from elanus.nodes.coordinator.jobs.compaction_policy import bytes_allowed, unfolded

GROUP_SEGMENTS_MAX: Final = 8
"""Full segments, or as much in smaller ones, that are dealt out together."""
GROUP_SCALARS_MAX: Final = 4
"""Scalars of as many full segments, which are all in memory then."""
PASSES_MAX: Final = 8
"""What is left to do then concerns few."""


class _Range(NamedTuple):
    """The least and the greatest value: all bool, all numbers or all strings."""

    lowest: Any
    highest: Any


class Order(NamedTuple):
    """In which rows are put: that of a field's values, or of the cells that its vectors lie in."""

    field_id: int
    cells: Cells | None = None

    @property
    def order_id(self) -> int:
        """Of the cells; 0 of values."""
        return 0 if self.cells is None else self.cells.order_id


def order_by(key: FieldSchema, manifest: Manifest, segment_bytes_max: int, order_id: int) -> Order:
    """The order into which a clustering by this key puts a shard: of vectors a new one, under this id, unless all are
    in that of the last clustering."""
    if not key.data_type.is_vector:
        return Order(key.field_id)
    regions = [entry.regions.get(key.field_id, Region()) for entry in manifest.segments]
    last = Order(key.field_id, Cells(max((region.order_id for region in regions), default=0), key.dimension, b""))
    if last.order_id and not plan_pass(manifest, last, segment_bytes_max):
        return last
    return Order(key.field_id, cells_of(regions, key.dimension, order_id))


def plan_pass(manifest: Manifest, order: Order, segment_bytes_max: int) -> list[tuple[SegmentEntry, ...]]:
    """Groups of segments, each of one partition, to be dealt out anew in this order; none at the end."""
    plans: list[tuple[SegmentEntry, ...]] = []
    for partition_id in sorted({entry.partition_id for entry in manifest.segments}):
        entries = [entry for entry in manifest.segments if entry.partition_id == partition_id]
        groups: list[_Group] = []
        for entry in sorted(entries, key=lambda one: _place(one, order)):
            if not groups or not groups[-1].takes(entry):
                groups.append(_Group(entry, order, segment_bytes_max))
        found = [tuple(group.entries) for group in groups]
        plans += [group for group in found if len(group) > 1 or not _is_dealt_out(group[0], manifest, order)]
    return plans


def sharing(made: Iterable[SegmentEntry], others: Iterable[SegmentEntry], order: Order) -> set[int]:
    """Which of the segments that a pass has made share values with others: the next pass will deal these out again."""
    known = [found for entry in others if (found := _range(entry, order)) is not None]
    return {
        entry.segment_id
        for entry in made
        if (own := _range(entry, order)) is not None
        and any(own.lowest < one.highest and one.lowest < own.highest for one in known)
    }


def _is_dealt_out(entry: SegmentEntry, manifest: Manifest, order: Order) -> bool:
    """Whether a pass has made the segment, and no delete concerns it since. Older releases wrote down no ranges."""
    is_made = entry.clustered_by == order.field_id and bool(entry.ranges)
    if order.cells is not None:
        is_made = is_made and entry.regions.get(order.field_id, Region()).order_id == order.order_id
    return is_made and not unfolded(entry, manifest)


def _place(entry: SegmentEntry, order: Order) -> tuple[Any, ...]:
    """By the least value, then the greatest; those without any come last."""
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
    """Neighbours that share values, or would fit into one segment."""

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
        """Whether the next neighbour belongs to it; it is then one of it."""
        size, scalars = self._size + entry.size_bytes, self._scalars + _scalar_bytes(entry)
        room = self._segment_bytes_max
        if size > GROUP_SEGMENTS_MAX * room or scalars > GROUP_SCALARS_MAX * room:
            return False
        fitting = min(self._fitting, bytes_allowed(entry, room))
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
