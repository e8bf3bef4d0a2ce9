"""The graph kernel's searches: the walk with an optional filter, and the scan.

A walk first exhausts a pool of the best rows. With a *slack* it then widens the pool for as long as an unexpanded row
is nearly as close as the k-th best, so each query searches as far as it needs (Al-Jazzazi and others 2025, "Distance
adaptive beam search for provably accurate graph-based nearest neighbor search").

The walk and the scan select candidates by their codes, and then score them exactly. They rescore every row whose
estimated distance is within the quantization error of the k-th best. That is little more than k rows where the
codes separate neighbours well, and more where they do not. If the codes cannot even tell which rows belong in the
walk's pool, as for a query on another scale than the rows, the walk is repeated on the exact vectors.
"""

from __future__ import annotations

import math
from typing import Final

from elanus.base.native.language import Array, data_of, entry, float32s, int16s, int32, int64s, uint8s
from elanus.index.native.distance import (
    EXPANDED,
    distance_of,
    exact_distance_to,
    gap_of,
    key_of,
    prefetch_bytes,
    row_of,
    score_batch,
    set_query,
)
from elanus.index.native.primitives import insert_key, prefetch, square_root
from elanus.index.native.structs import BYTES, L2, Graph, Request, Walk, as_graph, as_request, as_walk
from elanus.index.native.walk import (
    GREATEST_KEY,
    SCAN_BATCH,
    begin,
    descend,
    expand,
    lay_out,
    next_copy,
    offer,
    refill,
    spill_for,
    step_down,
)

DEVIATIONS: Final = 3.0
"""The quantization error that a graph search allows for, in standard deviations.

A row is rescored exactly if its approximate distance is within this error of the k-th best approximate distance.
"""
ROUNDING: Final = 1.02
"""The safety factor on a scan's error bound, which allows for the rounding of floats."""
GROWTH_MIN: Final = 1.1
"""The smallest factor by which a graph search enlarges its candidate list in one step."""
GROWTH_MAX: Final = 4.0
"""The largest factor by which a filtered graph search enlarges its candidate list in one step.

It applies while the list has fewer than k rows that pass the filter.
"""
SLACK_GROWTH_MAX: Final = 1.5
"""The largest factor by which a graph search enlarges its candidate list in one step to take in near misses.

A near miss is a row that is only slightly farther away than the k-th best. Steps are small because such rows become
fewer once the search finds better ones.
"""
SLACK_WIDTH: Final = 32
"""The reference size of the candidate list in the formula that makes long graph searches stop sooner.

A search goes on while it sees rows within a margin (the slack) of its k-th best distance. That margin is multiplied by
sqrt(SLACK_WIDTH / list size), down to a floor that `SLACK_DIMENSION` sets.

In high dimensions, a query that is unlike all rows is about equally far from each. A constant margin would then take in
most rows, long after the best are found.
"""
SLACK_DIMENSION: Final = 128
"""The vector dimension above which a graph search tightens its stopping rule as its candidate list grows.

A search goes on while it sees rows within a margin (the slack) of its k-th best distance. Above this dimension, the
margin may shrink to sqrt(SLACK_DIMENSION / dimension) of its value, but no further.
"""
SLACK_RANK_MIN: Final = 10
"""The smallest k that a graph search uses when it decides whether to stop.

A search goes on while it sees rows that are nearly as close as its k-th best hit. A top-1 search compares with its 10th
best hit instead, since its best hit may be a copy of the query.
"""
RIVALS_MIN: Final = 4
"""The constant in the test of whether quantized vectors are too inaccurate for a query.

A graph search counts the rows that did not fit into its candidate list, yet are within quantization error of the k-th
best. If there are more than RIVALS_MIN + k / 2, it repeats the search on the exact vectors.
"""
_ROW_BITS: Final = 0xFFFFFFFF


