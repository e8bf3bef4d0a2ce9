"""Kernels over the compressed postings of `inverted_index.text_format`: decoding, BM25's counts and top k, and phrases.

A term's rows are in a *packed* list, which a query decodes once, or in a *dense* one, which has a frequency byte for
every row and is read in place. A dense term also has a packed list, for the rows whose frequency exceeds a byte.

BM25 runs term at a time over windows of rows, with MaxScore's pruning (Turtle, Flood 1995) for the dense lists: those
that together add little to the k-th best score are read only for the candidates that the others leave. These float32
sums only select candidates. A reported score is summed in float64 in the order of the terms and rounded once, as a scan
does it.

Indexes in the inner loops are unsigned, which spares numba its check for negative ones.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from elanus.base.array_types import Floats32, Floats64, Ints32, Ints64, Uints8, Uints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.jit import kernel, part
from elanus.index.compiled.heap import order, push
from elanus.index.compiled.postings import ROUNDING, TINY
from elanus.text.compiled.phrases import PhraseOccurrences, PhraseQuery, texts_with_phrase_numpy

WINDOW: Final = 4096
"""The number of rows that are scored together. Their float32 sums fit the first-level cache."""
DEFERRED_SHARE: Final = 0.6
"""The most that a BM25 search's postponed terms may together add to a score, as a share of the k-th best score.

