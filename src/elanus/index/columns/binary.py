"""Exact search over binary vectors, packed eight dimensions per byte.

Let h be the number of bits in which a row differs from a query, and r and q the number of bits set in each. They share
(r + q - h) / 2 bits, so every metric can be derived from h and r.

HAMMING counts the differing bits. JACCARD is 1 - |a and b| / |a or b|, which equals h / |a or b|, and is 0 between two
all-zero vectors. SUBSTRUCTURE is 0 if every bit of the query is set in the row, and SUPERSTRUCTURE if every bit of the
row is set in the query; other rows are not hits. MHJACCARD compares hash values rather than bits: see `minhash`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np

from elanus.base.errors import InvariantError, check
from elanus.index.calibrate import Sample, build_sample, sample_rows
from elanus.index.columns.minhash import BITS
from elanus.index.columns.whole_query_scan import ScoredRows, search_scored
from elanus.index.contract import BestRows, Bytes, Floats, ResolvedIndex, Rows
from elanus.index.declaration import LIST_TYPES, Declaration
from elanus.index.scan.faiss_kernels import hamming
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

BINARY_METRICS: Final = frozenset(
    {Metric.HAMMING, Metric.JACCARD, Metric.SUBSTRUCTURE, Metric.SUPERSTRUCTURE, Metric.MHJACCARD}
)
BYTE_NS: Final = 0.06
"""The cost of comparing a query with one byte of a row, in nanoseconds. Measured on 100k rows of 768 bits."""
ROW_NS: Final = 10.0
"""The fixed cost of comparing a query with one row, in nanoseconds. Measured on 100k rows of 768 bits."""
COUNT_ROWS: Final = 1 << 14
"""The number of rows whose set bits are counted at a time."""
MOVED_BITS: Final = np.uint8(0b00010001)
"""The bits of each byte that are copied from a second stored vector, to turn a stored vector into a test query.

Builds measure recall with such queries.
"""


@dataclass(frozen=True)
class BinaryVectors:
    """A column of binary vectors. `values` is immutable, C-contiguous uint8 of shape (n, dim / 8)."""

    values: Bytes

    def __post_init__(self) -> None:
        is_valid = self.values.ndim == 2 and self.values.dtype == np.uint8 and self.values.flags.c_contiguous
        check(
            is_valid, f"binary vectors are {self.values.dtype} {self.values.shape}, not contiguous uint8 (n, dim / 8)"
        )

    def __len__(self) -> int:
        return len(self.values)

    def cost_us(self, queries: np.ndarray) -> float:
        return (self.values.size * BYTE_NS + len(self) * ROW_NS) * len(queries) / 1000

    @cached_property
    def _bit_counts(self) -> Floats:
        blocks = [self.values[start : start + COUNT_ROWS] for start in range(0, len(self), COUNT_ROWS)]
        return np.concatenate([np.bitwise_count(block).sum(axis=1, dtype=np.float32) for block in blocks])

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score `rows` (None: all) against one binary query.

        With the metrics SUBSTRUCTURE and SUPERSTRUCTURE, rows that do not match are left out of the result.
        """
        query = np.ascontiguousarray(query, np.uint8)
        chosen = np.arange(len(self)) if rows is None else rows
        differing = hamming(query, self.values if rows is None else self.values[rows]).astype(np.float32)
        if metric is Metric.HAMMING:
            return ScoredRows(chosen, differing)
        row_bits = self._bit_counts[chosen]
        query_bits = float(np.bitwise_count(query).sum())
        match metric:
            case Metric.JACCARD:
                return ScoredRows(chosen, _jaccard(row_bits + query_bits, differing))
            case Metric.SUBSTRUCTURE:
                is_hit = differing == row_bits - query_bits
            case Metric.SUPERSTRUCTURE:
                is_hit = differing == query_bits - row_bits
            case _:
                raise InvariantError(f"{metric} does not compare binary vectors")
        return ScoredRows(chosen[is_hit], np.zeros(int(is_hit.sum()), np.float32))


def _jaccard(counted: Floats, differing: Floats) -> Floats:
    """Return the Jaccard distances of pairs of binary vectors.

    For each pair, `counted` is the total number of set bits in both vectors, and `differing` the number of bits in
    which they differ.
    """
    union = (counted + differing) / 2
    return np.divide(differing, union, out=np.zeros(len(union), np.float32), where=union > 0)


def sample_bits(values: Bytes, metric: Metric) -> Sample:
    """Build queries for measuring recall: stored rows, and stored rows with some bits taken from other rows.

    A query that equals a stored row does not count that row as its neighbour.
    """
    rows, partners = sample_rows(len(values))
    perturbed = values[rows] ^ ((values[rows] ^ values[partners]) & MOVED_BITS)
    column = BinaryVectors(values)

    def exactly(queries: np.ndarray, k: int) -> BestRows:
        return search_scored(column, queries, k, metric, None, {})

    own_rows = np.concatenate((rows, np.full(len(rows), -1)))
    return build_sample(np.concatenate((values[rows], perturbed)), own_rows, exactly, len(values))


class BinFlat(Declaration):
    """BIN_FLAT: a brute-force scan of the column."""

    name = "BIN_FLAT"
    data_types = LIST_TYPES | {DataType.BINARY_VECTOR}
    metrics = BINARY_METRICS
    build_parameters = (BITS,)

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the index's settings, which say that no file is built: searches scan the column."""
        return ResolvedIndex(self.name, Metric(params["metric_type"]), {}, needs_file=False)