def _likely_error(graph: Graph, walk: Walk, one: int, other: int) -> float:
    """Estimate by how much SQ8 codes may misjudge the difference between two rows' distances from the query.

    `one` and `other` are the packed (distance, row) pairs of two rows near the query. Each code is off by a uniform
    error with variance 1/12.
    """
    if graph.encoding != BYTES:
        return 0.0
    first, second = (
        uint8s(graph.rows + row_of(one) * graph.row_bytes),
        uint8s(graph.rows + row_of(other) * graph.row_bytes),
    )
    wide, rows_distance, query_square = int16s(walk.wide), 0, 0
    for at in range(graph.dimension):
        difference = int32(first[at]) - int32(second[at])
        rows_distance += int32(difference * difference)
        query_square += int32(wide[at] * wide[at])
    row_error_term = 8 * max(distance_of(one), graph.dimension / 6) if graph.metric == L2 else 2.0 * query_square
    return DEVIATIONS * square_root((row_error_term + walk.scale * walk.scale * rows_distance) / 12)


def _rescore(graph: Graph, walk: Walk, count: int, k: int, scores: int, rows: int) -> None:
    """Score the first `count` candidates in `walk.spill` exactly, and write the query's best k.

    `scores` and `rows` are the addresses of k float32 and of k int64. Missing hits get the row -1.
    """
    spill, pool, size = int64s(walk.spill), int64s(walk.pool), 0
    for at in range(min(count, 2 * k)):
        prefetch(graph.exact + row_of(spill[at]) * graph.exact_bytes)
    for at in range(count):
        if at + 1 < count:
            prefetch_bytes(graph.exact + row_of(spill[at + 1]) * graph.exact_bytes, graph.exact_bytes)
        row = row_of(spill[at])
        insert_key(walk.pool, size, key_of(exact_distance_to(graph, walk, row), row))
        size = min(size + 1, k)
    walk.scored += count
    for at in range(k):
        distance = distance_of(pool[at]) if at < size else math.inf
        float32s(scores)[at] = distance if graph.metric == L2 else 0.0 - distance
        int64s(rows)[at] = row_of(pool[at]) if at < size else -1


def _rank_of_kth(graph: Graph, walk: Walk, k: int, keep: int) -> int:
    """Return how many entries of the candidate list, from the best on, it takes to get k rows that pass the filter.

    `keep` is the address of the filter mask. If only m < k rows in the list pass, return -m.
    """
    pool, passes, passing, rank = int64s(walk.pool), uint8s(keep), 0, 0
    while rank < walk.size and passing < k:
        row = row_of(pool[rank])
        while row >= 0 and passing < k:
            passing += passes[row] != 0
            row = next_copy(graph, row)
        rank += 1
    return rank if passing == k else -passing


def _width_for_filter(walk: Walk, request: Request, rank: int) -> int:
    """Return the size that a filtered graph search's candidate list needs for an accurate top k.

    `rank` is the position in the list of the k-th row that passes the filter. If only m < k rows pass, `rank` is -m,
    and the size is extrapolated from m.
    """
    if rank > 0:
        return int(request.ef + request.ef_per_rank * (max(0, rank - request.k) + max(0, rank - request.usual_rank)))
    return int(walk.size * min(GROWTH_MAX, (request.k + 1) / (0.5 - rank)))


def _width_for_slack(graph: Graph, walk: Walk, slack: float, rank: int) -> int:
    """Return the size to which a graph search should enlarge its candidate list, or 0 if the search is done.

    The list should hold all rows that are nearly as close as its entry number `rank`: with a `slack` of 0.06, those up
    to 6 % farther away. The search is done once it has followed the links of all such rows.
    """
    key = int64s(walk.pool)[min(max(rank, SLACK_RANK_MIN), walk.size) - 1]
    limit = key_of(distance_of(key) + slack * (2 + slack) * gap_of(graph, walk, key), 0) | _ROW_BITS
    if int64s(walk.pool)[walk.size - 1] > limit:
        return 0
    spill, near_count, unexpanded_count = int64s(walk.spill), 0, 0
    for at in range(walk.spilled):
        is_near = spill[at] <= limit
        near_count += is_near
        unexpanded_count += is_near & ((spill[at] & EXPANDED) == 0)
    return min(walk.size + near_count, int(SLACK_GROWTH_MAX * walk.size) + 1) if unexpanded_count else 0


