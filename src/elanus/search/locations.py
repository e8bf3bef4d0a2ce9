"""Locations of rows, which stand in for their fields until a read has chosen its result (late materialization).

A location is an int64: the position of the segment among the read's readers, then the row number.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import methodcaller
from typing import Final

import numpy as np

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.model.columns import Column, Rows, concatenate, take_across
from elanus.model.reads import ShardRead
from elanus.search.sizing import SMALL_ROWS, check_response_size, taken_bytes
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import is_on_disk

LOCATIONS_ID: Final = -2
"""The pseudo field id under which a partial result stores the locations (segment and row number) of its rows."""
ROW_BITS: Final = 32
"""The number of low bits of a location that hold the row number. The higher bits hold the segment's position."""
ROW_MASK: Final = (1 << ROW_BITS) - 1
VISIT_US: Final = 5.0
"""The fixed cost of taking rows from one segment, in microseconds."""


def encode_locations(position: int, rows: Rows) -> dict[int, Column]:
    """Return the locations of `rows` in the segment at `position`, as the only field of a partial result.

    A location is an int64 that packs the segment's position in the read and the row number.
    """
    return {LOCATIONS_ID: Column(rows.astype(np.int64) | position << ROW_BITS)}


def take_fields(reader: SegmentReader, field_ids: Sequence[int], rows: Rows) -> dict[int, Column]:
    """Return the values of `rows` by field id. Raises one CacheMissError that names the uncached data of all fields."""
    prepared = reader.prepared
    fields = {}
    try:
        for field_id in field_ids:
            if field_id not in fields:
                fields[field_id] = (prepared.get(field_id) or reader.field_reader(field_id)).take(rows)
        return fields
    except CacheMissError:
        pass  # As the context of the next error, its traceback would keep files mapped.
    columns = map_gathering_misses(lambda field_id: reader.field_reader(field_id).take(rows), field_ids)
    return dict(zip(field_ids, columns, strict=True))


class LocatedRows:
    """Reads the field values of rows that are spread over several segments. Any thread may use it.

    Each of `locations` is an int64 that packs an index into `readers` and a row number. The attribute `groups` has a
    (reader, row numbers) pair for each segment involved.
    """

    __slots__ = ("_order", "count", "groups")

    def __init__(self, readers: Sequence[SegmentReader], locations: Rows, *, is_grouped: bool = False) -> None:
        """Pass `is_grouped` if the locations are already sorted by segment, which saves a sort."""
        self.count = len(locations)
        self._order: Rows | None = None
        """Each location's index in the concatenated rows of `groups`; None if the orders are the same."""
        counts = np.bincount(locations >> ROW_BITS, minlength=1)
        if counts.item(-1) == self.count:
            self.groups = [(readers[len(counts) - 1], locations & ROW_MASK)]
            return
        if not is_grouped:
            order = locations.argsort()
            locations = locations[order]
            self._order = order.argsort()
        rows = locations & ROW_MASK
        self.groups = []
        start = 0
        for position in counts.nonzero()[0].tolist():
            stop = start + counts.item(position)
            self.groups.append((readers[position], rows[start:stop]))
            start = stop

    def estimate_us(self, field_ids: tuple[int, ...]) -> float:
        """Estimate the cost of reading these fields of all rows, in microseconds."""
        cost_us = 0.0
        for reader, rows in self.groups:
            cost_us += VISIT_US + reader.fetch_us(field_ids, len(rows))
        return cost_us

    def take(self, field_ids: Sequence[int], read: ShardRead | None = None) -> dict[int, Column]:
        """Read these fields of the rows, and return one column per field id. The rows keep their original order.

        If `read` is given, first raise RequestError if the response to that request would exceed its size limit.
        """
        if read is not None and self.count > SMALL_ROWS:
            self.check_size(read)
        if len(self.groups) == 1:
            reader, rows = self.groups[0]
            return take_fields(reader, field_ids, rows)
        parts = map_gathering_misses(lambda group: take_fields(group[0], field_ids, group[1]), self.groups)
        fields = {}
        for field_id in list(parts[0]):  # Each field's parts are freed before the next is copied.
            columns = list(map(methodcaller("pop", field_id), parts))
            fields[field_id] = concatenate(columns) if self._order is None else take_across(columns, self._order)
        return fields

    def prefetch_and_take(self, field_ids: Sequence[int], read: ShardRead | None = None) -> dict[int, Column]:
        """Return the fields as `take` does, after prefetching the rows that are on disk so that their reads overlap."""
        on_disk = [(reader, rows) for reader, rows in self.groups if is_on_disk(reader)]
        map_gathering_misses(lambda group: group[0].prefetch(field_ids, group[1]), on_disk)
        return self.take(field_ids, read)

    def compute(self, function: Callable[[SegmentReader, Rows], Column]) -> Column:
        """Return a column that is computed for each segment's rows, in the order of the locations."""
        column = concatenate(map_gathering_misses(lambda group: function(*group), self.groups))
        return column if self._order is None else column.take(self._order)

    def check_size(self, read: ShardRead) -> None:
        """Raise RequestError if the output fields of these rows exceed the read's limit."""
        field_ids = read.output_field_ids
        sizes = map_gathering_misses(lambda group: taken_bytes(group[0], field_ids, group[1]), self.groups)
        check_response_size(read, sum(sizes))
