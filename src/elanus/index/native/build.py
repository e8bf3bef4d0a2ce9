"""The graph kernel's build: any number of threads insert rows into one graph.

A thread locks a row only to change its links. Walks read links without a lock: at any time each slot holds a row or the
padding, and a row becomes reachable only after its own links are written on all its levels.

A build may start from the links of an older graph, its *base*. Copying the links needs no lock: a thread reads only
the base, and writes only the links of its own rows.

A Vamana graph (Subramanya and others 2019, algorithms 1 to 3) has one level, and another rule for choosing links.
"""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, float32s, int32s, int64s, uint8s
from elanus.index.native.distance import (
    EXPANDED,
    distance_of,
    distance_to,
    key_of,
    row_of,
    score_batch,
    set_row_as_query,
)
from elanus.index.native.primitives import byte_square, fetch_add, float_score, insert_key, load_link, swap_byte
from elanus.index.native.structs import (
    BYTES,
    COSINE,
    FLOAT32,
    IP,
    PATH_LEVELS,
    Graph,
    Insertion,
    Walk,
    as_graph,
    as_insertion,
    as_walk,
)
from elanus.index.native.walk import begin, descend, expand, lay_out, link_count, links_of, offer, spill_for, step_down

SELECTIONS_MAX: Final = 4
"""The most rounds of the neighbour selection heuristic that choose one row's links."""
CHOSEN_SHARE_MIN: Final = 0.125
"""The threshold at which HNSW's neighbour selection has chosen too few links for a row, as a share of the maximum.

If it has chosen this share or less, it runs again on the candidates that it rejected.
"""
SQUARE_RATIO_MAX: Final = 16.0
"""The ratio of squared norms above which an inner product graph's build treats a neighbour as an outlier.

A build normally skips a candidate link if an already chosen neighbour is close to the candidate. A neighbour with a far
larger norm than the candidate's is ignored in this test, since their inner product says nothing about nearness.
"""
CANDIDATES_PER_LOST_LINK: Final = 8
"""The number of candidates that are compared to replace each link to a removed row."""
ALPHA: Final = 1.2
"""Vamana's pruning factor on squared distances.

A candidate gets no link if a neighbour that is already chosen is nearer to it by this factor.
"""
PATH_ROWS_MAX: Final = 64
"""The most extra candidates for links that a Vamana insertion takes from the rows on its search path."""
_CHOSEN: Final = EXPANDED
"""The flag bit of an entry in the candidate list whose row is chosen as a link. It reuses the bit of `EXPANDED`."""


def _square_term(graph: Graph, address: int) -> float:
    dimension, middle, unit = graph.dimension, graph.middle / graph.step, 1 / (graph.step * graph.step)
    term, total = 1.0 * byte_square(address, dimension), -128 * dimension
    for at in range(dimension):
        total += int(uint8s(address)[at])
    is_zero = graph.metric == COSINE and term + middle * (2 * total + middle * dimension) < unit / 4
    return term + unit if is_zero else term


@entry
def fill_terms(described: Array, origin: Array) -> int:
    """Precompute, for each row, the part of its distances to other rows that depends on that row alone.

    `described` holds a `Graph` struct, whose `terms` array gets the results. The distance of rows a and b is then:

    - On SQ8 vectors, as signed codes: terms[a] + terms[b] - 2 * (a · b).
    - On float32 vectors, for IP: terms[a] + terms[b] - a · b.

    For IP, the float32 vector `origin` is subtracted from both rows. COSINE uses the squared L2 distance, which ranks
    unit vectors in the same order with less error. A zero vector is given the distance of an orthogonal vector.
    """
    graph, centre = as_graph(data_of(described)), float32s(data_of(origin))
    dimension = graph.dimension
    for row in range(graph.row_count):
        address, term = graph.rows + row * graph.row_bytes, 0.0
        if graph.encoding != BYTES:
            term = float_score(address, FLOAT32, data_of(origin), dimension, 0)
        elif graph.metric == IP:
            for at in range(dimension):
                term += (centre[at] - graph.middle) * (int(uint8s(address)[at]) - 128)
            term *= 2 / graph.step
        else:
            term = _square_term(graph, address)
        float32s(graph.terms)[row] = term
    return 0


