"""Exact inner product search over sparse vectors: a few (dimension, weight) entries in a huge space.

A row is the bytes of its entries, each a uint32 dimension and a float32 weight, in ascending dimension order. Without
an index a search scans all entries of the column; `inverted_index.sparse_index` uses postings instead. Rows that share
no dimension with the query are not hits. Products are summed in float64 in dimension order and rounded once, so both
paths give identical scores.

Queries are passed as one uint32 array (q, 2 m) of entries in the same layout, padded with the dimension `PADDING`,
which no vector can have.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.errors import InvariantError
from elanus.base.process.memory_budget import NO_BUDGET, MemoryBudget
from elanus.index.columns.whole_query_scan import ScoredRows
from elanus.index.contract import Floats, Rows
from elanus.model.channel import HASHED_BYTES_MAX
from elanus.model.read_limits import check_request_bytes
from elanus.model.types import Metric

ENTRY_BYTES: Final = 8
"""The size, in bytes, of one entry of a sparse vector: a uint32 dimension and a float32 weight."""
PACKED_COPIES: Final = 4
"""The copies of packed queries that exist at once while they are weighted and searched."""
PADDING: Final = (1 << 32) - 1
"""The dimension that pads packed sparse queries to equal length. No vector can have it."""
ROW_NS: Final = 4.0
"""The cost of scanning one row, in nanoseconds per query. Measured on 100k rows of 50 entries."""
SCANNED_NS: Final = 10.0
"""The cost of scanning one entry, in nanoseconds per query. Measured on 100k rows of 50 entries."""
_KEPT_ENTRIES_MAX: Final = 4096
"""The most matching (dimension, weight) entries for which a sparse column caches the result of its last lookup.

A BM25 search makes the same lookup twice: for its statistics, and then for its scores.
"""
_SIEVE_BITS: Final = 1 << 16
"""The size of the lookup table with which a scan quickly skips the sparse dimensions that a query does not have.