def _offer_unlinked(graph: Graph, walk: Walk, keep: int, width: int) -> None:
    """Score the rows that pass the filter but have no links yet, and add the best of them to the candidate list.

    They are marked as `EXPANDED`, since they have no links to follow.
    """
    batch = int64s(walk.batch)
    for start in range(graph.row_count - graph.unlinked_count, graph.row_count, SCAN_BATCH):
        count = 0
        for row in range(start, min(graph.row_count, start + SCAN_BATCH)):
            batch[count] = row
            count += keep == 0 or uint8s(keep)[row] != 0
        score_batch(graph, walk, count)
        for at in range(count):
            batch[at] |= EXPANDED
        offer(graph, walk, count, width)


def _walk(graph: Graph, walk: Walk, request: Request, keep: int) -> bool:
    """Search the graph for the current query. Return False if that needs more than `request.ef_max` candidates."""
    width = request.first_ef
    begin(graph, walk, spill_for(graph, request.ef_max))
    descend(graph, walk, 0)
    step_down(graph, walk, width)
    if graph.unlinked_count:
        expand(graph, walk, 0, width)  # First, because unlinked rows that fill the pool would end the walk early.
        _offer_unlinked(graph, walk, keep, width)
    while True:
        expand(graph, walk, 0, width)
        rank, needed = request.k, 0
        if keep and request.ef_per_rank:
            if walk.size < width:
                return False
            rank = _rank_of_kth(graph, walk, request.k, keep)
            needed = _width_for_filter(walk, request, rank)
        if needed <= width and request.slack:
            share = max(SLACK_WIDTH / width, min(1.0, SLACK_DIMENSION / graph.dimension))
            needed = _width_for_slack(graph, walk, request.slack * square_root(share), rank)
        if needed <= width:
            return True
        if needed > request.ef_max:
            return False
        width = min(request.ef_max, max(needed, int(width * GROWTH_MIN)))
        refill(graph, walk, width)


def _candidates(graph: Graph, walk: Walk, k: int, keep: int) -> int:
    """Write the candidates that pass the filter and may be among the best k to `walk.spill`, and return their number.

    The number is negated if the codes are too coarse to tell which rows belong in the candidate list.
    """
    pool, spill = int64s(walk.pool), int64s(walk.spill)
    count, limit, rival_count = 0, GREATEST_KEY, 0
    for at in range(walk.size):
        row = row_of(pool[at])
        while row >= 0 and count < k:
            count += not keep or uint8s(keep)[row] != 0
            row = next_copy(graph, row)
        if count == k:
            compared_key = pool[walk.size - 1 if at + 1 < walk.size else 0]
            limit = key_of(distance_of(pool[at]) + _likely_error(graph, walk, pool[at], compared_key), 0) | _ROW_BITS
            break
    if count == k and pool[walk.size - 1] <= limit:
        for at in range(walk.spilled):
            rival_count += spill[at] <= limit
    count = 0
    for at in range(walk.size):
        if pool[at] > limit:
            break
        row, stop = row_of(pool[at]), min(count + k, walk.spill_max)
        while row >= 0 and count < stop:
            spill[count] = key_of(0.0, row)
            count += not keep or uint8s(keep)[row] != 0
            row = next_copy(graph, row)
    return -count if rival_count > RIVALS_MIN + k // 2 else count


def _find(graph: Graph, walk: Walk, request: Request, query: int) -> int:
    """Search the graph for one query, write the candidates for exact scoring to `walk.spill`, and return their number.

    `query` is the address of a float32 vector. The result is 0 if the search gives up. It is negated if the quantized
    vectors are too inaccurate to rank this query's neighbours.
    """
    set_query(graph, walk, query)
    return _candidates(graph, walk, request.k, request.keep) if _walk(graph, walk, request, request.keep) else 0


