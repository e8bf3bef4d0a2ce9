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
    places: Ints64
    slop: int


def texts_with_phrase_numpy(stands: PhraseOccurrences, asked: PhraseQuery, text_count: int) -> Uints8:
    """NumPy fallback of `texts_with_phrase`.

    It looks for the leftmost occurrence of a match: one from which every term occurs within `slop` positions.
    """
    found = _shared(stands, asked, text_count)
    last = int(asked.places.max())
    width = max((int(positions.max()) for _, positions in found if len(positions)), default=0) + last + asked.slop + 1
    keys = [
        texts.astype(np.int64) * width + (positions.astype(np.int64) + (last - place))
        for (texts, positions), place in zip(found, asked.places.tolist(), strict=True)
    ]
    mask = np.zeros(text_count, np.uint8)
    if not all(map(len, keys)):
        return mask
    for first in keys if asked.slop else keys[:1]:
        left = first
        for other in keys:
            if other is not first and len(left):
                nearest = other[np.minimum(np.searchsorted(other, left), len(other) - 1)]
                left = left[(nearest >= left) & (nearest - left <= asked.slop)]
        mask[left // width] = 1
    return mask


def _shared(
    stands: PhraseOccurrences, asked: PhraseQuery, text_count: int
) -> list[tuple[npt.NDArray[Any], npt.NDArray[Any]]]:
    """Return each term's texts and positions, narrowed to roughly the texts that contain all terms."""
    found: list[tuple[npt.NDArray[Any], npt.NDArray[Any]]] = []
    for begin, end in zip(asked.begins.tolist(), asked.ends.tolist(), strict=True):
        held, positions = stands.texts[begin:end], stands.positions[begin:end]
        if found:
            chosen = _inside(held, distinct(found[-1][0]), text_count)
            held, positions = held[chosen], positions[chosen]
        found.append((held, positions))
    return found


def _inside(held: npt.NDArray[Any], texts: npt.NDArray[Any], text_count: int) -> Ints64:
    """Return the indexes of the entries of `held` that are in `texts`; both are ascending.

    Uses a mask over all texts, or binary search if `texts` is small.
    """
    if len(texts) * _SEARCH_COST > len(held):
        mask = np.zeros(text_count, np.bool_)
        mask[texts] = True
        return np.flatnonzero(mask.take(held))
    firsts = np.searchsorted(held, texts)
    counts = np.searchsorted(held, texts, side="right") - firsts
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
def _within_slop(positions: Uints16, begins: Ints64, ends: Ints64, asked: PhraseQuery) -> bool:
    """Return whether the occurrences [begins, ends) in one text contain a match within the slop.

    Positions ascend, so after a mismatch only the leftmost occurrence needs to advance. Modifies `begins`.
    """
    while True:
        first, left = 0, np.int64(positions[begins[0]]) - asked.places[0]
        right = left
        for term in range(1, len(begins)):
            moved = np.int64(positions[begins[term]]) - asked.places[term]
            if moved < left:
                first, left = term, moved
            right = max(right, moved)
        if right - left <= asked.slop:
            return True
        begins[first] += 1
        if begins[first] == ends[first]:
            return False


@part
def _shared_places(texts: Uints32, asked: PhraseQuery, mask: Uints8) -> Ints64:
    """Mark the first term's texts with 1, or 2 if they have the second term too; return where it starts in those.

    There is no searching, so no memory access depends on another.
    """
    for text in texts[asked.begins[0] : asked.ends[0]]:
        mask[text] = 1
    places, count = np.empty(asked.ends[0] - asked.begins[0], np.int64), 0
    for at in range(asked.begins[1], asked.ends[1]):
        if mask[texts[at]] == 1:
            mask[texts[at]] = 2
            places[count] = at
            count += 1
    return places


@kernel(texts_with_phrase_numpy)
def texts_with_phrase(stands: PhraseOccurrences, asked: PhraseQuery, text_count: int) -> Uints8:
    """Return 1 for each matching text and 0 otherwise, iterating over the texts of the rarest term."""
    mask = np.zeros(text_count, np.uint8)
    texts, stops, term_count = stands.texts, asked.ends, len(asked.begins)
    begins, ends = asked.begins.copy(), asked.begins.copy()
    scans = stops[1] - begins[1] <= SCANNED * (stops[0] - begins[0])
    places, shared = _shared_places(texts, asked, mask) if scans else begins, 0
    while ends[0] < stops[0]:
        text = texts[ends[0]]
        if scans:
            is_shared = mask[text] == 2
            mask[text] = 0
            if not is_shared:
                ends[0] += 1
                continue
            ends[1] = places[shared]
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
            mask[text] = _within_slop(stands.positions, begins, ends, asked)
    return mask
