"""Decoding and BM25 over compressed postings. `index.compiled.text_postings` describes them, and sizes the arrays.

BM25 runs term at a time over windows of rows, with MaxScore's pruning (Turtle, Flood 1995) for the dense lists: those
that together add little to the k-th best score are read only for the candidates that the others leave. These float32
sums only select candidates. A reported score is summed in float64 in the order of the terms and rounded once, as a scan
does it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.base.native.language import Array, data_of, entry, float32s, inline, int32s, int64s, uint8s
from elanus.text.native.heap import order, push
from elanus.text.native.structs import (
    DEFERRED_SHARE,
    ENTRY_BYTES,
    SEARCH_BYTES,
    TERM_BYTES,
    WINDOW,
    Search,
    Term,
    as_entry,
    as_search,
    as_term,
    float64s,
    to_float32,
    to_float64,
    uint32s,
    widen,
)

_ROUNDING: Final = 1.2e-7
"""The relative error of one float32 operation, with a margin."""
_BASE_MIN: Final = 1e-30
"""Avoids 0 / 0 in a row that lacks a term."""


@inline
def read_value(words: int, bit: int, width: int) -> int:
    """Return the `width` bits from `bit` on of the stream of uint32 at the address `words`."""
    stream = uint32s(words)
    pair = widen(stream[bit >> 5]) | widen(stream[(bit >> 5) + 1]) << 32
    return int(pair >> (bit & 31) & ((1 << width) - 1))


def _unpack_list(words: int, entry_at: int, rows_at: int, counts_at: int) -> int:
    """Decode a term's packed list into its int32 rows and frequencies, and return their number."""
    stored, rows, counts = as_entry(entry_at), int32s(rows_at), int32s(counts_at)
    size, gap_bits, count_bits = widen(stored.packed_count), widen(stored.gap_bits), widen(stored.count_bits)
    gap_bit = stored.first_bit
    count_bit = gap_bit + size * gap_bits
    row = 0
    for at in range(size):
        row += read_value(words, gap_bit, gap_bits)
        rows[at] = row
        counts[at] = read_value(words, count_bit, count_bits) + 1
        gap_bit += gap_bits
        count_bit += count_bits
    return int(size)


@entry
def unpack_lists(words: Array, entries: Array, term_count: int, bounds: Array, rows: Array, counts: Array) -> int:
    """Decode the packed lists of `entries` into int32 `rows` and `counts`, with their int64 `bounds` by term."""
    ends = int64s(data_of(bounds))
    ends[0] = 0
    for term in range(term_count):
        entry_at, start = data_of(entries) + ENTRY_BYTES * term, ends[term]
        size = _unpack_list(data_of(words), entry_at, data_of(rows) + 4 * start, data_of(counts) + 4 * start)
        ends[term + 1] = start + size
    return 0


@entry
def count_documents(
    words: Array,
    dense: Array,
    row_count: int,
    entries: Array,
    term_count: int,
    keep: Array,
    listed: Array,
    listed_count: int,
    counts: Array,
) -> int:
    """Fill `counts` (int64) with each term's document frequency among the rows that `keep` marks and `listed` lists."""
    stream, is_kept, rows = data_of(words), uint8s(data_of(keep)), int64s(data_of(listed))
    for term in range(term_count):
        stored = as_entry(data_of(entries) + ENTRY_BYTES * term)
        gap_bits = widen(stored.gap_bits)
        row, count = 0, 0
        for at in range(widen(stored.packed_count)):
            row += read_value(stream, stored.first_bit + at * gap_bits, gap_bits)
            count += widen(is_kept[row])
        if stored.dense >= 0:
            frequencies = uint8s(data_of(dense) + row_count * stored.dense)
            for at in range(listed_count):
                count += frequencies[rows[at]] != 0
        int64s(data_of(counts))[term] = count
    return 0


@inline
def _term(search: Search, number: int) -> int:
    return search.terms + TERM_BYTES * number


@inline
def _seek(rows_at: int, begin: int, end: int, row: int) -> int:
    """Return the first position in [begin, end) whose row is >= `row`, or `end`.

    The search is linear, since the position is usually near `begin`.
    """
    rows = int32s(rows_at)
    while begin + 16 < end and rows[begin + 16] < row:
        begin += 16
    while begin < end and rows[begin] < row:
        begin += 1
    return begin


