"""A dense vector column as an index build reads it: in passes on all of its threads, or a few scattered rows.

The column may be a mapped file that exceeds memory, so each pass may read the disk. A pass therefore does everything
that it can with a block.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.index.build_threads import map_in_threads
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.scan.faiss_kernels import thread_limit, threads_set
from elanus.index.vectors import OwnVectors, Residency, Stored, Vectors, as_float32, normalize
from elanus.model.types import Metric

PASS_FLOATS: Final = 3 << 18
"""The vector values in a block of a pass. A call on so many takes long enough for 16 threads to share the GIL."""
PASS_ROW_STEP: Final = 32
"""A block's rows are a multiple of this, since faiss packs as many two-bit codes together."""
PASS_ROWS_MAX: Final = 2048
"""Limits a block's matrix product with the sample queries, if the vectors are short."""
THREAD_BYTES_MIN: Final = 8 * MIB
THREAD_VECTORS: Final = 600
"""The blocks of a thread take the larger of these."""
THREADS_SHARE_MAX: Final = 1 / 8
READING_THREADS_MIN: Final = 2
"""Beyond so many, the blocks of all threads take at most that share of the vectors, however many cores there are."""


def measure_thread_bytes(dimension: int) -> int:
    """Return the memory of each thread that reads a column."""
    return max(THREAD_BYTES_MIN, THREAD_VECTORS * dimension * np.dtype(np.float32).itemsize)


def limit_reading_threads(threads: int, float_bytes: int, dimension: int) -> int:
    """Return how many of `threads` may read a column whose vectors take `float_bytes` as float32."""
    return min(
        threads, max(READING_THREADS_MIN, int(THREADS_SHARE_MAX * float_bytes) // measure_thread_bytes(dimension))
    )


class ScatteredRows(Vectors):
    """A column of which a build takes scattered rows: they are prefetched together, and read without read-ahead."""

    residency = Residency.DISK

    def require(self, rows: Rows) -> None:
        if not self.values.flags.writeable:  # Otherwise it is no mapped file.
            self.prefetch(rows)

    def view_for(self, rows: Rows) -> None:
        return None

    def take(self, rows: Rows) -> Floats:
        self.require(rows)
        return as_float32(self.scattered_values.take(rows, axis=0))


class _ScatteredUnitRows(ScatteredRows):
    def take(self, rows: Rows) -> Floats:
        taken = super().take(rows)
        return normalize(taken, out=taken)


class BuildColumn:
    """The stored `values` (n, dim) of a build, of which it indexes the `non_null` rows (None: all).

    `stored` returns vectors as they are, and `linked` as they are linked, which is normalized for COSINE. The metric
    `ranking`, L2 or IP, ranks the latter. `rows` are the indexed rows.
    """

    def __init__(self, values: Stored, non_null: Bools | None, metric: Metric) -> None:
        self.values = values
        self.non_null = non_null
        self.rows: Rows = np.arange(len(values)) if non_null is None else np.flatnonzero(non_null)
        self.metric = metric
        self.is_normalized = metric is Metric.COSINE
        self.ranking = Metric.IP if self.is_normalized else metric
        self.stored = ScatteredRows(values)
        self.linked = _ScatteredUnitRows(values) if self.is_normalized else self.stored

    @property
    def float_bytes(self) -> int:
        """The size of the vectors as float32."""
        return self.values.size * np.dtype(np.float32).itemsize

    def run_pass[R](self, visit: Callable[[slice, Floats], R]) -> list[R]:
        """Return `visit(span, block)` for all blocks, nulls included. `block` is read-only, and has the rows `span`."""
        row_count, dimension = self.values.shape
        step = min(PASS_ROWS_MAX, PASS_ROW_STEP * max(1, PASS_FLOATS // dimension // PASS_ROW_STEP))
        threads = limit_reading_threads(thread_limit(), self.float_bytes, dimension)
        ahead_rows = threads * step

        def read(start: int) -> R:
            if not self.values.flags.writeable and (ahead := self.values[start + ahead_rows :][:step]).size:
                SYSTEM.prefetch_mapped(ahead.ctypes.data, ahead.nbytes)
            span = slice(start, min(start + step, row_count))
            return visit(span, as_float32(self.values[span]))

        with threads_set(threads):
            return map_in_threads(read, range(0, row_count, step))

    def select_indexed(self, span: slice) -> slice | Bools:
        """Return the index that selects the indexed rows of a block."""
        return slice(None) if self.non_null is None else self.non_null[span]

    def copy_indexed(self) -> OwnVectors:
        """Return a float32 copy of the indexed rows."""
        copy = np.empty((len(self.rows), self.stored.dimension), np.float32)

        def visit(span: slice, block: Floats) -> None:
            start, stop = self.rows.searchsorted((span.start, span.stop))
            copy[start:stop] = block[self.select_indexed(span)]

        self.run_pass(visit)
        return copy.view(OwnVectors)
