"""What the plans of searches and queries share: a filter and a visibility, and the results of the segments so far."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter
from elanus.expr.column_source import PlannedLookups
from elanus.index.contract import RowMask
from elanus.model.columns import Column, Rows
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.schema import CollectionSchema
from elanus.search.masks import MaskContext, cache_mask, row_mask, uncached_mask
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.drivers import ReadPlan, Steps
from elanus.search.plan.text_scans import count_scan_steps, scan_in_steps
from elanus.search.profiling import note_mask
from elanus.search.sizing import CHUNK_BYTES, check_response_size
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

P = TypeVar("P", Hits, QueryResult)

SEGMENT_US: Final = 10.0
"""Fixed cost of one step, so that many tiny segments exhaust the event loop's budget too."""
_KEY_BYTES: Final = 64
"""Estimated size of a row's key, timestamp and offsets."""


class FilteredPlan(ReadPlan[P], kw_only=True):
    """A read of the rows that are visible and match `filter`, which is bound against the segments' `schema`."""

    read: ShardRead
    schema: CollectionSchema
    filter: Filter
    visibility: Visibility
    masking: MaskContext
    _free_bytes: int = CHUNK_BYTES

    def combine(self, parts: Sequence[P]) -> P:
        """Merge some segments' results into one that can be merged with the others'. Runs on any thread."""
        raise NotImplementedError

    def take_parts(self) -> list[P]:
        """Remove and return the results so far, in the order of their segments."""
        parts, self.parts = self.parts, {}
        return [parts[position] for position in sorted(parts)]

    def bound_memory(self, position: int) -> Steps[None]:
        """Account for a large result, and merge all so far if they have grown large.

        Raises RequestError if the merged result is too large.
        """
        self._free_bytes -= self.parts[position].nbytes
        if self._free_bytes < 0 and len(self.parts) > 1:
            parts = self.take_parts()
            merged: P = yield merging_us(parts), partial(self.combine, parts)
            check_response_size(self.read, sum(column.nbytes for column in merged.fields.values()))
            self.parts[position] = merged
            self._free_bytes = max(CHUNK_BYTES, merged.nbytes)

    def filter_rows(self, reader: SegmentReader, lookups: PlannedLookups | None = None) -> Steps[RowMask | None]:
        """Return the rows that are visible and match, evaluating the filter where it is not cached. None means all."""
        filter_, cache = self.filter, self.masking.cache
        with stage("filter") as span:
            if filter_.root is not None and (uncached := uncached_mask(reader, filter_, cache, lookups)) is not None:
                cost_us = SEGMENT_US + uncached.cost_us(filter_)
                if (step_count := count_scan_steps(uncached, filter_, cost_us)) > 1:
                    cache_mask(uncached, (yield from scan_in_steps(uncached, filter_, step_count)), cache)
                else:
                    cache_mask(uncached, (yield cost_us, partial(uncached.compute, filter_)), cache)
            if isinstance(reader, SealedSegment) and (cost_us := cache.living.pending_us(reader, self.visibility)):
                yield cost_us, partial(cache.living.prepare, reader, self.visibility)
            mask = row_mask(reader, filter_, self.visibility, self.masking)
            self.account_caches(reader)
            if span is not None:
                note_mask(span, filter_, reader.row_count, reader.row_count if mask is None else mask.count)
        return mask

    def account_caches(self, reader: SegmentReader) -> None:
        """Charge what the filter has cached in a growing segment to the memory budget."""
        if self.filter.root is not None and isinstance(reader, GrowingReader):
            self.masking.cache.growing.note(reader.segment)

    def hold_columns(self, reader: GrowingReader, filters: Sequence[Filter] = ()) -> None:
        """Materialize the columns that steps may read on a thread, since rows may be appended meanwhile."""
        field_ids = self.read.field_ids | self.filter.field_ids
        for filter_ in filters:
            field_ids |= filter_.field_ids
        field_ids.add(reader.segment.primary_id)
        field_ids.discard(0)
        reader.held(field_ids)


def row_bytes(reader: SegmentReader, field_ids: Sequence[int]) -> float:
    """Estimate the size of these fields of one row, plus its key and timestamp."""
    return _KEY_BYTES + sum(map(reader.value_bytes, field_ids))


def without_nulls(reader: SegmentReader, field_id: int, mask: RowMask | None) -> RowMask | None:
    """Return the rows in `mask` (None: all) that have a value in the field."""
    valid = reader.column(field_id).valid
    return mask if valid is None else RowMask.of(valid) if mask is None else mask.intersect(valid)


def take_keys(reader: SegmentReader, rows: Rows) -> Column:
    """Return the primary keys of these rows."""
    return reader.key_column.take(rows)


def take_fields(reader: SegmentReader, field_ids: Sequence[int], rows: Rows) -> dict[int, Column]:
    """Return these fields of these rows."""
    try:
        return {field_id: reader.column(field_id).take(rows) for field_id in field_ids}
    except CacheMissError:
        name_missing_rows(reader, field_ids, rows)
        raise


def name_missing_rows(
    reader: SegmentReader, field_ids: Sequence[int], rows: Rows, *, with_timestamps: bool = False
) -> None:
    """After a miss, raise one CacheMissError for all that is absent of these rows' fields and keys."""

    def take_field(field_id: int) -> Column:
        return reader.column(field_id).take(rows)

    takes: list[Callable[[], object]] = [partial(take_field, field_id) for field_id in field_ids]
    takes.append(partial(take_keys, reader, rows))
    if with_timestamps:
        takes.append(partial(reader.timestamps_at, rows))
    map_gathering_misses(lambda take: take(), takes)