def _add_dense(search: Search, term: Term, window: int, size: int, threshold: float) -> bool:
    """Add a frequent term's scores to the sums of the `size` rows from `window` on. Return whether any is flagged."""
    counts, lengths = uint8s(term.frequencies + window), float32s(search.lengths + 4 * window)
    sums, flags = float32s(search.sums), uint8s(search.flags)
    bound, limit = to_float32(term.bound), to_float32(threshold)
    base, slope = to_float32(max(search.base, _BASE_MIN)), to_float32(search.slope)
    any_flag = False
    for offset in range(size):
        count = to_float32(counts[offset])
        total = sums[offset] + bound * count / (count + base + slope * lengths[offset])
        sums[offset], flags[offset] = total, total > limit
        any_flag |= total > limit
    return any_flag


def _add_packed(search: Search, term: Term, window: int, threshold: float) -> bool:
    """Add the scores of a term's decoded postings in a window to its sums. Return whether any is flagged."""
    rows, counts, lengths = int32s(search.rows), int32s(search.counts), float32s(search.lengths)
    sums, flags = float32s(search.sums), uint8s(search.flags)
    bound, limit = to_float32(term.bound), to_float32(threshold)
    base, slope = to_float32(max(search.base, _BASE_MIN)), to_float32(search.slope)
    begin, end = term.added, _seek(search.rows, term.added, term.stop, window + WINDOW)
    term.probed, term.added = begin, end
    any_flag = False
    for at in range(begin, end):
        row, count = widen(rows[at]), to_float32(counts[at])
        total = sums[row - window] + bound * count / (count + base + slope * lengths[row])
        sums[row - window], flags[row - window] = total, total > limit
        any_flag |= total > limit
    return any_flag


def _accumulate(search: Search, window: int, size: int, threshold: float) -> bool:
    """Sum the scores of the `size` rows from `window` on, except those of the deferred terms' dense lists.

    Flags the sums that exceed `threshold`, and returns whether there is one.
    """
    sums = float32s(search.sums)
    for offset in range(WINDOW):
        sums[offset] = 0
    any_flag = False
    for number in range(search.term_count):
        term = as_term(_term(search, number))
        if _add_packed(search, term, window, threshold):
            any_flag = True
        if term.frequencies and not term.is_deferred and _add_dense(search, term, window, size, threshold):
            any_flag = True
    return any_flag