The table is indexed by the low 16 bits of a dimension.
"""

Dimensions = npt.NDArray[np.uint32]
Sums = npt.NDArray[np.float64]


class FoundEntries(NamedTuple):
    """The non-zero entries of a sparse column whose dimension also occurs in a query, in row order.

    For each entry, `rows` has its row, `positions` the position of its dimension in the query, and `weights` its value.
    """

    rows: Rows
    positions: Rows
    weights: Floats

    def summed(self, products: Sums, row_count: int, rows: Rows | None) -> ScoredRows:
        """Add up `products` by row, and return the sums as the rows' scores.

        `products[i]` is what entry i adds to the score of its row. The result has only rows that have an entry and are
        in `rows` (None: all).
        """
        touched = np.zeros(row_count, np.bool_)
        touched[self.rows] = True
        sums = np.bincount(self.rows, products, minlength=row_count)
        chosen = np.flatnonzero(touched) if rows is None else rows[touched[rows]]
        return ScoredRows(chosen, sums[chosen].astype(np.float32))


class Entries(NamedTuple):
    """All entries of a column in CSR form: row r owns [offsets[r], offsets[r + 1])."""

    dimensions: Dimensions
    weights: Floats
    offsets: Rows


@dataclass(frozen=True)
class SparseVectors:
    """A column of sparse vectors. `values` is a large_binary array; null rows have no entries."""

    values: pa.Array

    def __len__(self) -> int:
        return len(self.values)

    def cost_us(self, queries: np.ndarray) -> float:
        rows_us = len(self) * ROW_NS * len(queries) / 1000
        return rows_us + self.entry_count * SCANNED_NS * len(queries) / 1000

    @cached_property
    def entry_count(self) -> int:
        """The number of entries in all rows."""
        bounds = self._bounds
        return int(bounds[-1] - bounds[0]) // ENTRY_BYTES

    @property
    def _bounds(self) -> Rows:
        """The byte offsets of the rows in the column's data buffer, with shape (n + 1,)."""
        offsets = self.values.buffers()[1]
        if not len(self) or offsets is None:
            return np.zeros(len(self) + 1, np.int64)
        return np.frombuffer(offsets, np.int64, len(self.values) + 1, self.values.offset * 8)

    def read_entries(self) -> Entries:
        """Return all entries as views of the column, which may be memory-mapped; a copy would double its size."""
        bounds = self._bounds
        data = self.values.buffers()[2]
        if data is None or bounds[0] == bounds[-1]:
            return Entries(np.empty(0, np.uint32), np.empty(0, np.float32), np.zeros(len(self) + 1, np.int64))
        raw = np.frombuffer(data, np.uint8, int(bounds[-1] - bounds[0]), int(bounds[0])).view("<u4").reshape(-1, 2)
        return Entries(raw[:, 0], raw.view("<f4")[:, 1], (bounds - bounds[0]) // ENTRY_BYTES)

    @cached_property
    def _entries(self) -> Entries:
        return self.read_entries()

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score the rows that share a dimension with the query."""
        if metric is not Metric.IP:
            raise InvariantError(f"{metric} does not compare sparse vectors")
        dimensions, weights = query_terms(query)
        matches = self.holders(dimensions)
        return matches.summed(matches.weights.astype(np.float64) * weights[matches.positions], len(self), rows)

    def holders(self, dimensions: Dimensions) -> FoundEntries:
        """Return the non-zero values that the column has in any of `dimensions`, each with its row.

        `dimensions` must be ascending. The result may be cached, so the caller must not modify it.
        """
        key = dimensions.tobytes()
        cached = self.__dict__.pop("_last_found", None)
        if cached is not None and cached[0] == key:  # A BM25 search asks for its statistics, and then for its scores.
            return cast("FoundEntries", cached[1])
        matches = self._find_holders(dimensions)
        if len(matches.rows) <= _KEPT_ENTRIES_MAX:
            self.__dict__["_last_found"] = key, matches
        return matches

    def _find_holders(self, dimensions: Dimensions) -> FoundEntries:
        entries = self._entries
        if not len(dimensions):
            return FoundEntries(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, np.float32))
        # A filter on the low bits of the dimension rejects nearly all entries that the query lacks.
        sieve = np.zeros(_SIEVE_BITS, np.bool_)
        sieve[dimensions % _SIEVE_BITS] = True
        likely = sieve.take(entries.dimensions.astype(np.uint16)).nonzero()[0]
        likely_dimensions = entries.dimensions[likely]
        positions = np.minimum(dimensions.searchsorted(likely_dimensions), len(dimensions) - 1)
        is_match = dimensions[positions] == likely_dimensions
        hits = likely[is_match]
        rows = entries.offsets.searchsorted(hits, "right") - 1
        return FoundEntries(rows, positions[is_match], entries.weights[hits])

    @cached_property
    def lengths(self) -> Floats:
        """The sum of each row's weights."""
        entries = self._entries
        sums = np.zeros(len(entries.weights) + 1)
        sums[1:] = entries.weights  # `cumsum` would hold the GIL while it converts them.
        np.cumsum(sums, out=sums)
        return np.diff(sums[entries.offsets]).astype(np.float32)


class UnreadSparseVectors(SparseVectors):
    """A placeholder for a sparse vector column that is not opened, because the inverted index answers the search.

    It knows only its row count.
    """

    def __init__(self, row_count: int) -> None:
        super().__init__(pa.nulls(row_count))

    @property
    def _bounds(self) -> Rows:
        raise InvariantError("a search of postings tried to read the sparse vectors")


def hash_term(term: str) -> int:
    """Hash a term to its dimension in the sparse vectors that BM25 search uses."""
    return zlib.crc32(term.encode()[:HASHED_BYTES_MAX]) % PADDING


def query_terms(query: np.ndarray) -> tuple[Dimensions, Floats]:
    """Return the dimensions and weights of one query, without padding."""
    values = query.view("<u4")
    if len(values) and values.item(-2) == PADDING:
        values = values[: 2 * np.count_nonzero(values[::2] != PADDING)]
    return values[::2].copy(), values[1::2].copy().view(np.float32)


def pack_sparse_queries(queries: Sequence[bytes], memory: MemoryBudget = NO_BUDGET) -> npt.NDArray[np.uint32]:
    """Pack sparse queries into one padded array. Each query's length must be a multiple of `ENTRY_BYTES`.

    Each query grows to the longest. Raises RequestError if no request may have the `memory` to search them then.
    """
    width = max(map(len, queries), default=0)
    check_request_bytes(
        memory, PACKED_COPIES * width * len(queries), "send the longest queries in searches of their own"
    )
    filler = np.array([PADDING, 0], "<u4").tobytes()
    joined = b"".join(query + filler * ((width - len(query)) // ENTRY_BYTES) for query in queries)
    return np.frombuffer(joined, "<u4").reshape(len(queries), width // 4)
