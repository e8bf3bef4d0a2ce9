"""Making sealed rows: a partition's rows out of growing segments (flush), or out of sealed ones (compaction).

Rows come out sorted by key, equal keys in the order of the parts. A row deleted at or before `purge_before`, or older
than `expire_before`, or gone by `expiry`, is left out: no read that is still allowed can see it. All other deletes stay
as marks.

Vectors are nearly all of a segment. Where rows are in order already, these stay where they are until somebody writes
them (`segment.stacked`). Else each row is copied once, from the part to its place, and the memory of a merge is that of
what it makes. Texts that stand in files stay there as well (`segment.texts`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from elanus.index.clustering.kmeans_order import cell_numbers
from elanus.index.vectors import Vectors
from elanus.model.columns import Batch, Column, Rows, Values, take_across
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Cells
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.ttl import Expiry, living
from elanus.segment.deletes import Timestamps, never
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.text_files import PlacedTexts, joined
from elanus.segment.growing import GrowingReader
from elanus.segment.pk_index import sort_order
from elanus.segment.sealed import SealedSegment
from elanus.segment.stacked_vectors import Run, runs_of, stacked


class _Part(NamedTuple):
    """Some rows of a part: its whole columns, which of their rows, and the timestamps of these."""

    columns: Mapping[int, Column]
    rows: Rows
    timestamps: Timestamps
    deleted_at: Timestamps


@dataclass(frozen=True, slots=True)
class OrderedRows:
    """Rows of several parts in the order in which they are to stand, not copied yet. `rows` counts through all parts;
    `timestamps` and `deleted_at` are those of the rows."""

    parts: Sequence[Mapping[int, Column]]
    rows: Rows
    timestamps: Timestamps
    deleted_at: Timestamps

    def copied(self, places: Rows | None = None) -> SegmentData:
        """Those at these places, ascending; all where none are named."""
        chosen = slice(None) if places is None else places
        rows, marks = self.rows[chosen], self.deleted_at[chosen]
        runs = runs_of(rows)
        columns = {field_id: _taken([part[field_id] for part in self.parts], rows, runs) for field_id in self.parts[0]}
        is_marked = not (marks == TIMESTAMP_MAX).all()
        return SegmentData(Batch(len(rows), columns), self.timestamps[chosen], marks if is_marked else None)

    def dealt_out(self, field_id: int, count: int) -> list[Rows]:
        """Their places in at most `count` shares of equal size, each with neighbouring values of a scalar field."""
        return dealt_out(take_across([part[field_id] for part in self.parts], self.rows).values, count)

    def cell_numbers(self, field_id: int, cells: Cells) -> Rows:
        """In which cells those of a vector field lie."""
        columns = [Vectors(np.asarray(part[field_id].values)) for part in self.parts]
        return np.concatenate([cell_numbers(cells, column) for column in columns])[self.rows]


def dealt_out(values: Values, count: int) -> list[Rows]:
    """The places of these values in at most `count` shares of equal size, each with neighbouring values."""
    return [np.sort(places) for places in np.array_split(sort_order(values), count) if len(places)]


def _taken(columns: Sequence[Column], rows: Rows, runs: Sequence[Run] | None) -> Column:
    if any(isinstance(column, PlacedTexts) for column in columns):
        return joined(columns).placed(rows)
    return take_across(columns, rows) if runs is None else stacked(columns, runs)


def sealed_rows(
    parts: Sequence[GrowingReader], partition_id: int, schema: CollectionSchema, timestamp: int, purge_before: int
) -> SegmentData | None:
    """The rows of one partition out of growing segments, with the deletes up to `timestamp`; None when none is left.

    Deletes that arrive while this runs are above it. They are left out, so that no mark lies above what the manifest
    covers."""
    chosen: list[_Part] = []
    for part in parts:
        segment, count = part.segment, part.row_count
        rows = np.flatnonzero(segment.partition_ids(count) == partition_id)
        if len(rows) == 0:
            continue
        columns = {field.field_id: segment.column(field.field_id, count) for field in schema.fields}
        deleted_at = segment.deleted_at(count)[rows]
        deleted_at[deleted_at > np.uint64(timestamp)] = TIMESTAMP_MAX
        chosen.append(_Part(columns, rows, segment.timestamps(count)[rows], deleted_at))
    ordered = _ordered(chosen, schema, purge_before, 0)
    return None if ordered is None else ordered.copied()


def merged_rows(
    parts: Sequence[SealedSegment],
    schema: CollectionSchema,
    purge_before: int,
    expire_before: int,
    expiry: Expiry | None = None,
) -> OrderedRows | None:
    """The rows of sealed segments of one partition; None when none is left."""
    whole = [
        _Part(
            {field.field_id: part.column(field.field_id) for field in schema.fields},
            np.arange(part.row_count),
            part.timestamps,
            never(part.row_count) if part.deleted_at is None else part.deleted_at,
        )
        for part in parts
    ]
    return _ordered(whole, schema, purge_before, expire_before, expiry)


def _ordered(
    parts: Sequence[_Part],
    schema: CollectionSchema,
    purge_before: int,
    expire_before: int,
    expiry: Expiry | None = None,
) -> OrderedRows | None:
    if not parts:
        return None
    keys = [part.columns[schema.primary.field_id] for part in parts]
    starts = np.cumsum([0, *map(len, keys)])
    rows = np.concatenate([start + part.rows for start, part in zip(starts, parts, strict=False)])
    timestamps = np.concatenate([part.timestamps for part in parts])
    deleted_at = np.concatenate([part.deleted_at for part in parts])
    kept = (deleted_at > np.uint64(purge_before)) & (timestamps >= np.uint64(expire_before))
    if expiry is not None:
        kept &= living(take_across([part.columns[expiry.field_id] for part in parts], rows), expiry.now_us)
    order = sort_order(take_across(keys, rows).values)
    order = order[kept[order]]
    if len(order) == 0:
        return None
    return OrderedRows([part.columns for part in parts], rows[order], timestamps[order], deleted_at[order])
