"""The index file of a segment whose vectors are so large that their distances overflow float32.

faiss cannot cluster or quantize such vectors: builds fail, or the index returns nothing even for ordinary rows. The
file therefore holds no structure and reports an infinite cost, so that the planner always scans the segment.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from elanus.index.contract import BestRows, ResolvedIndex, RowMask, SearchParams
from elanus.index.file import Trailer, write_parts
from elanus.index.scan.brute_force import empty_best_rows
from elanus.model.types import Metric

SCAN_ONLY: Final = "scan_only"
"""The key in an index file's metadata that marks the file as empty, so that searches use brute force."""
SQUARE_MAX: Final = float(np.finfo(np.float32).max) / 4
"""The largest squared norm at which the squared distance between two vectors is sure to fit into float32."""


def overflows(resolved: ResolvedIndex, vectors: Any) -> bool:
    """Return whether a distance between two of the vectors may overflow float32.

    The result is False for COSINE, which normalizes the vectors first.
    """
    is_dense = isinstance(vectors, np.ndarray) and vectors.dtype == np.float32 and vectors.size > 0
    if not is_dense or resolved.metric not in (Metric.L2, Metric.IP):
        return False
    largest = max(float(vectors.max()), -float(vectors.min()))
    return bool(largest * largest * vectors.shape[1] > SQUARE_MAX)


def build_scan_only(resolved: ResolvedIndex, row_count: int, dimension: int) -> Sequence[memoryview]:
    """Return an index file that consists only of a trailer, and makes every search scan the segment."""
    metric = resolved.metric or Metric.L2
    return write_parts((), Trailer(resolved.index_type, metric, row_count, dimension, {SCAN_ONLY: 1}))


class ScanOnlyIndex:
    """A vector index without a search structure. Its cost is infinite, so the planner always scans instead."""

    scores_exactly = True

    def __init__(self, trailer: Trailer, size_bytes: int) -> None:
        self.index_type = trailer.index_type
        self.metric = trailer.metric
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = size_bytes

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return no rows; the planner completes a short answer by a scan."""
        return empty_best_rows(len(queries), k, self.metric)

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return params

    def cost_us(self, k: int, params: SearchParams) -> float:
        return math.inf
