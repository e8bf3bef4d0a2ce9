"""Facets: nested bucket aggregations over the hits of a search.

Hits are processed per query, best first. Each level splits the hits of each parent (at the first level, each query)
into one bucket per combination of key values; NULL is an ordinary value. It computes each bucket's metrics, sorts the
buckets, keeps the first `size` per parent, and passes their hits to the next level. Buckets that tie stay in the order
of their first hits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from elanus.base.runtime.cancellation import check_cancelled
from elanus.expr.execution.json_shredding import shred_column
from elanus.model.columns import Column, Rows
from elanus.model.reads import Aggregate, Hits, JsonPath, OrderKey, pair_with_paths
from elanus.search.grouping.reduce import Codes, group_begins, group_by_code, group_codes
from elanus.search.merging.aggregate import check_sums, finish_aggregate
from elanus.search.merging.order_by import sorted_within
from elanus.search.merging.path_values import STATE_FUNCTIONS, list_state_inputs, read_keys
from elanus.search.merging.reduce import position_in_run, queries_of

SCORE_ID: Final = -1
"""Pseudo field id of a hit's score."""
COUNT_ID: Final = 0
"""Pseudo field id for ordering buckets by their hit count."""


def metric_id(position: int) -> int:
    """Return the pseudo field id for ordering buckets by the metric at this index."""
    return -1 - position


class BoundLevel(NamedTuple):
    """One level of a nested aggregation of search hits, with its field names resolved to ids.

    Hits with equal values in the fields `key_ids` form a bucket. The buckets are sorted by `order`, and the first
    `size` are kept. Each returns its first `top` hits, sorted by `sort`.

    Besides field ids, `order` may name `COUNT_ID` or a `metric_id`, and `sort` may name `SCORE_ID`.
    """

    key_ids: tuple[int, ...]
    size: int
    metrics: tuple[Aggregate, ...]
    order: tuple[OrderKey, ...] = ()
    top: int = 0
    sort: tuple[OrderKey, ...] = ()
    key_paths: tuple[JsonPath, ...] = ()

    def take_keys(self, columns: Mapping[int, Column], rows: Rows) -> tuple[Column, ...]:
        """Return a column for each bucket key, with its values in `rows`. A JSON path yields sortable byte strings."""
        keys = pair_with_paths(self.key_ids, self.key_paths)
        return tuple(read_keys(columns[field_id].take(rows), path) for field_id, path in keys)


class Buckets(NamedTuple):
    """The buckets of one level of a nested aggregation. Buckets with the same parent bucket are adjacent.

    `per_parent` has the number of buckets under each parent. `hits` are the indexes of the returned hits, bucket by
    bucket, and `per_bucket` has the number of returned hits in each bucket.
    """

    per_parent: Rows
    keys: tuple[Column, ...]
    counts: Rows
    metrics: tuple[Column, ...]
    per_bucket: Rows
    hits: Rows


def buckets_of(hits: Hits, levels: Sequence[BoundLevel], order: Rows | None = None) -> list[Buckets]:
    """Compute a nested aggregation (facets) over search hits, and return the buckets of each of its `levels`.

    `hits` must include every field that the levels name. `order` has the indexes that sort the hits. Pass None if they
    are already sorted, or if there is one level and they are already grouped by its key fields.
    """
    columns = {**hits.fields, SCORE_ID: Column(hits.scores)}
    rows = np.arange(len(hits.scores)) if order is None else order
    parents = queries_of([hits], len(hits.counts))[rows]
    parent_count = len(hits.counts)
    if order is None and len(levels) == 1 and hits.groups is not None:
        counts = np.diff(np.flatnonzero(group_begins(hits)), append=len(rows))
        return [_build_level(columns, levels[0], _BucketedRows(rows, parents, rows, counts), parent_count)[0]]
    level_buckets = []
    for level in levels:
        codes = _codes(parents, level.take_keys(columns, rows))
        buckets, rows, parents = _build_level(
            columns, level, _BucketedRows(rows, parents, *group_by_code(codes)), parent_count
        )
        parent_count = len(buckets.counts)
        level_buckets.append(buckets)
    return level_buckets


class _BucketedRows(NamedTuple):
    """The assignment of search hits to the buckets of one level of a nested aggregation.

    `rows` are the indexes of the hits, and `parents` has each hit's bucket in the level above. `by_bucket` lists the
    positions in `rows` bucket by bucket. `counts` are the bucket sizes.
    """

    rows: Rows
    parents: Rows
    by_bucket: Rows
    counts: Rows


