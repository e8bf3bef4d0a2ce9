"""Top-k reduction of partial results, shared by the query node, the delegator and the proxy.

The order is total. Searches sort by score, then key, then element; queries sort by key. Of hits with the same key and
element, the one with the best score is kept. Of rows with the same key, the newest is kept.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter, gt, lt
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow.compute as pc

from elanus.base.runtime.offload import BYTE_US, HIT_US
from elanus.index.scan.ordering import order_hits
from elanus.model.columns import Column, FewStrings, Rows, Values, concatenate
from elanus.model.reads import Hits, QueryResult

SMALL_HIT_COUNT: Final = 200
"""The largest number of keys for which a Python set finds duplicates faster than NumPy."""
_QUERY_HASH_FACTOR: Final = np.int64(0x61C8864680B583EB)
"""The factor of Fibonacci hashing, whose small multiples lie far apart modulo 2**64."""
_READ_TIMESTAMP: Final = attrgetter("read_timestamp")
_READ_POSITION: Final = attrgetter("read_position")
_SEARCHED_ROW_COUNT: Final = attrgetter("searched_row_count")


def merging_us(parts: Sequence[Hits | QueryResult]) -> float:
    """Estimate the cost of merging the results, in microseconds."""
    cost_us = 0.0
    for part in parts:
        count = len(part.scores) if isinstance(part, Hits) else part.row_count
        cost_us += HIT_US * count
        if count > 1 and (count > SMALL_HIT_COUNT or part.fields):  # Sizing one row costs more than copying it.
            cost_us += BYTE_US * part.nbytes
    return cost_us


def key_ranks(keys: Values) -> npt.NDArray[np.int64]:
    """Return integers that have the same order and equality as the keys."""
    if isinstance(keys, np.ndarray):
        ranks: npt.NDArray[np.int64] = keys
        return ranks
    coded = keys.dictionary_encode()
    order = np.asarray(pc.array_sort_indices(coded.dictionary))
    rank = np.empty(len(order), np.int64)
    rank[order] = np.arange(len(order))
    return np.asarray(rank[np.asarray(coded.indices)])


def rank_keys(keys: Column) -> npt.NDArray[np.int64]:
    """Return integers with the same order and equality as the keys. A few strings are ranked without calling Arrow."""
    if not isinstance(keys, FewStrings) or len(keys.items) > SMALL_HIT_COUNT:
        return key_ranks(keys.values)
    ranks = dict(zip(sorted(keys.items), range(len(keys.items)), strict=True))
    return np.array(list(map(ranks.__getitem__, keys.items)), np.int64)


def merge_hits(parts: Sequence[Hits], query_count: int, limit: int, larger_is_better: bool) -> Hits:
    """Merge one or more partial results into the top `limit` hits per query, with each key once."""
    if len(parts) == 1 and query_count == 1 and _is_merged(parts[0], larger_is_better):
        return _first_hits(parts[0], limit)
    read_timestamp = max(map(_READ_TIMESTAMP, parts))
    searched_row_count = sum(map(_SEARCHED_ROW_COUNT, parts))
    parts = [part for part in parts if len(part.scores)] or list(parts[:1])
    scores = np.concatenate([part.scores for part in parts])
    keys = concatenate([part.keys for part in parts])
    elements = _elements_of(parts)
    ranks = hit_ranks(rank_keys(keys), elements)
    costs = -scores if larger_is_better else scores
    if query_count == 1:
        selected = best_of_one(costs, ranks, limit)
        counts = np.array([len(selected)])
    else:
        queries = queries_of(parts, query_count)
        selected = best_rows(queries, costs, ranks, limit)
        counts = np.bincount(queries[selected], minlength=query_count).astype(np.int64)
    return Hits(
        counts=counts,
        keys=keys.take(selected),
        scores=scores[selected],
        fields=_take_fields([part.fields for part in parts], selected),
        elements=None if elements is None else elements[selected],
        read_timestamp=read_timestamp,
        searched_row_count=searched_row_count,
    )


def _is_merged(hits: Hits, larger_is_better: bool) -> bool:
    """Return whether one query's few hits need no merge: they are sorted, with distinct keys and scores."""
    if hits.elements is not None or hits.groups is not None or len(hits.scores) > SMALL_HIT_COUNT:
        return False
    keys = hits.keys.items if isinstance(hits.keys, FewStrings) else hits.keys.values.tolist()
    ordered = hits.scores.tolist()
    is_better = gt if larger_is_better else lt
    return all(map(is_better, ordered, ordered[1:])) and len(set(keys)) == len(ordered)


