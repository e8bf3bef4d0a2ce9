"""The plans of reads without a vector: a query's matching rows, their count or aggregates, and BM25 statistics."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from elanus.base.cache_miss import CacheMissError
from elanus.base.runtime.offload import BYTE_US, HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter, element_positions, evaluate
from elanus.expr.column_source import PlannedLookups
from elanus.model.columns import Column, Rows, Values
from elanus.model.reads import ELEMENT_POSITIONS_ID, PARTITION_IDS_ID, QueryResult, ShardRead
from elanus.search.field_order_scan import scan_in_field_order, scans_in_field_order
from elanus.search.fulltext.bm25_stats import may_lack_terms, plan_term_count, sum_statistics
from elanus.search.key_order_scan import probes_in_key_order, scan_in_key_order, scans_in_key_order
from elanus.search.masks import matching_rows
from elanus.search.merging.aggregate import no_groups, partial_groups
from elanus.search.merging.order_by import ordered_rows
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us, newest_rows, rank_keys
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import (
    SEGMENT_US,
    FilteredPlan,
    name_missing_rows,
    row_bytes,
    take_fields,
    take_keys,
    without_nulls,
)
from elanus.search.sizing import SMALL_ROWS, check_response_size, taken_bytes
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment


class SegmentQueryPlan(FilteredPlan[QueryResult]):
    """Finds at most `read.limit` matching rows in key order or in `read.order`, or their count or aggregates."""

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None] | None:
        reader, keys = self.readers[position], self.filter.keys
        if (
            keys is None
            or self.read.with_deleted
            or len(keys) > SMALL_ROWS
            or not budget.covers(SEGMENT_US + HIT_US * len(keys))
        ):
            return self._query(position, None)
        rows = matching_rows(reader, self.filter, self.visibility, self.schema, self.masking)
        if not len(rows):
            return None
        if len(rows) > SMALL_ROWS or not budget.covers(result_cost_us(reader, len(rows), self.read)):
            return self._query(position, rows)
        self.parts[position] = segment_result(reader, rows, self.read, self.filter, self.visibility.timestamp)
        return None

    def _query(self, position: int, rows: Rows | None) -> Steps[None]:
        """Read a segment whose matching `rows` may be known already."""
        reader, read, filter_ = self.readers[position], self.read, self.filter
        timestamp = self.visibility.timestamp
        if read.count_only and filter_.keys is None and filter_.elements is None:
            mask = yield from self.filter_rows(reader)
            count = reader.row_count if mask is None else mask.count
            self.parts[position] = QueryResult(row_count=count, read_timestamp=timestamp)
            return
        if rows is None:
            rows = yield from self.find_rows(reader)
        elif isinstance(reader, GrowingReader):
            self.hold_columns(reader)
        if not len(rows):
            return
        found: QueryResult = yield result_cost_us(reader, len(rows), read), partial(self._fetch, reader, rows)
        self.parts[position] = found
        if found.row_count > SMALL_ROWS and not read.count_only:
            yield from self.bound_memory(position)

    def combine(self, parts: Sequence[QueryResult]) -> QueryResult:
        return merge_query_results(parts, self.read)

    def merge(self) -> Steps[None] | None:
        if not self.parts:
            self.parts[0] = self._empty_result()
        return None if len(self.parts) == 1 else self._merge()

    def _merge(self) -> Steps[None]:
        parts = self.take_parts()
        with stage("reduce", parts=len(parts)):
            self.parts[0] = yield merging_us(parts), partial(self.combine, parts)

    def _empty_result(self) -> QueryResult:
        if self.read.aggregation is not None:
            return no_groups(self.schema, self.read.aggregation, self.visibility.timestamp)
        return QueryResult(row_count=0, read_timestamp=self.visibility.timestamp)

    def find_rows(self, reader: SegmentReader, cutoff: Any = None) -> Steps[Rows]:
        """Return the visible rows that match, in ascending order. Those that cannot be among the first `read.limit`,
        or whose first sort key comes after `cutoff`, may be missing."""
        read, filter_, visibility, masking = self.read, self.filter, self.visibility, self.masking
        if isinstance(reader, GrowingReader):
            self.hold_columns(reader)
        rows: Rows | None = None
        if filter_.keys is not None:
            key_count, key_id = len(filter_.keys), self.schema.primary.field_id
            looked_up: Rows = yield (
                SEGMENT_US + HIT_US * key_count + reader.decode_us((key_id,), key_count),
                partial(self._look_up, reader, filter_.keys),
            )
            self.account_caches(reader)
            return looked_up
        lookups: PlannedLookups = {}
        if scans_in_key_order(read, filter_) or probes_in_key_order(reader, read, filter_, masking.cache):
            scan = scan_in_key_order(reader, filter_, read.limit, visibility, masking, cutoff, lookups)
            rows = yield from _record_scan("key order scan", scan)
            self.account_caches(reader)
        elif isinstance(reader, SealedSegment) and scans_in_field_order(reader, read, filter_, masking.cache):
            scan = scan_in_field_order(reader, filter_, read, visibility, masking, cutoff)
            rows = yield from _record_scan("field order scan", scan)
        if rows is not None:
            return rows
        mask = yield from self.filter_rows(reader, lookups)
        return np.arange(reader.row_count) if mask is None else mask.rows

    # --- steps, which run on any thread -----------------------------------------------------------------------------
    def _look_up(self, reader: SegmentReader, keys: Values) -> Rows:
        """Return the matching rows among those with these keys, in ascending order."""
        with stage("filter", strategy="primary key lookup") as span:
            if self.read.with_deleted:
                rows = np.sort(reader.find(keys)[1])
                rows = rows[evaluate(self.filter, reader, rows)] if len(rows) else rows
            else:
                rows = matching_rows(reader, self.filter, self.visibility, self.schema, self.masking)
            if span is not None:
                span.note(passed=len(rows))
        return rows

    def _fetch(self, reader: SegmentReader, rows: Rows) -> QueryResult:
        with stage("fetch", fields=len(self.read.output_field_ids)):
            return segment_result(reader, rows, self.read, self.filter, self.visibility.timestamp)


class TermCountPlan(SegmentQueryPlan):
    """Counts the BM25 statistics of `read.terms` over all visible rows. Its filter matches every row."""

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        reader, request = self.readers[position], self.read.terms
        assert request is not None
        mask = yield from self.filter_rows(reader)
        if may_lack_terms(reader, request.field_id):
            mask = without_nulls(reader, request.field_id, mask)
        terms = yield plan_term_count(reader, request, mask)
        self.parts[position] = QueryResult(row_count=0, terms=terms, read_timestamp=self.visibility.timestamp)

    def _empty_result(self) -> QueryResult:
        assert self.read.terms is not None
        terms = sum_statistics((), self.read.terms)
        return QueryResult(row_count=0, terms=terms, read_timestamp=self.visibility.timestamp)


def _record_scan(strategy: str, scan: Steps[Rows | None]) -> Steps[Rows | None]:
    with stage("filter", strategy=strategy) as span:
        rows = yield from scan
        if span is not None and rows is not None:
            span.note(passed=len(rows))
    return rows


def segment_result(reader: SegmentReader, rows: Rows, read: ShardRead, filter_: Filter, timestamp: int) -> QueryResult:
    """Build one segment's query result from its matching rows."""
    if read.count_only:
        count = len(rows) if filter_.elements is None else len(element_positions(filter_.elements, reader, rows).values)
        return QueryResult(row_count=count, read_timestamp=timestamp)
    if read.aggregation is not None:
        return partial_groups(reader, rows, read.aggregation, timestamp)
    if len(rows) > 1 or not read.limit:
        rows = first_rows(reader, rows, read)
    if len(rows) > SMALL_ROWS:
        check_response_size(read, taken_bytes(reader, read.output_field_ids, rows))
    result = rows_result(reader, rows, read.output_field_ids, filter_, timestamp)
    if read.with_partitions:
        result.fields[PARTITION_IDS_ID] = Column(_partition_ids(reader, rows))
    return result