A postponed (*deferred*) term is scored only for the candidate rows that the other terms find. Only a frequent term,
which stores its frequency for every row, can be postponed.
"""
_UNLIMITED: Final = 1e300
"""A stand-in for infinity, since kernels are compiled on the assumption that no value is infinite."""

TermEntries: TypeAlias = npt.NDArray[Any]
"""A structured array (`text_format.ENTRY`) with one record per term, which says where its postings are stored."""


class Bm25Options(NamedTuple):
    """The scoring options of a BM25 search.

    `gain`, `base` and `slope` are the coefficients of `bm25.Saturation`. Hits have `floor` < score <= `ceiling`.
    `bound_ratio` scales the terms' upper bounds; below 1, some top rows may be missed.
    """

    gain: float
    base: float
    slope: float
    floor: float
    ceiling: float
    bound_ratio: float


# --- decoding -------------------------------------------------------------------------------------------------------


def _read_values(words: Uints32, first_bit: int, width: int, ordinals: Ints64) -> Ints64:
    """Return the values at the indexes `ordinals` of a bit-packed sequence in `words`.

    The sequence starts at `first_bit`, and has `width` bits per value.
    """
    bits = first_bit + ordinals * width
    pairs: Ints64 = np.ndarray(len(words) - 1, "<i8", words, strides=words.strides)
    return np.asarray((pairs[bits >> 5] >> (bits & 31)) & ((1 << width) - 1))


@part
def _read_value(words: Uints32, bit: int, width: int) -> int:
    word = np.uint64(bit >> 5)
    pair = np.int64(words[word]) | (np.int64(words[word + np.uint64(1)]) << 32)
    return int((pair >> (bit & 31)) & ((1 << width) - 1))


def unpack_lists_numpy(words: Uints32, entries: TermEntries) -> tuple[Ints64, Ints32, Ints32]:
    """Decode the packed posting lists of `entries` into (bounds, rows, frequencies). The fallback of `unpack_lists`."""
    bounds = np.zeros(len(entries) + 1, np.int64)
    np.cumsum(entries["packed_count"], out=bounds[1:])
    rows, counts = np.empty((2, bounds[-1]), np.int32)
    layouts = entries[["first_bit", "packed_count", "gap_bits", "count_bits"]].tolist()
    for start, (first_bit, size, gap_bits, count_bits) in zip(bounds[:-1].tolist(), layouts, strict=True):
        ordinals = np.arange(size)
        rows[start : start + size] = _read_values(words, first_bit, gap_bits, ordinals).cumsum()
        counts[start : start + size] = _read_values(words, first_bit + size * gap_bits, count_bits, ordinals) + 1
    return bounds, rows, counts


@kernel(unpack_lists_numpy)
def unpack_lists(words: Uints32, entries: TermEntries) -> tuple[Ints64, Ints32, Ints32]:
    """Decode the packed posting lists of `entries`, and return (bounds, rows, frequencies).

    Entry i owns the positions from bounds[i] to bounds[i + 1] of the other two arrays. Its rows ascend.
    """
    bounds = np.zeros(len(entries) + 1, np.int64)
    for term in range(len(entries)):
        bounds[term + 1] = bounds[term] + entries[term]["packed_count"]
    rows, counts = np.empty(bounds[-1], np.int32), np.empty(bounds[-1], np.int32)
    for term in range(len(entries)):
        entry = entries[term]
        gap_bits, count_bits = int(np.int64(entry["gap_bits"])), int(np.int64(entry["count_bits"]))
        gap_bit = entry["first_bit"]
        count_bit = gap_bit + entry["packed_count"] * gap_bits
        row = 0
        for at in range(bounds[term], bounds[term + 1]):
            row += _read_value(words, gap_bit, gap_bits)
            rows[np.uint64(at)] = row
            counts[np.uint64(at)] = _read_value(words, count_bit, count_bits) + 1
            gap_bit += gap_bits
            count_bit += count_bits
    return bounds, rows, counts


def _decode_term(words: Uints32, dense: Uints8, entries: TermEntries, term: int) -> tuple[Ints64, Ints32]:
    """Return all rows of one term, and its frequency in each."""
    _, rows, counts = unpack_lists_numpy(words, entries[term : term + 1])
    if entries[term]["dense"] < 0:
        return rows.astype(np.int64), counts
    by_row = dense[entries[term]["dense"]].astype(np.int32)
    by_row[rows] = counts
    all_rows = np.flatnonzero(by_row != 0)
    return all_rows, by_row[all_rows]


# --- BM25 -----------------------------------------------------------------------------------------------------------


def count_documents_numpy(words: Uints32, dense: Uints8, entries: TermEntries, keep: Uints8, listed: Ints64) -> Ints64:
    """Count the selected rows that have each term. The NumPy fallback of `count_documents`."""
    bounds, packed_rows, _ = unpack_lists_numpy(words, entries)
    counts = np.diff(np.flatnonzero(keep.take(packed_rows)).searchsorted(bounds))
    for term in np.flatnonzero(entries["dense"] >= 0):
        counts[term] += np.count_nonzero(dense[entries["dense"][term]].take(listed))
    return counts


@kernel(count_documents_numpy)
def count_documents(words: Uints32, dense: Uints8, entries: TermEntries, keep: Uints8, listed: Ints64) -> Ints64:
    """Return each term's document frequency among selected rows.

    The caller passes the same selection twice: as the 0/1 mask `keep`, and as the row numbers `listed`.
    """
    counts = np.empty(len(entries), np.int64)
    for term in range(len(entries)):
        entry = entries[term]
        gap_bits = int(np.int64(entry["gap_bits"]))
        row, count = 0, 0
        for at in range(entry["packed_count"]):
            row += _read_value(words, entry["first_bit"] + at * gap_bits, gap_bits)
            count += keep[np.uint64(row)]
        if entry["dense"] >= 0:
            frequencies = dense[entry["dense"]]
            for at in range(len(listed)):
                count += frequencies[np.uint64(listed[at])] != 0
        counts[term] = count
    return counts


def best_documents_numpy(
    words: Uints32,
    dense: Uints8,
    lengths: Floats32,
    entries: TermEntries,
    weights: Floats64,
    options: Bm25Options,
    keep: Uints8,
    listed: Ints64,
    k: int,
) -> tuple[Floats32, Ints64]:
    """NumPy fallback of `best_documents`: score all postings, one term at a time."""
    sums, is_hit = np.zeros(len(lengths)), np.zeros(len(lengths), np.bool_)
    for term, weight in enumerate(weights):
        rows, counts = _decode_term(words, dense, entries, term)
        norms = options.base + options.slope * lengths[rows].astype(np.float64)
        sums[rows] += options.gain * counts / (counts + norms) * weight
        is_hit[rows] = True
    if len(keep):
        is_hit &= keep.view(np.bool_)
    return select_best(sums, listed[is_hit[listed]] if len(listed) else np.flatnonzero(is_hit), options, k)


def select_best(sums: Floats64, rows: Ints64, options: Bm25Options, k: int) -> tuple[Floats32, Ints64]:
    """Round the `sums` of the given `rows` to float32 scores, and return the top k scores and rows, best first.

    Only rows with `options.floor` < score <= `options.ceiling` count.
    """
    scores = sums[rows].astype(np.float32)
    is_inside = (scores > options.floor) & (scores <= options.ceiling)
    rows, scores = rows[is_inside], scores[is_inside]
    if len(rows) > k:
        is_near = scores >= np.partition(scores, -k)[-k]
        rows, scores = rows[is_near], scores[is_near]
    best = np.lexsort((rows, -scores))[:k]
    return scores[best], rows[best]


class _Pass(NamedTuple):
    """The float32 constants with which a BM25 search scores one term.

    With frequency c in a row of length l, the term adds `bound` * c / (c + `base` + `slope` * l) to the row's score. A
    row whose total exceeds `threshold` becomes a candidate.
    """

    bound: np.float32
    base: np.float32
    slope: np.float32
    threshold: np.float32


@part
def _add_dense(counts: Uints8, lengths: Floats32, pass_: _Pass, sums: Floats32, flags: Uints8) -> bool:
    """Add one term's BM25 scores to a window's `sums`, and set `flags` where a sum exceeds the threshold.

    `counts` has the term's frequency in every row of the window. Returns whether any flag was set.
    """
    any_flag = False
    for offset in range(len(counts)):
        count = np.float32(counts[offset])
        total = sums[offset] + pass_.bound * count / (count + pass_.base + pass_.slope * lengths[offset])
        sums[offset], flags[offset] = total, total > pass_.threshold
        any_flag |= total > pass_.threshold
    return any_flag


@part
def _add_packed(rows: Ints32, counts: Ints32, lengths: Floats32, pass_: _Pass, sums: Floats32, flags: Uints8) -> bool:
    """Add one term's BM25 scores to `sums` for the given `rows`, in which it occurs `counts` times.

    Sets `flags` where a sum exceeds `pass_.threshold`, and returns whether it set any. Both arrays are indexed by row %
    `WINDOW`, so `rows` must lie in one such range. `lengths` has the token counts of all rows.
    """
    any_flag = False
    for at in range(len(rows)):
        row, count = np.uint64(rows[at]), np.float32(counts[at])
        offset = row % np.uint64(WINDOW)
        total = sums[offset] + pass_.bound * count / (count + pass_.base + pass_.slope * lengths[row])
        sums[offset], flags[offset] = total, total > pass_.threshold
        any_flag |= total > pass_.threshold
    return any_flag


@part
def _collect_flagged(flags: Uints8, window: int, candidates: Ints64) -> int:
    """Write the row number `window + i` to `candidates` for each set `flags[i]`, and return their count.

    The flags are cleared.
    """
    eights, size = flags.view(np.uint64), 0
    for group in range(len(eights)):
        if eights[group]:
            for offset in range(8 * group, 8 * group + 8):
                candidates[np.uint64(size)] = window + offset
                size += flags[np.uint64(offset)]
            eights[group] = 0
    return size


@part
def _seek(rows: Ints32, begin: int, end: int, row: int) -> int:
    """Return the first position in [begin, end) whose row is >= `row`, or `end`.

    The search is linear, since the position is usually near `begin`.
    """
    while begin + 16 < end and rows[np.uint64(begin + 16)] < row:
        begin += 16
    while begin < end and rows[np.uint64(begin)] < row:
        begin += 1
    return begin


@part
def _defer_lightest(dense_numbers: Ints64, bounds: Floats64, is_deferred: Uints8, allowance: float) -> float:
    """Choose more low-scoring frequent terms to score only for candidate rows, and mark them in `is_deferred`.

    A term is frequent if its `dense_numbers` entry is not -1. `bounds` has the most that each term can add to a score.
    Terms are taken from the smallest bound up, while their bounds sum to less than `allowance`. Returns that sum.
    """
    total = 0.0
    while True:
        lightest = -1
        for term in range(len(bounds)):
            if dense_numbers[term] >= 0 and not is_deferred[term] and (lightest < 0 or bounds[term] < bounds[lightest]):
                lightest = term
        if lightest < 0 or total + bounds[lightest] >= allowance:
            return total
        is_deferred[lightest] = 1
        total += bounds[lightest]


class _Lists(NamedTuple):
    """A query's postings. Term t has the decoded postings `starts[t]:starts[t + 1]` of `rows` and `counts`.

    A frequent term also has a row in the matrix `dense`, with its frequency in every document. The other arrays have
    one value for each term:

    - `dense_numbers`: the term's row of `dense`, or -1.
    - `bounds`: the most that the term adds to a score.
    - `added`, `probed`: the term's cursors in the decoded postings, for the float32 sums and for the exact scores.
    """

    starts: Ints64
    rows: Ints32
    counts: Ints32
    dense: Uints8
    dense_numbers: Ints64
    weights: Floats64
    bounds: Floats64
    is_deferred: Uints8
    added: Ints64
    probed: Ints64


@part
def _open_lists(words: Uints32, dense: Uints8, entries: TermEntries, weights: Floats64, gain: float) -> _Lists:
    starts, rows, counts = unpack_lists(words, entries)
    dense_numbers = np.empty(len(entries), np.int64)
    bounds = np.empty(len(entries))
    for term in range(len(entries)):
        dense_numbers[term] = entries[term]["dense"]
        bounds[term] = gain * weights[term]
    is_deferred = np.zeros(len(entries), np.uint8)
    return _Lists(
        starts, rows, counts, dense, dense_numbers, weights, bounds, is_deferred, starts.copy(), starts.copy()
    )


@part
def _accumulate(
    lists: _Lists, lengths: Floats32, options: Bm25Options, window: int, threshold: float, sums: Floats32, flags: Uints8
) -> bool:
    """Add the query terms' BM25 scores to `sums`, for the `WINDOW` rows from row `window` on.

    Sets `flags` where a sum exceeds `threshold`, and returns whether it set any. The per-row frequencies of the terms
    marked in `lists.is_deferred` are left out.
    """
    stop = window + WINDOW
    base = np.float32(max(options.base, float(TINY)))  # `TINY` avoids 0 / 0.
    any_flag = False
    for term in range(len(lists.bounds)):
        pass_ = _Pass(np.float32(lists.bounds[term]), base, np.float32(options.slope), np.float32(threshold))
        begin = lists.added[term]
        end = _seek(lists.rows, begin, lists.starts[term + 1], stop)
        lists.probed[term] = begin
        lists.added[term] = end
        if begin < end:
            any_flag |= _add_packed(lists.rows[begin:end], lists.counts[begin:end], lengths, pass_, sums, flags)
        if lists.dense_numbers[term] >= 0 and not lists.is_deferred[term]:
            counts = lists.dense[lists.dense_numbers[term]][window:stop]
            any_flag |= _add_dense(counts, lengths[window:stop], pass_, sums, flags)
    return any_flag


@part
def _select_candidates(listed: Ints64, window: int, any_flag: bool, flags: Uints8, flagged: Ints64) -> Ints64:
    """Return the rows to consider as hits among the `WINDOW` rows from row `window` on.

    They are taken from the ascending row numbers `listed`. If that is empty, they are the rows whose `flags` are set,
    and are written to the buffer `flagged`.
    """
    if len(listed):
        return listed[np.searchsorted(listed, window) : np.searchsorted(listed, window + WINDOW)]
    return flagged[: _collect_flagged(flags, window, flagged) if any_flag else 0]


@part
def _estimate_deferred(lists: _Lists, row: int, norm: float) -> float:
    """Return what the posting lists that `_accumulate` left out (`lists.is_deferred`) add to a row's BM25 score.

    `norm` is the row's length normalization: k1 * (1 - b + b * length / average length).
    """
    total = 0.0
    for term in range(len(lists.bounds)):
        if lists.is_deferred[term]:
            count = np.float64(lists.dense[lists.dense_numbers[term], row])
            total += lists.bounds[term] * count / max(count + norm, np.float64(1))
    return total


@part
def _score_exactly(lists: _Lists, row: int, norm: float, gain: float) -> float:
    """Return a row's final BM25 score. Within a window of rows, calls must come in ascending row order."""
    total = 0.0
    for term in range(len(lists.bounds)):
        cursor = _seek(lists.rows, lists.probed[term], lists.added[term], row)
        lists.probed[term] = cursor
        count = 0.0
        if cursor < lists.added[term] and lists.rows[cursor] == row:
            count = np.float64(lists.counts[cursor])
        elif lists.dense_numbers[term] >= 0:
            count = np.float64(lists.dense[lists.dense_numbers[term], row])
        if count:
            total += gain * count / (count + norm) * lists.weights[term]
    return float(np.float32(total))


