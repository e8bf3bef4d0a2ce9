"""Selects and orders the hits of a grouped search.

Groups are ordered by their best hit. A group's hits are contiguous, best first, with ties broken by key. Of hits with
equal keys only the best counts, whichever group it is in. Null is an ordinary group key.

A group in the global top `limit` is also in the top `limit` of every partial result that holds its best hit, so partial
results can be truncated before they are merged. A partial result may drop members of a group whose best hit is in
another one. Such a group may come out underfilled, or with members that are not its nearest, until it is requested
explicitly (`Grouping.among`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import check
from elanus.model.columns import Column, Mask, Rows
from elanus.model.reads import Hits, VectorQuery
from elanus.search.merging.reduce import (
    best_rows,
    concatenate_hits,
    hit_ranks,
    key_ranks,
    merge_hits,
    position_in_run,
    queries_of,
    take_hits,
)

_ARROW_ENCODES_FROM: Final = 1 << 12
"""The fewest values for which Arrow's hash table finds the distinct ones faster than sorting does."""

Codes = npt.NDArray[np.int64]


def group_codes(column: Column) -> Codes:
    """Return integers that are equal iff the values are. Null gets its own code."""
    values = column.values
    if isinstance(values, np.ndarray) and len(values) < _ARROW_ENCODES_FROM:
        codes = np.unique(values, return_inverse=True)[1].astype(np.int64)
    elif isinstance(values, np.ndarray):
        codes = np.asarray(pa.array(values).dictionary_encode().indices).astype(np.int64)
    else:
        codes = np.asarray(values.dictionary_encode().indices).astype(np.int64)
    return codes if column.valid is None else np.where(column.valid, codes, -1)


def group_by_code(codes: Codes) -> tuple[Rows, Rows]:
    """Return the positions of `codes` with equal codes adjacent, and the size of each such group.

    Groups are in order of first appearance. The codes must not be negative.
    """
    # NumPy radix-sorts 16-bit integers.
    sortable = codes.astype(np.uint16) if codes.max(initial=0) < 1 << 16 else codes
    order = np.argsort(sortable, kind="stable")
    begins = np.ones(len(codes), np.bool_)
    np.not_equal(codes[order[1:]], codes[order[:-1]], out=begins[1:])
    starts = np.flatnonzero(begins)
    counts = np.bincount(np.cumsum(begins) - 1)
    by_first = np.argsort(order[starts])
    counts = counts[by_first]
    return order[np.repeat(starts[by_first], counts) + offsets_within_runs(counts)], counts


def offsets_within_runs(counts: Rows) -> Rows:
    """Return 0, 1, 2, ... within each run of the given lengths."""
    ends = np.cumsum(counts)
    return np.asarray(np.arange(ends[-1] if len(ends) else 0) - np.repeat(ends - counts, counts))


def grouped_rows(selected: Rows, queries: Rows, codes: Codes, limit: int, size: int) -> tuple[Rows, Rows]:
    """Keep each query's best `limit` groups, and the best `size` hits of each group.

    `selected` are indexes into `queries` and `codes` (group numbers), sorted by query and then best first. Return the
    kept indexes group by group, and the rank of each within its group.
    """
    owners = queries[selected]
    groups = codes[selected] + 1  # null is 0
    by_group, counts = group_by_code(owners * (groups.max(initial=0) + 1) + groups)
    member = offsets_within_runs(counts)
    is_requested = position_in_run(owners[by_group[member == 0]]) < limit
    chosen = np.flatnonzero(np.repeat(is_requested, counts) & (member < size))
    return selected[by_group[chosen]], member[chosen]


def is_among(column: Column, requested: Column) -> Mask:
    """Return the mask of values that are in `requested`. Null matches null."""
    values = column.values
    non_null = requested.values
    if requested.valid is not None:
        non_null = requested.take(np.flatnonzero(requested.valid)).values
    if isinstance(values, np.ndarray):
        is_requested = np.isin(values, non_null)
    else:
        is_requested = np.asarray(pc.is_in(values, non_null).to_numpy(zero_copy_only=False), np.bool_)
    if column.valid is None:
        return is_requested
    wants_null = requested.valid is not None and not requested.valid.all()
    return np.where(column.valid, is_requested, wants_null)


