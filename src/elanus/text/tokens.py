"""A columnar representation of the tokens of many texts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.model.columns import Rows
from elanus.text.errors import TextError

type Numbers = npt.NDArray[np.int32]
EXPANSION_MAX: Final = 8
EXPANSION_ALLOWANCE: Final = 1 << 20
"""Filters may turn each token into `EXPANSION_MAX` tokens on average, plus this many per batch of texts."""


def check_expansion(before: int, after: int) -> None:
    """Raise TextError if filters turn `before` tokens into too many. Called before the new tokens are built."""
    if after > EXPANSION_MAX * before + EXPANSION_ALLOWANCE:
        raise TextError(
            f"the analyzer's filters expand {before} tokens to {after}, more than {EXPANSION_MAX} for each: "
            "use fewer synonyms or shorter texts"
        )


class FilteredTerms(NamedTuple):
    """A filter's output: terms[j] came from input term sources[j], and `sources` is ascending.

    An input term that does not appear was removed; one that appears several times was expanded.
    """

    terms: pa.Array
    sources: Rows


@dataclass(frozen=True, slots=True)
class Tokens:
    """The tokens of several texts: text i has tokens offsets[i] to offsets[i + 1].

    `terms` (large_string) are the distinct terms in no particular order; some may be unused. Per token, `term_numbers`
    is its index in `terms`, `positions` its position in its text (with gaps where tokens were removed),
    `position_lengths` the number of positions it spans, and `starts` and `ends` its UTF-8 byte offsets in the original
    text.
    """

    terms: pa.Array
    term_numbers: Numbers
    positions: Numbers
    position_lengths: Numbers
    starts: Numbers
    ends: Numbers
    offsets: Rows

    def __len__(self) -> int:
        return len(self.term_numbers)

    @property
    def text_count(self) -> int:
        """Number of texts."""
        return len(self.offsets) - 1

    @property
    def text_numbers(self) -> Rows:
        """The index of each token's text."""
        return repeat_in_chunks(np.arange(self.text_count), np.diff(self.offsets))

    def take(self, texts: Rows) -> Tokens:
        """Return the tokens of these texts, in this order."""
        starts = self.offsets[texts]
        counts = self.offsets[texts + 1] - starts
        offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
        chosen = np.arange(int(offsets[-1])) + repeat_in_chunks(starts - offsets[:-1], counts)
        return self._chosen(self.terms, self.term_numbers[chosen], chosen, offsets)

    def rewritten(self, new: FilteredTerms) -> Tokens:
        """Apply a filter's output. A token whose term was expanded becomes several tokens at the same position."""
        numbers, terms = dictionary_encode_terms(new.terms)
        counts = np.bincount(new.sources, minlength=len(self.terms))
        if len(counts) and counts.min() == counts.max() == 1:
            return replace(self, terms=terms, term_numbers=numbers.take(self.term_numbers))
        token_counts = counts[self.term_numbers]
        ends = np.cumsum(token_counts)
        total = int(ends[-1]) if len(ends) else 0
        check_expansion(len(self), total)
        firsts = (np.cumsum(counts) - counts)[self.term_numbers]
        positions = np.arange(total) + repeat_in_chunks(firsts - ends + token_counts, token_counts)
        chosen = repeat_in_chunks(np.arange(len(self)), token_counts)
        return self._chosen(
            terms, numbers[positions], chosen, np.concatenate((np.zeros(1, np.int64), ends))[self.offsets]
        )

    def _chosen(self, terms: pa.Array, numbers: Numbers, chosen: Rows, offsets: Rows) -> Tokens:
        """Return the `chosen` tokens with new terms and text offsets."""
        return Tokens(
            terms,
            numbers,
            self.positions[chosen],
            self.position_lengths[chosen],
            self.starts[chosen],
            self.ends[chosen],
            offsets,
        )


def dictionary_encode_terms(words: pa.Array) -> tuple[Numbers, pa.Array]:
    """Dictionary-encode words: return each word's index, and the distinct words."""
    encoded = pc.dictionary_encode(words)
    return np.asarray(encoded.indices), encoded.dictionary


def concatenate_tokens(parts: Sequence[Tokens]) -> Tokens:
    """Concatenate the texts of one or more `Tokens`."""
    if len(parts) == 1:
        return parts[0]
    numbers, terms = dictionary_encode_terms(pa.concat_arrays([part.terms for part in parts]))
    firsts = np.cumsum([0, *(len(part.terms) for part in parts)])
    ends = np.cumsum([0, *(len(part) for part in parts)])
    return Tokens(
        terms,
        np.concatenate([numbers[first:][part.term_numbers] for first, part in zip(firsts, parts, strict=False)]),
        np.concatenate([part.positions for part in parts]),
        np.concatenate([part.position_lengths for part in parts]),
        np.concatenate([part.starts for part in parts]),
        np.concatenate([part.ends for part in parts]),
        np.concatenate([[0], *(part.offsets[1:] + end for end, part in zip(ends, parts, strict=False))]),
    )
