"""ORDER BY: sorts rows by a list of keys, each a field or a JSON path.

Query rows that tie are ordered by primary key, so their order is total. Search hits that tie keep their order, best
first. JSON values of different types sort as false, true, numbers, strings; missing and other values count as null.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.runtime.cancellation import check_cancelled
from elanus.expr.column_source import Scope
from elanus.expr.execution import json_shredding
from elanus.expr.operators.arrays import compare_values, take_values
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.model.reads import Hits, OrderKey
from elanus.search.grouping.reduce import group_begins
from elanus.search.merging.reduce import key_ranks, queries_of

_PARTITION_FACTOR: Final = 8
"""The least ratio of all rows to requested rows at which candidates are preselected before sorting."""
_GATHERED_SHARE_MAX: Final = 0.5
"""Comparing a whole column with a cutoff costs less than gathering a larger share of its values first."""
Ranks = npt.NDArray[Any]


def ordered_rows(columns: Sequence[Column], order: Sequence[OrderKey], ties: Rows, limit: int) -> Rows:
    """Return the indexes of the first `limit` rows (-1: all) in `order`.

    `columns` has one column for each sort key. Rows that are equal in all of them are sorted by `ties`.
    """
    keys = _keys(columns, order)
    count = len(ties)
    if limit < 0 or limit * _PARTITION_FACTOR > count:
        return np.lexsort((ties, *keys))[: limit if limit >= 0 else None]
    among = _candidates(keys[::-1], limit)
    return among[np.lexsort((ties[among], *(key[among] for key in keys)))[:limit]]


class _Split(NamedTuple):
    """How rows compare with a cutoff in one sort key. A row that is neither after it nor tied may precede it."""

    is_after: Mask
    is_tied: Mask


def preselect_rows(scope: Scope, order: Sequence[OrderKey], limit: int) -> Rows:
    """Return the ascending offsets within `scope` of a superset of its first `limit` rows, without sorting them.

    Rows that are equal in all keys must be in the order that breaks their tie. Each key is compared with a cutoff, the
    last value that a sample would need, and the next key is read only for the rows that tie with it. A JSON path comes
    from the source's cache.
    """
    selected: list[Rows] = []
    tied = np.arange(scope.count)
    for number, key in enumerate(order):
        if not 0 < limit * _PARTITION_FACTOR < len(tied):
            break
        check_cancelled()
        split = _split_rows(scope.narrow(tied) if number else scope, key, limit)
        selected.append(tied[np.flatnonzero(~(split.is_after | split.is_tied))])
        tied = tied[np.flatnonzero(split.is_tied)]
    else:
        tied = tied[:limit]
    return np.sort(np.concatenate([*selected, tied]), kind="stable")  # It merges the ascending parts.


def _split_rows(scope: Scope, key: OrderKey, limit: int) -> _Split:
    """Compare the scope's rows with a cutoff that at least `limit` of them do not follow."""
    split_values, rows = _split_documents if key.path else _split_column, scope.rows
    sample = np.arange(0, scope.count, math.isqrt(scope.count // limit))  # About as many rows precede its cutoff.
    if rows is None or len(rows) < _GATHERED_SHARE_MAX * scope.source.row_count:
        return split_values(scope, key, sample, limit)
    whole = split_values(Scope(scope.source, None), key, rows[sample], limit)
    return _Split(whole.is_after[rows], whole.is_tied[rows])


def _compare_with_cutoff(values: Values, key: OrderKey, cutoff: Any) -> _Split:
    """Compare values that have no nulls. NaN is neither after the cutoff nor tied."""
    is_after = compare_values(values, _after_symbol(key), cutoff)
    if isinstance(values, np.ndarray) or np.count_nonzero(is_after) < _GATHERED_SHARE_MAX * len(values):
        return _Split(is_after, compare_values(values, "==", cutoff))
    others, is_tied = np.flatnonzero(~is_after), np.zeros(len(values), np.bool_)
    is_tied[others] = compare_values(take_values(values, others), "==", cutoff)
    return _Split(is_after, is_tied)


def _split_column(scope: Scope, key: OrderKey, sample: Rows, limit: int) -> _Split:
    """Compare a field with its value of rank `limit` among the rows at the offsets `sample`."""
    column = scope.column(key.field_id)
    last = column.take(sample[_find_rank(_sortable(column.take(sample), key), limit)])
    if last.valid is not None and not last.valid[0]:
        assert column.valid is not None
        return _split_at_null(column.valid, key)
    (cutoff,) = last.values.tolist()
    return _place_nulls(_compare_with_cutoff(column.values, key, cutoff), column.valid, key)


def _split_documents(scope: Scope, key: OrderKey, sample: Rows, limit: int) -> _Split:
    """Compare a JSON path with its value of rank `limit` among the rows at the offsets `sample`."""
    found = json_shredding.scalars(scope, key.field_id, key.path, texts=True)
    last = sample[_find_rank(_sortable_documents(found.take(sample), key), limit)].item()
    kinds, kind = found.kinds, found.kinds[last]
    valid = (kinds != json_shredding.MISSING) & (kinds <= json_shredding.STRING)
    if not valid[last]:
        return _split_at_null(valid, key)
    if kind == json_shredding.STRING:
        values, cutoff = found.strings, found.strings[last].as_py()
    else:
        values = found.integers if kind == json_shredding.BOOL else found.numbers
        cutoff = values[last]
    # Kinds ascend as their values sort, except that integers and floats interleave.
    types = kinds - (kinds == json_shredding.FLOAT)
    by_value = _compare_with_cutoff(values, key, cutoff)
    is_after = (by_value.is_after & (types == types[last])) | compare_values(types, _after_symbol(key), types[last])
    is_tied = by_value.is_tied & (kinds == kind)
    if kind == json_shredding.INTEGER:  # Several may round to one float.
        is_tied &= found.integers == found.integers[last]
    return _place_nulls(_Split(is_after, is_tied), valid, key)


def _after_symbol(key: OrderKey) -> str:
    return "<" if key.descending else ">"


def _split_at_null(valid: Mask, key: OrderKey) -> _Split:
    return _Split(valid & key.nulls_first, ~valid)


def _place_nulls(split: _Split, valid: Mask | None, key: OrderKey) -> _Split:
    """Correct a comparison with a non-null cutoff for the rows that hold placeholders."""
    if valid is None:
        return split
    return _Split(split.is_after & valid if key.nulls_first else split.is_after | ~valid, split.is_tied & valid)


def _find_rank(keys: Sequence[Ranks], rank: int) -> Rows:
    """Return the index, of shape (1,), of the row that is number `rank` by `keys`, the most significant first."""
    among = np.arange(len(keys[0]))
    for key in keys:
        values = key[among]
        value = np.partition(values, rank - 1)[rank - 1]
        rank -= int(np.count_nonzero(values < value))
        among = among[values == value]
    return among[:1]


def ordered_hits(hits: Hits, order: Sequence[OrderKey]) -> Hits:
    """Sort each query's hits, or its groups by their first hit. `hits` must include the fields in `order`."""
    count = len(hits.scores)
    if not count:
        return hits
    if hits.groups is None:
        owners = () if len(hits.counts) == 1 else (queries_of([hits], len(hits.counts)),)
        return _reorder(hits, np.lexsort((*_keys([hits.fields[key.field_id] for key in order], order), *owners)))
    queries = queries_of([hits], len(hits.counts))
    firsts = np.flatnonzero(group_begins(hits))
    taken = {field_id: hits.fields[field_id].take(firsts) for field_id in {key.field_id for key in order}}
    by_key = sorted_within(queries[firsts], [taken[key.field_id] for key in order], order)
    sizes = np.diff(firsts, append=count)[by_key]
    ends = np.cumsum(sizes)
    return _reorder(hits, np.arange(count) + np.repeat(firsts[by_key] - (ends - sizes), sizes))


def _reorder(hits: Hits, rows: Rows) -> Hits:
    """Reorder all hits by `rows`, which must keep each hit within its query's range."""
    return msgspec.structs.replace(
        hits,
        keys=hits.keys.take(rows),
        scores=hits.scores[rows],
        fields={field_id: column.take(rows) for field_id, column in hits.fields.items()},
        groups=None if hits.groups is None else hits.groups.take(rows),
        elements=None if hits.elements is None else hits.elements[rows],
    )


def sorted_within(owners: Rows, columns: Sequence[Column], order: Sequence[OrderKey]) -> Rows:
    """Return the indexes that sort rows stably by `owners` (such as their query or bucket), and then by `order`."""
    return np.lexsort((*_keys(columns, order), owners))


def _keys(columns: Sequence[Column], order: Sequence[OrderKey]) -> list[Ranks]:
    """Return the `lexsort` keys for `order`, least significant first."""
    keys = [part for column, key in zip(columns, order, strict=True) for part in _sortable(column, key)]
    return keys[::-1]


def _sortable(column: Column, key: OrderKey) -> list[Ranks]:
    """Return arrays, most significant first, whose ascending order is the order of `key`: null flags, then values."""
    check_cancelled()
    if key.path:
        return _sortable_documents(json_shredding.shred_column(column, key.path), key)
    return [*_nulls(column.valid, key), *_values(key_ranks(column.values), column.valid, key)]


def _sortable_documents(found: json_shredding.Shred, key: OrderKey) -> list[Ranks]:
    kinds = found.kinds
    is_boolean = kinds == json_shredding.BOOL
    is_integer = kinds == json_shredding.INTEGER
    is_string = kinds == json_shredding.STRING
    is_number = is_integer | (kinds == json_shredding.FLOAT)
    parts = _nulls(is_boolean | is_number | is_string, key)
    parts += _values(is_number + 2 * is_string.astype(np.int8), None, key)
    # The integer key breaks ties between integers that round to the same float.
    parts += _values(np.where(is_number, found.numbers, 0), None, key)
    parts += _values(found.integers, is_boolean | is_integer, key)
    if is_string.any():
        parts += _values(key_ranks(found.strings), is_string, key)
    return parts


def _nulls(valid: Mask | None, key: OrderKey) -> list[Ranks]:
    return [] if valid is None else [valid if key.nulls_first else ~valid]


def _values(ranks: Ranks, valid: Mask | None, key: OrderKey) -> list[Ranks]:
    """Return arrays whose ascending order sorts `ranks` in the direction of the ORDER BY clause `key`.

    The most significant array comes first. Rows that are not `valid` (nulls) compare equal.
    """
    if valid is not None:
        ranks = np.where(valid, ranks, 0)
    if ranks.dtype.kind != "f":
        return [~ranks if key.descending else ranks]
    # NaN counts as the largest number.
    is_nan = np.isnan(ranks)
    if not is_nan.any():
        return [-ranks if key.descending else ranks]
    ranks = np.where(is_nan, 0, ranks)
    return [~is_nan, -ranks] if key.descending else [is_nan, ranks]


def _candidates(keys: Sequence[Ranks], limit: int) -> Rows:
    """Return the indexes of a superset of the first `limit` rows, without sorting.

    `keys` are the sort keys, most significant first. Each in turn rules out the rows that cannot be among the first.
    """
    among = np.arange(len(keys[0]))
    requested = limit
    settled: list[Rows] = []
    for key in keys:
        if requested <= 0 or len(among) <= requested:
            break
        values = key[among]
        worst = np.partition(values, requested - 1)[requested - 1]
        settled.append(among[values < worst])
        requested -= len(settled[-1])
        among = among[values == worst]
    return np.concatenate([*settled, among])
