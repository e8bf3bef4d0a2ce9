"""The phrase matching kernel.

Each occurrence's position is shifted back by its term's offset in the phrase. A text matches if one occurrence of each
term can then be chosen so that all lie within `slop` positions.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.array_types import Ints64, Uints8, Uints16, Uints32
from elanus.base.chunked_numpy import distinct, repeat_in_chunks
from elanus.base.jit import kernel, part

_SEARCH_COST: Final = 32
"""Cost of a binary search for one text, relative to scanning one entry."""
STRIDE: Final = 8
FAR: Final = 64
"""The initial stride for skipping occurrences, and the distance beyond which the stride doubles each time."""
SCANNED: Final = 64
"""The second term's occurrences are scanned in full if they are at most this many times the first term's."""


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


@part
def _text_from(texts: Uints32, begin: int, end: int, text: int) -> int:
    """Gallop to the first index in [begin, end) whose text is >= `text`; return `end` if there is none."""
    low, stride = begin, STRIDE
    while low + stride < end and texts[low + stride] < text:
        low += stride
        stride += stride * (low - begin >= FAR)
    while stride > STRIDE:
        stride >>= 1
        if low + stride < end and texts[low + stride] < text:
            low += stride
    while low < end and texts[low] < text:
        low += 1
    return low


@part
def _within_slop(positions: Uints16, begins: Ints64, ends: Ints64, query: PhraseQuery) -> bool:
    """Return whether the occurrences [begins, ends) in one text contain a match within the slop.

    Positions ascend, so after a mismatch only the leftmost occurrence needs to advance. Modifies `begins`.
    """
    while True:
        first, left = 0, np.int64(positions[begins[0]]) - query.positions[0]
        right = left
        for term in range(1, len(begins)):
            moved = np.int64(positions[begins[term]]) - query.positions[term]
            if moved < left:
                first, left = term, moved
            right = max(right, moved)
        if right - left <= query.slop:
            return True
        begins[first] += 1
        if begins[first] == ends[first]:
            return False


@part
def _shared_positions(texts: Uints32, query: PhraseQuery, mask: Uints8) -> Ints64:
    """Mark the first term's texts with 1, or 2 if they have the second term too; return where it starts in those.

    There is no searching, so no memory access depends on another.
    """
    for text in texts[query.begins[0] : query.ends[0]]:
        mask[text] = 1
    positions, count = np.empty(query.ends[0] - query.begins[0], np.int64), 0
    for at in range(query.begins[1], query.ends[1]):
        if mask[texts[at]] == 1:
            mask[texts[at]] = 2
            positions[count] = at
            count += 1
    return positions


@kernel(texts_with_phrase_numpy)
def texts_with_phrase(stands: PhraseOccurrences, query: PhraseQuery, text_count: int) -> Uints8:
    """Return 1 for each matching text and 0 otherwise, iterating over the texts of the rarest term."""
    mask = np.zeros(text_count, np.uint8)
    texts, stops, term_count = stands.texts, query.ends, len(query.begins)
    begins, ends = query.begins.copy(), query.begins.copy()
    scans = stops[1] - begins[1] <= SCANNED * (stops[0] - begins[0])
    positions, shared = _shared_positions(texts, query, mask) if scans else begins, 0
    while ends[0] < stops[0]:
        text = texts[ends[0]]
        if scans:
            is_shared = mask[text] == 2
            mask[text] = 0
            if not is_shared:
                ends[0] += 1
                continue
            ends[1] = positions[shared]
            shared += 1
        met = 0
        while met < term_count:
            begin = _text_from(texts, ends[met], stops[met], text)
            end = begin
            while end < stops[met] and texts[end] == text:
                end += 1
            begins[met], ends[met] = begin, end
            if begin == end:
                break
            met += 1
        if met == term_count:
            mask[text] = _within_slop(stands.positions, begins, ends, query)
    return mask
