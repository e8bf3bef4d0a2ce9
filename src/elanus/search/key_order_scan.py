"""Answers a query with a limit by scanning the primary key index from the query's cursor, and stopping early.

A query iterator asks for each batch with the filter `... and key > cursor`. That filter is new every time, so masking
the whole segment would make each batch cost as much as the segment is large. This scan examines the rows after the
cursor in windows of growing size until it has enough. It gives up when the filter matches so rarely, or is answered by
an index so cheaply, that masking the whole segment costs less. A filter without a cursor may come again, so its mask is
worth caching: the scan only probes the first rows of a large segment for it.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np

from elanus.base.runtime.offload import HIT_US
from elanus.expr import Filter, effort, lowest_key
from elanus.expr.binding.bound_tree import cost
from elanus.expr.column_source import PlannedLookups
from elanus.model.columns import Rows
from elanus.model.reads import ShardRead
from elanus.search.masks import MaskContext, cached_mask, estimate_analysis_us, filter_row_us, matching_among
from elanus.search.merging.reduce import key_ranks
from elanus.search.plan.drivers import Steps
from elanus.segment import access_paths, key_lookup
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.pk_index import Key, KeyBound
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

WINDOW_GROWTH: Final = 2
"""The factor by which the number of rows read at once (a window) grows during a scan in primary key order."""
FIRST_WINDOW_ROWS: Final = 128
"""The usual size, in rows, of the first batch of a scan in primary key order. A smaller batch would cost no less."""
PROBED_ROWS_PER_MATCH: Final = 128
"""A scan in primary key order gives up after it has examined this many rows for each row that the query asks for.

The limit does not apply to a filter with a lower bound on the primary key, such as an iterator's `id > last_id`.
"""
GATHER_COST: Final = 4
"""The cost of testing a row that is gathered by its number, as a multiple of testing it in a whole column."""
REPLANNING_COST: Final = 400_000
"""The extra cost of a scan in primary key order if its filter uses indexes, in units of one numeric comparison.

The index lookups have to be planned again for the scan's first batches of rows.
"""
_CHEAP_LOOKUPS: Final = (key_lookup.INDEX_TYPE, access_paths.INDEX_TYPE)


def scans_in_key_order(read: ShardRead, filter_: Filter) -> bool:
    """Return whether the read wants the first rows by primary key, and has no filter or one with a lower key bound."""
    return _wants_first_keys(read, filter_) and (filter_.root is None or lowest_key(filter_) is not None)


def probes_in_key_order(
    reader: SegmentReader,
    read: ShardRead,
    filter_: Filter,
    cache: DerivedCache,
    rows_min: int,
) -> bool:
    """Return whether a query should try to find its first rows by scanning the segment in primary key order.

    It should if it has a limit and no ORDER BY, the segment is sealed and large, and the filter's result is not cached.
    """
    if not isinstance(reader, SealedSegment) or reader.row_count < rows_min:
        return False
    return _wants_first_keys(read, filter_) and cached_mask(reader, filter_, cache) is None


def _wants_first_keys(read: ShardRead, filter_: Filter) -> bool:
    return read.wants_first_rows and not read.order and filter_.sample is None


def scan_in_key_order(
    reader: SegmentReader,
    filter_: Filter,
    limit: int,
    visibility: Visibility,
    masking: MaskContext,
    key_max: Key | None,
    lookups: PlannedLookups | None,
) -> Steps[Rows | None]:
    """Scan a segment in primary key order until `limit` keys have visible matching rows. Return those rows, ascending.

    More rows may be returned, and rows whose key is above `key_max` may be missing. Returns None if evaluating the
    filter on the whole segment is cheaper; the index lookups planned here are left in `lookups` for that evaluation.
    """
    row_cost = 1 if filter_.root is None else cost(filter_.root)
    lookups = {} if lookups is None else lookups
    cursor = lowest_key(filter_)
    mask_cost = reader.row_count + effort(filter_, reader, lookups=lookups)
    if any(lookup is not None and lookup.index_type not in _CHEAP_LOOKUPS for lookup in lookups.values()):
        mask_cost -= REPLANNING_COST
    budget = mask_cost / (GATHER_COST * row_cost)
    start = None if cursor is None else KeyBound(*cursor)
    count = limit if key_max is None else min(limit, FIRST_WINDOW_ROWS)
    if cursor is None and filter_.root is not None:
        budget = min(budget, PROBED_ROWS_PER_MATCH * max(limit, 16))
        count = max(count, FIRST_WINDOW_ROWS)

    def scan(start: KeyBound | None, count: int) -> tuple[Rows, int, Key | None]:
        rows, last = reader.rows_by_key(start, count)
        rows = matching_among(reader, rows, filter_, visibility, masking)
        if not reader.may_repeat_keys:
            return rows, len(rows), last
        return rows, len(np.unique(key_ranks(reader.key_column.take(rows).values))), last

    matches = list[Rows]()
    missing = limit
    field_ids = tuple(filter_.field_ids)
    while (budget := budget - count) >= 0:
        cost_us = count * (HIT_US + filter_row_us(reader, filter_)) + reader.decode_us(field_ids, 1)
        cost_us += estimate_analysis_us(reader, filter_, count)
        rows, key_count, last = yield cost_us, partial(scan, start, count)
        matches.append(rows)
        missing -= key_count
        if missing <= 0 or last is None or (key_max is not None and last >= key_max):
            return np.sort(np.concatenate(matches))
        start = KeyBound(last, is_inclusive=False)
        count = WINDOW_GROWTH * count
    return None