@entry
def search(scratch: Array, plan: Array, queries: Array, count: int, scores: Array, rows: Array) -> int:
    """Search the graph for `count` queries, and fill `scores` and `rows` (count, k). `plan` holds a `Request` struct.

    A query gets no rows if it needs more than `Request.ef_max` candidates. Returns the number of queries with fewer
    than k rows, or the negated number of bytes that `scratch` needs if it is too small.
    """
    request, walk = as_request(data_of(plan)), as_walk(data_of(scratch))
    graph, k, short_count = as_graph(request.graph), request.k, 0
    missing = lay_out(graph, walk, data_of(scratch), request.ef_max, spill_for(graph, request.ef_max))
    if missing:
        return missing
    for at in range(count):
        query = data_of(queries) + 4 * at * graph.dimension
        candidate_count = _find(graph, walk, request, query)
        if candidate_count < 0 and request.exact_graph:
            candidate_count = _find(as_graph(request.exact_graph), walk, request, query)
        candidate_count = abs(candidate_count)
        _rescore(graph, walk, candidate_count, k, data_of(scores) + 4 * at * k, data_of(rows) + 8 * at * k)
        short_count += candidate_count < k
    return short_count


def _scan_limit(graph: Graph, walk: Walk, key: int, error: float) -> int:
    """Return the cutoff of a scan over quantized vectors: the k-th best distance so far, plus the possible error.

    A row whose approximate distance is beyond the cutoff cannot be a hit. `key` is the k-th best (distance, row) pair,
    packed into an int64, and the result has the same form. `error` bounds the error of comparing two approximate
    distances.
    """
    distance = distance_of(key)
    if graph.metric == L2:
        reach = square_root(max(distance, 0.0)) * (1 + 1e-3) + error
        return key_of(reach * reach, 0) | _ROW_BITS
    return key_of(distance + error, 0) | _ROW_BITS


def _error_bound(graph: Graph, walk: Walk, request: Request) -> float:
    """Return an upper bound on the error of comparing two rows by their SQ8 codes, or 0 for other encodings.

    Each code of a row or of the query is off by at most 1/2.
    """
    if graph.encoding != BYTES:
        return 0.0
    root = square_root(graph.dimension)
    if graph.metric == L2:
        return ROUNDING * root * (1 - walk.scale / 2)
    wide, total = int16s(walk.wide), 0
    for at in range(graph.dimension):
        total += abs(wide[at])
    return ROUNDING * (total + root / 2 * min(2 * request.norm_max / graph.step, 256 * root))


def _scan(graph: Graph, walk: Walk, request: Request) -> int:
    """Scan the rows that pass the filter, put those that may be among the best k into `walk.spill`, and count them."""
    batch, pool, spill = int64s(walk.batch), int64s(walk.pool), int64s(walk.spill)
    k, error, limit = request.k, _error_bound(graph, walk, request), GREATEST_KEY
    size, spilled, total = 0, 0, request.scanned
    for start in range(0, total, SCAN_BATCH):
        count = 0
        for at in range(start, min(total, start + SCAN_BATCH)):
            batch[count] = int64s(request.listed)[at] if request.listed else at
            count += request.listed != 0 or request.keep == 0 or uint8s(request.keep)[at] != 0
        score_batch(graph, walk, count)
        for at in range(count):
            key = batch[at]
            spill[spilled] = key
            spilled += key <= limit
            if size < k or key < pool[k - 1]:
                insert_key(walk.pool, size, key)
                size = min(size + 1, k)
        if size == k:
            limit = _scan_limit(graph, walk, pool[k - 1], error)
    passing = 0
    for at in range(spilled):
        key = spill[at]
        spill[passing] = key
        passing += key <= limit
    return passing


@entry
def scan(scratch: Array, plan: Array, queries: Array, count: int, scores: Array, rows: Array) -> int:
    """Scan the passing rows' codes for `count` queries, and fill `scores` and `rows` (count, k) with the true best k.

    `plan` holds a packed `Request`. Returns the number of queries with fewer than k rows, or the negated number of
    bytes that `scratch` needs if it is too small.
    """
    request, walk = as_request(data_of(plan)), as_walk(data_of(scratch))
    graph, k, short_count = as_graph(request.graph), request.k, 0
    missing = lay_out(graph, walk, data_of(scratch), k, request.scanned)
    if missing:
        return missing
    for at in range(count):
        set_query(graph, walk, data_of(queries) + 4 * at * graph.dimension)
        candidate_count = _scan(graph, walk, request)
        _rescore(graph, walk, candidate_count, k, data_of(scores) + 4 * at * k, data_of(rows) + 8 * at * k)
        short_count += candidate_count < k
    return short_count
