"""Places vectors in the plane so that nearest neighbours stay close.

The objective is UMAP's (McInnes, Healy and Melville, 2018): along the edges of a nearest-neighbour graph points
attract, and random pairs repel. All points move at once, so a step is a few array operations and the whole layout takes
time linear in the number of points. The result depends only on the input.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.console.reduction import Matrix, principal_components

NEIGHBOURS: Final = 10
STEPS: Final = 600
_GRAVITY: Final = 0.001
"""A pull to the centre, without which small islands drift far out and leave most of the map empty."""
_REPULSION: Final = 10.0
_REPULSIONS: Final = 3
"""Random pairs per point and step."""
_EXACT_POINTS_MAX: Final = 8192
_CELL_POINTS: Final = 256
_CELLS_JOINED: Final = 6
"""A point is a candidate neighbour in this many of its nearest k-means cells."""
_CANDIDATES_MAX: Final = 8192
_BLOCK_ROWS: Final = 512
_MOVE_MAX: Final = 4.0


def layout(vectors: Matrix) -> Matrix:
    """Return coordinates in [0, 1] of shape (points, 2) for at least one vector."""
    random = np.random.default_rng(0)
    # In random order, a cyclic shift pairs each point with a random other one.
    order = random.permutation(len(vectors))
    vectors = vectors[order]
    points = np.zeros((2, len(vectors)), np.float32)
    start = principal_components(vectors, 2).T
    points[: len(start)] = 3 * start / (start.std() or 1)
    points += random.normal(0, 0.05, points.shape)
    if len(vectors) > 2 * NEIGHBOURS:
        _optimize(points, np.ascontiguousarray(nearest_neighbours(vectors, random).T), random)
    low, high = points.min(axis=1, keepdims=True), points.max(axis=1, keepdims=True)
    scaled: Matrix = np.asarray(0.5 + (points - (low + high) / 2) / ((high - low).max() or 1), points.dtype)
    return scaled.T[np.argsort(order)].clip(0, 1)


def _optimize(points: Matrix, neighbours: npt.NDArray[np.intp], random: np.random.Generator) -> None:
    """Move `points` (2, n) by stochastic gradient descent. `neighbours` has shape (NEIGHBOURS, n), nearest first."""
    count = points.shape[1]
    # Nearer neighbours attract more often.
    ranks = (NEIGHBOURS * random.random(STEPS) ** 1.5).astype(int)
    for step, rank in enumerate(ranks):
        others = neighbours[rank]
        offsets = points - points.take(others, axis=1)
        pull = offsets * (2 / (1 + _squared(offsets)))
        moves = np.stack([np.bincount(others, axis, count) for axis in pull], dtype=np.float32)
        moves -= pull + _GRAVITY * points
        doubled = np.concatenate((points, points), axis=1)
        for shift in random.integers(1, count, _REPULSIONS):
            offsets = points - doubled[:, shift : shift + count]
            squared = _squared(offsets)
            moves += offsets * (_REPULSION / ((0.05 + squared) * (1 + squared)))
        points += moves.clip(-_MOVE_MAX, _MOVE_MAX) * np.float32(1 - step / STEPS)


def _squared(offsets: Matrix) -> Matrix:
    lengths: Matrix = offsets[0] * offsets[0] + offsets[1] * offsets[1]
    return lengths


def nearest_neighbours(vectors: Matrix, random: np.random.Generator) -> npt.NDArray[np.intp]:
    """Return each row's `NEIGHBOURS` nearest other rows, nearest first. Large inputs are searched by k-means cell."""
    everything = np.arange(len(vectors))
    if len(vectors) <= _EXACT_POINTS_MAX:
        return _nearest(vectors, vectors, NEIGHBOURS + 1)[:, 1:]
    centres = _centres(vectors, random)
    cells = _nearest(vectors, centres, _CELLS_JOINED)
    found = np.empty((len(vectors), NEIGHBOURS), np.intp)
    by_cell = np.argsort(cells, axis=None, kind="stable")
    for cell, entries in enumerate(np.split(by_cell, np.cumsum(np.bincount(cells.ravel()))[:-1])):
        candidates = entries // _CELLS_JOINED
        members = candidates[cells[candidates, 0] == cell]
        candidates = (candidates if len(candidates) > NEIGHBOURS else everything)[:_CANDIDATES_MAX]
        found[members] = candidates[_nearest(vectors[members], vectors[candidates], NEIGHBOURS + 1)[:, 1:]]
    return found


def _centres(vectors: Matrix, random: np.random.Generator) -> Matrix:
    """Return k-means centres after a few iterations on a sample."""
    count = len(vectors) // _CELL_POINTS
    sample = vectors[random.permutation(len(vectors))[: 40 * count]]
    centres = sample[:count].copy()
    for _ in range(5):
        cells = _nearest(sample, centres, 1)[:, 0]
        members = (cells == np.arange(count)[:, None]).astype(np.float32)
        centres = (members @ sample + centres) / (members.sum(axis=1, keepdims=True) + 1)
    return centres


def _nearest(queries: Matrix, candidates: Matrix, count: int) -> npt.NDArray[np.intp]:
    """Return the positions of each query's `count` nearest candidates by Euclidean distance, nearest first."""
    halves = np.einsum("ij,ij->i", candidates, candidates) / 2
    found = np.empty((len(queries), count), np.intp)
    for start in range(0, len(queries), _BLOCK_ROWS):
        closeness = queries[start : start + _BLOCK_ROWS] @ candidates.T
        closeness -= halves
        rows = np.arange(len(closeness))
        for rank in range(count):  # For so few, repeated maxima are faster than a partition.
            best = found[start : start + _BLOCK_ROWS, rank] = closeness.argmax(axis=1)
            closeness[rows, best] = -np.inf
    return found
