"""Phrase matching, in compressed postings (`index.compiled.text_postings`) and in occurrences (`compiled.phrases`)."""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, inline, int32s, int64s, uint8s
from elanus.text.native.postings import read_value
from elanus.text.native.structs import ENTRY_BYTES, as_entry, uint16s, uint32s, widen

STRIDE: Final = 8
FAR: Final = 64
"""The initial stride for skipping occurrences, and the distance beyond which the stride doubles each time."""
SCANNED: Final = 64
"""The second term's occurrences are scanned in full if they are at most this many times the first term's."""


# --- compressed postings --------------------------------------------------------------------------------------------


@entry
def intersect_lists(
    dense: Array,
    row_count: int,
    entries: Array,
    term_count: int,
    bounds: Array,
    rows: Array,
    marks: Array,
    common: Array,
) -> int:
    """Fill `common` (int32) with the rows that have all terms, and return their number.

    `bounds` and `rows` are from `unpack_lists`. `marks` is zeroed uint8 (2, row_count), and `common` has one more value
    than the first term has rows.
    """
    starts, packed, shared = int64s(data_of(bounds)), int32s(data_of(rows)), int32s(data_of(common))
    lacks_one, has_term = uint8s(data_of(marks)), uint8s(data_of(marks) + row_count)
    for term in range(term_count):
        stored = as_entry(data_of(entries) + ENTRY_BYTES * term)
        if stored.dense >= 0:
            counts = uint8s(data_of(dense) + row_count * stored.dense)
            for row in range(row_count):
                has_term[row] = counts[row] != 0
        for at in range(starts[term], starts[term + 1]):
            has_term[packed[at]] = 1
        for row in range(row_count):
            lacks_one[row] |= has_term[row] ^ 1
            has_term[row] = 0
    is_dense, size = as_entry(data_of(entries)).dense >= 0, 0
    for at in range(row_count if is_dense else starts[1]):
        row = at if is_dense else widen(packed[at])
        shared[size] = row
        size += 1 - widen(lacks_one[row])
    return size


def _locate_in_packed(
    rows_at: int, counts_at: int, size: int, common_at: int, common_count: int, spans_at: int
) -> None:
    """Add what a term's packed list contributes to the (first, count) of its positions in each common row.

    The positions are stored row after row. The term occurs `counts[i]` times in the row `rows[i]`.
    """
    rows, counts, common, spans = int32s(rows_at), int32s(counts_at), int32s(common_at), uint32s(spans_at)
    cursor, total = 0, 0
    for at in range(common_count):
        while cursor < size and rows[cursor] < common[at]:
            total += counts[cursor]
            cursor += 1
        spans[2 * at] += total
        if cursor < size and rows[cursor] == common[at]:
            spans[2 * at + 1] += counts[cursor]


def _locate_in_dense(counts_at: int, common_at: int, common_count: int, spans_at: int) -> None:
    """Add the same for a term's dense list, by which it occurs `counts[r]` times in the row r."""
    counts, common, spans = uint8s(counts_at), int32s(common_at), uint32s(spans_at)
    begin, total = 0, 0
    for at in range(common_count):
        for row in range(begin, widen(common[at])):
            total += widen(counts[row])
        begin = widen(common[at])
        spans[2 * at] += total
        spans[2 * at + 1] += counts[begin]


@entry
def mark_phrase(
    words: Array,
    dense: Array,
    row_count: int,
    entries: Array,
    term_count: int,
    bounds: Array,
    rows: Array,
    counts: Array,
    common: Array,
    common_count: int,
    spans: Array,
    terms: Array,
    offsets: Array,
    skipped: Array,
    word_count: int,
    slop: int,
    mask: Array,
) -> int:
    """Set the zeroed `mask` for those of the `common` rows that have the phrase.

    `spans` is zeroed uint32 (term_count, common_count, 2). `terms`, `offsets` and the scratch `skipped` are int64 with
    a value for each word of the phrase.
    """
    starts, stream, common_at = int64s(data_of(bounds)), data_of(words), data_of(common)
    for term in range(term_count):
        stored, begin = as_entry(data_of(entries) + ENTRY_BYTES * term), starts[term]
        rows_at, counts_at = data_of(rows) + 4 * begin, data_of(counts) + 4 * begin
        spans_at = data_of(spans) + 8 * common_count * term
        _locate_in_packed(rows_at, counts_at, starts[term + 1] - begin, common_at, common_count, spans_at)
        if stored.dense >= 0:
            _locate_in_dense(data_of(dense) + row_count * stored.dense, common_at, common_count, spans_at)
    numbers, shifts, skips = int64s(data_of(terms)), int64s(data_of(offsets)), int64s(data_of(skipped))
    entries_at, located, is_match = data_of(entries), uint32s(data_of(spans)), uint8s(data_of(mask))
    for at in range(common_count):
        for word in range(word_count):
            skips[word] = 0
        # Each word in turn skips its occurrences left of the window, and may then push the window to the right.
        right, word, inside_count = -(1 << 40), 0, 0
        while inside_count < word_count:
            span = 2 * (numbers[word] * common_count + at)
            if skips[word] == located[span + 1]:
                break
            stored = as_entry(entries_at + ENTRY_BYTES * numbers[word])
            width = widen(stored.position_bits)
            bit = stored.position_bit + (widen(located[span]) + skips[word]) * width
            shifted = read_value(stream, bit, width) - shifts[word]
            if shifted < right - slop:
                skips[word] += 1
                continue
            inside_count = 1 if shifted > right else inside_count + 1
            right = max(right, shifted)
            word = word + 1 if word + 1 < word_count else 0
        is_match[int32s(common_at)[at]] = inside_count == word_count
    return 0


