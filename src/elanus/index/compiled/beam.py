"""One step of a batched beam search over an on-disk graph, and its NumPy fallback.

For each query, the search (Subramanya et al. 2019, "DiskANN", section 3) keeps a list of the `capacity` nearest nodes
seen so far, ordered by PQ distance and then by node number. A step processes the nodes just read from disk: each is
scored exactly from its vector, and its unvisited neighbours are added to the list. The first few unread nodes of the
list are then chosen for the next read; a query is done when there are none. If all of them are cached in memory, the
query continues immediately.

A node's record consists of four-byte words: its vector, its neighbour count, and its neighbours.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.array_types import Floats32, Ints32, Ints64, Uints8
from elanus.base.jit import kernel, part

CODE_VALUES: Final = 256
"""The number of centroids in each PQ codebook."""


class BeamQueries(NamedTuple):
    """The queries (q, dim) and their PQ distance tables (q, m, 256).

    Exact scores are squared distances if `is_distance`, otherwise negated inner products.
    """

    queries: Floats32
    tables: Floats32
    is_distance: bool


class NodeLayout(NamedTuple):
    """The layout of DISKANN nodes on disk, in 4-byte words.

    The file is divided into groups of `group_words` words. Each group holds `group_nodes` node records of
    `record_words` words. A record has space for `degree` neighbours.
    """

    group_nodes: int
    group_words: int
    record_words: int
    degree: int


class Records(NamedTuple):
    """The DISKANN node records (vector and neighbours) that one step of a search can use.

    - `floats`, `integers`: the records just read from disk, as two views of the same 4-byte words.
    - `starts` (q, beam): the offset in those words of each node that the step visits.
    - `cached_floats`, `cached_integers`: the records of the first `cached_count` nodes, which stay in memory.
    - `placing`: the layout of the cached records.
    """

    floats: Floats32
    integers: Ints32
    starts: Ints64
    cached_floats: Floats32
    cached_integers: Ints32
    cached_count: int
    placing: NodeLayout


class BeamState(NamedTuple):
    """The state of q beam searches, updated in place.

    - `nodes`, `distances`, `is_read` (q, capacity) and `counts`: the candidate lists.
    - `met` (q, n): 1 for each visited node.
    - `found`, `scores` (q, limit) and `found_counts`: the nodes read and their exact scores; smaller is better.
    - `frontier` (q, beam) and `frontier_counts`: the nodes to read next.
    """

    nodes: Ints32
    distances: Floats32
    is_read: Uints8
    counts: Ints32
    met: Uints8
    found: Ints32
    scores: Floats32
    found_counts: Ints32
    frontier: Ints32
    frontier_counts: Ints32


def start_beam_search(query_count: int, row_count: int, capacity: int, beam: int) -> BeamState:
    """Create searches that have visited the entry point, node 0, and are about to read it."""
    limit = 2 * capacity + 4 * beam
    walk = BeamState(
        nodes=np.zeros((query_count, capacity), np.int32),
        distances=np.zeros((query_count, capacity), np.float32),
        is_read=np.ones((query_count, capacity), np.uint8),
        counts=np.ones(query_count, np.int32),
        met=np.zeros((query_count, row_count), np.uint8),
        found=np.full((query_count, limit), -1, np.int32),
        scores=np.full((query_count, limit), np.inf, np.float32),
        found_counts=np.zeros(query_count, np.int32),
        frontier=np.zeros((query_count, beam), np.int32),
        frontier_counts=np.ones(query_count, np.int32),
    )
    walk.met[:, 0] = 1
    return walk


def step_numpy(codes: Uints8, batch: BeamQueries, records: Records, walk: BeamState) -> int:
    """Advance all DISKANN searches until each is done or needs a disk read. The NumPy fallback of `step`.

    Returns the total number of nodes to read next.
    """
    ready = np.flatnonzero(walk.frontier_counts)
    while len(ready):
        _advance_numpy(codes, batch, records, walk, ready)
        pending = np.arange(walk.frontier.shape[1]) < walk.frontier_counts[ready, None]
        is_non_resident = (pending & (walk.frontier[ready] >= records.cached_count)).any(axis=1)
        ready = ready[pending.any(axis=1) & ~is_non_resident]
    return int(walk.frontier_counts.sum())


def _advance_numpy(codes: Uints8, batch: BeamQueries, records: Records, walk: BeamState, ready: Ints64) -> None:
    """Visit the nodes that the `ready` queries have just read, and choose the nodes that each of them reads next."""
    lines, positions = np.nonzero(np.arange(walk.frontier.shape[1]) < walk.frontier_counts[ready, None])
    owners, neighbours = _score_numpy(batch, records, walk, ready[lines], positions)
    walk.found_counts[ready] += walk.frontier_counts[ready]
    row_count = len(codes)
    visited = walk.met.reshape(-1)
    pairs = owners * row_count + neighbours
    pairs = np.unique(pairs[visited[pairs] == 0])
    visited[pairs] = 1
    owners, neighbours = np.divmod(pairs, row_count)
    part_count = codes.shape[1]
    table_positions = (owners[:, None] * part_count + np.arange(part_count)) * CODE_VALUES + codes[neighbours]
    distances = batch.tables.reshape(-1)[table_positions].sum(axis=1)
    begins, ends = np.searchsorted(owners, ready), np.searchsorted(owners, ready, side="right")
    for query, begin, end in zip(ready.tolist(), begins.tolist(), ends.tolist(), strict=True):
        _join_numpy(walk, query, neighbours[begin:end].astype(np.int32), distances[begin:end])
        _choose_numpy(walk, query)


def _score_numpy(
    batch: BeamQueries, records: Records, walk: BeamState, queries: Ints64, positions: Ints64
) -> tuple[Ints64, Ints64]:
    """Compute the exact scores of the nodes that were just read, store them in `walk`, and return their neighbours.

    The result is two parallel arrays: the number of the query, and the neighbouring node.
    """
    dimension = batch.queries.shape[1]
    placing = records.placing
    nodes = walk.frontier[queries, positions].astype(np.int64)
    columns = np.arange(dimension + 1 + placing.degree)
    words = np.empty((len(nodes), len(columns)), np.float32)
    is_cached = nodes < records.cached_count
    groups, slots = np.divmod(nodes[is_cached], placing.group_nodes)
    starts = groups * placing.group_words + slots * placing.record_words
    words[is_cached] = records.cached_floats[starts[:, None] + columns]
    words[~is_cached] = records.floats[records.starts[queries, positions][~is_cached][:, None] + columns]
    vectors = words[:, :dimension]
    query_vectors = batch.queries[queries]
    if batch.is_distance:
        query_vectors = query_vectors - vectors
        scores = np.einsum("ij,ij->i", query_vectors, query_vectors)
    else:
        scores = -np.einsum("ij,ij->i", query_vectors, vectors)
    found_at = walk.found_counts[queries] + positions
    walk.found[queries, found_at] = nodes
    walk.scores[queries, found_at] = scores
    integers = words.view(np.int32)
    counts = integers[:, dimension]
    neighbours = integers[:, dimension + 1 :][np.arange(placing.degree) < counts[:, None]]
    return np.repeat(queries, counts), neighbours.astype(np.int64)


def _join_numpy(walk: BeamState, query: int, fresh: Ints32, distances: Floats32) -> None:
    """Merge newly visited nodes into a query's candidate list."""
    listed_count = walk.counts[query]
    capacity = walk.nodes.shape[1]
    if listed_count == capacity:
        is_near = distances <= walk.distances[query, -1]
        fresh = fresh[is_near]
        distances = distances[is_near]
    if not len(fresh):
        return
    nodes = np.concatenate([walk.nodes[query, :listed_count], fresh])
    distances = np.concatenate([walk.distances[query, :listed_count], distances])
    is_read = np.concatenate([walk.is_read[query, :listed_count], np.zeros(len(fresh), np.uint8)])
    order = np.lexsort((nodes, distances))[:capacity]
    walk.counts[query] = count = len(order)
    walk.nodes[query, :count] = nodes[order]
    walk.distances[query, :count] = distances[order]
    walk.is_read[query, :count] = is_read[order]


