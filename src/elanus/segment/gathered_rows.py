"""Takes the rows of a flush, an import or a merge from the columns of its inputs, with as few copies as possible.

Dense vectors make up nearly all of a segment. They stay in their inputs, in memory or mapped, and are gathered block by
block while their file is written. Sorted inputs are thus read from front to back, however their keys interleave. Other
columns are copied, by runs of consecutive rows if those are long.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.model.columns import Column, Mask, Rows, concatenate, take_across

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


def gather(columns: Sequence[Column], rows: Rows, runs: Sequence[Run] | None) -> Column:
    """Return `rows`, whose runs these are, of the concatenation of `columns`. Dense vectors are not copied yet."""
    is_slice = len(columns) == 1 and runs is not None and len(runs) == 1
    empty = columns[0].slice(0, 0).values
    if isinstance(empty, np.ndarray) and empty.ndim == 2 and not is_slice:
        return GatheredVectors(columns, rows)
    return _take(columns, rows, runs)


def _take(columns: Sequence[Column], rows: Rows, runs: Sequence[Run] | None) -> Column:
    """Copy the rows, unless they are one run of one column."""
    if runs is None:
        return take_across(columns, rows)
    ends = np.cumsum([len(column) for column in columns]).tolist()
    slices: list[Column] = []
    for position, stop in runs:
        while position < stop:
            number = bisect_right(ends, position)
            first, end = ends[number] - len(columns[number]), min(stop, ends[number])
            slices.append(columns[number].slice(position - first, end - first))
            position = end
    column = concatenate(slices)
    if len(slices) == 1 and isinstance(column.values, pa.Array) and len(column) < ends[-1]:
        # Arrow pads a slice in a file with the bytes that follow it, which may be those of a purged row.
        return Column(pa.concat_arrays([column.values]), column.valid)
    return column


class GatheredVectors(Column):
    """The `rows` of the concatenation of `sources`, which are columns of dense vectors."""

    sources: Sequence[Column]
    rows: Rows
    dtype: np.dtype[Any]
    width: int

    def __init__(self, sources: Sequence[Column], rows: Rows) -> None:
        empty = np.asarray(sources[0].slice(0, 0).values)
        self.__dict__.update(sources=sources, rows=rows, dtype=empty.dtype, width=empty.shape[1])  # Column is frozen
        object.__setattr__(self, "valid", _take_validity(sources, rows))

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def values(self) -> npt.NDArray[Any]:
        """All vectors in one array, which each use copies again."""
        return self._read(self.rows)

    @property
    def nbytes(self) -> int:
        return len(self) * self.row_bytes + (0 if self.valid is None else self.valid.nbytes)

    @property
    def row_bytes(self) -> int:
        """The size of one vector."""
        return self.width * self.dtype.itemsize

    def take(self, rows: Rows) -> Column:
        return take_across(self.sources, self.rows[rows])

    def slice(self, start: int, stop: int) -> Column:
        return take_across(self.sources, self.rows[start:stop])

    def read_blocks(self, block_bytes: int) -> Iterator[npt.NDArray[Any]]:
        """Yield all vectors in order, in contiguous blocks of at most `block_bytes`, or of one row."""
        step = max(1, block_bytes // self.row_bytes)
        for start in range(0, len(self), step):
            yield self._read(self.rows[start : start + step])

    def _read(self, rows: Rows) -> npt.NDArray[Any]:
        return np.ascontiguousarray(_take(self.sources, rows, runs_of(rows)).values)


def _take_validity(columns: Sequence[Column], rows: Rows) -> Mask | None:
    if all(column.valid is None for column in columns):
        return None
    masks = [np.ones(len(column), np.bool_) if column.valid is None else column.valid for column in columns]
    return np.concatenate(masks)[rows]
