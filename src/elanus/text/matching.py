"""The predicates of text match filters: a minimum number of terms, a phrase, or similar terms."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import numpy as np

from elanus.model.columns import Mask
from elanus.text.analyzer import Analyzer
from elanus.text.compiled.phrases import PhraseOccurrences, PhraseQuery, texts_with_phrase
from elanus.text.edit_distance import find_similar_terms
from elanus.text.positions import Occurrences

COMPILED_MIN: Final = 1 << 18
"""With fewer occurrences in total, the kernel is used once it is loaded, but does not justify its compiler."""
_NEAREST_COST: Final = 8
"""Cost of finding the next occurrence of another term, relative to marking one text."""


class TextTest(Protocol):
    """A predicate on analyzed texts."""

    @property
    def terms(self) -> tuple[str, ...]:
        """The terms that it uses."""
        ...

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        """Return the mask of matching texts. `spans` are the occurrence ranges of `terms`."""
        ...

    def effort(self, spans: Sequence[slice]) -> int:
        """Estimate how many occurrences `passing` reads; also an upper bound on the matching texts."""
        ...


def passing(test: TextTest, occurrences: Occurrences) -> Mask:
    """Return the mask of texts that match `test`."""
    return test.passing(occurrences, occurrences.spans(test.terms))


@dataclass(frozen=True, slots=True)
class TermMatch:
    """Matches texts that contain at least `count_min` of the terms. A repeated query term counts each time."""

    terms: tuple[str, ...]
    count_min: int = 1

    def effort(self, spans: Sequence[slice]) -> int:
        return sum(span.stop - span.start for span in spans)

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        if self.count_min <= 1:
            return occurrences.mask(spans)
        if self.count_min > len(spans):
            return occurrences.mask(())
        counts = np.zeros(occurrences.text_count, np.int32)
        for span in spans:
            counts += occurrences.mask((span,))
        return np.asarray(counts >= self.count_min)


@dataclass(frozen=True, slots=True)
class Phrase:
    """Matches texts that contain the terms as a phrase, within `slop` positions.

    With every occurrence shifted back by its term's position in the phrase, one occurrence of each term must lie within
    a window of `slop` positions. So reordered or intervening words cost as many positions as the terms are displaced.
    """

    terms: tuple[str, ...]
    positions: tuple[int, ...]
    slop: int

    def effort(self, spans: Sequence[slice]) -> int:
        return _NEAREST_COST * min((span.stop - span.start for span in spans), default=0)

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        if len(spans) <= 1:
            return occurrences.mask(spans)
        order = sorted(range(len(spans)), key=lambda position: spans[position].stop - spans[position].start)
        query = PhraseQuery(
            np.array([spans[position].start for position in order]),
            np.array([spans[position].stop for position in order]),
            np.array([self.positions[position] for position in order]),
            self.slop,
        )
        stands = PhraseOccurrences(occurrences.texts, occurrences.positions)
        match = texts_with_phrase.now if len(stands.texts) < COMPILED_MIN else texts_with_phrase.soon
        return match(stands, query, occurrences.text_count).view(np.bool_)


@dataclass(frozen=True, slots=True)
class FuzzyMatch:
    """Matches texts with a term that is within `edits_max` edits of any of the words.

    Which terms those are depends on the vocabulary, so it looks them up itself and names none.
    """

    words: tuple[str, ...]
    edits_max: int
    terms: tuple[str, ...] = ()

    def effort(self, spans: Sequence[slice]) -> int:
        return sys.maxsize

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        similar = find_similar_terms(occurrences.terms, self.words, self.edits_max)
        starts, stops = occurrences.starts[similar].tolist(), occurrences.starts[similar + 1].tolist()
        return occurrences.mask(list(map(slice, starts, stops)))


def term_match(analyzer: Analyzer, text: str, count_min: int = 1) -> TermMatch:
    """Build a `text_match` predicate from the query text."""
    return TermMatch(tuple(analyzer.terms(text)), count_min)


def fuzzy_match(analyzer: Analyzer, text: str, edits_max: int) -> TextTest:
    """Build a `text_match_fuzzy` predicate from the query text."""
    words = tuple(dict.fromkeys(analyzer.terms(text)))
    return FuzzyMatch(words, edits_max) if edits_max else TermMatch(words)


def phrase(analyzer: Analyzer, text: str, slop: int = 0) -> Phrase:
    """Build a `phrase_match` predicate from the query text."""
    terms, positions = analyzer.locate_terms(text)
    return Phrase(tuple(terms), tuple(positions), slop)