def _first_hits(hits: Hits, limit: int) -> Hits:
    """Return the first `limit` hits of a single query."""
    if len(hits.scores) <= limit:
        return hits
    return msgspec.structs.replace(
        hits,
        counts=np.array([limit]),
        keys=hits.keys.slice(0, limit),
        scores=hits.scores[:limit],
        fields={field_id: column.slice(0, limit) for field_id, column in hits.fields.items()},
    )


def _elements_of(parts: Sequence[Hits]) -> Rows | None:
    """Return the element offsets of all hits, or None for a row-level search."""
    offsets = [part.elements for part in parts if part.elements is not None]
    return np.concatenate(offsets) if offsets else None


def hit_ranks(ranks: Rows, elements: Rows | None) -> Rows:
    """Return one integer per hit that sorts by primary key, and then by the hit's position in its row's struct array.

    `ranks` are integers that sort like the keys, and `elements` are the positions. If `elements` is None, return
    `ranks`.
    """
    if elements is None or not len(elements):
        return ranks
    return np.asarray(np.unique(ranks, return_inverse=True)[1] * (elements.max() + 1) + elements, np.int64)


def best_rows(queries: Rows, costs: npt.NDArray[np.floating[Any]], ranks: Rows, limit: int) -> Rows:
    """Return the indexes of each query's `limit` lowest-cost hits with distinct keys, sorted by (query, cost, key).

    The three arrays have a value for each hit. `ranks` are integers that sort like the keys.
    """
    order = drop_repeated_keys(order_hits(queries, costs, ranks), queries, ranks)
    if len(order) <= limit:
        return order
    queries = queries[order]
    is_beyond = queries[limit:] == queries[: len(order) - limit]  # Its query has `limit` hits before it.
    return np.concatenate((order[:limit], order[limit:][~is_beyond]))


def drop_repeated_keys(order: Rows, queries: Rows, ranks: Rows) -> Rows:
    """Return the hit indexes `order`, keeping only the first hit for each pair of a query and a primary key.

    `queries` and `ranks` have a value for each hit. `ranks` are integers that stand for the primary keys.
    """
    hashes = np.sort(ranks + queries * _QUERY_HASH_FACTOR)  # Equal pairs have equal hashes, also after an overflow.
    if not np.count_nonzero(hashes[1:] == hashes[:-1]):
        return order
    queries = queries[order]
    ranks = ranks[order]
    by_key = np.lexsort((ranks, queries))
    queries = queries[by_key]
    ranks = ranks[by_key]
    is_repeated = (queries[1:] == queries[:-1]) & (ranks[1:] == ranks[:-1])
    return np.delete(order, by_key[1:][is_repeated]) if is_repeated.any() else order


def best_of_one(costs: npt.NDArray[np.floating[Any]], ranks: Rows, limit: int) -> Rows:
    """Return the indexes of one query's `limit` best hits with distinct primary keys, sorted by (cost, key).

    Lower `costs` are better, and `ranks` are integers that sort like the keys. This common case takes a third of the
    operations of `best_rows`.
    """
    order = np.lexsort((ranks, costs))
    if len(ranks) <= SMALL_HIT_COUNT and len(set(ranks.tolist())) == len(ranks):
        return order[:limit]
    firsts = np.unique(ranks[order], return_index=True)[1]
    return order[np.sort(firsts)[:limit]]


def position_in_run(sorted_values: npt.NDArray[Any]) -> Rows:
    """Return each element's index within its run of equal values."""
    count = len(sorted_values)
    if count == 0:
        return np.empty(0, np.int64)
    positions = np.arange(count)
    begins = np.ones(count, np.bool_)
    np.not_equal(sorted_values[1:], sorted_values[:-1], out=begins[1:])
    return positions - np.maximum.accumulate(np.where(begins, positions, 0))


