"""Pagination of reranked hits: cuts a search's hits into *runs* of candidates, and a page out of the reranked runs.

A ranker reorders each run separately. The runs do not depend on the offset, so no row is on two pages. In a grouped
search, positions count groups.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from elanus.model.columns import Mask
from elanus.model.reads import Hits
from elanus.search.grouping.reduce import group_positions
from elanus.search.merging.reduce import concatenate_hits, key_ranks, position_in_run, queries_of, take_hits


def count_candidates(run: int, hit_count: int) -> int:
    """Return the size of the whole runs of `run` hits that hold the first `hit_count`."""
    return -(-hit_count // run) * run


def list_run_starts(run: int, limit: int, offset: int) -> range:
    """Return the start positions of the runs of `run` hits that the page of `limit` hits at `offset` overlaps."""
    return range(offset - offset % run, offset + limit, run)


def cut_hits(hits: Hits, start: int, stop: int, *, by_best_element: bool = False) -> Hits:
    """Return the slice `[start:stop]` of each query's hits. In a group-by search, the positions count groups.

    In a search of struct arrays, several elements of one row may be hits. `by_best_element` keeps only the best of
    them.
    """
    queries = queries_of([hits], len(hits.counts))
    positions = position_in_run(queries) if hits.groups is None else group_positions(hits)
    is_inside = (positions >= start) & (positions < stop)
    if by_best_element and hits.elements is not None and hits.groups is None:
        is_inside &= _is_first_of_row(hits)
    return hits if is_inside.all() else take_hits(hits, queries, np.flatnonzero(is_inside))


def join_runs(runs: Sequence[Hits], run: int, limit: int, offset: int) -> Hits:
    """Return the page of `limit` hits at `offset`, cut from the reranked `runs` of `list_run_starts`."""
    starts = list_run_starts(run, limit, offset)
    parts = [cut_hits(one, offset - start, offset + limit - start) for one, start in zip(runs, starts, strict=True)]
    parts = [part for part in parts if len(part.scores)] or parts[:1]
    if len(parts) == 1:
        return parts[0]
    queries = queries_of(parts, len(parts[0].counts))
    return take_hits(concatenate_hits(parts), queries, np.argsort(queries, kind="stable"))


def _is_first_of_row(hits: Hits) -> Mask:
    pairs = np.stack([queries_of([hits], len(hits.counts)), key_ranks(hits.keys.values)], axis=1)
    is_first = np.zeros(len(pairs), np.bool_)
    is_first[np.unique(pairs, axis=0, return_index=True)[1]] = True
    return is_first