def _dwarfs(graph: Graph, walk: Walk, row: int) -> bool:
    """Return whether `row` has a far larger norm than the query.

    Their inner product then says nothing about nearness. The result is always False unless the metric is IP and the
    rows are float32. Data with such outliers is not quantized to SQ8.
    """
    if graph.metric != IP or graph.encoding == BYTES:
        return False
    address = graph.rows + row * graph.row_bytes
    square = float_score(address, FLOAT32, address, graph.dimension, 0)
    return square > SQUARE_RATIO_MAX * float_score(walk.query, FLOAT32, walk.query, graph.dimension, 0)


def _is_covered(graph: Graph, walk: Walk, key: int, first: int, count: int) -> bool:
    """Return whether a candidate needs no link, because it is nearer to a chosen neighbour than to the linking row.

    `key` packs the candidate's row number and its distance from the linking row. The chosen neighbours are the entries
    [first, count) of `walk.batch`. The call makes the candidate the query of `walk`.
    """
    chosen, key_bits = int64s(walk.batch), key >> 32
    set_row_as_query(graph, walk, row_of(key))
    for at in range(first, count):
        if key_of(distance_to(graph, walk, chosen[at]), 0) >> 32 < key_bits and not _dwarfs(graph, walk, chosen[at]):
            return True
    return False


def _prune(graph: Graph, walk: Walk, links: int) -> None:
    """Choose a row's links from the candidate list by Vamana's RobustPrune, and write them to the address `links`.

    A first round prunes without the factor `ALPHA`, so that near candidates do not take the slots of long-range links.
    """
    pool, chosen, count = int64s(walk.pool), int64s(walk.batch), 0
    for is_relaxed in range(2):
        for at in range(walk.size):
            key = key_of(distance_of(pool[at]) / ALPHA, row_of(pool[at])) if is_relaxed else pool[at]
            if count < graph.vamana_degree and not pool[at] & _CHOSEN and not _is_covered(graph, walk, key, 0, count):
                chosen[count] = row_of(key)
                pool[at] |= _CHOSEN
                count += 1
    for slot in range(link_count(graph, 0)):
        int32s(links)[slot] = chosen[slot] if slot < count else -1


def _select(graph: Graph, walk: Walk, links: int, slots: int) -> None:
    """Choose up to `slots` neighbours for a row from the candidate list, and write them to the address `links`.

    This is HNSW's heuristic (Malkov and Yashunin, algorithm 4): skip a candidate that is nearer to an already chosen
    neighbour than to the row. One central vector can rule out nearly all candidates. So if few are chosen, the
    heuristic runs again on the rest.

    The row must be the current query of `walk`. The call changes that query, and the flag bits in the candidate list.
    """
    pool, chosen, count = int64s(walk.pool), int64s(walk.batch), 0
    for at in range(walk.size):
        pool[at] &= ~_CHOSEN
    if graph.vamana_degree:
        _prune(graph, walk, links)
        return
    for _ in range(SELECTIONS_MAX):
        first = count
        for at in range(walk.size):
            if count == slots:
                break
            if not pool[at] & _CHOSEN and (walk.size < slots or not _is_covered(graph, walk, pool[at], first, count)):
                chosen[count] = row_of(pool[at])
                pool[at] |= _CHOSEN
                count += 1
        if count > CHOSEN_SHARE_MIN * slots:
            break
    for slot in range(slots):
        int32s(links)[slot] = chosen[slot] if slot < count else -1


def _select_again(graph: Graph, walk: Walk, row: int, level: int, count: int) -> None:
    """Choose a row's links on a level again, from the first `count` rows of `walk.batch`."""
    set_row_as_query(graph, walk, row)
    score_batch(graph, walk, count)
    for at in range(count):
        insert_key(walk.pool, at, int64s(walk.batch)[at])
    walk.size = count
    _select(graph, walk, links_of(graph, row, level), link_count(graph, level))


