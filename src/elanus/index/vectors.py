"""A dense vector column as searches see it: the stored array, read as float32, with cached norms.

float16, bfloat16 and int8 columns stay in their stored form, usually memory-mapped, and are widened losslessly one
block at a time. A float32 copy of the whole column would take two to four times the memory.

COSINE follows Milvus's engine: vectors are divided by their norm, and a zero vector stays zero, so its cosine with
anything is 0. Norms whose squares underflow or overflow float32 are computed in float64.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, wraps
from typing import Any, Final, TypeVar

import numpy as np
import numpy.typing as npt

from elanus.base.errors import InvariantError
from elanus.base.mapped_pages import FEW_RANGES, MappedPages
from elanus.base.platform import SYSTEM
from elanus.base.runtime.thread_pools import thread_lock
from elanus.index.contract import Floats, Rows
from elanus.model.types import Metric

SAFE_SQUARE_MIN: Final = 1e-30
SAFE_SQUARE_MAX: Final = 1e30
FETCHED_BYTE_US: Final = 0.003
"""The cost of one byte from the object store, among concurrent requests."""
BLOCK_FLOATS: Final = 1 << 18
"""Floats widened at a time: one megabyte, which stays in the CPU cache."""
WIDENING_NS: Final = {"f": {4: 0.0, 2: 0.7}, "u": {2: 0.4}, "i": {1: 0.2}}
"""Measured cost of widening one value, by dtype kind and size: float32, float16, bfloat16 (as uint16), int8."""
_HALF_BIAS: Final = np.float32(2.0**112)
_HALF_BITS: Final = np.int32(-0x70002000)

SCATTERED_SHARE_MAX: Final = 1 / 8
"""A disk delivers a larger share of a column's rows faster in one pass over all."""

T = TypeVar("T")
Stored = npt.NDArray[Any]


class Residency(StrEnum):
    """Where a read of a mapped file finds its pages."""

    MEMORY = "memory"
    UNCERTAIN = "uncertain"
    """The page cache has room for all files, but the vectors exceed the server's own budget or its disk cache."""
    DISK = "disk"


def squared_norms(vectors: Floats) -> Floats:
    """Return the squared norms as float32 (n,), in one pass."""
    return np.asarray(np.einsum("ij,ij->i", vectors, vectors), np.float32)


def inverse(lengths: Floats) -> Floats:
    """Return 1 / length, or 0 where the length is 0."""
    with np.errstate(divide="ignore", over="ignore"):
        return np.where(lengths > 0, np.minimum(np.float32(1) / lengths, np.finfo(np.float32).max), np.float32(0))


class OwnVectors(np.ndarray[Any, np.dtype[np.float32]]):
    """Vectors (n, dim) owned by the index build that receives them.

    The build may modify them and write them to its file without copying. Create them with `values.view(OwnVectors)`; to
    other code they are an ordinary array.
    """


def normalize(vectors: Floats, out: Floats | None = None) -> Floats:
    """Scale every vector to unit length, in a new array or in `out`, which may be `vectors`. Zero stays zero."""
    squares = squared_norms(vectors)
    if out is None and len(squares) == 1 and SAFE_SQUARE_MIN < squares.item() < SAFE_SQUARE_MAX:
        return np.asarray(vectors / np.sqrt(squares), np.float32)
    lengths = _lengths(squares, vectors.shape[1], vectors.__getitem__)
    lengths[lengths == 0] = 1
    return np.divide(vectors, lengths[:, None], out=out)


def prepare(vectors: Floats, metric: Metric) -> Floats:
    """Return contiguous float32 vectors, normalized for COSINE so that their inner products are the scores."""
    return normalize(vectors) if metric is Metric.COSINE else np.ascontiguousarray(vectors, np.float32)


def as_float32(values: Stored) -> Floats:
    """Convert stored vectors losslessly to C-contiguous float32, without copying float32 input.

    float16 values must be finite, which the proxy ensures.
    """
    if values.dtype == np.float32:
        return np.ascontiguousarray(values)
    wide = np.empty(values.shape, np.float32)
    step = _block_rows(values)
    for start in range(0, len(values), step):
        _widen(values[start : start + step], wide[start : start + step])
    return wide