def merge_found(parts: Sequence[QueryResult], limit: int, *, with_repeated_keys: bool = False) -> QueryResult:
    """Merge partial query results in key order, keeping each key's newest row and at most `limit` (-1: all).

    `with_repeated_keys` keeps every row.
    """
    read_timestamp = max(map(_READ_TIMESTAMP, parts))
    read_position = max(map(_READ_POSITION, parts))
    parts = [part for part in parts if part.row_count] or list(parts[:1])
    if len(parts) == 1 and parts[0].row_count == 1 and limit:
        return msgspec.structs.replace(parts[0], read_timestamp=read_timestamp, read_position=read_position)
    keys = concatenate([_keys_of(part) for part in parts])
    timestamps = np.concatenate([_timestamps_of(part) for part in parts])
    ranks = rank_keys(keys)
    selected = ranks.argsort(kind="stable") if with_repeated_keys else newest_rows(ranks, timestamps, limit)
    return QueryResult(
        row_count=len(selected),
        keys=keys.take(selected),
        timestamps=timestamps[selected],
        fields=_take_fields([part.fields for part in parts], selected),
        read_timestamp=read_timestamp,
        read_position=read_position,
    )


def taken_rows(found: QueryResult, rows: Rows) -> QueryResult:
    """Return these rows of a query result, in the given order."""
    return msgspec.structs.replace(
        found,
        row_count=len(rows),
        keys=None if found.keys is None else found.keys.take(rows),
        timestamps=None if found.timestamps is None else found.timestamps[rows],
        fields={field_id: column.take(rows) for field_id, column in found.fields.items()},
    )


def newest_rows(ranks: Rows, timestamps: npt.NDArray[np.uint64], limit: int) -> Rows:
    """Return the index of each key's newest row, in key order, at most `limit` (-1: all)."""
    order = np.lexsort((timestamps, ranks))
    if len(order) > 1:
        sorted_ranks = ranks[order]
        last_of_key = np.ones(len(order), np.bool_)
        np.not_equal(sorted_ranks[1:], sorted_ranks[:-1], out=last_of_key[:-1])
        order = order[last_of_key]
    return order if limit < 0 else order[:limit]


def queries_of(parts: Sequence[Hits], query_count: int) -> Rows:
    """Return the query index of each hit of the concatenated parts."""
    return np.concatenate([np.repeat(np.arange(query_count), part.counts) for part in parts])


def concatenate_hits(parts: Sequence[Hits]) -> Hits:
    """Concatenate several search results end to end, and add up their hit counts per query.

    The hits of one query are therefore no longer adjacent.
    """
    columns = [part.groups for part in parts if part.groups is not None]
    return Hits(
        counts=np.asarray(np.sum([part.counts for part in parts], axis=0), np.int64),
        keys=concatenate([part.keys for part in parts]),
        scores=np.concatenate([part.scores for part in parts]),
        fields={field_id: concatenate([part.fields[field_id] for part in parts]) for field_id in parts[0].fields},
        groups=concatenate(columns) if columns else None,
        elements=_elements_of(parts),
        read_timestamp=max(part.read_timestamp for part in parts),
        searched_row_count=sum(part.searched_row_count for part in parts),
    )


def take_hits(hits: Hits, queries: Rows, rows: Rows) -> Hits:
    """Select the hits at `rows`, which must be grouped by query. `queries` is each input hit's query index."""
    return msgspec.structs.replace(
        hits,
        counts=np.bincount(queries[rows], minlength=len(hits.counts)).astype(np.int64),
        keys=hits.keys.take(rows),
        scores=hits.scores[rows],
        fields={field_id: column.take(rows) for field_id, column in hits.fields.items()},
        groups=None if hits.groups is None else hits.groups.take(rows),
        elements=None if hits.elements is None else hits.elements[rows],
    )


def _keys_of(part: QueryResult) -> Column:
    return part.keys if part.keys is not None else Column(np.empty(0, np.int64))


def _timestamps_of(part: QueryResult) -> npt.NDArray[np.uint64]:
    return part.timestamps if part.timestamps is not None else np.empty(0, np.uint64)


def _take_fields(parts: Sequence[dict[int, Column]], rows: Rows) -> dict[int, Column]:
    return {field_id: concatenate([part[field_id] for part in parts]).take(rows) for field_id in parts[0]}


def empty_hits(query_count: int, key_values: Values | None = None) -> Hits:
    keys = Column(np.empty(0, np.int64) if key_values is None else key_values[:0])
    return Hits(counts=np.zeros(query_count, np.int64), keys=keys, scores=np.empty(0, np.float32))
