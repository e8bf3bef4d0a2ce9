"""ARRAY columns as offsets plus flat elements. Every predicate is a reduction over the flat elements."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Literal

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.sorted_search import search_sorted
from elanus.expr.binding.constant_folding import COMPARISONS
from elanus.model import elements
from elanus.model.columns import Mask, Rows, Values

_SPARSE_SHARE: Final = 16
_KERNELS = {
    "==": pc.equal,
    "!=": pc.not_equal,
    "<": pc.less,
    "<=": pc.less_equal,
    ">": pc.greater,
    ">=": pc.greater_equal,
}


def compare_values(left: Values, symbol: str, right: Any) -> Mask:
    """Compare elementwise. `right` is a constant or values of the same length."""
    if isinstance(left, np.ndarray):
        if isinstance(right, str):
            right = np.array(right, np.object_)  # NumPy's own string type strips trailing NULs.
        return np.asarray(COMPARISONS[symbol](left, right), np.bool_)
    if not isinstance(right, pa.Array):
        right = pa.scalar(right, left.type)
    return np.asarray(_KERNELS[symbol](left, right).to_numpy(zero_copy_only=False), np.bool_)


def sorted_span(values: Values, symbol: str, value: Any) -> tuple[int, int]:
    """Return the (start, stop) range of sorted values that satisfy a comparison other than `!=`."""
    start = 0 if symbol in ("<", "<=") else _first(values, value, after=symbol == ">")
    stop = len(values) if symbol in (">", ">=") else _first(values, value, after=symbol != "<")
    return start, stop


def _first(values: Values, value: Any, *, after: bool) -> int:
    """Return the index of the first entry >= `value` (> if `after`). `value` may be outside the dtype's range."""
    side: Literal["left", "right"] = "right" if after else "left"
    if not isinstance(values, np.ndarray):
        return int(search_sorted(values, pa.array([value], values.type), side)[0])
    if values.dtype.kind in "iu":
        lowest, highest = _limits(values.dtype)
        if value > highest:
            return len(values)
        if value < lowest:
            return 0
    return int(values.searchsorted(values.dtype.type(value), side))


@cache
def _limits(dtype: np.dtype[Any]) -> tuple[int, int]:
    return int(np.iinfo(dtype).min), int(np.iinfo(dtype).max)


def take_values(values: Values, positions: Rows) -> Values:
    """Return the values at these indexes."""
    return values[positions] if isinstance(values, np.ndarray) else values.take(pa.array(positions))


@dataclass(frozen=True, slots=True)
class ListView:
    """A list column: row i owns elements offsets[i] to offsets[i + 1] of `flat`.

    `offsets` is int64 of shape (rows + 1,). `non_null` marks the non-null elements (None: all); nulls hold
    placeholders.
    """

    offsets: npt.NDArray[np.int64]
    flat: Values
    non_null: Mask | None = None

    @staticmethod
    def of(array: pa.Array) -> ListView:
        """View a large_list array; numbers and bools become NumPy, strings stay in Arrow."""
        offsets = np.asarray(array.offsets, np.int64)
        start, stop = int(offsets[0]), int(offsets[-1])
        found = array.values.slice(start, stop - start)
        flat = elements.fill_null_elements(found)
        is_string = pa.types.is_large_string(flat.type) or pa.types.is_string(flat.type)
        values = flat if is_string else flat.to_numpy(zero_copy_only=False)
        return ListView(offsets - start, values, elements.non_null_mask(found))

    @property
    def lengths(self) -> npt.NDArray[np.int64]:
        """Elements per row."""
        return np.diff(self.offsets)

    def any(self, hits: Mask) -> Mask:
        """Return the rows that have at least one element in `hits`."""
        if np.count_nonzero(hits) * _SPARSE_SHARE < len(self.offsets):
            owners = np.searchsorted(self.offsets, np.flatnonzero(hits), side="right") - 1
            found = np.zeros(len(self.offsets) - 1, np.bool_)
            found[owners] = True
            return found
        wide: np.dtype[Any] = np.dtype(np.int32 if len(hits) < 1 << 31 else np.int64)
        totals: npt.NDArray[Any] = np.zeros(len(hits) + 1, wide)
        np.cumsum(hits.view(np.uint8), out=totals[1:], dtype=wide)
        ends = totals[self.offsets]
        return np.asarray(ends[1:] > ends[:-1])

    def equal(self, value: Any) -> Mask:
        """Return the mask of elements equal to `value`."""
        found = compare_values(self.flat, "==", value)
        return found if self.non_null is None else found & self.non_null

    def element(self, index: int) -> tuple[Values, Mask, Mask | None]:
        """Return each row's element `index` (a placeholder if absent), whether it exists, and whether it is not null.

        The last mask is None if there are no nulls.
        """
        index = min(index, len(self.flat))
        positions = self.offsets[:-1] + index
        present = np.asarray(positions < self.offsets[1:])
        if len(self.flat) == 0:
            filler = np.zeros(len(present), np.int64)
            if isinstance(self.flat, np.ndarray):
                return filler.astype(self.flat.dtype), present, None
            return pa.array([""] * len(present), self.flat.type), present, None
        positions = np.where(present, positions, 0)
        non_null = None if self.non_null is None else self.non_null[positions] | ~present
        return take_values(self.flat, positions), present, non_null

    def equals(self, expected: list[Any]) -> Mask:
        """Return the rows whose elements equal `expected`, in order. A null element equals nothing."""
        equal = np.asarray(self.lengths == len(expected))
        rows = np.flatnonzero(equal)
        for position, value in enumerate(expected):
            positions = self.offsets[rows] + position
            same = compare_values(take_values(self.flat, positions), "==", value)
            rows = rows[same if self.non_null is None else same & self.non_null[positions]]
        result = np.zeros(len(equal), np.bool_)
        result[rows] = True
        return result
