"""What a text filter asks of texts: some of its words, or all of them as a phrase."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

from elanus.model.columns import Mask
from elanus.text.analyzer import Analyzer
from elanus.text.compiled.phrases import Asked, Stands, texts_with_phrase
from elanus.text.positions import Occurrences

COMPILED_MIN: Final = 1 << 18
"""Occurrences of all terms below which the memory that numba takes is not worth it."""
_NEAREST_COST: Final = 8
"""Of finding the next occurrence of another word, as one whose text is marked costs 1."""


class TextTest(Protocol):
    """A question about each text."""

    @property
    def terms(self) -> tuple[str, ...]:
        """The terms that it is about."""
        ...

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        """The texts that pass; `spans` are those of the terms."""
        ...

    def effort(self, spans: Sequence[slice]) -> int:
        """About how many occurrences `passing` looks at; no fewer than texts that pass."""
        ...


def passing(test: TextTest, occurrences: Occurrences) -> Mask:
    """The texts that pass."""
    return test.passing(occurrences, occurrences.spans(test.terms))


@dataclass(frozen=True, slots=True)
class SomeWords:
    """A text passes that holds at least `count_min` of the terms; one that is named twice counts twice."""

    terms: tuple[str, ...]
    count_min: int = 1

    def effort(self, spans: Sequence[slice]) -> int:
        """See `TextTest`."""
        return sum(span.stop - span.start for span in spans)

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        """See `TextTest`."""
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
    """A text passes where the terms stand as in the phrase, each at most `slop` positions away: with every occurrence
    moved back by its term's position in the phrase, some choice of one for each term lies within `slop` positions.

    So words of another order or in between cost as many positions as they are moved.
    """

    terms: tuple[str, ...]
    positions: tuple[int, ...]
    slop: int = 0

    def effort(self, spans: Sequence[slice]) -> int:
        """See `TextTest`."""
        return _NEAREST_COST * min((span.stop - span.start for span in spans), default=0)

    def passing(self, occurrences: Occurrences, spans: Sequence[slice]) -> Mask:
        """See `TextTest`."""
        if len(spans) <= 1:
            return occurrences.mask(spans)
        order = sorted(range(len(spans)), key=lambda place: spans[place].stop - spans[place].start)
        asked = Asked(
            np.array([spans[place].start for place in order]),
            np.array([spans[place].stop for place in order]),
            np.array([self.positions[place] for place in order]),
            self.slop,
        )
        stands = Stands(_read_only(occurrences.texts), _read_only(occurrences.positions))
        if len(stands.texts) < COMPILED_MIN or stands.positions.dtype != np.uint16:
            return texts_with_phrase.reference(stands, asked, occurrences.text_count).view(np.bool_)
        return texts_with_phrase.soon(stands, asked, occurrences.text_count).view(np.bool_)


def _read_only(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """As arrays of a file are: a kernel is compiled for either kind."""
    view = values.view()
    view.flags.writeable = False
    return view


def some_words(analyzer: Analyzer, text: str, count_min: int = 1) -> SomeWords:
    """The words of a text."""
    return SomeWords(tuple(analyzer.terms(text)), count_min)


def phrase(analyzer: Analyzer, text: str, slop: int = 0) -> Phrase:
    """A text as a phrase."""
    tokens = analyzer.tokens([text])
    terms = tokens.terms.to_pylist()
    return Phrase(
        tuple(terms[number] for number in tokens.term_numbers.tolist()), tuple(tokens.positions.tolist()), slop
    )
