"""The tokens of many texts at once, as columns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeated
from elanus.model.columns import Rows
from elanus.text.errors import TextError

Numbers: TypeAlias = npt.NDArray[np.int32]
EXPANSION_MAX: Final = 8
EXPANSION_ALLOWANCE: Final = 1 << 20
"""Filters may make `EXPANSION_MAX` tokens of each token on average, and this many more in one batch of texts."""


def check_expansion(before: int, after: int) -> None:
    """Raise TextError if filters turn `before` tokens into too many. Called before the new tokens are built."""
    if after > EXPANSION_MAX * before + EXPANSION_ALLOWANCE:
        raise TextError(
            f"the analyzer's filters expand {before} tokens to {after}, more than {EXPANSION_MAX} for each: "
            "use fewer synonyms or shorter texts"
        )


class Rewritten(NamedTuple):
    """What became of distinct terms: terms[j] was made of the given term sources[j], ascending. One that is no source
    is gone, one that is several has become several terms."""

    terms: pa.Array
    sources: Rows


@dataclass(frozen=True, slots=True)
class Tokens:
    """Tokens of texts, text after text: those of text i are offsets[i] to offsets[i + 1].

    `terms` (large_string) are the distinct terms in no particular order; some may have no token. Of each token:
    `term_numbers`, its place in `terms`; `positions`, where it stands in its text, with gaps where tokens were removed;
    `position_lengths`, how many positions it covers; `starts` and `ends`, its bytes in the UTF-8 of the text as it was
    given.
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
        """Of each token the text that it is of."""
        return repeated(np.arange(self.text_count), np.diff(self.offsets))

    def take(self, texts: Rows) -> Tokens:
        """The tokens of these texts, in this order."""
        starts = self.offsets[texts]
        counts = self.offsets[texts + 1] - starts
        offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
        chosen = np.arange(int(offsets[-1])) + repeated(starts - offsets[:-1], counts)
        return self._chosen(self.terms, self.term_numbers[chosen], chosen, offsets)

    def rewritten(self, new: Rewritten) -> Tokens:
        """The tokens with other terms. Where a term has become several, its tokens have, at one position."""
        numbers, terms = numbered(new.terms)
        counts = np.bincount(new.sources, minlength=len(self.terms))
        if len(counts) and counts.min() == counts.max() == 1:
            return replace(self, terms=terms, term_numbers=numbers[self.term_numbers])
        token_counts = counts[self.term_numbers]
        ends = np.cumsum(token_counts)
        total = int(ends[-1]) if len(ends) else 0
        check_expansion(len(self), total)
        firsts = (np.cumsum(counts) - counts)[self.term_numbers]
        places = np.arange(total) + repeated(firsts - ends + token_counts, token_counts)
        chosen = repeated(np.arange(len(self)), token_counts)
        return self._chosen(terms, numbers[places], chosen, np.concatenate((np.zeros(1, np.int64), ends))[self.offsets])

    def _chosen(self, terms: pa.Array, numbers: Numbers, chosen: Rows, offsets: Rows) -> Tokens:
        """Other terms and texts for tokens of these."""
        return Tokens(
            terms,
            numbers,
            self.positions[chosen],
            self.position_lengths[chosen],
            self.starts[chosen],
            self.ends[chosen],
            offsets,
        )


def numbered(words: pa.Array) -> tuple[Numbers, pa.Array]:
    """The place of each word among the distinct ones, and these."""
    encoded = pc.dictionary_encode(words)
    return np.asarray(encoded.indices), encoded.dictionary


def joined(parts: Sequence[Tokens]) -> Tokens:
    """The tokens of all texts of the parts, part after part; at least one."""
    if len(parts) == 1:
        return parts[0]
    numbers, terms = numbered(pa.concat_arrays([part.terms for part in parts]))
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
