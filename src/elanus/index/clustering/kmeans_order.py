"""Orders vectors so that neighbours are adjacent, which lets them be range-partitioned like numbers.

The space is divided into cells, each around one centre. The centres come from the segments' existing spheres
(`bounding_spheres`), so no vectors have to be read. They are ordered by recursive bisection: find the direction of
greatest variance, put the centres on one side first, and split each half the same way. A contiguous run of cells is
then a roughly connected region, so a segment that holds one has few spheres that are far apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.index.clustering.bounding_spheres import centres_of, nearest_centres
from elanus.index.contract import Floats, Rows
from elanus.index.vectors import Vectors
from elanus.model.segment import Cells, Region

CELLS_MAX: Final = 1024
"""The most cells (Voronoi regions) into which the vector space is divided in order to sort vectors by proximity.

Surplus cells are merged. The limit bounds the cost of assigning vectors to cells, which compares each vector with every
cell's centre.
"""
LEAST_SHARE: Final = 0.25
"""The smallest share of the vectors that each side must get when a set of cluster centres is split in two."""
POWER_ITERATIONS: Final = 8
"""The number of power iterations that find the direction of greatest variance, along which centres are split.

The direction does not have to be exact.
"""


def cells_of(regions: Sequence[Region], dimension: int, order_id: int) -> Cells:
    """Divide the vector space into Voronoi cells around the centres of the segments' bounding spheres, `regions`.

    The cells are ordered so that cells that are close in space tend to get consecutive numbers.
    """
    centres = np.concatenate([np.empty((0, dimension), np.float32), *map(centres_of, filter(_has_balls, regions))])
    if not len(centres):
        centres = np.zeros((1, dimension), np.float32)
    counts = np.array([count for region in regions for count in region.counts] or [1], np.float64)
    order = _order_centres(centres, counts)
    centres = centres[order]
    counts = counts[order]
    if len(centres) > CELLS_MAX:
        starts = np.linspace(0, len(centres), CELLS_MAX, endpoint=False).astype(np.int64)
        sums = np.add.reduceat(centres * counts[:, None], starts, axis=0)
        centres = sums / np.add.reduceat(counts, starts)[:, None]
    return Cells(order_id, dimension, np.asarray(centres, np.float32).tobytes())


def cell_numbers(cells: Cells, vectors: Vectors) -> Rows:
    """Return the number of each vector's cell, which is the cell with the nearest centre."""
    return nearest_centres(vectors, np.frombuffer(cells.centres, np.float32).reshape(-1, cells.dimension))


def _has_balls(region: Region) -> bool:
    return len(region.counts) > 0


def _order_centres(centres: Floats, counts: npt.NDArray[np.float64]) -> Rows:
    """Return an order of the cluster `centres`, as positions, in which nearby centres tend to be adjacent."""
    ordered: list[Rows] = []
    pending = [np.arange(len(centres))]
    while pending:
        positions = pending.pop()
        if len(positions) <= max(1, len(centres) // CELLS_MAX):
            ordered.append(positions)
            continue
        near, far = _bisect(positions, centres, counts)
        if ordered and _distance(centres, ordered[-1], near) > _distance(centres, ordered[-1], far):
            near, far = far, near
        pending += [far, near]
    return np.concatenate(ordered)


def _bisect(positions: Rows, centres: Floats, counts: npt.NDArray[np.float64]) -> tuple[Rows, Rows]:
    """Split the centres at `positions` in two, at the widest gap along their direction of greatest variance.

    Centre i stands for `counts[i]` vectors. Each side gets at least a quarter of the vectors, if a gap allows that.
    """
    weights = counts[positions] / counts[positions].sum()
    offsets = centres[positions] - weights @ centres[positions]
    direction = offsets[np.einsum("ij,ij->i", offsets, offsets).argmax()]
    for _ in range(POWER_ITERATIONS):
        length = np.linalg.norm(direction)
        if not length:
            break
        direction = (weights * (offsets @ (direction / length))) @ offsets
    projections = offsets @ direction
    order = np.argsort(projections, kind="stable")
    shares_before = np.cumsum(weights[order])[:-1]
    gaps = np.where((shares_before < LEAST_SHARE) | (shares_before > 1 - LEAST_SHARE), -1, np.diff(projections[order]))
    cut = int(gaps.argmax()) + 1
    return positions[order[:cut]], positions[order[cut:]]


def _distance(centres: Floats, some: Rows, others: Rows) -> float:
    return float(np.linalg.norm(centres[some].mean(axis=0) - centres[others].mean(axis=0)))
