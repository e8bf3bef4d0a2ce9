"""Merges an ordered query with a limit across sources, such as nodes, that cannot see each other's rows.

Of the matching rows with one key only the newest counts, and it may be anywhere in the order. So the keys of the
result are looked up in each source that has returned only some of its rows and may have newer rows than the others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.expr import Filter, parse_filter_offloaded
from elanus.expr.errors import FilterError
from elanus.model.columns import concatenate
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.schema import CollectionSchema
from elanus.search.merging.costs import estimate_merging, run_charged
from elanus.search.merging.query_results import in_order, merge_query_results
from elanus.search.merging.reduce import merging_us, newest_rows, rank_keys, taken_rows

GROWTH: Final = 4
"""The factor by which an ORDER BY query's limit grows for a retry, if newer rows have superseded too many results."""
_KEYS: Final = "elanus_first_keys"

type ReadSources = Callable[[ShardRead, Filter, Sequence[int]], Awaitable[Sequence[QueryResult]]]
"""A function (read, bound filter, indexes) that runs the read on those nodes or segments, all at one timestamp."""


def needs_newest_check(read: ShardRead, filter_: Filter) -> bool:
    """Return whether a merge must check that no newer row has the primary key of a result row.

    That is needed for ORDER BY with a limit, where the newer row may lie beyond the limit.
    """
    return bool(read.order) and read.wants_first_rows and filter_.sample is None and filter_.elements is None


async def merge_first_rows(
    compute: Compute,
    read: ShardRead,
    schema: CollectionSchema,
    filter_: Filter,
    parts: Sequence[QueryResult],
    newest: Sequence[int],
    read_sources: ReadSources,
    memory: MemoryBudget,
) -> QueryResult:
    """Merge the results (`parts`) of an ORDER BY query with a limit, keeping only each primary key's newest row.

    Each result comes from one source, such as a node or a segment. `newest` has an upper bound on the row timestamps of
    each source. `read_sources` reads sources again where needed.
    """
    deep = read
    while any(part.row_count >= deep.limit for part in parts):
        first = await run_charged(compute, memory, estimate_merging(parts, read.order), _first_of_all, parts, deep)
        assert first.keys is not None
        oldest = [
            np.inf if part.timestamps is None or not part.row_count else int(part.timestamps.min()) for part in parts
        ]
        due = [
            number
            for number, part in enumerate(parts)
            if part.row_count >= deep.limit and newest[number] > min([np.inf, *oldest[:number], *oldest[number + 1 :]])
        ]
        others = list(parts)
        if due:
            text = f"{schema.primary.name} in {{{_KEYS}}}" + ("" if filter_.root is None else f" and ({read.filter})")
            templates = {**read.templates, _KEYS: first.keys.values.tolist()}
            try:
                bound = await parse_filter_offloaded(compute, text, schema, templates, read.timezone, read.casts)
            except FilterError:  # The filter is as long or as deep as any may be, so only all its rows can tell.
                parts = await read_sources(replace(read, limit=-1), filter_, range(len(parts)))
                break
            lookup = replace(read, filter=text, templates=templates, order=(), limit=-1, output_field_ids=())
            others += await read_sources(lookup, bound, due)
        merged = await run_or_offload(compute, merging_us(others), _keep_newest, first, others, read.limit)
        if merged.row_count == read.limit:
            return merged
        deep = replace(deep, limit=GROWTH * deep.limit)
        parts = await read_sources(deep, filter_, range(len(parts)))
    return await run_charged(compute, memory, estimate_merging(parts, read.order), merge_query_results, parts, read)


def _first_of_all(parts: Sequence[QueryResult], read: ShardRead) -> QueryResult:
    """Return the first `read.limit` rows of all `parts` in ORDER BY order, without removing repeated primary keys."""
    parts = [part for part in parts if part.row_count]
    whole = replace(
        parts[0],
        row_count=sum(part.row_count for part in parts),
        keys=concatenate([part.keys for part in parts if part.keys is not None]),
        timestamps=np.concatenate([part.timestamps for part in parts]),
        fields={field_id: concatenate([part.fields[field_id] for part in parts]) for field_id in parts[0].fields},
    )
    return in_order(whole, read)


def _keep_newest(first: QueryResult, others: Sequence[QueryResult], limit: int) -> QueryResult:
    """Drop each row of `first` that has a newer row with the same primary key, and return up to `limit` of the rest.

    The newer row may be in `first` or in `others`.
    """
    parts = [part for part in (*others, first) if part.row_count]
    keys = concatenate([part.keys for part in parts if part.keys is not None])
    rows = newest_rows(rank_keys(keys), np.concatenate([part.timestamps for part in parts]), -1)
    rows = np.sort(rows) - (len(keys) - first.row_count)
    return taken_rows(first, rows[rows >= 0][:limit])