@kernel(best_documents_numpy)
def best_documents(
    words: Uints32,
    dense: Uints8,
    lengths: Floats32,
    entries: TermEntries,
    weights: Floats64,
    options: Bm25Options,
    keep: Uints8,
    listed: Ints64,
    k: int,
) -> tuple[Floats32, Ints64]:
    """Return the BM25 scores and the rows of the top k, best first. The terms' `weights` must be positive.

    Hits are restricted to the rows that are 1 in `keep`, or to the ascending `listed` rows. An empty array allows all.
    """
    lists = _open_lists(words, dense, entries, weights, options.gain)
    sums = np.zeros(WINDOW, np.float32)
    flags = np.zeros(WINDOW, np.uint8)
    flagged = np.empty(WINDOW + 1, np.int64)
    best_scores = np.empty(k, np.float32)
    best_rows = np.empty(k, np.int32)
    hit_count = 0
    cutoff = max(options.floor, 0.0)  # A hit must score more.
    rounding_factor = 1.0 + (len(entries) + 16) * ROUNDING  # Bounds an exact score over its float32 sum.
    deferred_bound = 0.0
    for window in range(0, len(lengths), WINDOW):
        allowance = _UNLIMITED if len(listed) else DEFERRED_SHARE * cutoff - deferred_bound
        deferred_bound += _defer_lightest(lists.dense_numbers, lists.bounds, lists.is_deferred, allowance)
        deferred_max = deferred_bound * options.bound_ratio
        any_flag = _accumulate(lists, lengths, options, window, cutoff / rounding_factor - deferred_max, sums, flags)
        for row in _select_candidates(listed, window, any_flag, flags, flagged):
            estimate = np.float64(sums[row - window])
            if (estimate + deferred_max) * rounding_factor <= cutoff or (len(keep) and not keep[row]):
                continue
            norm = options.base + options.slope * np.float64(lengths[row])
            if (estimate + _estimate_deferred(lists, row, norm)) * rounding_factor <= cutoff:
                continue
            score = _score_exactly(lists, row, norm, options.gain)
            if cutoff < score <= options.ceiling:  # Rows ascend, so a later one loses a tie.
                hit_count = push(best_scores, best_rows, hit_count, score, row)
                if hit_count == k:
                    cutoff = np.float64(best_scores[0])
        for offset in range(WINDOW):
            sums[offset] = 0
    order(best_scores, best_rows, hit_count)
    return best_scores[:hit_count], best_rows[:hit_count].astype(np.int64)


