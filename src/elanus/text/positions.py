"""A positional inverted index: for each term, the texts that contain it and its positions there.

Text match filters query this structure, whether it was just built from texts (`of`) or mapped from an index file.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks, stable_order
from elanus.base.sorted_search import bisect_strings, view_strings
from elanus.model.columns import Mask, Rows
from elanus.text.native import KERNEL, request_kernel
from elanus.text.tokens import Tokens, dictionary_encode_terms


class _Matrix(NamedTuple):
    """A sparse matrix: row i has the `columns` and `values` from starts[i] to stops[i]. Both are below 2**31."""

    starts: npt.NDArray[Any]
    stops: npt.NDArray[Any]
    columns: npt.NDArray[Any]
    values: npt.NDArray[Any]

    def transpose(self, column_count: int) -> _Matrix:
        """Return the matrix by column, with uint32 entries. Those of a column keep their order."""
        starts, stops = np.ascontiguousarray(self.starts, np.int64), np.ascontiguousarray(self.stops, np.int64)
        columns, values = np.ascontiguousarray(self.columns, np.uint32), np.ascontiguousarray(self.values, np.uint32)
        sizes = stops - starts
        size = int(sizes.sum())
        if request_kernel(columns.nbytes):
            bounds = np.zeros(column_count + 2, np.int64)
            rows, sorted_values = np.empty(size, np.uint32), np.empty(size, np.uint32)
            outputs = bounds, rows, sorted_values
            KERNEL.entries["transpose"](columns, values, starts, stops, len(starts), column_count, *outputs)
            return _Matrix(bounds[:-2], bounds[1:-1], rows, sorted_values)
        chosen = np.arange(size) + repeat_in_chunks(stops - np.cumsum(sizes), sizes)
        columns, values = columns[chosen], values[chosen]
        del chosen
        order = stable_order(columns)
        bounds = np.searchsorted(columns[order], np.arange(column_count + 1))
        rows = repeat_in_chunks(np.arange(len(starts), dtype=np.uint32), sizes)
        return _Matrix(bounds[:-1], bounds[1:], rows[order], values[order])


@dataclass(frozen=True, slots=True)
class Occurrences:
    """Term occurrences in a set of texts.

    `terms` (large_string) are distinct and sorted bytewise. Term i occurs in the ascending texts[starts[i]:starts[i +
    1]], with one entry per occurrence. `positions` is parallel to `texts` and ascending within each text.
    """

    terms: pa.Array
    starts: npt.NDArray[Any]
    texts: npt.NDArray[Any]
    positions: npt.NDArray[Any]
    text_count: int

    @classmethod
    def of(cls, tokens: Tokens) -> Occurrences:
        """Build the index from tokens."""
        order = np.asarray(pc.array_sort_indices(tokens.terms)).astype(np.int64)
        ranks = np.empty(len(order), np.uint32)
        ranks[order] = np.arange(len(order), dtype=np.uint32)
        by_text = _Matrix(tokens.offsets[:-1], tokens.offsets[1:], ranks.take(tokens.term_numbers), tokens.positions)
        return cls._invert(tokens.terms.take(pa.array(order)), by_text)

    @classmethod
    def _invert(cls, terms: pa.Array, by_text: _Matrix) -> Occurrences:
        by_term = by_text.transpose(len(terms))
        starts = np.append(0, by_term.stops)
        if starts[-1] <= np.iinfo(np.uint32).max:
            starts = starts.astype(np.uint32)
        positions = by_term.values
        if positions.max(initial=0) <= np.iinfo(np.uint16).max:
            positions = positions.astype(np.uint16)
        return cls(terms, starts, by_term.columns, positions, len(by_text.starts))

    def take(self, texts: Rows) -> Occurrences:
        """Return the index of these texts, in this order. Some of its terms may be unused."""
        by_text = _Matrix(self.starts[:-1], self.starts[1:], self.texts, self.positions).transpose(self.text_count)
        return self._invert(self.terms, by_text._replace(starts=by_text.starts[texts], stops=by_text.stops[texts]))

    @classmethod
    def merged(cls, parts: Sequence[Occurrences]) -> Occurrences:
        """Merge one or more indexes, concatenating their texts. Only the terms need sorting."""
        if len(parts) == 1:
            return parts[0]
        numbers, words = dictionary_encode_terms(pa.concat_arrays([part.terms for part in parts]))
        order = np.asarray(pc.array_sort_indices(words)).astype(np.int64)
        ranks = np.empty(len(order), np.int64)
        ranks[order] = np.arange(len(order))
        lasts = np.cumsum([len(part.terms) for part in parts])
        indices = np.split(ranks[numbers], lasts[:-1])
        lengths: list[Rows] = [part.starts[1:].astype(np.int64) - part.starts[:-1] for part in parts]
        counts = np.zeros(len(order), np.int64)
        for position, length in zip(indices, lengths, strict=True):
            counts[position] += length
        starts = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
        texts = np.empty(int(starts[-1]), np.uint32)
        positions = np.empty(int(starts[-1]), np.result_type(*(part.positions for part in parts)))
        free, text_count = starts[:-1].copy(), 0
        for part, position, length in zip(parts, indices, lengths, strict=True):
            to = np.arange(len(part.texts)) + repeat_in_chunks(free[position] - part.starts[:-1], length)
            texts[to] = part.texts + np.uint32(text_count)
            positions[to] = part.positions
            free[position] += length
            text_count += part.text_count
        narrow = starts[-1] <= np.iinfo(np.uint32).max
        terms = words.take(pa.array(order))
        return cls(terms, starts.astype(np.uint32) if narrow else starts, texts, positions, text_count)

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        return int(self.terms.nbytes) + self.starts.nbytes + self.texts.nbytes + self.positions.nbytes

    def spans(self, requested: Sequence[str]) -> list[slice]:
        """Return each term's slice of `texts` and `positions`, which is empty if the term does not occur."""
        found = []
        offsets, text = view_strings(self.terms)
        for term in requested:
            position, is_known = bisect_strings(offsets, text, term.encode(), 0, len(offsets) - 1)
            found.append(slice(int(self.starts[position]), int(self.starts[position + 1])) if is_known else slice(0, 0))
        return found

    def mask(self, spans: Sequence[slice]) -> Mask:
        """Return the mask of texts in any of these spans."""
        mask = np.zeros(self.text_count, np.bool_)
        for span in spans:
            mask[self.texts[span]] = True
        return mask
