"""The best-first search of one HNSW level, and the descent through the levels.

A *key* packs a row and its distance (`distance`). The *pool* is one sorted array of the `width` best keys, and the walk
expands its first unexpanded key until none is left. To *expand* a key is to score the unvisited rows that its row links
to, which are collected in the *batch*. Keys that do not fit into the pool are kept in the *spill*, so a walk can go on
with a wider pool or on the next level without scoring any row twice.
"""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import inline, int64s
from elanus.index.native.distance import EXPANDED, prefetch_bytes, row_of, score_batch
from elanus.index.native.primitives import insert_key, load_link, prefetch
from elanus.index.native.structs import LINE_BYTES, PADDED_DIMENSIONS, Graph, Walk

LEAST_KEY, GREATEST_KEY = -(2**63), 2**63 - 1
BEAM: Final = 2
"""The number of candidates whose links a graph search follows in one step, so that their memory reads overlap."""
SCAN_BATCH: Final = 256
"""The most rows that a scan scores as one batch."""
SPILL_MIN: Final = 4096
"""The constant part of the size, in rows, of the buffer for rows that drop out of a graph search's candidate list.

It is enough for all rows that a search scores on the upper HNSW levels.
"""
SPILL_PER_KEY: Final = 32
"""The number of dropped rows that a graph search can remember (`Walk.spill`) per entry of its candidate list.

This space is in addition to `SPILL_MIN`.
"""
_HEADER_BYTES: Final = Walk.dtype().itemsize


@inline
def _aligned(address: int) -> int:
    return (address + LINE_BYTES - 1) & -LINE_BYTES


