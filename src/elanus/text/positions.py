"""A positional inverted index: for each term, the texts that contain it and its positions there.

Text match filters query this structure, whether it was just built from texts (`of`) or mapped from an index file.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks, stable_order
from elanus.base.sorted_search import search_sorted
from elanus.model.columns import Mask, Rows
from elanus.text.tokens import Tokens, dictionary_encode_terms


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
        indices = ranks[tokens.term_numbers]
        by_term = stable_order(indices)
        starts = np.searchsorted(indices[by_term], np.arange(len(order) + 1))
        positions = tokens.positions[by_term]
        narrow = not len(positions) or int(positions.max()) <= np.iinfo(np.uint16).max
        return cls(
            tokens.terms.take(pa.array(order)),
            starts.astype(np.uint32 if len(indices) <= np.iinfo(np.uint32).max else np.int64),
            tokens.text_numbers[by_term].astype(np.uint32),
            positions.astype(np.uint16 if narrow else np.uint32),
            tokens.text_count,
        )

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
        positions = search_sorted(self.terms, pa.array(requested, self.terms.type)).tolist() if requested else []
        for term, position in zip(requested, positions, strict=True):
            is_known = position < len(self.terms) and self.terms[position].as_py() == term
            found.append(slice(int(self.starts[position]), int(self.starts[position + 1])) if is_known else slice(0, 0))
        return found

    def mask(self, spans: Sequence[slice]) -> Mask:
        """Return the mask of texts in any of these spans."""
        mask = np.zeros(self.text_count, np.bool_)
        for span in spans:
            mask[self.texts[span]] = True
        return mask
