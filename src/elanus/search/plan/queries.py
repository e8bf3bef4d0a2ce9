"""The plans of reads without a vector: a query's matching rows, their count or aggregates, and BM25 statistics.

Segments leave row numbers, and one collector chooses the result by the sort keys and fetches its fields. With a limit,
segments are read best first by their min/max statistics, and the last row so far is a cutoff that rules out the rest.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import element_positions
from elanus.expr.column_source import PlannedLookups, Scope
from elanus.expr.evaluate import plan_listing
from elanus.index.contract import RowMask
from elanus.model.columns import Column, Mask, Rows, concatenate
from elanus.model.read_limits import check_request_bytes
from elanus.model.reads import (
    ELEMENT_POSITIONS_ID,
    PARTITION_IDS_ID,
    Aggregation,
    OrderKey,
    QueryResult,
    TermStatistics,
)
from elanus.search.field_order_scan import (
    comes_after,
    first_value,
    last_value,
    scan_in_field_order,
    scans_in_field_order,
)
from elanus.search.fulltext.bm25_stats import may_lack_terms, plan_term_count, sum_statistics
from elanus.search.key_order_scan import probes_in_key_order, scan_in_key_order, scans_in_key_order
from elanus.search.locations import ROW_BITS, VISIT_US, LocatedRows, take_fields
from elanus.search.masks import estimate_analysis_us, filter_row_us, matching_among, without_nulls
from elanus.search.merging.aggregate import merge_aggregates, no_groups, partial_groups
from elanus.search.merging.costs import MERGING_ADVICE, Cost, estimate_aggregating, estimate_merging, estimate_sorting
from elanus.search.merging.order_by import ordered_rows, preselect_rows
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import newest_rows, rank_keys
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.selection import Selection
from elanus.search.sizing import SMALL_ROWS
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment

GROWTH: Final = 4
"""The factor by which an ORDER BY query collects more rows in a retry, if newer rows have superseded too many."""
_UNSET: Final[Any] = None


class _SortedRows(msgspec.Struct, frozen=True):
    """Rows in the query's order, with their primary keys and sort keys by field id."""

    locations: Rows
    columns: dict[int, Column]

    def take(self, rows: Rows) -> _SortedRows:
        return _SortedRows(
            self.locations[rows], {field_id: column.take(rows) for field_id, column in self.columns.items()}
        )


