"""The SQ8 codes of a growing column, which the graph kernel scans as it scans a sealed segment's codes.

The scan takes a mask, and rescores every row that could be a hit within the quantization error, so its results are
exact. The codes need no training beyond the range of the values, and a search encodes the few rows that came since the
last one. In a large column, the two-bit codes of `interim` are cheaper if they suit the data.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from elanus.base.errors import check
from elanus.base.limits import MIB
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Bytes, Floats, RowMask, SearchParams
from elanus.index.declaration import FLOAT_METRICS
from elanus.index.native.graph import KERNEL, KERNEL_ROWS_MIN, KernelGraph, KernelSearchable
from elanus.index.plans import IndexPlanner, PlanningIndex
from elanus.index.scan.brute_force import search_exact
from elanus.index.states import choose_planner
from elanus.index.vectors import BLOCK_FLOATS, SAFE_SQUARE_MAX, Vectors, prepare
from elanus.model.types import Metric

CODE_BYTES_MIN: Final = 1 << 16
"""The fewest values (rows times dimension) for which a growing column gets SQ8 codes.

A smaller column is scanned in about the time that a kernel call takes.
"""
CODED_ROWS_MAX: Final = 20_000
"""The row count above which a growing column switches from SQ8 to two-bit codes, which are then as fast.

Measured on embeddings of 384 and 768 dimensions.
"""
CODE_BYTES_MAX: Final = 16 * MIB
"""The size of a growing column's SQ8 codes, in bytes, above which it switches to two-bit codes."""
INLINE_FLOATS_MAX: Final = BLOCK_FLOATS
"""The most floats (new rows times dimension) that a search may quantize to SQ8 on the event loop."""
RANGE_MARGIN: Final = 1.2
"""The value range that SQ8 codes cover, as a multiple of the range of the rows that were encoded first.

If a later row falls outside it, all rows are encoded again.
"""
RESCORED_SHARE_MAX: Final = 0.03
"""The largest share of the rows that a scan of SQ8 codes may have to rescore. Beyond it the codes are too coarse."""
RESCORED_ROWS_MIN: Final = 250
"""The number of rows that a query on SQ8 vectors may always rescore without SQ8 being judged too inaccurate.

For a small column, it overrides the relative limit `RESCORED_SHARE_MAX`.
"""
PROBE_COUNT: Final = 5
"""The number of stored rows that serve as queries to test whether SQ8 codes are too coarse."""
PROBED_RANK: Final = 10
"""The k of the searches that test whether SQ8 codes are too coarse."""
_STEPS: Final = 254
"""The number of quantization steps across the codes' value range."""
_STEP_MIN: Final = 1e-15
"""The smallest quantization step. It keeps a query divided by the step finite, even if all stored values are equal."""
_ZERO_CODE: Final = 128
"""The SQ8 code of the middle of the value range."""


def can_have_codes(vectors: Vectors, metric: Metric) -> bool:
    """Return whether a growing column is large enough for SQ8 codes to pay, and the graph kernel could scan them."""
    is_large = len(vectors) >= KERNEL_ROWS_MIN and vectors.values.size >= CODE_BYTES_MIN
    return is_large and metric in FLOAT_METRICS and KERNEL.is_possible


def has_outgrown_codes(vectors: Vectors) -> bool:
    """Return whether the column is so large that two-bit codes should replace its SQ8 codes."""
    return len(vectors) > CODED_ROWS_MAX or vectors.values.size > CODE_BYTES_MAX


