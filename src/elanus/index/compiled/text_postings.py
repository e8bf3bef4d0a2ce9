"""Kernels over the compressed postings of `inverted_index.text_format`: decoding, BM25's counts and top k, and phrases.

A term's rows are in a *packed* list, which a query decodes once, or in a *dense* one, which has a frequency byte for
every row and is read in place. A dense term also has a packed list, for the rows whose frequency exceeds a byte.

Each function calls the text kernel (`text.native.postings`, `text.native.phrases`), and has a NumPy fallback with the
same results. The kernel checks no access, so arrays must have the types that the signatures name.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from numpy import ascontiguousarray as contiguous

from elanus.base.array_types import Floats32, Floats64, Ints32, Ints64, Uints8, Uints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.text.compiled.phrases import PhraseOccurrences, PhraseQuery, texts_with_phrase_numpy
from elanus.text.native import KERNEL
from elanus.text.native.calls import with_fallback
from elanus.text.native.postings import measure_scratch
from elanus.text.native.structs import DEFERRED_SHARE as DEFERRED_SHARE
from elanus.text.native.structs import WINDOW as WINDOW

type TermEntries = npt.NDArray[Any]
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


def _count_packed(entries: TermEntries) -> int:
    return int(sum(entries["packed_count"].tolist()))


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


@with_fallback(unpack_lists_numpy)
def unpack_lists(words: Uints32, entries: TermEntries) -> tuple[Ints64, Ints32, Ints32]:
    """Decode the packed posting lists of `entries`, and return (bounds, rows, frequencies).

    Entry i owns the positions from bounds[i] to bounds[i + 1] of the other two arrays. Its rows ascend.
    """
    bounds = np.empty(len(entries) + 1, np.int64)
    rows, counts = np.empty((2, _count_packed(entries)), np.int32)
    KERNEL.entries["unpack_lists"](words, contiguous(entries), len(entries), bounds, rows, counts)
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


@with_fallback(count_documents_numpy)
def count_documents(words: Uints32, dense: Uints8, entries: TermEntries, keep: Uints8, listed: Ints64) -> Ints64:
    """Return each term's document frequency among selected rows.

    The caller passes the same selection twice: as the 0/1 mask `keep`, and as the row numbers `listed`.
    """
    counts = np.empty(len(entries), np.int64)
    terms = contiguous(entries), len(entries)
    selection = contiguous(keep), contiguous(listed, np.int64), len(listed)
    KERNEL.entries["count_documents"](words, dense, dense.shape[1], *terms, *selection, counts)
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


@with_fallback(best_documents_numpy)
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
    posting_count = _count_packed(entries)
    scratch = np.empty(measure_scratch(len(entries), posting_count), np.uint8)
    scores, rows = np.empty(k, np.float32), np.empty(k, np.int64)
    column = words, dense, lengths, len(lengths)
    terms = contiguous(entries), contiguous(weights, np.float64), len(entries)
    selection = contiguous(keep), len(keep), contiguous(listed, np.int64), len(listed)
    count = KERNEL.entries["best_documents"](
        *column, *terms, *options, *selection, scratch, posting_count, scores, rows, k
    )
    return scores[:count], rows[:count]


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


@with_fallback(mark_phrase_numpy)
def mark_phrase(
    words: Uints32, dense: Uints8, entries: TermEntries, terms: Ints64, offsets: Ints64, slop: int
) -> Uints8:
    """Return 1 for each row with the phrase; see `text.matching.Phrase`.

    `entries` are the phrase's distinct terms, rarest first. Word i of the phrase is entries[terms[i]], and has the
    position offsets[i] within the phrase.
    """
    row_count = dense.shape[1]
    bounds, rows, counts = unpack_lists.now(words, entries)
    lists = dense, row_count, contiguous(entries), len(entries), bounds, rows
    common = np.empty(entries[0]["frequency"] + 1, np.int32)
    common_count = KERNEL.entries["intersect_lists"](*lists, np.zeros((2, row_count), np.uint8), common)
    spans = np.zeros((len(entries), common_count, 2), np.uint32)
    phrase = (
        contiguous(terms, np.int64),
        contiguous(offsets, np.int64),
        np.empty(len(terms), np.int64),
        len(terms),
        slop,
    )
    mask = np.zeros(row_count, np.uint8)
    KERNEL.entries["mark_phrase"](words, *lists, counts, common, common_count, spans, *phrase, mask)
    return mask
