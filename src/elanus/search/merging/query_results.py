"""Merges partial query results from segments, nodes or shards: rows by key, ordered rows, or groups."""

from __future__ import annotations

from collections.abc import Sequence

from elanus.model.reads import QueryResult, ShardRead
from elanus.search.fulltext.bm25_stats import merged_terms
from elanus.search.merging.aggregate import merge_aggregates
from elanus.search.merging.order_by import ordered_rows
from elanus.search.merging.reduce import key_ranks, merge_found, taken_rows


def merge_query_results(parts: Sequence[QueryResult], read: ShardRead) -> QueryResult:
    """Merge one or more results into at most `read.limit` rows (or all groups), keeping each key's newest row."""
    if read.count_only:
        return QueryResult(row_count=sum([part.row_count for part in parts]), read_timestamp=parts[0].read_timestamp)
    if read.terms is not None:
        return merged_terms(parts, read.terms)
    if read.aggregation is not None:
        return merge_aggregates(parts, read.aggregation)
    if not read.order:
        return merge_found(parts, read.limit, with_repeated_keys=read.with_repeated_keys)
    return in_order(merge_found(parts, -1), read)


def in_order(found: QueryResult, read: ShardRead) -> QueryResult:
    """Return the first `read.limit` rows in the read's ORDER BY order."""
    if not found.row_count or found.keys is None:
        return found
    columns = [found.fields[key.field_id] for key in read.order]
    return taken_rows(found, ordered_rows(columns, read.order, key_ranks(found.keys.values), read.limit))