def _link(graph: Graph, walk: Walk, row: int, to: int, level: int) -> None:
    """Add a link from `row`, which must be locked, to the row `to`. If all slots are full, select the links again."""
    links, slots, batch = links_of(graph, row, level), link_count(graph, level), int64s(walk.batch)
    for slot in range(slots):
        batch[slot] = load_link(links + 4 * slot)
        if batch[slot] == to or batch[slot] >= graph.row_count:
            int32s(links)[slot] = to
            return
    batch[slots] = to
    _select_again(graph, walk, row, level, slots + 1)


def _prune_to_degree(graph: Graph, walk: Walk, row: int) -> None:
    batch, count = int64s(walk.batch), 0
    for slot in range(link_count(graph, 0)):
        batch[slot] = load_link(links_of(graph, row, 0) + 4 * slot)
        count += batch[slot] < graph.row_count
    if count > graph.vamana_degree:
        _select_again(graph, walk, row, 0, count)


def _pool_path(walk: Walk) -> None:
    """Add the rows on a graph search's path to its candidate list, as candidates for long-range links.

    These are the rows whose links the search followed, and which nearer rows later pushed out into `walk.spill`.
    """
    spill, size_max = int64s(walk.spill), walk.size + PATH_ROWS_MAX
    for at in range(walk.spilled):
        if spill[at] & EXPANDED and walk.size < size_max:
            insert_key(walk.pool, walk.size, spill[at])
            walk.size += 1


def _insert(graph: Graph, walk: Walk, insertion: Insertion, row: int) -> None:
    top_level = int32s(insertion.levels)[row] - 1
    set_row_as_query(graph, walk, row)
    begin(graph, walk, spill_for(graph, insertion.ef))
    descend(graph, walk, top_level)
    for level in range(top_level, -1, -1):
        set_row_as_query(graph, walk, row)
        step_down(graph, walk, insertion.ef)
        expand(graph, walk, level, insertion.ef)
        if graph.vamana_degree:
            _pool_path(walk)
        _select(graph, walk, links_of(graph, row, level), link_count(graph, level))
    for level in range(top_level + 1):
        links = links_of(graph, row, level)
        for slot in range(link_count(graph, level)):
            neighbour = load_link(links + 4 * slot)
            if neighbour >= graph.row_count:
                break
            while swap_byte(insertion.locks + neighbour, 1):
                pass
            _link(graph, walk, neighbour, row, level)
            swap_byte(insertion.locks + neighbour, 0)


def _locate(graph: Graph, walk: Walk, row: int, path: int) -> None:
    """Find the nearest neighbour of `row` on each of the HNSW levels 1 to `PATH_LEVELS`.

    Their row numbers are written to the int32 array at the address `path`.
    """
    set_row_as_query(graph, walk, row)
    begin(graph, walk, 0)
    for level in range(graph.top_level, 0, -1):
        step_down(graph, walk, 1)
        expand(graph, walk, level, 1)
        if level <= PATH_LEVELS:
            int32s(path)[level - 1] = row_of(int64s(walk.pool)[0])


