"""The plan of a query with a limit over many segments, which reads only those that can be in the result.

Segments are read best first, by their min/max statistics of the first sort key. They return only their rows' sort keys
and locations. A running merge yields the cutoff that rules out the remaining segments. The output fields are fetched
last, for the rows of the result alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import Any

import msgspec

from elanus.base.runtime.offload import LoopBudget
from elanus.expr import Filter
from elanus.model.columns import Rows
from elanus.model.reads import OrderKey, QueryResult, ShardRead
from elanus.search.field_order_scan import comes_after, first_value, last_value
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.drivers import Steps
from elanus.search.plan.late_fetch import SEGMENTS_MIN, encode_locations, fetch_located
from elanus.search.plan.queries import SegmentQueryPlan, first_rows, result_cost_us, rows_result
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment


def fetches_late(readers: Sequence[SegmentReader], read: ShardRead, filter_: Filter) -> bool:
    """Return whether `FirstRowsPlan` applies."""
    return len(readers) >= SEGMENTS_MIN and read.wants_first_rows and filter_.keys is None


class FirstRowsPlan(SegmentQueryPlan):
    """Finds the first `read.limit` rows in key order or in `read.order`."""

    _leading: OrderKey = OrderKey(0)
    _firsts: Sequence[Any] = ()
    """For each reader, a value that none of its rows precedes; None if unknown."""
    _cutoff: Any = None
    _unmerged_count: int = 0

    def __post_init__(self) -> None:
        key = self._leading = self.read.order[0] if self.read.order else OrderKey(self.schema.primary.field_id)
        pairs = [
            (first_value(one.entry.ranges.get(key.field_id), key) if isinstance(one, SealedSegment) else None, one)
            for one in self.readers
        ]
        known = sorted((pair for pair in pairs if pair[0] is not None), key=itemgetter(0), reverse=key.descending)
        self._firsts, self.readers = zip(*(pair for pair in pairs if pair[0] is None), *known, strict=True)

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None] | None:
        is_ruled_out = comes_after(self._firsts[position], self._cutoff, self._leading)
        return None if is_ruled_out else self._locate(position)

    def _locate(self, position: int) -> Steps[None]:
        reader, read = self.readers[position], self.read
        rows = yield from self.find_rows(reader, self._cutoff)
        if not len(rows):
            return
        field_ids = tuple(key.field_id for key in read.order)
        cost_us = result_cost_us(reader, len(rows), msgspec.structs.replace(read, output_field_ids=field_ids))
        found = self.parts[position] = yield cost_us, partial(self._take_sort_keys, position, rows, field_ids)
        self._unmerged_count += found.row_count
        if self._unmerged_count >= read.limit:
            parts, self._unmerged_count = self.take_parts(), 0
            merged: QueryResult = found if len(parts) == 1 else (yield merging_us(parts), partial(self.combine, parts))
            self.parts[position] = merged
            if merged.row_count == read.limit and merged.keys is not None:
                self._cutoff = last_value(merged.fields[field_ids[0]] if field_ids else merged.keys, self._leading)

    def merge(self) -> Steps[None]:
        yield from super().merge() or ()
        (found,) = self.parts.values()
        if found.row_count:
            yield from fetch_located(self.readers, self.read, found.fields)

    # --- steps, which run on any thread -----------------------------------------------------------------------------
    def _take_sort_keys(self, position: int, rows: Rows, field_ids: Sequence[int]) -> QueryResult:
        reader = self.readers[position]
        rows = first_rows(reader, rows, self.read)
        found = rows_result(reader, rows, field_ids, self.filter, self.visibility.timestamp)
        found.fields.update(encode_locations(position, rows))
        return found