def _partition_ids(reader: SegmentReader, rows: Rows) -> Rows:
    if isinstance(reader, GrowingReader):
        return reader.partition_ids_at(rows)
    assert isinstance(reader, SealedSegment)
    return np.full(len(rows), reader.entry.partition_id, np.int64)


def first_rows(reader: SegmentReader, rows: Rows, read: ShardRead) -> Rows:
    """Return the first `read.limit` of these ascending rows in the read's order, with only the newest of each key."""
    if reader.may_repeat_keys:
        rows = rows[newest_rows(rank_keys(take_keys(reader, rows)), reader.timestamps_at(rows), -1)]
    if not read.order:
        return rows if read.limit < 0 else rows[: read.limit]
    columns = [reader.column(key.field_id).take(rows) for key in read.order]
    return rows[ordered_rows(columns, read.order, np.arange(len(rows)), read.limit)]


def rows_result(
    reader: SegmentReader, rows: Rows, field_ids: Sequence[int], filter_: Filter, timestamp: int
) -> QueryResult:
    """Return the keys, timestamps and these fields of these rows."""
    try:
        timestamps = reader.timestamps_at(rows)
    except CacheMissError:
        name_missing_rows(reader, field_ids, rows, with_timestamps=True)
        raise
    fields = take_fields(reader, field_ids, rows)
    if filter_.elements is not None:
        fields[ELEMENT_POSITIONS_ID] = Column(element_positions(filter_.elements, reader, rows))
    return QueryResult(
        row_count=len(rows),
        keys=take_keys(reader, rows),
        timestamps=timestamps,
        fields=fields,
        read_timestamp=timestamp,
    )


def result_cost_us(reader: SegmentReader, row_count: int, read: ShardRead) -> float:
    """Estimate the cost of `segment_result`: sorting or aggregating touches all rows, otherwise only the returned
    ones."""
    is_sorted = reader.may_repeat_keys or read.order or read.aggregation is not None
    returned = row_count if read.limit < 0 or read.aggregation is not None else min(row_count, read.limit)
    field_ids = _result_fields(read)
    fetch_us = BYTE_US * returned * row_bytes(reader, field_ids) + reader.decode_us(
        (*field_ids, TIMESTAMP_ID), row_count if is_sorted else returned
    )
    return HIT_US * row_count * bool(is_sorted) + fetch_us


def _result_fields(read: ShardRead) -> tuple[int, ...]:
    """Return the ids of the fields that the result is built from."""
    if read.aggregation is None:
        return read.output_field_ids
    aggregated = (one.field_id for one in read.aggregation.aggregates if one.field_id)
    return (*read.aggregation.group_field_ids, *aggregated)
