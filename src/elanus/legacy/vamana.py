"""The kernels that built DISKANN's graph before the graph kernel did, and their NumPy fallbacks.

Vamana (Subramanya et al. 2019, "DiskANN: fast accurate billion-point nearest neighbor search on a single node",
algorithms 1 to 3) searches for each point in the graph built so far. Of the expanded nodes, those become its neighbours
that are not much nearer (by a factor of `alpha` on squared distances) to a neighbour already chosen. The point is then
added to the lists of its neighbours, which are pruned the same way when they get too long.

Points are inserted in batches. Each batch is searched against the graph as it was before the batch, and its reverse
edges are added afterwards, grouped by target (Manohar et al. 2024, "ParlayANN", section 4). So the graph depends only
on the order of the points, and both phases can be split across threads. A list may grow to `width` before it is pruned
to `degree`.

All ties are broken by point number. Points and distances are float32.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from elanus.base.array_types import Floats32, Ints32, Ints64
from elanus.base.jit import kernel, part
from elanus.index.graphs.diskann_layout import Adjacency

BATCH_SHARE = 0.02
BATCH_MAX = 20_000


class VamanaParams(NamedTuple):
    """Vamana parameters: the entry point, search list size, final degree and pruning factor."""

    entry: int
    list_size: int
    degree: int
    alpha: float


def link_numpy(points: Floats32, graph: Adjacency, shape: VamanaParams, batch: Ints32, marks: Ints32) -> Ints32:
    """NumPy fallback of `link`."""
    out = np.full((len(batch), shape.degree), -1, np.int32)
    for position, point in enumerate(batch):
        nodes, distances = _expanded_numpy(points, graph, shape, int(point))
        chosen = _robust_prune_numpy(points, shape, nodes, distances)
        out[position, : len(chosen)] = chosen
    return out


def _expanded_numpy(points: Floats32, graph: Adjacency, shape: VamanaParams, point: int) -> tuple[Ints32, Floats32]:
    known = np.array([shape.entry], np.int32)
    distances = _distances_numpy(points, point, known)
    is_expanded = np.zeros(1, np.bool_)
    met = np.zeros(len(points), np.bool_)
    met[shape.entry] = True
    found: list[tuple[int, np.float32]] = []
    while not is_expanded.all():
        at = int(np.flatnonzero(~is_expanded)[0])
        is_expanded[at] = True
        found.append((int(known[at]), distances[at]))
        around = graph.neighbours[known[at], : graph.degrees[known[at]]]
        fresh = around[~met[around]]
        met[fresh] = True
        known = np.concatenate([known, fresh])
        distances = np.concatenate([distances, _distances_numpy(points, point, fresh)])
        is_expanded = np.concatenate([is_expanded, np.zeros(len(fresh), np.bool_)])
        order = np.lexsort((known, distances))[: shape.list_size]
        known, distances, is_expanded = known[order], distances[order], is_expanded[order]
    nodes = np.array([node for node, _ in found if node != point], np.int32)
    return nodes, np.array([distance for node, distance in found if node != point], np.float32)


def _distances_numpy(points: Floats32, point: int, others: Ints32) -> Floats32:
    differences = points[others] - points[point]
    return np.asarray(np.einsum("ij,ij->i", differences, differences), np.float32)


def _robust_prune_numpy(points: Floats32, shape: VamanaParams, nodes: Ints32, distances: Floats32) -> Ints32:
    order = np.lexsort((nodes, distances))
    nodes, distances = nodes[order], distances[order]
    chosen: list[int] = []
    while len(nodes) and len(chosen) < shape.degree:
        node = int(nodes[0])
        chosen.append(node)
        nodes, distances = nodes[1:], distances[1:]
        stay = np.float32(shape.alpha) * _distances_numpy(points, node, nodes) > distances
        nodes, distances = nodes[stay], distances[stay]
    return np.array(chosen, np.int32)


def link_back_numpy(points: Floats32, graph: Adjacency, shape: VamanaParams, bounds: Ints64, edges: Ints32) -> int:
    """NumPy fallback of `link_back`."""
    for position in range(len(bounds) - 1):
        begin, end = int(bounds[position]), int(bounds[position + 1])
        target = int(edges[begin, 0])
        old = graph.neighbours[target, : graph.degrees[target]]
        new = edges[begin:end, 1]
        joined = np.concatenate([old, new[~np.isin(new, old)]])
        if len(joined) > graph.neighbours.shape[1]:
            joined = _robust_prune_numpy(points, shape, joined, _distances_numpy(points, target, joined))
        graph.neighbours[target, : len(joined)] = joined
        graph.degrees[target] = len(joined)
    return len(bounds) - 1


def thin_numpy(points: Floats32, graph: Adjacency, shape: VamanaParams, begin: int, end: int) -> int:
    """NumPy fallback of `thin`."""
    thinned = 0
    for point in range(begin, end):
        nodes = graph.neighbours[point, : graph.degrees[point]]
        if len(nodes) > shape.degree:
            chosen = _robust_prune_numpy(points, shape, nodes, _distances_numpy(points, point, nodes))
            graph.neighbours[point, : len(chosen)] = chosen
            graph.degrees[point] = len(chosen)
            thinned += 1
    return thinned


@part
def _distance(points: Floats32, one: int, other: int) -> np.float32:
    total = np.float32(0)
    for position in range(points.shape[1]):
        difference = points[one, position] - points[other, position]
        total += difference * difference
    return total


@part
def _insert_sorted(nodes: Ints32, distances: Floats32, count: int, node: int, distance: np.float32) -> int:
    """Insert into two parallel sorted arrays, dropping the last entry if they are full.

    Returns the insert position, or -1 if the node was not inserted.
    """
    at = count
    if count == len(nodes):
        if distance > distances[-1] or (distance == distances[-1] and node > nodes[-1]):
            return -1
        at = count - 1
    while at > 0 and (distances[at - 1] > distance or (distances[at - 1] == distance and nodes[at - 1] > node)):
        nodes[at], distances[at] = nodes[at - 1], distances[at - 1]
        at -= 1
    nodes[at], distances[at] = node, distance
    return at


@part
def _is_among(nodes: Ints32, count: int, node: int) -> bool:
    found = False
    for at in range(count):
        found |= nodes[at] == node
    return found


@part
def _robust_prune(points: Floats32, shape: VamanaParams, nodes: Ints32, distances: Floats32, chosen: Ints32) -> int:
    """Choose neighbours among nodes sorted by distance (RobustPrune, algorithm 2 of the paper); return the count."""
    alpha = np.float32(shape.alpha)
    stays = np.ones(len(nodes), np.uint8)
    count = 0
    for at in range(len(nodes)):
        if stays[at] == 0:
            continue
        chosen[count] = nodes[at]
        count += 1
        if count == shape.degree:
            break
        for later in range(at + 1, len(nodes)):
            if stays[later] and alpha * _distance(points, nodes[at], nodes[later]) <= distances[later]:
                stays[later] = 0
    return count


@part
def _sort_and_prune(points: Floats32, shape: VamanaParams, point: int, nodes: Ints32, chosen: Ints32) -> int:
    """Sort `nodes` by distance to `point` and prune them into `chosen`; return the count."""
    sorted_nodes, distances = np.empty(len(nodes), np.int32), np.empty(len(nodes), np.float32)
    for at in range(len(nodes)):
        _insert_sorted(sorted_nodes, distances, at, nodes[at], _distance(points, point, nodes[at]))
    return _robust_prune(points, shape, sorted_nodes, distances, chosen)


@kernel(link_numpy)
def link(points: Floats32, graph: Adjacency, shape: VamanaParams, batch: Ints32, marks: Ints32) -> Ints32:
    """Return the neighbours of each point in a batch, with shape (b, degree), padded with -1.

    `marks` (n + 1) is per-thread scratch space: zero it once, then leave it untouched between calls.
    """
    out = np.full((len(batch), shape.degree), -1, np.int32)
    known, distances = np.empty(shape.list_size, np.int32), np.empty(shape.list_size, np.float32)
    limit = 4 * shape.list_size
    found, found_distances = np.empty(limit, np.int32), np.empty(limit, np.float32)
    for position in range(len(batch)):
        point = batch[position]
        marks[-1] += 2
        mark = marks[-1]
        marks[shape.entry] = mark
        known[0], distances[0] = shape.entry, _distance(points, point, shape.entry)
        count, found_count, first = 1, 0, 0
        while first < count:
            node = known[first]
            # An odd mark means that the node has been expanded.
            marks[node] = mark + 1
            if node != point and found_count < limit:
                _insert_sorted(found, found_distances, found_count, node, distances[first])
                found_count += 1
            lowest = count
            for at in range(graph.degrees[node]):
                other = graph.neighbours[node, at]
                if marks[other] >= mark:
                    continue
                marks[other] = mark
                stands = _insert_sorted(known, distances, count, other, _distance(points, point, other))
                if stands >= 0:
                    count = min(count + 1, shape.list_size)
                    lowest = min(lowest, stands)
            first = min(first, lowest)
            while first < count and marks[known[first]] == mark + 1:
                first += 1
        _robust_prune(points, shape, found[:found_count], found_distances[:found_count], out[position])
    return out


@kernel(link_back_numpy)
def link_back(points: Floats32, graph: Adjacency, shape: VamanaParams, bounds: Ints64, edges: Ints32) -> int:
    """Add reverse edges (e, 2), each a target and its new neighbour, and return the number of targets.

    Edges are grouped by target: group i is [bounds[i], bounds[i + 1]). Only the targets' lists are modified.
    """
    width = graph.neighbours.shape[1]
    for position in range(len(bounds) - 1):
        begin, end = bounds[position], bounds[position + 1]
        target = edges[begin, 0]
        own, count = graph.neighbours[target], graph.degrees[target]
        joined = np.empty(count + end - begin, np.int32)
        joined[:count] = own[:count]
        total = count
        for at in range(begin, end):
            if not _is_among(own, count, edges[at, 1]):
                joined[total] = edges[at, 1]
                total += 1
        if total <= width:
            own[:total] = joined[:total]
            graph.degrees[target] = total
        else:
            graph.degrees[target] = _sort_and_prune(points, shape, target, joined[:total], own)
    return len(bounds) - 1


@kernel(thin_numpy)
def thin(points: Floats32, graph: Adjacency, shape: VamanaParams, begin: int, end: int) -> int:
    """Prune the lists of points [begin, end) to `degree`; return how many were longer."""
    thinned = 0
    for point in range(begin, end):
        count = graph.degrees[point]
        if count > shape.degree:
            own = graph.neighbours[point]
            graph.degrees[point] = _sort_and_prune(points, shape, point, own[:count].copy(), own)
            thinned += 1
    return thinned