def _collect_flagged(search: Search, window: int, candidates_at: int) -> int:
    """List the flagged rows of a window as int64, clear their flags, and return their number."""
    flags, eights, candidates = uint8s(search.flags), int64s(search.flags), int64s(candidates_at)
    size = 0
    for group in range(WINDOW // 8):
        if eights[group]:
            for offset in range(8 * group, 8 * group + 8):
                candidates[size] = window + offset
                size += widen(flags[offset])
            eights[group] = 0
    return size


def _defer_lightest(search: Search, allowance: float) -> float:
    """Defer more frequent terms, from the smallest bound up, while their bounds sum to less than `allowance`.

    Returns that sum.
    """
    total = 0.0
    while True:
        lightest = 0
        for number in range(search.term_count):
            term = as_term(_term(search, number))
            if term.frequencies and not term.is_deferred and (not lightest or term.bound < as_term(lightest).bound):
                lightest = _term(search, number)
        if not lightest or total + as_term(lightest).bound >= allowance:
            return total
        as_term(lightest).is_deferred = 1
        total += as_term(lightest).bound


@inline
def _estimate_deferred(search: Search, row: int, norm: float) -> float:
    """Return what the lists that `_accumulate` left out add to a row's score.

    `norm` is the row's length normalization: k1 * (1 - b + b * length / average length).
    """
    total = 0.0
    for number in range(search.term_count):
        term = as_term(_term(search, number))
        if term.is_deferred:
            count = to_float64(uint8s(term.frequencies)[row])
            total += term.bound * count / max(count + norm, 1.0)
    return total


def _score_exactly(search: Search, row: int, norm: float) -> float:
    """Return a row's final score. Within a window, calls must come in ascending row order."""
    total = 0.0
    for number in range(search.term_count):
        term = as_term(_term(search, number))
        cursor = term.probed = _seek(search.rows, term.probed, term.added, row)
        count = 0.0
        if cursor < term.added and int32s(search.rows)[cursor] == row:
            count = to_float64(int32s(search.counts)[cursor])
        elif term.frequencies:
            count = to_float64(uint8s(term.frequencies)[row])
        if count:
            total += search.gain * count / (count + norm) * term.weight
    return float(to_float64(to_float32(total)))


def _open_terms(search: Search, words: int, dense: int, row_count: int, entries: int, weights: int) -> None:
    """Decode the terms' packed lists, and set their cursors."""
    start = 0
    for number in range(search.term_count):
        term, entry_at = as_term(_term(search, number)), entries + ENTRY_BYTES * number
        term.added = start
        start += _unpack_list(words, entry_at, search.rows + 4 * start, search.counts + 4 * start)
        term.stop = start
        term.frequencies = dense + row_count * as_entry(entry_at).dense if as_entry(entry_at).dense >= 0 else 0
        term.weight = float64s(weights)[number]
        term.bound = search.gain * term.weight
        term.is_deferred = 0


@entry
def best_documents(
    words: Array,
    dense: Array,
    lengths: Array,
    row_count: int,
    entries: Array,
    weights: Array,
    term_count: int,
    gain: float,
    base: float,
    slope: float,
    floor: float,
    ceiling: float,
    bound_ratio: float,
    keep: Array,
    has_keep: int,
    listed: Array,
    listed_count: int,
    scratch: Array,
    posting_count: int,
    scores: Array,
    rows: Array,
    k: int,
) -> int:
    """Fill `scores` (float32) and `rows` (int64) with the top k by BM25, best first, and return their number.

    `posting_count` is the length of all packed lists, and `scratch` is as large as `measure_scratch` says.
    """
    search = as_search(data_of(scratch))
    search.terms, search.term_count = data_of(scratch) + SEARCH_BYTES, term_count
    flagged_at = search.terms + TERM_BYTES * term_count
    search.flags = flagged_at + 8 * (WINDOW + 1)
    search.sums = search.flags + WINDOW
    search.rows = search.sums + 4 * WINDOW
    search.counts = search.rows + 4 * posting_count
    search.lengths, search.gain, search.base, search.slope = data_of(lengths), gain, base, slope
    _open_terms(search, data_of(words), data_of(dense), row_count, data_of(entries), data_of(weights))
    for group in range(WINDOW // 8):
        int64s(search.flags)[group] = 0
    candidates = int64s(data_of(listed) if listed_count else flagged_at)
    is_kept, scores_at, rows_at = uint8s(data_of(keep)), data_of(scores), data_of(rows)
    cutoff = max(floor, 0.0)  # A hit must score more.
    rounding_factor = 1.0 + (term_count + 16) * _ROUNDING  # Bounds an exact score over its float32 sum.
    deferred_bound, hit_count, end = 0.0, 0, 0
    for window in range(0, row_count, WINDOW):
        deferred_bound += _defer_lightest(search, np.inf if listed_count else DEFERRED_SHARE * cutoff - deferred_bound)
        deferred_max = deferred_bound * bound_ratio
        any_flag = _accumulate(search, window, min(WINDOW, row_count - window), cutoff / rounding_factor - deferred_max)
        if listed_count:
            begin = end
            while end < listed_count and candidates[end] < window + WINDOW:
                end += 1
        else:
            begin, end = 0, _collect_flagged(search, window, flagged_at) if any_flag else 0
        for at in range(begin, end):
            row = candidates[at]
            estimate = to_float64(float32s(search.sums)[row - window])
            if (estimate + deferred_max) * rounding_factor <= cutoff or (has_keep and not is_kept[row]):
                continue
            norm = base + slope * to_float64(float32s(search.lengths)[row])
            if (estimate + _estimate_deferred(search, row, norm)) * rounding_factor <= cutoff:
                continue
            score = _score_exactly(search, row, norm)
            if cutoff < score <= ceiling:  # Rows ascend, so a later one loses a tie.
                hit_count = push(scores_at, rows_at, hit_count, k, score, row)
                if hit_count == k > 0:
                    cutoff = to_float64(float32s(scores_at)[0])
    order(scores_at, rows_at, hit_count)
    return hit_count


def measure_scratch(term_count: int, posting_count: int) -> int:
    """Return the bytes of scratch memory that `best_documents` lays out. Python calls it."""
    return SEARCH_BYTES + TERM_BYTES * term_count + 8 * (WINDOW + 1) + WINDOW + 4 * WINDOW + 8 * posting_count
