"""Reduces the shards' results for the client: merges them, cuts the page and rounds the scores.

A single shard's result is already sorted and deduplicated, and passes through unchanged if there is no offset.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from elanus.model.columns import Column
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.search.grouping.reduce import merge_searched
from elanus.search.merging.query_results import merge_query_results
from elanus.search.ranking.runs import cut_hits


def reduce_hits(parts: Sequence[Hits], vector: VectorQuery) -> Hits:
    """Return each query's best hits or groups, best first, deduplicated, with ties ordered by primary key."""
    return parts[0] if len(parts) == 1 else merge_searched(parts, vector)


def page_of(hits: Hits, limit: int, offset: int) -> Hits:
    """Return each query's hits in [offset, offset + limit). In a grouped search the range counts groups."""
    return cut_hits(hits, offset, offset + limit)


def round_scores(scores: np.ndarray, decimals: int) -> np.ndarray:
    """Round scores to `decimals` places (-1: unchanged)."""
    if decimals < 0:
        return scores
    factor = 10.0**decimals
    return (np.round(scores.astype(np.float64) * factor) / factor).astype(np.float32)


def round_half_up(scores: np.ndarray, decimals: int) -> np.ndarray:
    """Like `round_scores`, but round halves up, as is done for fused scores."""
    if decimals < 0:
        return scores
    factor = 10.0**decimals
    return (np.floor(scores.astype(np.float64) * factor + 0.5) / factor).astype(np.float32)


def merge_parts(parts: Sequence[QueryResult], read: ShardRead) -> QueryResult:
    """Merge the shards' results in the read's order, keeping the newest row of each key."""
    return parts[0] if len(parts) == 1 else merge_query_results(parts, read)


def cut_found(found: QueryResult, limit: int, offset: int) -> QueryResult:
    """Return rows [offset, offset + limit), or all rows if `limit` is -1."""
    if limit < 0 or (not offset and found.row_count <= limit):
        return found
    start, stop = min(offset, found.row_count), min(offset + limit, found.row_count)
    return msgspec.structs.replace(
        found,
        row_count=stop - start,
        keys=_cut(found.keys, start, stop),
        timestamps=None if found.timestamps is None else found.timestamps[start:stop],
        fields={field_id: column.slice(start, stop) for field_id, column in found.fields.items()},
    )


def _cut(column: Column | None, start: int, stop: int) -> Column | None:
    return None if column is None else column.slice(start, stop)