def _choose_numpy(walk: BeamState, query: int) -> None:
    free = walk.found.shape[1] - walk.found_counts[query]
    unread = np.flatnonzero(walk.is_read[query, : walk.counts[query]] == 0)[: min(walk.frontier.shape[1], free)]
    walk.is_read[query, unread] = 1
    walk.frontier[query, : len(unread)] = walk.nodes[query, unread]
    walk.frontier_counts[query] = len(unread)


@part
def _code_distance(codes: Uints8, node: int, tables: Floats32) -> np.float32:
    total = np.float32(0)
    for position in range(codes.shape[1]):
        total += tables[position, codes[node, position]]
    return total


@part
def _exact_score(query: Floats32, words: Floats32, start: int, is_distance: bool) -> np.float32:
    total = np.float32(0)
    if is_distance:
        for position in range(len(query)):
            difference = query[position] - words[start + position]
            total += difference * difference
        return total
    for position in range(len(query)):
        total += query[position] * words[start + position]
    return -total


@part
def _insert(walk: BeamState, query: int, node: int, distance: np.float32) -> None:
    """Insert a node into the query's sorted candidate list, dropping the last entry if it is full."""
    nodes, distances, is_read = walk.nodes[query], walk.distances[query], walk.is_read[query]
    count = walk.counts[query]
    if count == len(nodes):
        last = distances[count - 1]
        if distance > last or (distance == last and node > nodes[count - 1]):
            return
        count -= 1
    else:
        walk.counts[query] += 1
    at = count
    while at > 0 and (distances[at - 1] > distance or (distances[at - 1] == distance and nodes[at - 1] > node)):
        nodes[at], distances[at], is_read[at] = nodes[at - 1], distances[at - 1], is_read[at - 1]
        at -= 1
    nodes[at], distances[at], is_read[at] = node, distance, 0


