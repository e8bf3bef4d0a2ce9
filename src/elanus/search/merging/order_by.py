"""ORDER BY: sorts rows by a list of keys, each a field or a JSON path.

Query rows that tie are ordered by primary key, so their order is total. Search hits that tie keep their order, best
first. JSON values of different types sort as false, true, numbers, strings; missing and other values count as null.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.expr.execution import json_shredding
from elanus.model.columns import Column, Mask, Rows
from elanus.model.reads import Hits, OrderKey
from elanus.search.grouping.reduce import group_begins
from elanus.search.merging.reduce import key_ranks, queries_of

_PARTITION_FACTOR: Final = 8
"""The least ratio of all rows to requested rows at which candidates are preselected before sorting."""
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
    by_key = sorted_within(queries[firsts], [hits.fields[key.field_id].take(firsts) for key in order], order)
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