def _widen(values: Stored, wide: Floats) -> None:
    """Write `values` to `wide`.

    NumPy converts float16 one value at a time, so this uses vectorized passes: shifted to the float32 positions, a
    float16's bits give the same number except for the exponent bias.
    """
    if values.dtype == np.float16:
        bits = wide.view(np.int32)
        np.left_shift(values.view(np.int16), 13, out=bits, dtype=np.int32)
        np.bitwise_and(bits, _HALF_BITS, out=bits)
        np.multiply(wide, _HALF_BIAS, out=wide)
    elif values.dtype == np.uint16:
        np.left_shift(values, 16, out=wide.view(np.uint32), dtype=np.uint32)
    else:
        np.copyto(wide, values)


def _block_rows(values: Stored) -> int:
    return max(1, BLOCK_FLOATS // max(1, int(values.shape[1])))


def _lengths(squares: Floats, dimension: int, take: Callable[[Rows], Floats]) -> Floats:
    """Compute norms from squared norms, recomputing from `take(rows)` where the squares exceed float32's range."""
    out = np.sqrt(squares)
    unsafe = np.flatnonzero(~((squares > SAFE_SQUARE_MIN) & (squares < SAFE_SQUARE_MAX)))
    step = max(1, BLOCK_FLOATS // max(1, dimension))
    for start in range(0, len(unsafe), step):
        rows = unsafe[start : start + step]
        out[rows] = np.linalg.norm(take(rows).astype(np.float64), axis=1)
    return out


def _memoize(cache: Floats, rows: Rows, dimension: int, compute: Callable[[Rows], Floats]) -> Floats:
    """Return `cache[rows]`, first computing the entries that are 0. Threads that race write the same values."""
    values = cache[rows]
    if np.count_nonzero(values) == len(values):
        return values
    missing, step = rows[values == 0], max(1, BLOCK_FLOATS // max(1, dimension))
    for start in range(0, len(missing), step):
        cache[missing[start : start + step]] = compute(missing[start : start + step])
    return cache[rows]


def cache_once(compute: Callable[[Any], T]) -> cached_property[T]:
    """Like `cached_property`, but threads that ask at once, as the parts of a scan do, wait for one computation."""
    name = compute.__name__

    @wraps(compute)
    def compute_locked(instance: Any) -> Any:
        cached = vars(instance)
        with cached.setdefault(f"_{name}_lock", thread_lock()):
            if name not in cached:
                cached[name] = compute(instance)
        cached.pop(f"_{name}_lock", None)
        return cached[name]

    return cached_property(compute_locked)


@dataclass(frozen=True)
class Vectors:
    """A dense vector column. `values` is immutable and C-contiguous with shape (n, dim).

    Its dtype is float32, float16, int8, or uint16 for bfloat16. `known_squares` are the squared norms if the caller
    maintains them, as a growing segment does; otherwise they are computed on first use and cached.
    """

    values: Stored
    known_squares: Floats | None = None
    residency = Residency.MEMORY

    def __post_init__(self) -> None:
        # The kernels read raw memory: a wrong layout would not fail, but silently give wrong results.
        known = self.values.dtype.itemsize in WIDENING_NS.get(self.values.dtype.kind, {})
        is_valid = self.values.ndim == 2 and known and self.values.flags.c_contiguous
        if not is_valid:  # Formatting a dtype takes ten times as long as the test.
            raise InvariantError(
                f"vectors are {self.values.dtype} {self.values.shape}, not contiguous numbers (n, dim)"
            )

    def __len__(self) -> int:
        return len(self.values)

    @cached_property
    def dimension(self) -> int:
        return int(self.values.shape[1])

    @property
    def is_growing(self) -> bool:
        """Whether these are the first rows of a growing segment's column."""
        return self.known_squares is not None

    @property
    def is_wide(self) -> bool:
        """Whether the column is stored as float32, so that reads copy nothing."""
        return self.values.dtype == np.float32

    @cached_property
    def widening_ns(self) -> float:
        """The extra nanoseconds to convert one value to float32."""
        return WIDENING_NS[self.values.dtype.kind][self.values.dtype.itemsize]

    @property
    def is_local(self) -> bool:
        """Whether `take` needs nothing from the object store."""
        return True

    @property
    def is_verified(self) -> bool:
        """Whether a kernel may read any row of `values`, without a fetch or a verification of all."""
        return self.is_local

    @property
    def unverified(self) -> Vectors:
        """The same column without its checks, for a reader that has its own. It must be `is_local`."""
        return self

    def verify_all(self) -> None:
        """Make `is_verified` true. Raises CacheMissError and CorruptedError."""

    def note_residency(self, residency: Residency) -> None:
        """Tell later reads where they will find the rows. It changes no value."""
        self.__dict__["residency"] = residency

    @property
    def scattered_values(self) -> Stored:
        """`values` for a kernel that reads single rows. Unless they are in memory, a page fault reads only its page."""
        return self.values if self.residency is Residency.MEMORY else self._values_without_read_ahead

    @cached_property
    def _values_without_read_ahead(self) -> Stored:
        values = self.values
        view = None if values.flags.writeable else SYSTEM.map_again_for_random_reads(values.ctypes.data, values.nbytes)
        return values if view is None else np.frombuffer(view, values.dtype).reshape(values.shape)

    def fetch_us(self, row_count: float) -> float:
        """Estimate the wait for the object store if this many scattered rows are read."""
        return 0.0

    def require(self, rows: Rows) -> None:
        """Raise one CacheMissError for all of these rows that are absent, and start reading those on disk."""
        if self.residency is Residency.DISK and len(rows) <= SCATTERED_SHARE_MAX * len(self):
            self.prefetch(rows)

    def view_for(self, rows: Rows) -> Floats | None:
        """Return the column for a kernel that reads only these rows, or None if it must `take` them."""
        if self.residency is Residency.DISK:
            self.require(rows)
        return self.values if self.values.dtype == np.float32 else None

    def prefetch(self, rows: Rows) -> None:
        """Start reading these rows from disk, all at once and without those around them. `take` reads one by one."""
        address, row_bytes = self.values.ctypes.data, self.values.strides[0]
        if len(rows) > FEW_RANGES:
            starts = rows.astype(np.int64) * row_bytes
            rows = rows[self._pages.select_uncached(starts, starts + row_bytes)]
        for row in rows.tolist():
            SYSTEM.prefetch_mapped(address + row * row_bytes, row_bytes)

    @cached_property
    def _pages(self) -> MappedPages:
        return MappedPages(self.values.ctypes.data)

    def block(self, start: int, stop: int) -> Floats:
        """Return rows [start, stop) as float32."""
        return as_float32(self.values[start:stop])

    def take(self, rows: Rows) -> Floats:
        """Return these rows as float32."""
        return as_float32(self.values[rows])

    def blocks(self, start: int = 0, stop: int | None = None) -> Iterator[Floats]:
        """Yield rows [start, stop) in blocks small enough to widen, or as one block if they are float32."""
        stop = len(self) if stop is None else stop
        step = max(1, len(self)) if self.is_wide else _block_rows(self.values)
        for first in range(start, stop, step):
            yield self.block(first, min(first + step, stop))

    @cache_once
    def squares(self) -> Floats:
        """Squared norms, (n,)."""
        if self.known_squares is not None:
            return self.known_squares
        return np.concatenate([squared_norms(block) for block in self.blocks()] or [np.empty(0, np.float32)])

    @cache_once
    def inverse_norms(self) -> Floats:
        """The factors (n,) that turn an inner product with a unit query into a cosine."""
        return inverse(_lengths(self.squares, self.dimension, self.take))

    def squares_of(self, rows: Rows) -> Floats:
        """Return `squares` for these rows, without reading the others."""
        if self.known_squares is not None or "squares" in vars(self):
            return self.squares[rows]
        return _memoize(self._some_squares, rows, self.dimension, lambda some: squared_norms(self.take(some)))

    def inverse_norms_of(self, rows: Rows) -> Floats:
        """Return `inverse_norms` for these rows, without reading the others.

        With `known_squares` nothing is cached: such a column is growing and is searched only a few times at each
        length.
        """
        if self.known_squares is not None and "inverse_norms" not in vars(self):
            return self._invert(self.known_squares[rows], rows)
        if "squares" in vars(self):
            return self.inverse_norms[rows]
        return _memoize(
            self._some_inverse_norms,
            rows,
            self.dimension,
            lambda some: self._invert(squared_norms(self.take(some)), some),
        )

    def _invert(self, squares: Floats, rows: Rows) -> Floats:
        if (
            len(squares)
            and np.minimum.reduce(squares) > SAFE_SQUARE_MIN
            and np.maximum.reduce(squares) < SAFE_SQUARE_MAX
        ):
            return np.asarray(np.reciprocal(np.sqrt(squares)))
        return inverse(_lengths(squares, self.dimension, lambda some: self.take(rows[some])))

    @cached_property
    def _some_squares(self) -> Floats:
        return np.zeros(len(self), np.float32)

    @cached_property
    def _some_inverse_norms(self) -> Floats:
        return np.zeros(len(self), np.float32)

    @cached_property
    def largest_square(self) -> float:
        """The largest squared norm."""
        return float(self.squares.max()) if len(self.values) else 0.0
