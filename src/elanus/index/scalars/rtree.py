"""The geometry index: a packed R-tree of bounding boxes, with one array of boxes per level.

Boxes are in Sort-Tile-Recursive order (Leutenegger, Lopez and Edgington, 1997). Node i of a level covers boxes i *
NODE_BOXES to (i + 1) * NODE_BOXES of the level below. A search descends one whole level at a time. It only finds
candidates; GEOS evaluates the predicate itself. Empty geometries have no box and match no predicate that uses the
index, so they are omitted.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.expr.binding.bound_tree import IsNull, RowLeaf, Spatial
from elanus.expr.execution.index_lookup import Lookup
from elanus.expr.operators.geometry import Box, Shapes
from elanus.index.scalars.base import MASK_COST, MappedIndex
from elanus.index.scalars.contract import IndexedValues
from elanus.index.scalars.file import trailer_of, write_scalar_index
from elanus.model.columns import Mask, Rows

Boxes = npt.NDArray[np.float64]
NODE_BOXES: Final = 16
"""The number of child boxes that one R-tree node covers."""
COARSE_NODES: Final = 256
"""The fewest nodes that an R-tree level must have to be used for estimating how many boxes a query intersects."""
_DECODED_AT_ONCE: Final = 2048
"""Decoding this many geometries holds the GIL for a few milliseconds."""
_CANDIDATE_COST: Final = 40.0
"""The cost of reading one geometry and testing it against a spatial filter. Comparing two numbers costs 1."""


def box_file(index_type: str, indexed: IndexedValues) -> Sequence[memoryview]:
    """Build an R-tree file over geometries in their stored form."""
    starts = range(0, max(1, len(indexed.values)), _DECODED_AT_ONCE)
    boxes = np.concatenate([Shapes.of(indexed.values[start : start + _DECODED_AT_ONCE]).boxes for start in starts])
    non_empty = np.flatnonzero(~np.isnan(boxes).any(axis=1))
    order = non_empty[tiled_order(boxes[non_empty])]
    levels = [boxes[order]]
    while len(levels[-1]) > NODE_BOXES:
        levels.append(_parents(levels[-1]))
    arrays: dict[str, npt.NDArray[Any]] = {f"boxes_{number}": level for number, level in enumerate(levels)}
    arrays["rows"] = indexed.owners[order].astype(np.uint32)
    trailer = msgspec.structs.replace(trailer_of(index_type, indexed), level_count=len(levels))
    return write_scalar_index(arrays, trailer, indexed)


def tiled_order(boxes: Boxes) -> Rows:
    """Return the Sort-Tile-Recursive order: vertical slices from left to right, each from bottom to top."""
    centres = (boxes[:, :2] + boxes[:, 2:]) / 2
    slice_count = max(1, math.isqrt(-(-len(boxes) // NODE_BOXES)))
    by_x = np.argsort(centres[:, 0], kind="stable")
    slices = np.arange(len(boxes)) * slice_count // max(1, len(boxes))
    order: Rows = by_x[np.lexsort((centres[by_x, 1], slices))]
    return order


def _parents(boxes: Boxes) -> Boxes:
    firsts = np.arange(0, len(boxes), NODE_BOXES)
    lows, highs = np.minimum.reduceat(boxes[:, :2], firsts), np.maximum.reduceat(boxes[:, 2:], firsts)
    return np.concatenate((lows, highs), axis=1)


class BoxIndex(MappedIndex):
    """A memory-mapped R-tree of the bounding boxes of a geometry field. Implements `contract.ScalarIndex`."""

    def __init__(self, data: memoryview) -> None:
        super().__init__(data)
        self._rows = self.file.array("rows")
        count = self.trailer.level_count
        self._levels = [np.asarray(self.file.array(f"boxes_{number}")) for number in reversed(range(count))]
        top = self._levels[0]
        self._bounds: Box | None = None
        if len(top):
            self._bounds = (*top[:, :2].min(axis=0).tolist(), *top[:, 2:].max(axis=0).tolist())

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        if isinstance(leaf, IsNull):
            return self.flags(self.null_rows)
        if not isinstance(leaf, Spatial) or self._bounds is None:
            return None
        box = leaf.test.box(self._bounds)
        if box is None:
            return None
        estimate = self._estimate(box)
        cost = MASK_COST * self.row_count + _CANDIDATE_COST * estimate
        return Lookup(self.index_type, cost, estimate, lambda: self._intersecting(box), self.known, is_exact=False)

    def _estimate(self, box: Box) -> int:
        """Estimate how many boxes intersect `box`."""
        level = next((boxes for boxes in self._levels if len(boxes) >= COARSE_NODES), self._levels[-1])
        intersecting_count = int(np.count_nonzero(_intersects(level, box)))
        return min(len(self._rows), intersecting_count * -(-len(self._rows) // len(level)))

    def _intersecting(self, box: Box) -> Mask:
        """Return the rows whose bounding box intersects `box`."""
        positions = np.arange(len(self._levels[0]))
        for number, level in enumerate(self._levels):
            if number:
                positions = (positions[:, None] * NODE_BOXES + np.arange(NODE_BOXES)).reshape(-1)
                positions = positions[positions < len(level)]
            positions = positions[_intersects(level[positions], box)]
        mask = np.zeros(self.row_count, np.bool_)
        mask[self._rows[positions]] = True
        return mask


def _intersects(boxes: Boxes, box: Box) -> Mask:
    left, bottom, right, top = box
    return np.asarray((boxes[:, 0] <= right) & (boxes[:, 2] >= left) & (boxes[:, 1] <= top) & (boxes[:, 3] >= bottom))