# --- phrases --------------------------------------------------------------------------------------------------------


def mark_phrase_numpy(
    words: Uints32, dense: Uints8, entries: TermEntries, terms: Ints64, offsets: Ints64, slop: int
) -> Uints8:
    """NumPy fallback of `mark_phrase`: decode the positions in the rows that have all terms."""
    row_count = dense.shape[1]
    lists = [_decode_term(words, dense, entries, term) for term in range(len(entries))]
    has_all = np.bincount(np.concatenate([rows for rows, _ in lists]), minlength=row_count) == len(entries)
    texts = []
    positions = []
    for entry, (rows, counts) in zip(entries, lists, strict=True):
        is_common = has_all[rows]
        ends = counts.cumsum(dtype=np.int64)[is_common]
        sizes = counts[is_common]
        ordinals = np.arange(sizes.sum()) + repeat_in_chunks(ends - sizes.cumsum(), sizes)
        texts.append(repeat_in_chunks(rows[is_common], sizes))
        positions.append(_read_values(words, int(entry["position_bit"]), int(entry["position_bits"]), ordinals))
    bounds = np.cumsum([0, *map(len, texts)])
    occurrences = PhraseOccurrences(np.concatenate(texts), np.concatenate(positions).astype(np.uint32))
    return texts_with_phrase_numpy(occurrences, PhraseQuery(bounds[terms], bounds[terms + 1], offsets, slop), row_count)