def merge_searched(parts: Sequence[Hits], vector: VectorQuery) -> Hits:
    """Merge the partial results of a search, grouped or not."""
    query_count = len(vector.queries)
    larger_is_better = vector.larger_is_better
    if vector.grouping is None:
        return merge_hits(parts, query_count, vector.k, larger_is_better)
    return merge_groups(parts, query_count, vector, larger_is_better)


def merge_groups(parts: Sequence[Hits], query_count: int, vector: VectorQuery, larger_is_better: bool) -> Hits:
    """Merge one or more grouped results into the top `vector.k` groups per query."""
    assert vector.grouping is not None
    hits = concatenate_hits([part for part in parts if len(part.scores)] or parts[:1])
    queries = queries_of([part for part in parts if len(part.scores)] or parts[:1], query_count)
    costs = -hits.scores if larger_is_better else hits.scores
    ranks = hit_ranks(key_ranks(hits.keys.values), hits.elements)
    selected = best_rows(queries, costs, ranks, len(queries))
    codes = group_codes(groups_of(hits))
    rows, _ = grouped_rows(selected, queries, codes, vector.k, vector.grouping.size)
    # Elements are grouped by their row, which only one partial result holds.
    may_miss = vector.grouping.is_strict and vector.grouping.size > 1 and len(parts) > 1 and hits.elements is None
    return msgspec.structs.replace(
        take_hits(hits, queries, rows),
        read_timestamp=max(part.read_timestamp for part in parts),
        searched_row_count=sum(part.searched_row_count for part in parts),
        may_miss_nearer=any(part.may_miss_nearer for part in parts)
        or (may_miss and _may_miss_nearer(parts, vector.k, queries, codes, costs, rows)),
    )


def _may_miss_nearer(
    parts: Sequence[Hits], limit: int, queries: Rows, codes: Codes, costs: npt.NDArray[np.float32], rows: Rows
) -> bool:
    """Return whether the merged result of a group-by search may lack one of a group's nearest members.

    Each of `parts` has at most `limit` groups, so it may have dropped rows of a group that the merge keeps. A dropped
    row is no nearer than the best hit of that part's last group.

    `queries`, `codes` (group numbers) and `costs` (lower is better) have a value for each hit of the concatenated
    parts. `rows` are the indexes of the hits that the merge keeps.
    """
    query_groups = queries * (codes.max(initial=0) + 2) + codes + 1  # null is 0
    start = 0
    for part in parts:
        stop = start + len(part.scores)
        if stop > start:
            firsts = start + np.flatnonzero(group_begins(part))
            position = position_in_run(queries[firsts])
            last = firsts[position == limit - 1]
            cut_from = np.full(len(part.counts), np.inf)
            cut_from[queries[last]] = costs[last]
            doubtful = rows[costs[rows] >= cut_from[queries[rows]]]
            if not np.isin(query_groups[doubtful], query_groups[start:stop]).all():
                return True
        start = stop
    return False


def groups_of(hits: Hits) -> Column:
    """Return the group keys of a grouped result."""
    check(hits.groups is not None or not len(hits.scores), "hits of a grouped search come without their groups")
    return Column(np.empty(0, np.int64)) if hits.groups is None else hits.groups


def group_begins(hits: Hits) -> Mask:
    """Return the mask of hits that start a group in a grouped result."""
    begins = _changes(groups_of(hits))
    stops = np.cumsum(hits.counts)[:-1]
    begins[stops[stops < len(begins)]] = True
    return begins


def _changes(column: Column) -> Mask:
    """Return the mask of values that differ from their predecessor. The first value always does."""
    values = column.values
    valid = column.valid
    differs = np.ones(len(column), np.bool_)
    differs[1:] = values[1:] != values[:-1] if isinstance(values, np.ndarray) else pc.not_equal(values[1:], values[:-1])
    if valid is not None:
        differs[1:] = np.where(valid[1:] & valid[:-1], differs[1:], valid[1:] != valid[:-1])
    return differs


def group_positions(hits: Hits) -> Rows:
    """Return, for each hit of a grouped result, the rank of its group within its query."""
    number = np.cumsum(group_begins(hits)) - 1
    firsts = np.cumsum(hits.counts) - hits.counts
    has_hits = hits.counts > 0
    return np.asarray(number - np.repeat(number[firsts[has_hits]], hits.counts[has_hits]))
