"""Answers `order by ... limit` in a sealed segment by reading its blocks best first, and stopping early.

The min/max statistics of a block or segment bound the first value that it can have in the order. Once `limit` rows are
found, the last one's value is the *cutoff*, and a block whose bound comes after it holds none of the result.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import numpy as np

from elanus.expr import Filter, effort
from elanus.expr.column_source import Scope
from elanus.model.columns import Column, Rows
from elanus.model.reads import OrderKey, ShardRead
from elanus.model.segment import ValueRange
from elanus.search.masks import COMPARISON_US, MaskContext, cached_mask, filter_row_us, matching_among
from elanus.search.merging.order_by import ordered_rows, preselect_rows
from elanus.search.plan.drivers import Steps
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment

SCANNED_SHARE: Final = 8
"""The limit of an ORDER BY scan that stops early: it gives up after reading 1 / SCANNED_SHARE of a segment's blocks."""
_ROW_COST: Final = 20
"""The cost of gathering and ranking one row, as a multiple of the cost of one numeric comparison."""


def first_value(statistics: ValueRange | None, key: OrderKey) -> Any:
    """Return the min or max of `statistics`, whichever comes first under the ORDER BY clause `key`.

    No row that the statistics cover sorts before this value. Returns None if there is no such bound.
    """
    if statistics is None or key.path or (statistics.has_null and key.nulls_first):
        return None
    if key.descending:  # The highest string is truncated, so it is no upper bound.
        return None if isinstance(statistics.highest, str) else statistics.highest
    return statistics.lowest


def comes_after(value: Any, cutoff: Any, key: OrderKey) -> bool:
    """Return whether `value` comes strictly after `cutoff` in the key's order; False if either is None (unknown)."""
    return value is not None and cutoff is not None and bool(value < cutoff if key.descending else value > cutoff)


def last_value(column: Column, key: OrderKey) -> Any:
    """Return the last value of a column that is sorted by `key`; None if it is null or the key is a JSON path."""
    if key.path or (column.valid is not None and not column.valid[-1]):
        return None
    return column.values[-1].item() if isinstance(column.values, np.ndarray) else column.values[-1].as_py()


def scans_in_field_order(segment: SealedSegment, read: ShardRead, filter_: Filter, cache: DerivedCache) -> bool:
    """Return whether an ORDER BY query with a limit should read the segment's blocks best first and stop early.

    That pays if the segment has many blocks and no repeated keys, and the filter matches many rows or is costly.
    """
    if not read.order or not read.wants_first_rows or filter_.sample is not None:
        return False
    if len(segment.block_bounds) <= SCANNED_SHARE or segment.may_repeat_keys:
        return False
    if filter_.root is None:
        return True
    cached = cached_mask(segment, filter_, cache)
    return (effort(filter_, segment) if cached is None else _ROW_COST * cached.count) >= segment.row_count


def scan_in_field_order(
    segment: SealedSegment,
    filter_: Filter,
    read: ShardRead,
    visibility: Visibility,
    masking: MaskContext,
    last: Any,
) -> Steps[Rows | None]:
    """Find a segment's first `read.limit` rows for an ORDER BY query, reading only its most promising blocks.

    The blocks are chosen by their min/max values. Return the numbers of the visible matching rows, ascending, or None
    if too many blocks would have to be read. If `last` is given, rows whose first sort key sorts after it may be
    omitted.
    """
    leading = read.order[0]
    bounds = segment.block_bounds
    firsts = [first_value(statistics, leading) for statistics in segment.block_ranges(leading.field_id)]
    if None in firsts:
        return None
    blocks = sorted(range(len(firsts)), key=firsts.__getitem__, reverse=leading.descending)

    def scan(best: Rows, window: list[int]) -> tuple[Rows, Any]:
        rows = np.concatenate([np.arange(bounds[block], bounds[block + 1]) for block in sorted(window)])
        rows = matching_among(segment, rows, filter_, visibility, masking)
        rows = np.concatenate([best, rows[preselect_rows(Scope(segment, rows), read.order, read.limit)]])
        columns = [segment.column(key.field_id).take(rows) for key in read.order]
        first = ordered_rows(columns, read.order, rows, read.limit)
        return rows[first], last_value(columns[0].take(first[-1:]), leading) if len(first) == read.limit else None

    row_us = COMPARISON_US * _ROW_COST + filter_row_us(segment, filter_)
    field_ids = tuple({key.field_id for key in read.order} | filter_.field_ids)
    best = np.empty(0, np.int64)
    start = 0
    stop = 1
    while stop * SCANNED_SHARE <= len(blocks):
        row_count = (stop - start) * segment.row_count // len(blocks)
        cost_us = row_us * row_count + segment.decode_us(field_ids, stop - start)
        best, cutoff = yield cost_us, partial(scan, best, blocks[start:stop])
        if any(comes_after(firsts[blocks[stop]], bound, leading) for bound in (cutoff, last)):
            return np.asarray(np.sort(best))
        start, stop = stop, 2 * stop
    return None