def _build_level(
    columns: Mapping[int, Column], level: BoundLevel, combined: _BucketedRows, parent_count: int
) -> tuple[Buckets, Rows, Rows]:
    """Compute one level of a nested aggregation of hits: each bucket's metrics, and which buckets are kept.

    Return the kept buckets, the indexes of the hits in them, and the bucket number of each of those hits.
    """
    rows, parents, by_bucket, counts = combined
    starts = np.cumsum(counts) - counts
    firsts = by_bucket[starts]
    owners = parents[firsts]
    examples = rows[firsts]
    grouped = _BucketHits(rows[by_bucket], starts, counts)
    computed = {COUNT_ID: Column(counts)}
    for position, metric in enumerate(level.metrics):
        check_cancelled()
        computed[metric_id(position)] = grouped.metric(metric, columns[metric.field_id] if metric.field_id else None)
    key_columns = {field_id: columns[field_id].take(examples) for field_id in level.key_ids if level.order}
    ordering = [
        computed[key.field_id] if key.field_id in computed else key_columns[key.field_id] for key in level.order
    ]
    selected = sorted_within(owners, ordering, level.order)
    selected = selected[position_in_run(owners[selected]) < level.size]
    new_numbers = np.full(len(firsts), -1)
    new_numbers[selected] = np.arange(len(selected))
    numbers = np.empty(len(rows), np.int64)
    numbers[by_bucket] = np.repeat(new_numbers, counts)
    stays = np.flatnonzero(numbers >= 0)
    rows = rows[stays]
    numbers = numbers[stays]
    shown = np.empty(0, np.int64)
    if level.top:
        taken = {field_id: columns[field_id].take(rows) for field_id in {key.field_id for key in level.sort}}
        sorts = [taken[key.field_id] for key in level.sort]
        shown = sorted_within(numbers, sorts, level.sort)
        shown = shown[position_in_run(numbers[shown]) < level.top]
    buckets = Buckets(
        per_parent=np.bincount(owners[selected], minlength=parent_count),
        keys=level.take_keys(columns, examples[selected]),
        counts=counts[selected],
        metrics=tuple(computed[metric_id(position)].take(selected) for position in range(len(level.metrics))),
        per_bucket=np.bincount(numbers[shown], minlength=len(selected)),
        hits=rows[shown],
    )
    return buckets, rows, numbers


def _codes(parents: Rows, keys: Sequence[Column]) -> Codes:
    """Return an integer for each row. Rows with the same parent bucket and `keys` values get the same integer."""
    first, *further = [group_codes(key) + 1 for key in keys]  # null is 0
    codes = parents * (first.max(initial=0) + 1) + first
    for values in further:  # Renumber each time to avoid overflow.
        codes = np.unique(codes, return_inverse=True)[1] * (values.max(initial=0) + 1) + values
    return np.asarray(codes)


class _BucketHits(NamedTuple):
    """The hits of all buckets, contiguous by bucket, with each bucket's start and size."""

    hits: Rows
    starts: Rows
    counts: Rows

    def metric(self, one: Aggregate, column: Column | None) -> Column:
        """Return the metric of each bucket. NULLs are ignored; sum, avg, min and max of no values are NULL."""
        if column is None:
            return Column(self.counts)
        if one.path:
            inputs = list_state_inputs(one.function, shred_column(column, one.path))
            parts = map(Aggregate, STATE_FUNCTIONS[one.function])
            return finish_aggregate(one, list(map(self.metric, parts, inputs)))
        column = column.take(self.hits)
        if one.function in ("min", "max"):
            key = OrderKey(one.field_id, descending=one.function == "max")
            owners = np.repeat(np.arange(len(self.counts)), self.counts)
            return column.take(sorted_within(owners, [column], [key])[self.starts])
        counts = self.counts if column.valid is None else self._sums(column.valid.astype(np.int64))
        if one.function == "count":
            return Column(counts)
        values = np.asarray(column.values)
        if one.function == "avg" or values.dtype.kind == "f":
            values = values.astype(np.float64)
        sums = self._sums(values if column.valid is None else np.where(column.valid, values, 0))
        has_values = counts > 0
        if one.function == "avg":
            sums = sums / np.maximum(counts, 1)
        return Column(sums, None if has_values.all() else has_values)

    def _sums(self, values: np.ndarray) -> np.ndarray:
        if not len(self.starts):
            return values[:0]
        kind = np.float64 if values.dtype.kind == "f" else np.int64
        sums: np.ndarray = np.add.reduceat(values, self.starts, dtype=kind)
        if kind is np.int64:
            check_sums(sums, np.add.reduceat(values, self.starts, dtype=np.float64))
        return sums