@part
def _choose_next(walk: BeamState, query: int) -> int:
    free = walk.found.shape[1] - walk.found_counts[query]
    chosen = 0
    for at in range(walk.counts[query]):
        if chosen == min(walk.frontier.shape[1], free):
            break
        if walk.is_read[query, at] == 0:
            walk.is_read[query, at] = 1
            walk.frontier[query, chosen] = walk.nodes[query, at]
            chosen += 1
    walk.frontier_counts[query] = chosen
    return chosen


@part
def _is_cached(walk: BeamState, query: int, retained_count: int) -> bool:
    """Return whether all nodes that the query visits next are in memory. The first `retained_count` nodes are."""
    is_cached = True
    for position in range(walk.frontier_counts[query]):
        is_cached &= walk.frontier[query, position] < retained_count
    return is_cached


@part
def _cached_start(node: int, placing: NodeLayout) -> int:
    return node // placing.group_nodes * placing.group_words + node % placing.group_nodes * placing.record_words


@kernel(step_numpy)
def step(codes: Uints8, batch: BeamQueries, records: Records, walk: BeamState) -> int:
    """Advance all searches by one step, using PQ `codes` (n, m). Return the total number of nodes to read next."""
    dimension = batch.queries.shape[1]
    pending = 0
    for query in range(len(walk.counts)):
        tables, visited = batch.tables[query], walk.met[query]
        goes_on = walk.frontier_counts[query] > 0
        while goes_on:
            for position in range(walk.frontier_counts[query]):
                frontier_node = walk.frontier[query, position]
                start = records.starts[query, position]
                floats, integers = records.floats, records.integers
                if frontier_node < records.cached_count:
                    start = _cached_start(frontier_node, records.placing)
                    floats, integers = records.cached_floats, records.cached_integers
                count = walk.found_counts[query]
                walk.found[query, count] = frontier_node
                walk.scores[query, count] = _exact_score(batch.queries[query], floats, start, batch.is_distance)
                walk.found_counts[query] += 1
                first = start + dimension + 1
                for at in range(first, first + integers[first - 1]):
                    node = integers[at]
                    if visited[node] == 0:
                        visited[node] = 1
                        _insert(walk, query, node, _code_distance(codes, node, tables))
            goes_on = _choose_next(walk, query) > 0 and _is_cached(walk, query, records.cached_count)
        pending += walk.frontier_counts[query]
    return pending