def lay_out(graph: Graph, walk: Walk, start: int, width: int, spill: int) -> int:
    """Divide the scratch memory at the address `start` among the arrays of `walk`.

    The candidate list gets room for `width` entries, and its overflow area for `spill` entries. Returns 0, or the
    negated number of bytes that are needed if the memory is too small.
    """
    walk.floats = _aligned(start + _HEADER_BYTES)
    padded = graph.dimension + PADDED_DIMENSIONS
    walk.rotated = _aligned(walk.floats + 8 * graph.dimension)
    walk.narrow = _aligned(walk.rotated + 8 * padded)
    walk.wide = _aligned(walk.narrow + padded)
    walk.pool = _aligned(walk.wide + 2 * padded) + LINE_BYTES
    walk.batch = _aligned(walk.pool + 8 * (width + 8))
    walk.visited = _aligned(walk.batch + 8 * (max(SCAN_BATCH, 2 * BEAM * graph.degree) + 1))
    walk.spill = _aligned(walk.visited + graph.row_count // 8 + 8)
    size = walk.spill + 8 * (spill + 1) - start
    if size > walk.capacity:
        return -size - LINE_BYTES
    for at in range(8):
        int64s(walk.pool - LINE_BYTES)[at] = LEAST_KEY
    walk.scored = 0
    return 0


@inline
def spill_for(graph: Graph, width: int) -> int:
    """Return the capacity, in rows, of the overflow area (`Walk.spill`) of a candidate list of `width` entries."""
    return min(graph.row_count, SPILL_MIN + 8 * graph.degree + SPILL_PER_KEY * width + graph.unlinked_count)


@inline
def link_count(graph: Graph, level: int) -> int:
    """Return the number of a row's link slots on a level."""
    return graph.degree if level else 2 * graph.degree


@inline
def links_of(graph: Graph, row: int, level: int) -> int:
    """Return the address of a row's links on a level."""
    return int(graph.links + 4 * (int64s(graph.offsets)[row] + ((level + 1) * graph.degree if level else 0)))


@inline
def next_copy(graph: Graph, row: int) -> int:
    """Return the next row that has the same vector as `row`, or -1 if there is none."""
    if not graph.copies or row >= graph.row_count - graph.unlinked_count:
        return -1
    linked_row = load_link(links_of(graph, row, 0))
    return (
        linked_row
        if linked_row < graph.row_count and int64s(graph.copies)[linked_row >> 6] >> (linked_row & 63) & 1
        else -1
    )


def offer(graph: Graph, walk: Walk, count: int, width: int) -> int:
    """Move the first `count` scored rows of `walk.batch` into the candidate list, which holds up to `width` entries.

    Entries that do not fit go to `walk.spill`. Returns the first position of the list that changed, or `width` if none
    did.
    """
    offered, pool, spill = int64s(walk.batch), int64s(walk.pool), int64s(walk.spill)
    size, spilled, spill_max = walk.size, walk.spilled, walk.spill_max
    worst = pool[width - 1] if size == width else GREATEST_KEY
    better_count = 0
    for at in range(count):  # without branches, which could not be predicted
        key = offered[at]
        offered[better_count], spill[spilled] = key, key
        better_count += key < worst
        spilled += (key >= worst) & (spilled < spill_max)
    first_changed = width
    for at in range(better_count):
        key = offered[at]
        prefetch(graph.offsets + 8 * row_of(key))
        first_changed = min(first_changed, insert_key(walk.pool, size, key))
        spill[spilled] = pool[size]
        spilled += (size == width) & (spilled < spill_max)
        size = min(size + 1, width)
    walk.size, walk.spilled = size, spilled
    return first_changed


def refill(graph: Graph, walk: Walk, width: int) -> None:
    """Fill the candidate list up to `width` entries with the best of those that overflowed from it earlier."""
    count, spill, batch = walk.spilled, int64s(walk.spill), int64s(walk.batch)
    walk.spilled = 0
    for start in range(0, count, 16):
        batch_size = min(16, count - start)
        for at in range(batch_size):
            batch[at] = spill[start + at]
        offer(graph, walk, batch_size, width)


@inline
def _unexpanded_from(walk: Walk, at: int) -> int:
    """Return the first position from `at` on in the candidate list whose row's links have not been followed yet.

    Returns the list's size if there is none.
    """
    pool = int64s(walk.pool)
    while at < walk.size and pool[at] & EXPANDED:
        at += 1
    return at


@inline
def _gather(graph: Graph, walk: Walk, links: int, slots: int, count: int) -> int:
    """Append the unvisited rows among the `slots` links at the address `links` to a batch of `count` rows.

    Marks them as visited, and returns the batch's new count.
    """
    batch, visited, row_count = int64s(walk.batch), int64s(walk.visited), graph.row_count
    for slot in range(slots):
        row = load_link(links + 4 * slot)
        if row >= row_count:  # the padding
            break
        word = visited[row >> 6]
        batch[count], visited[row >> 6] = row, word | 1 << (row & 63)
        count += ~word >> (row & 63) & 1
    return count


def expand(graph: Graph, walk: Walk, level: int, width: int) -> None:
    """Follow links on one level, nearest row first, until none of the `width` best candidates has unfollowed links."""
    pool, slots, cursor = int64s(walk.pool), link_count(graph, level), _unexpanded_from(walk, 0)
    while cursor < walk.size:
        ahead = cursor
        for _ in range(2 * BEAM):  # The later ones are next, unless better rows turn up.
            if ahead < walk.size:
                prefetch_bytes(links_of(graph, row_of(pool[ahead]), level), 4 * slots)
                ahead = _unexpanded_from(walk, ahead + 1)
        count = 0
        for _ in range(BEAM):
            if cursor < walk.size:
                count = _gather(graph, walk, links_of(graph, row_of(pool[cursor]), level), slots, count)
                pool[cursor] |= EXPANDED
                cursor = _unexpanded_from(walk, cursor + 1)
        score_batch(graph, walk, count)
        cursor = min(cursor, offer(graph, walk, count, width))


def step_down(graph: Graph, walk: Walk, width: int) -> None:
    """Prepare a graph search for the next lower level.

    The candidate list gets the best `width` rows so far, and all lose their `EXPANDED` flag.
    """
    pool, spill = int64s(walk.pool), int64s(walk.spill)
    for at in range(walk.size):
        pool[at] &= ~EXPANDED
    if width > 1:
        for at in range(walk.spilled):
            spill[at] &= ~EXPANDED
        refill(graph, walk, width)


def begin(graph: Graph, walk: Walk, spill_max: int) -> None:
    """Start a graph search for the current query at the graph's entry point."""
    visited = int64s(walk.visited)
    for at in range(graph.row_count // 64 + 1):
        visited[at] = int64s(graph.copies)[at] if graph.copies else 0
    visited[graph.entry >> 6] |= 1 << (graph.entry & 63)
    int64s(walk.batch)[0] = graph.entry
    score_batch(graph, walk, 1)
    int64s(walk.pool)[0] = int64s(walk.batch)[0]
    walk.size, walk.spilled, walk.spill_max = 1, 0, spill_max


def descend(graph: Graph, walk: Walk, level: int) -> None:
    """Search greedily, with one candidate, through all HNSW levels above `level`."""
    for above in range(graph.top_level, level, -1):
        step_down(graph, walk, 1)
        expand(graph, walk, above, 1)