@part
def _locate_in_packed(rows: Ints32, counts: Ints32, common: Ints32, firsts: Uints32, sizes: Uints32) -> None:
    """Find the slice of a term's token positions that belongs to each of the rows in `common`.

    The positions are stored row after row. The start of each slice is added to `firsts`, and its length to `sizes`. The
    term occurs `counts[i]` times in the row `rows[i]`.
    """
    cursor, total = 0, 0
    for at in range(len(common)):
        while cursor < len(rows) and rows[np.uint64(cursor)] < common[at]:
            total += counts[np.uint64(cursor)]
            cursor += 1
        firsts[at] += total
        if cursor < len(rows) and rows[np.uint64(cursor)] == common[at]:
            sizes[at] += counts[np.uint64(cursor)]


@part
def _locate_in_dense(counts: Uints8, common: Ints32, firsts: Uints32, sizes: Uints32) -> None:
    """Find the slice of a term's token positions that belongs to each of the rows in `common`.

    The positions are stored row after row. The start of each slice is added to `firsts`, and its length to `sizes`. The
    term occurs `counts[r]` times in the row r.
    """
    begin, total = 0, 0
    for at in range(len(common)):
        for row in range(begin, common[at]):
            total += counts[np.uint64(row)]
        begin = common[at]
        firsts[at] += total
        sizes[at] += counts[np.uint64(begin)]