def _pool_replacements(graph: Graph, walk: Walk, insertion: Insertion, old_row: int, level: int, width: int) -> None:
    """Fill the candidate list with up to `width` rows that could replace a row's links to removed rows.

    The candidates are the neighbours of the removed rows, except for those to which the row already links.
    """
    base, new_rows = as_graph(insertion.base), int64s(insertion.new_rows)
    batch, visited = int64s(walk.batch), int64s(walk.visited)
    row, old_links, slots = new_rows[old_row], links_of(base, old_row, level), link_count(graph, level)
    for at in range(graph.row_count // 64 + 1):
        visited[at] = 0
    visited[row >> 6] |= 1 << (row & 63)
    for slot in range(slots):
        neighbour = load_link(links_of(graph, row, level) + 4 * slot)
        if neighbour < graph.row_count:
            visited[neighbour >> 6] |= 1 << (neighbour & 63)
    set_row_as_query(graph, walk, row)
    walk.size, walk.spilled, walk.spill_max = 0, 0, 0
    for slot in range(slots):
        removed = load_link(old_links + 4 * slot)
        if removed >= base.row_count or new_rows[removed] >= 0:
            continue
        further_links, count = links_of(base, removed, level), 0
        for further_slot in range(slots):
            further = load_link(further_links + 4 * further_slot)
            if further >= base.row_count:
                break
            candidate = new_rows[further]
            if candidate >= 0 and not visited[candidate >> 6] >> (candidate & 63) & 1:
                visited[candidate >> 6] |= 1 << (candidate & 63)
                batch[count] = candidate
                count += 1
        score_batch(graph, walk, count)
        offer(graph, walk, count, width)


def _add_replacements(graph: Graph, walk: Walk, links: int, count: int, wanted: int) -> None:
    """Append rows from the candidate list to the `count` links at the address `links`, up to `wanted` links in all.

    Rows that pass the neighbour selection heuristic come first. Other rows are added only while there are fewer than
    `graph.degree` links.
    """
    pool, chosen, link_slots = int64s(walk.pool), int64s(walk.batch), int32s(links)
    for slot in range(count):
        chosen[slot] = link_slots[slot]
    for at in range(walk.size):
        if count < wanted and not _is_covered(graph, walk, pool[at], 0, count):
            link_slots[count], chosen[count] = row_of(pool[at]), row_of(pool[at])
            pool[at] |= _CHOSEN
            count += 1
    for at in range(walk.size):  # With the heuristic alone, the graph would thin out from rewrite to rewrite.
        if count < min(wanted, graph.degree) and not pool[at] & _CHOSEN:
            link_slots[count] = row_of(pool[at])
            count += 1


def _copy_links(graph: Graph, walk: Walk, insertion: Insertion, old_row: int) -> None:
    """Copy a row's links from an older graph (`insertion.base`), and replace the links that lead to removed rows.

    The row's link slots in `graph` must be empty.
    """
    base, new_rows = as_graph(insertion.base), int64s(insertion.new_rows)
    for level in range(int32s(insertion.levels)[old_row]):
        old_links, links = links_of(base, old_row, level), links_of(graph, new_rows[old_row], level)
        count, lost_count = 0, 0
        for slot in range(link_count(graph, level)):
            old_neighbour = load_link(old_links + 4 * slot)
            if old_neighbour >= base.row_count:
                break
            if new_rows[old_neighbour] < 0:
                lost_count += 1
            else:
                int32s(links)[count] = new_rows[old_neighbour]
                count += 1
        if lost_count:
            width = min(CANDIDATES_PER_LOST_LINK * lost_count, 2 * graph.degree)
            _pool_replacements(graph, walk, insertion, old_row, level, width)
            _add_replacements(graph, walk, links, count, count + lost_count)


@entry
def insert(scratch: Array, shared: Array) -> int:
    """Process the rows of the `Insertion` struct in `shared`, which threads share, until no row is left.

    The struct's fields select the work: insert each row, find its nearest rows on the upper levels, copy its links from
    an older graph, or prune its links. Returns 0, or the negated number of bytes that `scratch` needs if it is too
    small.
    """
    insertion, walk = as_insertion(data_of(shared)), as_walk(data_of(scratch))
    graph = as_graph(insertion.graph)
    width = max(insertion.ef, 2 * graph.degree + 1)
    missing = lay_out(graph, walk, data_of(scratch), width + PATH_ROWS_MAX, spill_for(graph, width))
    while not missing:
        start = fetch_add(data_of(shared), insertion.chunk)
        if start >= insertion.count:
            break
        for at in range(start, min(start + insertion.chunk, insertion.count)):
            row = int64s(insertion.rows)[at]
            if insertion.base:
                _copy_links(graph, walk, insertion, row)
            elif insertion.paths:
                _locate(graph, walk, row, insertion.paths + 4 * PATH_LEVELS * at)
            elif insertion.ef:
                _insert(graph, walk, insertion, row)
            else:
                _prune_to_degree(graph, walk, row)
    return missing
