"""The collector of a search without groups: it chooses each query's top k among the candidates of all segments.

A source whose frontier shows that it may have further hits is searched again, deeper, for those queries alone. The
depth grows geometrically, so all searches of a source cost a small multiple of the last.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from elanus.index.planner import VectorSearch
from elanus.model.reads import Hits
from elanus.search.candidates import Candidates, choose_hits, estimate_choice_us, find_open_queries
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.drivers import Steps
from elanus.search.plan.sources import SourceSearcher
from elanus.search.sizing import SORTING_BYTES, of_all_chunks, query_chunks

GROWTH: Final = 4
"""The factor by which a segment is searched for more rows when those found so far do not determine the top k."""


def collect_top_k(searcher: SourceSearcher, candidates: list[Candidates], request: VectorSearch) -> Steps[Hits]:
    """Merge the segments' `candidates` into each query's top `request.k` hits.

    A segment that may hold further hits is searched again, and its item in `candidates` is replaced. The hits have no
    field values yet, only the segment and row number of each.
    """
    readers = searcher.readers
    queries = request.queries
    k = request.k
    larger_is_better = request.metric.larger_is_better
    while True:
        choose = partial(choose_hits, readers, candidates, k, larger_is_better)
        chosen: tuple[Hits, list[int]] = yield estimate_choice_us(readers, candidates, k), choose
        hits, unsettled = chosen
        if not unsettled:
            return hits
        chunks = query_chunks(queries, GROWTH * SORTING_BYTES * sum(candidates[number].depth for number in unsettled))
        if len(chunks) > 1:  # Ties can make the depth as large as a segment.
            return (yield from _collect_in_chunks(searcher, candidates, request, len(chunks[0])))
        for number, lines in find_open_queries(candidates, hits, k, larger_is_better).items():
            shallow = candidates[number]
            depth = k if shallow.depth < k else GROWTH * shallow.depth
            deeper = yield from searcher.search_again(shallow, request.for_queries(queries[lines], depth))
            candidates[number] = shallow.replace_queries(lines, deeper)


def _collect_in_chunks(
    searcher: SourceSearcher, candidates: list[Candidates], request: VectorSearch, chunk_queries: int
) -> Steps[Hits]:
    parts = []
    for start in range(0, len(request.queries), chunk_queries):
        lines = slice(start, start + chunk_queries)
        chunk = [of_source.of_queries(lines) for of_source in candidates]
        parts.append(
            (yield from collect_top_k(searcher, chunk, request.for_queries(request.queries[lines], request.k)))
        )
    joined: Hits = yield merging_us(parts), partial(of_all_chunks, parts)
    return joined