@dataclass(frozen=True, kw_only=True)
class GrowingCodes:
    """The SQ8 codes of the first `row_count` vectors of a growing segment.

    The codes cover the values from `middle - reach` to `middle + reach`. `buffer` (capacity, dim) holds them, and is
    shared with the objects that `extended` returns. Threads that extend the codes concurrently write the same bytes to
    it.
    """

    metric: Metric
    middle: float
    reach: float
    buffer: Bytes
    row_count: int = 0
    largest_square: float = 0.0
    is_final: bool = False
    """Whether two-bit codes proved unsuitable for the column, so that it keeps its SQ8 codes at any size."""
    is_too_coarse: bool = False
    """Whether an outlier or a dominant dimension makes 8 bits too coarse for the column. The buffer is then empty."""

    @classmethod
    def of(cls, vectors: Vectors, metric: Metric) -> GrowingCodes | None:
        """Encode all rows. Return None if their scores may overflow."""
        if not vectors.largest_square < SAFE_SQUARE_MAX:
            return None
        KERNEL.request()
        ranges = [(float(block.min()), float(block.max())) for block in prepare_blocks(vectors, metric, 0)]
        low, high = min(low for low, _ in ranges), max(high for _, high in ranges)
        middle = float(np.float32((low + high) / 2))
        reach = RANGE_MARGIN * max(high - middle, middle - low)
        empty = np.empty((0, vectors.dimension), np.uint8)
        return cls(metric=metric, middle=middle, reach=reach, buffer=empty).extended(vectors)

    def judge(self, vectors: Vectors) -> GrowingCodes:
        """Return `self` if SQ8 is accurate enough for `vectors`, or else an empty copy with `is_too_coarse` set.

        SQ8 is too inaccurate if a search would have to rescore too many rows.
        """
        rescored_max = max(RESCORED_ROWS_MIN, RESCORED_SHARE_MAX * len(vectors))
        if _estimate_rescored(vectors, self.metric, self.step) <= rescored_max:
            return self
        return replace(self, buffer=self.buffer[:0].copy(), row_count=0, is_too_coarse=True)

    @property
    def step(self) -> float:
        """The quantization step: the difference between the values that the codes c and c + 1 stand for."""
        return max(2 * self.reach / _STEPS, _STEP_MIN)

    @property
    def size_bytes(self) -> int:
        return self.row_count * int(self.buffer.shape[1])

    def is_quick_to_extend(self, vectors: Vectors) -> bool:
        """Return whether `vectors` has few enough new rows that encoding them may run on the event loop."""
        return (len(vectors) - self.row_count) * vectors.dimension <= INLINE_FLOATS_MAX

    def extended(self, vectors: Vectors) -> GrowingCodes | None:
        """Return codes that also cover the new rows of `vectors`, or None if a new value is out of their range."""
        buffer = self.buffer
        start = self.row_count
        if len(vectors) <= start:
            return self
        largest_square = max(self.largest_square, float(vectors.squares[start:].max()))
        if not largest_square < SAFE_SQUARE_MAX:
            return None
        if len(vectors) > len(buffer):
            buffer = np.empty((2 * len(vectors), vectors.dimension), np.uint8)
            buffer[:start] = self.buffer[:start]
        for block in prepare_blocks(vectors, self.metric, start):
            centred = block - np.float32(self.middle)
            if max(float(centred.max()), -float(centred.min())) > self.reach:
                return None
            centred *= np.float32(1 / self.step)
            centred += np.float32(_ZERO_CODE + 0.5)
            buffer[start : start + len(block)] = centred
            start += len(block)
        return replace(self, buffer=buffer, row_count=start, largest_square=largest_square)


def _estimate_rescored(vectors: Vectors, metric: Metric, step: float) -> float:
    """Estimate how many rows a top-`PROBED_RANK` scan of SQ8 codes with the quantization `step` must rescore.

    The result is the median over a few stored rows that serve as queries.
    """
    rows = np.linspace(0, len(vectors) - 1, PROBE_COUNT).astype(np.int64).tolist()
    queries = prepare(np.concatenate([vectors.block(row, row + 1) for row in rows]), metric)
    root = math.sqrt(vectors.dimension)
    sizes = np.abs(queries)
    if metric is Metric.L2:
        origin = queries.mean(axis=0)  # Without it, a large offset would round the distances away.
        queries = queries - origin
        blocks = (block - origin for block in prepare_blocks(vectors, metric, 0))
        squares = np.concatenate([np.square(block).sum(axis=1)[:, None] - 2 * block @ queries.T for block in blocks])
        distances = np.sqrt(np.maximum(squares + np.square(queries).sum(axis=1), 0))  # (rows, probes)
        errors = np.full(PROBE_COUNT, 2 * root * step)
    else:
        distances = -np.concatenate([block @ queries.T for block in prepare_blocks(vectors, metric, 0)])
        norm_max = 1.0 if metric is Metric.COSINE else math.sqrt(vectors.largest_square)
        errors = step * sizes.sum(axis=1) + root * norm_max * sizes.max(axis=1) / (_STEPS / 2)
    limits = np.partition(distances, PROBED_RANK, axis=0)[PROBED_RANK] + errors
    return float(np.median((distances <= limits).sum(axis=0)))


def prepare_blocks(vectors: Vectors, metric: Metric, start: int) -> Iterator[Floats]:
    """Yield the rows from `start` on as float32, normalized for COSINE."""
    step = max(1, BLOCK_FLOATS // vectors.dimension)
    for first in range(start, len(vectors), step):
        yield prepare(vectors.block(first, first + step), metric)


class CodeScan(KernelSearchable, PlanningIndex):
    """A temporary index for a growing segment, which scans the SQ8-quantized vectors.

    It presents them as a graph without links, so that Elanus's compiled graph search code can run the scan.
    """

    index_type = "INTERIM"
    kernel_graph: KernelGraph
    scores_exactly = True

    def __init__(self, codes: GrowingCodes, vectors: Vectors) -> None:
        check(codes.row_count >= len(vectors), "some rows have no codes")
        self._vectors = vectors
        self.metric = codes.metric
        self.row_count = len(vectors)
        self.dimension = vectors.dimension
        self.size_bytes = codes.size_bytes
        rows = codes.buffer[: self.row_count]
        norm_max = math.sqrt(codes.largest_square)
        self.kernel_graph = KernelGraph.of_codes(rows, codes.middle, codes.step, vectors, codes.metric, norm_max)

    def planner(self, vectors: Vectors | ScoredVectors) -> IndexPlanner:
        return choose_planner(self, vectors)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        return search_exact(self._vectors, queries, k, self.metric, mask)

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return params

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Return infinity, so that the generic planner chooses brute force over this index's `search`.

        The quantized vectors can be scanned only by the compiled code, which has its own planner and cost estimates.
        """
        return math.inf
