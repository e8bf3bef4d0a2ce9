"""Merges the partial results of a search or of a query."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.search.grouping.reduce import merge_searched
from elanus.search.merging.query_results import merge_query_results


def merge_results(parts: Sequence[Hits | QueryResult], read: ShardRead) -> Hits | QueryResult:
    """Merge the hits of a search, or the results of a query."""
    if read.vector is None:
        return merge_query_results(cast("Sequence[QueryResult]", parts), read)
    return merge_searched(cast("Sequence[Hits]", parts), read.vector)
