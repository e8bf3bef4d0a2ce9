"""MINHASH_LSH: for each signature position, the sorted hash values and the rows that have them.

A query looks up each of its hash values. Few rows share any with it, and for those the exact number of matches is
known. So the index finds the true top rows with exact scores, and the rows that share a whole band, for any number of
bands. The file has two arrays: `numbers` (positions, n), sorted within each position, and the parallel `rows`, int32
(positions, n).

In Milvus, `mh_lsh_code_in_mem`, `with_raw_data`, `mh_lsh_bloom_false_positive_prob`, `refine_k` and
`mh_lsh_batch_search` trade memory or recall for speed. Here they are validated and have no effect.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np

from elanus.base.chunked_numpy import distinct, stable_order
from elanus.base.errors import check
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.columns.minhash import BANDS, BITS, LSH, RANKS_ALL, Numbers, number_bits, numbers_of, share_of
from elanus.index.contract import BestRows, ExactIndex, ResolvedIndex, RowMask, Rows, SearchParams, VectorIndex
from elanus.index.declaration import Declaration
from elanus.index.file import Trailer, read_array, read_trailer, write_arrays
from elanus.index.parameters import INT32_MAX, FlagParameter, IntegerParameter, NumberParameter
from elanus.index.scan.brute_force import best_of, empty_best_rows
from elanus.index.scan.range_search import in_range
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

CALL_US: Final = 100.0
"""The fixed cost of one query, in microseconds. Measured on 100k rows of 128 hash values."""
POSITION_US: Final = 5.0
"""The cost of looking up one hash value of a query's signature, in microseconds."""
ROW_NS: Final = 0.5
"""The cost of a query per indexed row, in nanoseconds, if it ranks all rows instead of matching LSH bands."""


class SignatureIndex(ExactIndex):
    """A memory-mapped MINHASH_LSH index."""

    index_type = LSH
    metric = Metric.MHJACCARD

    def __init__(self, data: memoryview) -> None:
        trailer = read_trailer(data)
        self._numbers: list[Numbers] = list(read_array(data, trailer, "numbers"))
        self._rows: list[Rows] = list(read_array(data, trailer, "rows"))
        self._bits = int(trailer.params[BITS.name])
        self.row_count = trailer.row_count
        self.dimension = trailer.dimension
        self.size_bytes = len(data)

    def search(self, queries: np.ndarray, k: int, mask: RowMask | None, params: SearchParams) -> BestRows:
        """Return the exact top k. Queries are uint8 (q, dim / 8)."""
        check(8 * queries.shape[1] == self.dimension, "queries and vectors differ in dimension")
        check(params[BITS.name] == self._bits, "the numbers of the query and the index differ in bit width")
        band_count = params[BANDS.name]
        assert isinstance(band_count, int)
        result = empty_best_rows(len(queries), k, self.metric)
        for position, query in enumerate(numbers_of(np.ascontiguousarray(queries), self._bits)):
            postings = self._matching_rows(query)
            equal_counts = np.zeros(self.row_count, np.uint16)
            for rows in filter(len, postings):
                equal_counts[rows] += 1
            if band_count:
                rows = _passing(_sharing(postings, band_count), mask)
            else:
                rows = _passing(np.flatnonzero(equal_counts), mask)
                rows = rows if len(rows) >= k else np.union1d(rows, self._unlike(equal_counts, k, len(rows), mask))
            scores = share_of(equal_counts[rows], len(query))
            if "radius" in params:
                inside = in_range(scores, self.metric, params)
                rows, scores = rows[inside], scores[inside]
            best = best_of(scores, rows, k, self.metric)
            result.scores[position], result.rows[position] = best.scores[0], best.rows[0]
        return result

    def _matching_rows(self, query: Numbers) -> list[Rows]:
        """Return, for each position in the MinHash signature, the rows that have the query's hash value there."""
        starts = [numbers.searchsorted(number) for numbers, number in zip(self._numbers, query, strict=True)]
        stops = [numbers.searchsorted(number, "right") for numbers, number in zip(self._numbers, query, strict=True)]
        return [rows[start:stop] for rows, start, stop in zip(self._rows, starts, stops, strict=True)]

    def _unlike(self, equal_counts: np.ndarray, k: int, alike: int, mask: RowMask | None) -> Rows:
        """Return the first rows that share no hash value with the query, to fill up a result with fewer than k hits.

        `alike` is the number of hits so far. `equal_counts[row]` is the number of hash values that the row shares with
        the query. The result is ascending.
        """
        first = np.arange(min(k + alike, self.row_count)) if mask is None else mask.rows[: k + alike]
        return np.asarray(first[equal_counts[first] == 0])

    def cost_us(self, k: int, params: SearchParams) -> float:
        looked_at = 0 if params.get(BANDS.name) else self.row_count
        return CALL_US + len(self._rows) * POSITION_US + looked_at * ROW_NS / 1000

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        return len(queries) * self.cost_us(1, {})


def _passing(rows: Rows, mask: RowMask | None) -> Rows:
    return rows if mask is None else rows[mask.contains(rows)]


def _sharing(postings: Sequence[Rows], band_count: int) -> Rows:
    """Return the rows whose MinHash signature equals the query's in at least one whole LSH band, in ascending order.

    `postings[i]` has the rows that equal the query at position i of the signature.
    """
    width = len(postings) // band_count
    matches = [np.empty(0, np.int64)]
    for start in range(0, len(postings), width):
        band = postings[start : start + width]
        if all(map(len, band)):
            combined = np.sort(np.concatenate(band))
            matches.append(combined[width - 1 :][combined[width - 1 :] == combined[: len(combined) - width + 1]])
    return distinct(np.concatenate(matches))


class MinHashLsh(Declaration):
    """The MINHASH_LSH index type."""

    name = LSH
    data_types = frozenset({DataType.BINARY_VECTOR})
    metrics = frozenset({Metric.MHJACCARD})
    answers_alone = True
    build_parameters = (
        BITS,
        BANDS,
        FlagParameter("mh_lsh_code_in_mem"),
        FlagParameter("with_raw_data"),
        NumberParameter("mh_lsh_bloom_false_positive_prob", 0.001, 0.1),
    )
    search_parameters = (
        RANKS_ALL,
        IntegerParameter("refine_k", 1, INT32_MAX),
        FlagParameter("mh_lsh_batch_search"),
    )

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the settings of the index to build. Only the bit width of the hash values affects the file."""
        return ResolvedIndex(self.name, Metric.MHJACCARD, {BITS.name: number_bits(params, field)}, needs_file=True)

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build the file: for each position in the signatures, sort the rows by their hash value there.

        The positions are split across threads.
        """
        values = np.ascontiguousarray(vectors, np.uint8)
        bits = int(resolved.params[BITS.name])
        by_position = numbers_of(values, bits).T
        numbers = np.empty(by_position.shape, by_position.dtype)
        rows = np.empty(by_position.shape, np.int32)

        def sort(positions: range) -> None:
            for position in positions:
                column = by_position[position]
                rows[position] = stable_order(column if bits > 8 else column.astype(np.uint16))
                numbers[position] = column[rows[position]]

        run_in_threads([partial(sort, range(first, len(by_position), threads)) for first in range(threads)])
        trailer = Trailer(self.name, Metric.MHJACCARD, len(values), 8 * values.shape[1], {BITS.name: bits})
        return write_arrays({"numbers": numbers, "rows": rows}, trailer)

    def load(self, data: memoryview) -> VectorIndex:
        return SignatureIndex(data)