@part
def _intersect(dense: Uints8, entries: TermEntries, starts: Ints64, rows: Ints32) -> Ints32:
    """Return the rows that have all terms."""
    row_count = dense.shape[1]
    has_all, has_term = np.ones(row_count, np.uint8), np.zeros(row_count, np.uint8)
    for term in range(len(entries)):
        if entries[term]["dense"] >= 0:
            counts = dense[entries[term]["dense"]]
            for row in range(row_count):
                has_term[row] = counts[row] != 0
        for at in range(starts[term], starts[term + 1]):
            has_term[np.uint64(rows[at])] = 1
        for row in range(row_count):
            has_all[row] &= has_term[row]
            has_term[row] = 0
    common, size = np.empty(entries[0]["frequency"] + 1, np.int32), 0
    is_dense = entries[0]["dense"] >= 0
    for at in range(row_count if is_dense else starts[1]):
        row = at if is_dense else rows[at]
        common[np.uint64(size)] = row
        size += has_all[np.uint64(row)]
    return common[:size]


@kernel(mark_phrase_numpy)
def mark_phrase(
    words: Uints32, dense: Uints8, entries: TermEntries, terms: Ints64, offsets: Ints64, slop: int
) -> Uints8:
    """Return 1 for each row with the phrase; see `text.matching.Phrase`.

    `entries` are the phrase's distinct terms, rarest first. Word i of the phrase is entries[terms[i]], and has the
    position offsets[i] within the phrase.
    """
    starts, rows, counts = unpack_lists(words, entries)
    common = _intersect(dense, entries, starts, rows)
    shape = (len(entries), len(common))
    firsts, sizes = np.zeros(shape, np.uint32), np.zeros(shape, np.uint32)
    for term in range(len(entries)):
        begin, end = starts[term], starts[term + 1]
        _locate_in_packed(rows[begin:end], counts[begin:end], common, firsts[term], sizes[term])
        if entries[term]["dense"] >= 0:
            _locate_in_dense(dense[entries[term]["dense"]], common, firsts[term], sizes[term])
    mask, skipped = np.zeros(dense.shape[1], np.uint8), np.empty(len(terms), np.int64)
    for at in range(len(common)):
        for word in range(len(terms)):
            skipped[word] = 0
        # Each word in turn skips its occurrences left of the window, and may then push the window to the right.
        right, word, inside_count = -(1 << 40), 0, 0
        while inside_count < len(terms) and skipped[word] < sizes[terms[word], at]:
            entry = entries[terms[word]]
            width = int(np.int64(entry["position_bits"]))
            bit = entry["position_bit"] + (firsts[terms[word], at] + skipped[word]) * width
            shifted = _read_value(words, bit, width) - offsets[word]
            if shifted < right - slop:
                skipped[word] += 1
                continue
            inside_count = 1 if shifted > right else inside_count + 1
            right = max(right, shifted)
            word = word + 1 if word + 1 < len(terms) else 0
        mask[common[at]] = inside_count == len(terms)
    return mask
