"""Zero-copy concatenation of dense vectors, for merges whose input rows are already in order.

Dense vectors make up nearly all of a segment. They stay in their source arrays, in memory or memory-mapped, until they
are written. Only the small columns are copied.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.model.columns import Column, Rows, concatenate, take_across

RUN_ROWS_MIN: Final = 1024
"""Minimum average run length. With shorter runs, the rows are copied individually."""


class Run(NamedTuple):
    """Rows [start, stop) of the concatenated inputs."""

    start: int
    stop: int


def runs_of(rows: Rows) -> list[Run] | None:
    """Return `rows` as runs of consecutive rows, or None if the runs are too short."""
    breaks = np.flatnonzero(np.diff(rows) != 1) + 1
    if not len(rows) or (len(breaks) and (len(breaks) + 1) * RUN_ROWS_MIN > len(rows)):
        return None
    firsts, lasts = rows[np.concatenate(([0], breaks))], rows[np.concatenate((breaks, [len(rows)])) - 1]
    return [Run(first, last + 1) for first, last in zip(firsts.tolist(), lasts.tolist(), strict=True)]


def stacked(columns: Sequence[Column], runs: Sequence[Run]) -> Column:
    """Return the rows of these runs, in order, from the concatenation of `columns`."""
    ends = np.cumsum([len(column) for column in columns]).tolist()
    slices: list[Column] = []
    for position, stop in runs:
        while position < stop:
            number = bisect_right(ends, position)
            first, end = ends[number] - len(columns[number]), min(stop, ends[number])
            slices.append(columns[number].slice(position - first, end - first))
            position = end
    arrays = [one.values for one in slices if isinstance(one.values, np.ndarray) and one.valid is None]
    if 1 < len(arrays) == len(slices) and arrays[0].ndim == 2:
        return StackedVectors(arrays)
    column = concatenate(slices or [columns[0].slice(0, 0)])
    if len(slices) == 1 and isinstance(column.values, pa.Array) and len(column) < ends[-1]:
        # Arrow pads a slice in a file with the bytes that follow it, which may be those of a purged row.
        return Column(pa.concat_arrays([column.values]), column.valid)
    return column


class StackedVectors(Column):
    """Non-null dense vectors held in several arrays. `values` concatenates them on demand."""

    parts: Sequence[npt.NDArray[Any]]

    def __init__(self, parts: Sequence[npt.NDArray[Any]]) -> None:
        object.__setattr__(self, "parts", parts)  # Column is frozen
        object.__setattr__(self, "valid", None)

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    @property
    def values(self) -> npt.NDArray[Any]:
        """A copy of all vectors in one array."""
        return np.concatenate(self.parts)

    @property
    def nbytes(self) -> int:
        return sum(part.nbytes for part in self.parts)

    def take(self, rows: Rows) -> Column:
        return take_across([Column(part) for part in self.parts], rows)

    def slice(self, start: int, stop: int) -> Column:
        """Return rows [start, stop) without copying."""
        return stacked([Column(part) for part in self.parts], [Run(start, min(stop, len(self)))])
