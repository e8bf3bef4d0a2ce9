"""Phrase matching in occurrences, by the text kernel (`native.phrases`) or its NumPy fallback.

Each occurrence's position is shifted back by its term's offset in the phrase. A text matches if one occurrence of each
term can then be chosen so that all lie within `slop` positions.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.array_types import Ints64, Uints8, Uints16, Uints32
from elanus.base.chunked_numpy import distinct, repeat_in_chunks
from elanus.text.native import KERNEL
from elanus.text.native.calls import with_fallback
from elanus.text.native.phrases import FAR as FAR
from elanus.text.native.phrases import SCANNED as SCANNED
from elanus.text.native.phrases import STRIDE as STRIDE

_SEARCH_COST: Final = 32
"""Cost of a binary search for one text, relative to scanning one entry."""


class PhraseOccurrences(NamedTuple):
    """Term occurrences as in `positions.Occurrences`: ascending text numbers, and the position in each text."""

    texts: Uints32
    positions: Uints16


class PhraseQuery(NamedTuple):
    """A phrase query: each term's occurrence range [begins, ends) and its offset in the phrase, rarest term first."""

    begins: Ints64
    ends: Ints64
    positions: Ints64
    slop: int


def texts_with_phrase_numpy(stands: PhraseOccurrences, query: PhraseQuery, text_count: int) -> Uints8:
    """NumPy fallback of `texts_with_phrase`.

    A key is a shifted position within its text's own range of `width` numbers. Term by term, it narrows the intervals
    of keys at which a matching window can start, so each term's occurrences are read once.
    """
    last, slop = int(query.positions.max()), query.slop
    width = int(np.iinfo(stands.positions.dtype).max) + last + slop + 1
    mask = np.zeros(text_count, np.uint8)
    starts: _Intervals | None = None
    for begin, end, position in zip(query.begins.tolist(), query.ends.tolist(), query.positions.tolist(), strict=True):
        texts, positions = stands.texts[begin:end], stands.positions[begin:end]
        if starts is not None:
            chosen = _inside(texts, distinct(starts.highs // width).astype(texts.dtype), text_count)
            texts, positions = texts[chosen], positions[chosen]
        if not len(texts):
            return mask
        own = _window_starts(texts.astype(np.int64) * width + positions + (last - position), slop)
        starts = own if starts is None else _intersection(starts, own)
    assert starts is not None
    mask[starts.highs // width] = 1
    return mask


class _Intervals(NamedTuple):
    """Ascending, disjoint intervals [lows, highs]."""

    lows: Ints64
    highs: Ints64


def _window_starts(keys: Ints64, slop: int) -> _Intervals:
    """Return where a window of `slop` further positions can start so that it holds one of the ascending keys."""
    is_gap = np.diff(keys) > slop
    return _Intervals(keys[np.concatenate(([True], is_gap))] - slop, keys[np.concatenate((is_gap, [True]))])


def _intersection(left: _Intervals, right: _Intervals) -> _Intervals:
    firsts = np.searchsorted(right.highs, left.lows)
    counts = np.searchsorted(right.lows, left.highs, side="right") - firsts
    met = _concatenated_ranges(firsts, counts)
    lows, highs = repeat_in_chunks(left.lows, counts), repeat_in_chunks(left.highs, counts)
    return _Intervals(np.maximum(lows, right.lows[met]), np.minimum(highs, right.highs[met]))


def _inside(held: npt.NDArray[Any], texts: npt.NDArray[Any], text_count: int) -> Ints64:
    """Return the indexes of the entries of `held` that are in `texts`; both are ascending.

    Uses a mask over all texts, or binary search if `texts` is small.
    """
    if len(texts) * _SEARCH_COST > len(held):
        mask = np.zeros(text_count, np.bool_)
        mask[texts] = True
        return np.flatnonzero(mask.take(held))
    firsts = np.searchsorted(held, texts)
    return _concatenated_ranges(firsts, np.searchsorted(held, texts, side="right") - firsts)


def _concatenated_ranges(firsts: Ints64, counts: Ints64) -> Ints64:
    ends = np.cumsum(counts)
    return np.asarray(np.arange(int(ends[-1]) if len(ends) else 0) + repeat_in_chunks(firsts - ends + counts, counts))


@with_fallback(texts_with_phrase_numpy)
def texts_with_phrase(stands: PhraseOccurrences, query: PhraseQuery, text_count: int) -> Uints8:
    """Return 1 for each matching text and 0 otherwise, iterating over the texts of the rarest term."""
    if stands.positions.dtype != np.uint16 or len(query.begins) < 2:
        return texts_with_phrase_numpy(stands, query, text_count)
    occurrences = np.ascontiguousarray(stands.texts, np.uint32), np.ascontiguousarray(stands.positions)
    terms = np.array([query.begins, query.begins, query.ends, query.positions], np.int64)
    shared, mask = np.empty(query.ends[0] - query.begins[0], np.int64), np.zeros(text_count, np.uint8)
    KERNEL.entries["mark_occurring_phrase"](*occurrences, *terms, len(query.begins), query.slop, shared, mask)
    return mask
