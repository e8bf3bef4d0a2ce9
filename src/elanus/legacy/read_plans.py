"""The parts of release 0.3.0's plans that the collectors in `search.plan` have replaced."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.expr import Filter, element_positions
from elanus.index.contract import BestRows, RowMask
from elanus.index.planner import EXACT
from elanus.model.columns import Column, Rows
from elanus.model.reads import ELEMENT_POSITIONS_ID, PARTITION_IDS_ID, QueryResult, ShardRead, VectorQuery
from elanus.search.locations import LOCATIONS_ID, LocatedRows, take_fields
from elanus.search.merging.aggregate import partial_groups
from elanus.search.merging.order_by import ordered_rows
from elanus.search.merging.reduce import newest_rows, rank_keys
from elanus.search.plan.drivers import Steps
from elanus.search.ranking.boost import boost_scores
from elanus.search.sizing import check_response_size, taken_bytes
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.reader import SegmentReader

if TYPE_CHECKING:
    from elanus.search.plan.filtering import FilteredPlan
    from elanus.search.plan.queries import SegmentQueryPlan

SEGMENTS_MIN: Final = 3
CANDIDATES_MAX: Final = 1 << 18
HITS_MAX = CANDIDATES_MAX
TARGETS_PER_SEGMENT_MAX = 16
CACHED_COUNTS_MAX = 32


class SearchTarget(msgspec.Struct, frozen=True):
    """What a search of one segment needs apart from its query vectors."""

    vector_index: Any
    metric: Any
    vectors: Any
    mask: RowMask | None
    lists: Any
    passing: int
    may_repeat_keys: bool
    orders_ties: bool
    row_bytes: float
    first_k: int
    kernel: Any = None
    cost_us: float = np.inf


def cuts_off_by_score(vector: VectorQuery, segment_count: int) -> bool:
    """Return whether the search takes keys only from the rows within the cutoff."""
    return not (vector.grouping or vector.boosting or vector.segment_chain)


def rescores_late(vector: VectorQuery, segment_count: int) -> bool:
    """Return whether the search can rescore across segments."""
    return vector.is_plain and vector.radius is None and not vector.params.get(EXACT)


def fetches_late(readers: Sequence[SegmentReader], read: ShardRead, filter_: Filter) -> bool:
    """Return whether the query fetches its fields after the merge, as each one for rows does."""
    return not read.count_only and read.aggregation is None and read.terms is None


def fetch_located(readers: Sequence[SegmentReader], read: ShardRead, fields: dict[int, Column]) -> Steps[None]:
    """Replace the locations in `fields` by the output fields that it lacks."""
    located = LocatedRows(readers, np.asarray(fields.pop(LOCATIONS_ID).values))
    field_ids = tuple(one for one in read.output_field_ids if one not in fields)
    fields.update((yield located.estimate_us(field_ids), partial(located.take, field_ids, read)))


def filter_rows(self: FilteredPlan[Any], reader: SegmentReader, lookups: Any = None) -> Steps[RowMask | None]:
    """Return the rows that are visible and match. None means all."""
    mask: RowMask | None = yield from self.new_selection().select(reader, LoopBudget(-1.0), lookups)
    return mask


def find_rows(self: SegmentQueryPlan, reader: SegmentReader, cutoff: Any = None) -> Steps[Rows]:
    """Return the visible rows that match, in ascending order."""
    mask = yield from filter_rows(self, reader)
    return np.arange(reader.row_count) if mask is None else mask.rows


def account_caches(self: FilteredPlan[Any], reader: SegmentReader) -> None:
    """Do nothing: the selection charges what it caches."""


def hold_columns(self: FilteredPlan[Any], reader: SegmentReader, filters: Sequence[Filter] = ()) -> None:
    """Do nothing: any thread may read a growing segment's columns."""


def row_bytes(reader: SegmentReader, field_ids: Sequence[int]) -> float:
    """Estimate the size of these fields of one row, plus its key and timestamp."""
    return 64 + sum(map(reader.value_bytes, field_ids))


def take_keys(reader: SegmentReader, rows: Rows) -> Column:
    """Return the primary keys of these rows."""
    return reader.key_column.take(rows)


def name_missing_rows(
    reader: SegmentReader, field_ids: Sequence[int], rows: Rows, *, with_timestamps: bool = False
) -> None:
    """Raise one CacheMissError for all that is absent of these rows' fields and keys."""
    all_ids = [*field_ids, reader.primary_id, *[TIMESTAMP_ID] * with_timestamps]
    map_gathering_misses(lambda field_id: reader.field_reader(field_id).take(rows), all_ids)


def apply_boosts(
    nearest: BestRows, reader: SegmentReader, boosting: Any, filters: Sequence[Filter], rng: Any, larger: bool
) -> BestRows:
    """Return the rescored rows, sorted."""
    scores, rows = nearest.scores.copy(), nearest.rows
    scores[rows >= 0] = boost_scores(scores[rows >= 0], rows[rows >= 0], reader, boosting, filters, rng)
    order = np.lexsort((rows, -scores if larger else scores, rows < 0), axis=-1)
    return BestRows(np.take_along_axis(scores, order, axis=1), np.take_along_axis(rows, order, axis=1))


def segment_result(reader: SegmentReader, rows: Rows, read: ShardRead, filter_: Filter, timestamp: int) -> QueryResult:
    """Build one segment's query result from its matching rows."""
    if read.count_only:
        count = len(rows) if filter_.elements is None else len(element_positions(filter_.elements, reader, rows).values)
        return QueryResult(row_count=count, read_timestamp=timestamp)
    if read.aggregation is not None:
        return partial_groups(reader, rows, read.aggregation, timestamp)
    rows = first_rows(reader, rows, read)
    check_response_size(read, taken_bytes(reader, read.output_field_ids, rows))
    field_ids = [*read.output_field_ids, *[PARTITION_IDS_ID] * read.with_partitions]
    return rows_result(reader, rows, field_ids, filter_, timestamp)


def first_rows(reader: SegmentReader, rows: Rows, read: ShardRead) -> Rows:
    """Return the first `read.limit` of these ascending rows in the read's order, with only the newest of each key."""
    rows = rows[newest_rows(rank_keys(take_keys(reader, rows)), reader.timestamps_at(rows), -1)]
    columns = [reader.column(key.field_id).take(rows) for key in read.order]
    if not columns:
        return rows if read.limit < 0 else rows[: read.limit]
    return rows[ordered_rows(columns, read.order, np.arange(len(rows)), read.limit)]


def rows_result(
    reader: SegmentReader, rows: Rows, field_ids: Sequence[int], filter_: Filter, timestamp: int
) -> QueryResult:
    """Return the keys, timestamps and these fields of these rows."""
    keys, timestamps, fields = take_keys(reader, rows), reader.timestamps_at(rows), take_fields(reader, field_ids, rows)
    if filter_.elements is not None:
        fields[ELEMENT_POSITIONS_ID] = Column(element_positions(filter_.elements, reader, rows))
    return QueryResult(row_count=len(rows), keys=keys, timestamps=timestamps, fields=fields, read_timestamp=timestamp)


def result_cost_us(reader: SegmentReader, row_count: int, read: ShardRead) -> float:
    """Estimate the cost of `segment_result`."""
    return HIT_US * row_count + reader.fetch_us(tuple(read.field_ids - {0}), row_count)


PARALLEL_QUERIES_MIN = 16
"""Release 0.5.0 split a search among threads from this many queries on."""