# --- occurrences ----------------------------------------------------------------------------------------------------


@inline
def _text_from(texts_at: int, begin: int, end: int, text: int) -> int:
    """Gallop to the first index in [begin, end) whose text is >= `text`; return `end` if there is none."""
    texts = uint32s(texts_at)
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


@inline
def _is_within_slop(positions_at: int, begins_at: int, ends_at: int, shifts_at: int, count: int, slop: int) -> bool:
    """Return whether the occurrences [begins, ends) of `count` terms in one text contain a match within the slop.

    Positions ascend, so after a mismatch only the leftmost occurrence needs to advance. Modifies `begins`.
    """
    positions, begins, ends, shifts = uint16s(positions_at), int64s(begins_at), int64s(ends_at), int64s(shifts_at)
    while True:
        first, left = 0, widen(positions[begins[0]]) - shifts[0]
        right = left
        for term in range(1, count):
            moved = widen(positions[begins[term]]) - shifts[term]
            if moved < left:
                first, left = term, moved
            right = max(right, moved)
        if right - left <= slop:
            return True
        begins[first] += 1
        if begins[first] == ends[first]:
            return False


def _mark_shared(texts_at: int, begins_at: int, stops_at: int, marks_at: int, shared_at: int) -> None:
    """Mark the first term's texts with 1, or 2 if they have the second term too, and list where it starts in those.

    There is no searching, so no memory access depends on another.
    """
    texts, begins, stops, marks = uint32s(texts_at), int64s(begins_at), int64s(stops_at), uint8s(marks_at)
    for at in range(begins[0], stops[0]):
        marks[texts[at]] = 1
    count = 0
    for at in range(begins[1], stops[1]):
        if marks[texts[at]] == 1:
            marks[texts[at]] = 2
            int64s(shared_at)[count] = at
            count += 1


@entry
def mark_occurring_phrase(
    texts: Array,
    positions: Array,
    begins: Array,
    ends: Array,
    stops: Array,
    offsets: Array,
    term_count: int,
    slop: int,
    shared: Array,
    mask: Array,
) -> int:
    """Set the zeroed `mask` for the texts with a phrase of at least two terms, iterating over those of the first.

    `texts` are uint32 and `positions` uint16. The other arrays are int64. Each term's occurrences end at its value of
    `stops`, and start at its value of both `begins` and `ends`, which are overwritten. The scratch `shared` has room
    for the first term's occurrences.
    """
    texts_at, begins_at, ends_at = data_of(texts), data_of(begins), data_of(ends)
    numbers, firsts, lasts, limits = uint32s(texts_at), int64s(begins_at), int64s(ends_at), int64s(data_of(stops))
    marks, shared_count = uint8s(data_of(mask)), 0
    scans = limits[1] - firsts[1] <= SCANNED * (limits[0] - firsts[0])
    if scans:
        _mark_shared(texts_at, begins_at, data_of(stops), data_of(mask), data_of(shared))
    while lasts[0] < limits[0]:
        text = widen(numbers[lasts[0]])
        if scans:
            is_shared = marks[text] == 2
            marks[text] = 0
            if not is_shared:
                lasts[0] += 1
                continue
            lasts[1] = int64s(data_of(shared))[shared_count]
            shared_count += 1
        met = 0
        while met < term_count:
            begin = _text_from(texts_at, lasts[met], limits[met], text)
            end = begin
            while end < limits[met] and numbers[end] == text:
                end += 1
            firsts[met], lasts[met] = begin, end
            if begin == end:
                break
            met += 1
        if met == term_count:
            marks[text] = _is_within_slop(data_of(positions), begins_at, ends_at, data_of(offsets), term_count, slop)
    return 0