class SegmentQueryPlan(FilteredPlan[QueryResult]):
    """Runs a query (not a vector search) over segments: it returns the matching rows, or counts or aggregates them.

    It returns at most `read.limit` rows, sorted by `read.order` if that is set and otherwise by primary key. Of the
    matching rows that share a primary key, only the newest is a row of the result.
    """

    _selection: Selection = _UNSET
    _has_cursor: bool = False
    """Whether the query wants the first rows by primary key, and has either a lower bound on the key or no filter."""
    _count: int = 0
    _depth: int = 0
    """The number of rows to collect from the start of the query's order; -1 for all."""
    _unsorted: list[Rows] = []
    """The locations of the rows collected since the last sort, as one array per segment."""
    _sorted: list[_SortedRows] = []
    _held_count: int = 0
    _is_in_order: bool = True
    """Whether the rows collected from each segment are already sorted as the query asks, and repeat no primary key."""
    _firsts: Sequence[Any] = ()
    """For each segment, a value of the first sort key that none of its rows precedes; None if unknown."""
    _cutoff: Any = None
    """The value of the first sort key in the last row that the result needs so far, or None.

    A segment is skipped if all its rows sort after this value.
    """

    def __post_init__(self) -> None:
        read = self.read
        self._selection = self.new_selection()
        self._depth = read.limit
        if read.limit <= 0 or self.filter.keys is not None or not read.wants_first_rows:
            return
        self._has_cursor = scans_in_key_order(read, self.filter)
        if len(self.readers) > 2:
            key = self._leading_key()
            pairs = [
                (
                    first_value(reader.entry.ranges.get(key.field_id), key)
                    if isinstance(reader, SealedSegment)
                    else None,
                    reader,
                )
                for reader in self.readers
            ]
            bounded = sorted((pair for pair in pairs if pair[0] is not None), key=itemgetter(0), reverse=key.descending)
            self._firsts, self.readers = zip(*(pair for pair in pairs if pair[0] is None), *bounded, strict=True)

    def _leading_key(self) -> OrderKey:
        return self.read.order[0] if self.read.order else OrderKey(self.readers[0].primary_id)

    # --- each segment -----------------------------------------------------------------------------------------------
    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        reader = self.readers[position]
        read = self.read
        filter_ = self.filter
        depth = self._depth
        if self._cutoff is not None and comes_after(self._firsts[position], self._cutoff, self._leading_key()):
            return
        rows: Rows | None = None
        lookups: PlannedLookups = {}
        if depth > 0 and filter_.keys is None and not read.count_only and not filter_.is_long:
            rows = yield from self._scan_first_rows(reader, budget, lookups)
        if rows is None:
            mask = yield from self._selection.select(reader, budget, lookups)
            if read.count_only and filter_.elements is None:
                self._count += reader.row_count if mask is None else mask.count
                return
            rows = np.arange(reader.row_count) if mask is None else mask.rows
        if not len(rows):
            return
        if read.count_only or read.aggregation is not None:
            yield from self._summarize(position, rows)
            return
        if 0 <= depth < len(rows) and (read.order or reader.may_repeat_keys):
            rows = yield from self._keep_first(reader, rows)
        else:
            rows = rows if depth < 0 else rows[:depth]
            self._is_in_order &= len(rows) < 2 or not (read.order or reader.may_repeat_keys)
        assert rows is not None
        self._unsorted.append(rows.astype(np.int64, copy=False) | position << ROW_BITS)
        self._held_count += len(rows)
        has_cutoff = self._firsts and self._held_count >= depth and position + 2 < len(self.readers)
        if has_cutoff or self._held_count > self.masking.thresholds.candidates_max:
            self._handed_in.add(position)
            yield from self._condense()

    def _scan_first_rows(
        self, reader: SegmentReader, budget: LoopBudget, lookups: PlannedLookups
    ) -> Steps[Rows | None]:
        """Return a segment's first matching rows by scanning in the query's order and stopping early.

        Returns None if evaluating the filter on the whole segment costs less.
        """
        read = self.read
        filter_ = self.filter
        visibility = self.visibility
        masking = self.masking
        if read.order:
            if not isinstance(reader, SealedSegment) or not scans_in_field_order(reader, read, filter_, masking.cache):
                return None
            read = msgspec.structs.replace(read, limit=self._depth)
            strategy = "field order scan"
            scan = scan_in_field_order(reader, filter_, read, visibility, masking, self._cutoff)
        else:
            if not self._has_cursor:
                if not probes_in_key_order(reader, read, filter_, masking.cache, masking.thresholds.probed_rows_min):
                    return None
                assert filter_.root is not None
                scope = Scope(reader, None, None, lookups)
                few_rows = masking.thresholds.listed_rows_max
                listing = plan_listing(filter_.root, scope, few_rows)
                listing = listing or (yield from self._selection.extend_paths(filter_.root, reader, scope, budget))
                if listing is not None and listing.row_estimate <= max(read.limit, 4 * few_rows):
                    return None
            strategy = "key order scan"
            scan = scan_in_key_order(reader, filter_, read.limit, visibility, masking, self._cutoff, lookups)
        with stage("filter", strategy=strategy) as span:
            rows = yield from scan
            if span is not None and rows is not None:
                span.note(passed=len(rows))
        return rows

    def _summarize(self, position: int, rows: Rows) -> Steps[None]:
        """Count the matching struct elements in `rows` of the segment at `position`, or aggregate the rows."""
        reader = self.readers[position]
        aggregation = self.read.aggregation
        elements = self.filter.elements
        with stage("fetch", fields=len(self.read.output_field_ids)):
            if self.read.count_only or aggregation is None:
                assert elements is not None
                cost_us = reader.fetch_us(tuple(self.filter.field_ids), len(rows))
                positions = yield cost_us, partial(element_positions, elements, reader, rows)
                self._count += len(positions.values)
                return
            field_ids = (
                *aggregation.group_field_ids,
                *(aggregate.field_id for aggregate in aggregation.aggregates if aggregate.field_id),
            )
            groups = self.parts[position] = yield from self._aggregate(reader, rows, aggregation, field_ids)
        if groups.row_count > SMALL_ROWS:
            yield from self.bound_memory(position)

    def _aggregate(
        self, reader: SegmentReader, rows: Rows, aggregation: Aggregation, field_ids: tuple[int, ...]
    ) -> Steps[QueryResult]:
        """Return the partial aggregates of a segment's `rows`.

        Rows are grouped in chunks that fit even if each is a group of its own. So only actual groups can be too many,
        and if they may be, they are counted first.
        """
        row_bytes = estimate_aggregating(1, aggregation).size_bytes
        if (
            aggregation.aggregates
            and aggregation.group_field_ids
            and row_bytes * len(rows) > self.memory.request_bytes_max
        ):
            keys_alone = msgspec.structs.replace(aggregation, aggregates=())
            groups = yield from self._aggregate(reader, rows, keys_alone, aggregation.group_field_ids)
            check_request_bytes(self.memory, row_bytes * groups.row_count, MERGING_ADVICE)
        step = max(1, self.memory.step_bytes_max // max(1, row_bytes))
        parts: list[QueryResult] = []
        for start in range(0, len(rows), step):
            chunk = rows[start : start + step]
            time_us, size_bytes = estimate_aggregating(len(chunk), aggregation)
            cost = Cost(time_us + reader.fetch_us(field_ids, len(chunk)), size_bytes)
            call = partial(partial_groups, reader, chunk, aggregation, self.visibility.timestamp)
            parts.append((yield from self.run_charged(cost, call)))
            if len(parts) > 1 and (start + step >= len(rows) or _have_doubled(parts)):
                merge = partial(merge_aggregates, parts, aggregation)
                parts = [(yield from self.run_charged(estimate_merging(parts, ()), merge))]
        return parts[0]

    def _sort_ids(self) -> tuple[int, ...]:
        return (self.readers[0].primary_id, *dict.fromkeys([key.field_id for key in self.read.order]))

    def _keep_first(self, reader: SegmentReader, rows: Rows) -> Steps[Rows]:
        """Return those of a segment's ascending `rows` that come first in the query's order, as many as it collects."""
        order, field_ids = self.read.order, self._sort_ids()
        cost_us = HIT_US * len(rows) * max(1, len(order)) + reader.fetch_us(field_ids, len(rows))
        selected: tuple[Rows, Rows] = yield cost_us, partial(self._preselect, reader, rows)
        rows, ranks = selected
        if not order:
            return rows
        time_us, size_bytes = estimate_sorting(len(rows), order)
        cost = Cost(time_us + reader.fetch_us(field_ids[1:], len(rows)), size_bytes)
        return (yield from self.run_charged(cost, partial(self._sort_rows, reader, rows, ranks)))

    def _preselect(self, reader: SegmentReader, rows: Rows) -> tuple[Rows, Rows]:
        """Return a superset of the first rows, and integers that break their ties. Without ORDER BY, it is exact.

        Of rows with equal primary keys only the newest is kept. Runs on any thread.
        """
        order = self.read.order
        ranks = rows
        if reader.may_repeat_keys:
            ranks = rank_keys(reader.field_reader(reader.primary_id).take(rows))
            newest = newest_rows(ranks, reader.timestamps_at(rows), -1 if order else self._depth)
            rows = rows[newest]
            ranks = ranks[newest]
        if not order:
            return rows, ranks
        is_whole = len(rows) == reader.row_count and not reader.may_repeat_keys
        kept = preselect_rows(Scope(reader, None if is_whole else rows), order, self._depth)
        return rows[kept], ranks[kept]

    def _sort_rows(self, reader: SegmentReader, rows: Rows, ranks: Rows) -> Rows:
        order = self.read.order
        columns = take_fields(reader, self._sort_ids()[1:], rows)
        return rows[ordered_rows([columns[key.field_id] for key in order], order, ranks, self._depth)]

    # --- the collector ----------------------------------------------------------------------------------------------
    def combine(self, parts: Sequence[QueryResult]) -> QueryResult:
        return merge_query_results(parts, self.read)

    def merge(self) -> Steps[None] | None:
        aggregation = self.read.aggregation
        timestamp = self.visibility.timestamp
        if self._unsorted or self._sorted:
            return self._collect()
        if not self.parts:
            is_grouped = aggregation is not None and not self.read.count_only
            count = QueryResult(row_count=self._count, read_timestamp=timestamp)
            self.parts[0] = no_groups(self.schema, aggregation, timestamp) if aggregation and is_grouped else count
        return None if len(self.parts) == 1 else self._merge_groups()

    def _merge_groups(self) -> Steps[None]:
        parts = self.take_parts()
        with stage("reduce", parts=len(parts)):
            self.parts[0] = yield from self.run_charged(estimate_merging(parts, ()), partial(self.combine, parts))

    def _collect(self) -> Steps[None]:
        """Choose the rows of the result, and fetch their fields."""
        read = self.read
        is_final = self._is_in_order and not (read.order and len(self.readers) > 1)
        if is_final and len(self._unsorted) == 1 and not self._sorted:
            chosen = _SortedRows(self._unsorted.pop(), {})
        else:
            with stage("reduce", parts=len(self._unsorted) + len(self._sorted)):
                chosen = yield from self._sort()
                if read.order:
                    chosen = yield from self._keep_newest(chosen)
        located = LocatedRows(self.readers, chosen.locations)
        fields = chosen.columns
        field_ids = (*read.output_field_ids, self.readers[0].primary_id, TIMESTAMP_ID)
        if fields:
            field_ids = tuple([field_id for field_id in field_ids if field_id not in fields])
        with stage("fetch", fields=len(read.output_field_ids)):
            self.parts[0] = yield located.estimate_us(field_ids), partial(self._fetch, located, field_ids, fields)

    def _condense(self) -> Steps[None]:
        """Keep only those collected rows that come first in the query's order.

        This bounds memory, and updates `_cutoff`, the sort value after which segments are skipped.
        """
        chosen = yield from self._sort()
        self._sorted.append(chosen)
        count = len(chosen.locations)
        if self._firsts and count == self._depth:
            key = self._leading_key()
            self._cutoff = last_value(chosen.columns[key.field_id], key)
        elif self._firsts:
            self._held_count += count
        elif count > SMALL_ROWS and not self.read.order:
            self._held_count -= count  # The next sort is due once there are twice as many.
            located = LocatedRows(self.readers, chosen.locations)
            yield located.estimate_us(self.read.output_field_ids), partial(located.check_size, self.read)

    def _sort(self) -> Steps[_SortedRows]:
        """Remove all collected rows, and return those that come first in the query's order."""
        parts = self._sorted
        unsorted = self._unsorted
        self._sorted = []
        self._unsorted = []
        self._held_count = 0
        locations = np.concatenate(unsorted) if unsorted else np.empty(0, np.int64)
        located = LocatedRows(self.readers, locations)
        field_ids = self._sort_ids()
        row_count = sum([len(part.locations) for part in parts], len(locations))
        time_us, size_bytes = estimate_sorting(row_count, self.read.order or (self._leading_key(),))
        cost = Cost(time_us + located.estimate_us(field_ids), size_bytes)
        return (yield from self.run_charged(cost, partial(self._choose_first, parts, locations, located, field_ids)))

    def _choose_first(
        self, parts: list[_SortedRows], locations: Rows, located: LocatedRows, field_ids: Sequence[int]
    ) -> _SortedRows:
        """Sort the rows that a query has collected, and return as many of the first ones as it needs (`self._depth`).

        `parts` are rows that were sorted earlier. `locations` are new rows, whose sort fields `field_ids` are read
        through `located`. Without ORDER BY, only the newest row of each primary key is kept. Runs on any thread.
        """
        is_whole = not parts and not 0 <= self._depth < located.count
        collected = _SortedRows(
            locations, self._take_sort_keys(located, field_ids) if is_whole else located.take(field_ids)
        )
        if parts:
            parts = [*parts, collected]
            columns = {field_id: concatenate([part.columns[field_id] for part in parts]) for field_id in field_ids}
            collected = _SortedRows(np.concatenate([part.locations for part in parts]), columns)
        order = self.read.order
        ranks = rank_keys(collected.columns[field_ids[0]])
        if order:
            return collected.take(
                ordered_rows([collected.columns[key.field_id] for key in order], order, ranks, self._depth)
            )
        if self.read.with_repeated_keys:
            return collected.take(ranks.argsort(kind="stable"))
        first = self._find_newest(collected.locations, ranks)
        return collected.take(first if self._depth < 0 else first[: self._depth])

    def _take_sort_keys(self, located: LocatedRows, field_ids: Sequence[int]) -> dict[int, Column]:
        """Read the fields to sort by (`field_ids`), for rows that are all certain to be in the query's result.

        If data is not cached, the CacheMissError also names the rows' output fields. One round trip to the object store
        then fetches both.
        """
        try:
            return located.take(field_ids)
        except CacheMissError:
            pass
        located.take((*field_ids, TIMESTAMP_ID, *self.read.output_field_ids), self.read)
        return located.take(field_ids)

    def _find_newest(self, locations: Rows, ranks: Rows) -> Rows:
        """Return the index in `locations` of the newest row of each primary key, in key order.

        `ranks` has an integer for each row that sorts like its key. Timestamps are read only if some key repeats.
        """
        order = ranks.argsort(kind="stable")
        ranks = ranks[order]
        if not len((ranks[1:] == ranks[:-1]).nonzero()[0]):
            return order
        by_location = locations[order].argsort()  # Of equal timestamps, the later row counts.
        order = order[by_location]
        ranks = ranks[by_location]
        timestamps = LocatedRows(self.readers, locations[order]).take((TIMESTAMP_ID,))[TIMESTAMP_ID].values
        return order[newest_rows(ranks, timestamps, -1)]

    def _keep_newest(self, chosen: _SortedRows) -> Steps[_SortedRows]:
        """Return an ORDER BY query's first `read.limit` rows, without those superseded by a newer matching row.

        The newer row has the same primary key, and may be anywhere in the order. If too few rows are left, the segments
        are read again for more.
        """
        limit = self.read.limit
        while True:
            count = len(chosen.locations)
            is_complete = self._depth < 0 or count < self._depth or not count
            cost_us = HIT_US * count
            if not is_complete:
                first = self.readers[0]
                field_ids = (self.readers[0].primary_id, TIMESTAMP_ID)
                cost_us += len(self.readers) * (VISIT_US + cost_us + first.decode_us(field_ids, count))
                cost_us += count * filter_row_us(first, self.filter)
                cost_us += sum(estimate_analysis_us(reader, self.filter, count) for reader in self.readers)
            is_newest: Mask = yield cost_us, partial(self._are_newest, chosen, is_complete)
            rows = is_newest.nonzero()[0]
            if is_complete or len(rows) >= limit:
                if len(rows) == count and self._depth == limit:
                    return chosen
                return chosen.take(rows[: limit if limit >= 0 else None])
            self._depth = GROWTH * self._depth
            self._cutoff = None
            for position in range(len(self.readers)):
                yield from self.read_segment(position, LoopBudget(-1.0))
            chosen = yield from self._sort()

    def _are_newest(self, chosen: _SortedRows, is_complete: bool) -> Mask:
        """Return which `chosen` rows are the newest matching row of their primary key.

        `is_complete` says that `chosen` has all matching rows, so that no lookup is needed. Runs on any thread.
        """
        readers = self.readers
        primary_id = self.readers[0].primary_id
        locations = chosen.locations
        keys = chosen.columns[primary_id]
        others = locations[:0] if is_complete or self.filter.sample is not None else self._locate_keys(chosen)
        if len(others):
            locations = np.concatenate((locations, others))
            keys = concatenate([keys, LocatedRows(readers, others).take((primary_id,))[primary_id]])
        is_newest = np.zeros(len(locations), np.bool_)
        is_newest[self._find_newest(locations, rank_keys(keys))] = True
        return is_newest[: len(chosen.locations)]

    def _locate_keys(self, chosen: _SortedRows) -> Rows:
        """Return the locations of other matching rows that share a primary key with a `chosen` row and may be newer."""
        readers = self.readers
        primary_id = self.readers[0].primary_id
        owners = set((chosen.locations >> ROW_BITS).tolist())
        oldest = min(readers[position].timestamp_min for position in owners)
        keys = chosen.columns[primary_id].values
        listed = keys.tolist()
        lowest, highest = min(listed), max(listed)

        def locate(position: int) -> Rows:
            reader = readers[position]
            rows = np.unique(reader.find(keys)[1]).astype(np.int64) | position << ROW_BITS
            rows = np.setdiff1d(rows, chosen.locations) - (position << ROW_BITS) if len(rows) else rows
            return matching_among(reader, rows, self.filter, self.visibility, self.masking) | position << ROW_BITS

        positions = []
        for position, reader in enumerate(readers):
            if reader.timestamp_max < oldest or (owners == {position} and not reader.may_repeat_keys):
                continue
            bounds = reader.entry.ranges.get(primary_id) if isinstance(reader, SealedSegment) else None
            ascending, descending = OrderKey(primary_id), OrderKey(primary_id, descending=True)
            if not comes_after(first_value(bounds, ascending), highest, ascending) and not comes_after(
                first_value(bounds, descending), lowest, descending
            ):
                positions.append(position)
        return np.concatenate([chosen.locations[:0], *map_gathering_misses(locate, positions)])

    def _fetch(self, located: LocatedRows, field_ids: Sequence[int], known: dict[int, Column]) -> QueryResult:
        """Read the fields of the located rows and return the query's result. `known` has the columns already read.

        Raises RequestError if the result is too large. Runs on any thread.
        """
        read = self.read
        elements = self.filter.elements
        columns = located.take((*field_ids, PARTITION_IDS_ID) if read.with_partitions else field_ids, read) | known
        fields = dict(zip(read.output_field_ids, map(columns.__getitem__, read.output_field_ids), strict=True))
        if elements is not None:
            fields[ELEMENT_POSITIONS_ID] = located.compute(lambda *rows: Column(element_positions(elements, *rows)))
        if read.with_partitions:
            fields[PARTITION_IDS_ID] = columns[PARTITION_IDS_ID]
        return QueryResult(
            row_count=located.count,
            keys=columns[self.readers[0].primary_id],
            timestamps=np.asarray(columns[TIMESTAMP_ID].values),
            fields=fields,
            read_timestamp=self.visibility.timestamp,
        )


def _have_doubled(parts: Sequence[QueryResult]) -> bool:
    """Return whether the later parts have as many groups as the first. Merging only then keeps the work linear."""
    return sum([part.row_count for part in parts[1:]]) >= parts[0].row_count


class TermCountPlan(SegmentQueryPlan):
    """Counts the BM25 statistics of `read.terms` over the visible rows that match the filter."""

    _terms: list[TermStatistics] = []

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        reader = self.readers[position]
        request = self.read.terms
        assert request is not None
        mask: RowMask | None = yield from self._selection.select(reader, budget)
        if may_lack_terms(reader, request.field_id):
            mask = without_nulls(reader, request.field_id, mask)
        cost_us, count = plan_term_count(reader, request, mask)
        self._terms.append(count() if budget.covers(cost_us) else (yield cost_us, count))

    def merge(self) -> None:
        assert self.read.terms is not None
        terms = sum_statistics(self._terms, self.read.terms)
        self.parts[0] = QueryResult(row_count=0, terms=terms, read_timestamp=self.visibility.timestamp)


class TermPresencePlan(TermCountPlan):
    """Counts only until every term has occurred, for a read that `stops_when_found`."""

    _found: set[int] = set()
    """Positions of terms that have occurred. On several threads it may miss some, which only delays the stop."""

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None]:
        assert self.read.terms is not None
        if len(self._found) < len(self.read.terms.terms):
            yield from super().read_segment(position, budget)
            self._found.update(self._terms[-1].holder_counts.nonzero()[0].tolist())
