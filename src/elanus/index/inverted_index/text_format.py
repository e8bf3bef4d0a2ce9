"""The file of compressed postings, which serves BM25 and, if it has positions, text matching too.

Its arrays (`file.write_arrays`):

- `entries`: the term dictionary, one `ENTRY` per list, sorted by dimension (the term's hash) and then by term. The
  trailer has the first dimension of each page of `PAGE_ENTRIES`, so a lookup reads one page.
- `lengths`: each row's token count.
- `words`: a stream of bits, least significant first, in uint32. A packed list is the gaps between its rows, followed by
  its frequencies less 1. The positions of each term, row after row, follow all lists. Each such sequence has the width
  of its largest value (frame of reference).
- `dense`: uint8 (dense terms, rows); see `compiled.text_postings`.
- `terms_offsets`, `terms_bytes`, `valid`: for matching, the sorted terms and the bitmap of non-null rows.

BM25 treats terms with the same hash as one term, whereas matching tells them apart. So the entries of such terms are
preceded by an extra entry, with the sum of their lists and no positions.

No score is stored, so the file is valid for any BM25 parameters.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.array_types import Ints64, Uints8, Uints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.errors import check
from elanus.index.columns.sparse import PADDING, Dimensions, SparseVectors
from elanus.index.compiled.text_postings import TermEntries
from elanus.index.file import MAGIC, Trailer, read_trailer, write_arrays
from elanus.index.scalars.extract import pack_bits
from elanus.index.scalars.file import VALID, value_arrays
from elanus.index.sections import SectionReader
from elanus.model.columns import Mask
from elanus.model.types import Metric
from elanus.text.hashing import hash_terms
from elanus.text.native import KERNEL, request_kernel
from elanus.text.native.structs import ENTRY as ENTRY
from elanus.text.positions import Occurrences

COMPRESSED_VERSION: Final = 4
"""The file format version (`IndexFile.version`) of compressed postings, whichever index type they serve."""
PAGE_ENTRIES: Final = 256
"""The number of entries in one page of the term dictionary."""
DENSE_SHARE: Final = 1 / 12
"""The smallest share of the rows in which a term must occur to be stored densely, as one frequency byte per row.

From this share on, the bytes take less time to score than a bit-packed posting list.
"""
DENSE_COUNT_MAX: Final = 255
"""The largest term frequency that a dense list (one byte per row) stores.

A row with a larger frequency goes into the term's bit-packed posting list.
"""
PACKED_AT_ONCE: Final = 1 << 15
"""The most values that the NumPy fallback packs or unpacks at a time."""
PAGES: Final = "pages"
"""The key, in an index file's metadata, of the list of the first term hash on each page of the term dictionary."""
TOKEN_COUNT: Final = "token_count"
"""The key, in an index file's metadata, of the total number of tokens in all rows."""
ANALYZER: Final = "analyzer"
"""The key, in an index file's metadata, of the analyzer's version. Only a file with token positions has it."""


class TermEntry(NamedTuple):
    """One entry of the term dictionary, which says where a term's postings and positions are stored.

    `dimension` is the term's hash, and `frequency` its document frequency. The term's text is the range
    `term_start:term_stop` of the file's array `terms_bytes`.

    The file's bit stream has `packed_count` postings of the term from `first_bit` on, and `position_count` positions
    from `position_bit` on. The `*_bits` fields are the bits per row gap, per frequency and per position.

    A common term also has an array with its frequency in every row. `dense` is the number of that array, or -1.
    """

    dimension: int
    frequency: int
    dense: int
    packed_count: int
    first_bit: int
    position_bit: int
    position_count: int
    term_start: int
    term_stop: int
    gap_bits: int
    count_bits: int
    position_bits: int


ENTRY_STRUCT: Final = struct.Struct("<IIiIqqIIIBBH")
"""The layout of `ENTRY`, for reading a single one."""


class _Lists(NamedTuple):
    """Non-empty posting lists, concatenated.

    List i is the slice `bounds[i]:bounds[i + 1]` of `rows` (ascending) and of `counts` (the term frequencies).
    """

    dimensions: Dimensions
    bounds: Ints64
    rows: Uints32
    counts: Uints32


def is_compressed(data: memoryview) -> bool:
    """Return whether an index file holds compressed postings."""
    return bytes(data[-len(MAGIC) :]) == MAGIC and PAGES in read_trailer(data).params


def encode_term_vectors(index_type: str, vectors: SparseVectors) -> Sequence[memoryview]:
    """Build a file of compressed postings, without positions, from the term vectors of a BM25 function."""
    dimensions, counts, offsets = vectors.read_entries()
    rows = repeat_in_chunks(np.arange(len(vectors), dtype=np.uint32), np.diff(offsets))
    keys = dimensions.astype("<u8")  # Sorting these with their ordinals is several times faster than an argsort.
    keys <<= np.uint64(32)
    keys |= np.arange(len(keys), dtype=np.uint32)
    keys.sort()
    order, dimensions = keys.view("<u4").reshape(-1, 2).T
    order = order.astype(np.intp)  # Indexing would hold the GIL while it converts them.
    firsts = np.flatnonzero(_mark_changes(dimensions))
    lists = _Lists(dimensions[firsts], np.append(firsts, len(keys)), rows[order], counts[order].astype(np.uint32))
    del keys, order, dimensions, rows
    entries, words, dense = _encode_lists(lists, len(vectors))
    trailer = Trailer(index_type, Metric.BM25, len(vectors), 0)
    return _write(trailer, entries, vectors.lengths, {"words": words, "dense": dense})


def encode_occurrences(
    index_type: str, occurrences: Occurrences, valid: Mask | None, analyzer_version: str
) -> Sequence[memoryview]:
    """Build a file of compressed postings with positions. `valid` marks the non-null rows (None: all)."""
    used = np.flatnonzero(np.diff(occurrences.starts))
    terms = occurrences.terms.take(used)
    row_count = occurrences.text_count
    starts = np.append(occurrences.starts[used], len(occurrences.texts)).astype(np.int64)
    lists = _count_occurrences(hash_terms(terms) % np.uint32(PADDING), starts, occurrences.texts)
    lengths = np.zeros(row_count, np.uint32)
    np.add.at(lengths, lists.rows, lists.counts)
    lists = _prepend_collisions(lists)
    entries, words, dense = _encode_lists(lists, row_count)
    del lists
    arrays = value_arrays("terms", terms)
    check(max(len(arrays["terms_bytes"]), len(occurrences.texts)) < 1 << 32, "the segment has too much text")
    widths = _measure_widths(occurrences.positions, starts)
    position_bits = 32 * len(words) + _accumulate(widths * np.diff(starts))
    words = np.pad(words, (0, _count_words(position_bits[-1]) - len(words)))
    _pack(words, occurrences.positions, starts, position_bits[:-1], widths)
    of_terms = entries[len(entries) - len(terms) :]
    of_terms["position_bit"] = position_bits[:-1]
    of_terms["position_bits"] = widths
    of_terms["position_count"] = np.diff(starts)
    of_terms["term_start"] = arrays["terms_offsets"][:-1]
    of_terms["term_stop"] = arrays["terms_offsets"][1:]
    if valid is not None:
        arrays[VALID] = pack_bits(valid)
    trailer = Trailer(index_type, Metric.BM25, row_count, 0, {ANALYZER: analyzer_version})
    entries = entries[np.argsort(entries["dimension"], kind="stable")]
    return _write(trailer, entries, lengths, {"words": words, "dense": dense, **arrays})


def decode_occurrences(data: memoryview, analyzer_version: str) -> Occurrences | None:
    """Decode a file of compressed postings back into its terms' occurrences.

    Returns None if the file has no positions, or was built by another version of the analyzer.
    """
    trailer = read_trailer(data)
    if trailer.params.get(ANALYZER) != analyzer_version:
        return None
    file = SectionReader(data, trailer)
    entries = file.view("entries").view(ENTRY)
    words = file.view("words")
    entries = entries[entries["position_count"] > 0]
    entries = entries[np.lexsort((entries["term_stop"], entries["term_start"]))]
    starts = _accumulate(entries["position_count"].astype(np.int64))
    positions = _unpack(words, starts, entries["position_bit"], entries["position_bits"])
    texts = _decode_texts(entries, words, file.view("dense"))
    return Occurrences(file.read_strings("terms"), starts, texts, positions, trailer.row_count)


def _decode_texts(entries: TermEntries, words: Uints32, dense: Uints8) -> Uints32:
    """Decode the posting lists of the terms in `entries`, and return their row numbers in one array, term by term.

    A row appears once for each occurrence of the term in it.
    """
    sizes = entries["packed_count"].astype(np.int64)
    bounds = _accumulate(sizes)
    gaps = _unpack(words, bounds, entries["first_bit"], entries["gap_bits"])
    counts = _unpack(words, bounds, entries["first_bit"] + sizes * entries["gap_bits"], entries["count_bits"]) + 1
    totals = np.zeros(len(gaps) + 1, np.uint32)  # They may wrap around, which their differences undo.
    np.cumsum(gaps, out=totals[1:])
    rows = totals[1:] - repeat_in_chunks(totals[bounds[:-1]], sizes)
    chunks = []
    done = 0
    for term in np.flatnonzero(entries["dense"] >= 0).tolist():
        start, stop = bounds[term : term + 2]
        chunks.append(repeat_in_chunks(rows[done:start], counts[done:start]))
        by_row = dense[entries["dense"][term]].astype(np.uint32)
        by_row[rows[start:stop]] = counts[start:stop]
        present = np.flatnonzero(by_row != 0)
        chunks.append(repeat_in_chunks(present.astype(np.uint32), by_row[present]))
        done = stop
    return np.concatenate([*chunks, repeat_in_chunks(rows[done:], counts[done:])])


def _count_occurrences(dimensions: Dimensions, starts: Ints64, texts: Uints32) -> _Lists:
    is_first = _mark_changes(texts)
    is_first[starts[:-1]] = True
    firsts = np.flatnonzero(is_first)
    counts = np.empty(len(firsts), np.uint32)
    np.subtract(firsts[1:], firsts[:-1], out=counts[:-1], casting="unsafe")  # Without a copy of 64 bits.
    counts[-1:] = len(texts) - firsts[-1:]
    return _Lists(dimensions, firsts.searchsorted(starts), texts[firsts], counts)


def _prepend_collisions(lists: _Lists) -> _Lists:
    """Return the posting lists, preceded by one merged list for each dimension to which several terms hash.

    A merged list has the sum of those terms' frequencies in each row.
    """
    _, numbers, term_counts = np.unique(lists.dimensions, return_inverse=True, return_counts=True)
    collides = term_counts[numbers] > 1
    sizes = np.diff(lists.bounds)
    if not collides.any():
        return lists
    is_chosen = repeat_in_chunks(collides, sizes)
    keys = repeat_in_chunks(lists.dimensions[collides].astype("<u8") << np.uint64(32), sizes[collides])
    keys, numbers = np.unique(keys | lists.rows[is_chosen], return_inverse=True)
    rows, dimensions = keys.view("<u4").reshape(-1, 2).T
    firsts = np.flatnonzero(_mark_changes(dimensions))
    return _Lists(
        np.concatenate((dimensions[firsts], lists.dimensions)),
        np.concatenate((firsts, lists.bounds + len(keys))),
        np.concatenate((rows, lists.rows)),
        np.concatenate((np.bincount(numbers, lists.counts[is_chosen]).astype(np.uint32), lists.counts)),
    )


def _encode_lists(lists: _Lists, row_count: int) -> tuple[TermEntries, Uints32, Uints8]:
    """Compress posting lists, and return three arrays for the index file.

    The first has each list's term dictionary entry, in the order of `lists`. The second has the bit-packed postings.
    The third has one frequency byte per row for each frequent term.
    """
    entries = np.zeros(len(lists.dimensions), ENTRY)
    sizes = np.diff(lists.bounds)
    entries["dimension"] = lists.dimensions
    entries["frequency"] = sizes
    entries["dense"] = -1
    dense_terms = np.flatnonzero(sizes >= DENSE_SHARE * row_count)
    dense = np.zeros((len(dense_terms), row_count), np.uint8)
    is_packed = np.ones(len(lists.rows), np.bool_)
    entries["dense"][dense_terms] = np.arange(len(dense_terms))
    for by_row, term in zip(dense, dense_terms.tolist(), strict=True):
        span = slice(lists.bounds[term], lists.bounds[term + 1])
        is_packed[span] = lists.counts[span] > DENSE_COUNT_MAX
        by_row[lists.rows[span]] = np.where(is_packed[span], 0, lists.counts[span])
        sizes[term] = np.count_nonzero(is_packed[span])
    bounds = _accumulate(sizes)
    rows = lists.rows[is_packed]
    counts = lists.counts[is_packed] - np.uint32(1)
    gaps = np.diff(rows, prepend=np.uint32(0))
    firsts = bounds[:-1][sizes > 0]
    gaps[firsts] = rows[firsts]
    gap_bits, count_bits = _measure_widths(gaps, bounds), _measure_widths(counts, bounds)
    first_bits = _accumulate(sizes * (gap_bits + count_bits))
    words = np.zeros(_count_words(first_bits[-1]), np.uint32)
    _pack(words, gaps, bounds, first_bits[:-1], gap_bits)
    _pack(words, counts, bounds, np.asarray(first_bits[:-1] + sizes * gap_bits, np.int64), count_bits)
    entries["packed_count"] = sizes
    entries["first_bit"] = first_bits[:-1]
    entries["gap_bits"] = gap_bits
    entries["count_bits"] = count_bits
    return entries, words, dense


def _write(
    trailer: Trailer, entries: TermEntries, lengths: npt.NDArray[Any], arrays: dict[str, npt.NDArray[Any]]
) -> Sequence[memoryview]:
    dimensions = entries["dimension"]
    lengths = lengths.astype(np.min_scalar_type(int(lengths.max(initial=0))))
    params = {PAGES: dimensions[::PAGE_ENTRIES].tobytes().hex(), TOKEN_COUNT: int(lengths.sum(dtype=np.int64))}
    dimension = int(dimensions[-1]) + 1 if len(entries) else 0
    trailer = msgspec.structs.replace(trailer, dimension=dimension, params=trailer.params | params)
    return write_arrays({"entries": entries.view(np.uint8), "lengths": lengths, **arrays}, trailer)


def _mark_changes(values: npt.NDArray[Any]) -> Mask:
    """Return a mask of the values that differ from their predecessor. The first value is always marked."""
    is_new = np.ones(len(values), np.bool_)
    np.not_equal(values[1:], values[:-1], out=is_new[1:])
    return is_new


def _accumulate(sizes: Ints64) -> Ints64:
    return np.concatenate((np.zeros(1, np.int64), np.cumsum(sizes)))


def _count_words(bit_count: int) -> int:
    """Return the number of uint32 words for `bit_count` bits, with padding: a reader always loads two words."""
    return int(bit_count) // 32 + 2


def _measure_widths(values: npt.NDArray[Any], bounds: Ints64) -> Ints64:
    """Return the bit width of the largest value in each sequence `values[bounds[i]:bounds[i + 1]]`."""
    widths = np.zeros(len(bounds) - 1, np.int64)
    has_values = np.diff(bounds) > 0
    widths[has_values] = np.frexp(np.maximum.reduceat(values, bounds[:-1][has_values]).astype(np.float64))[1]
    return widths


def _as_contiguous(*arrays: npt.NDArray[Any]) -> list[Ints64]:
    return [np.ascontiguousarray(array, np.int64) for array in arrays]


def _unpack(words: Uints32, bounds: Ints64, first_bits: Ints64, widths: npt.NDArray[Any]) -> Uints32:
    """Decode bit-packed sequences into one array.

    Sequence i starts at `first_bits[i]` of `words`, has `widths[i]` bits per value, and fills `bounds[i]:bounds[i + 1]`
    of the result.
    """
    bounds, first_bits, widths = _as_contiguous(bounds, first_bits, widths)
    values = np.empty(bounds[-1], np.uint32)
    if request_kernel(values.nbytes):
        KERNEL.entries["unpack"](words, values, bounds, first_bits, widths, len(widths))
        return values
    for start in range(0, len(values), PACKED_AT_ONCE):
        ordinals = np.arange(start, min(start + PACKED_AT_ONCE, len(values)))
        sequences = bounds.searchsorted(ordinals, "right") - 1
        bits = first_bits[sequences] + (ordinals - bounds[sequences]) * widths[sequences]
        pairs = words[bits >> 5] | words[(bits >> 5) + 1].astype(np.int64) << 32
        values[ordinals] = pairs >> (bits & 31) & (1 << widths[sequences]) - 1
    return values


def _pack(words: Uints32, values: npt.NDArray[Any], bounds: Ints64, first_bits: Ints64, widths: Ints64) -> None:
    """Write each sequence `values[bounds[i]:bounds[i + 1]]` into `words` at `first_bits[i]`, in `widths[i]` bits each.

    `first_bits` must ascend, and all values must be below 2**31.
    """
    if request_kernel(values.nbytes):
        numbers = np.ascontiguousarray(values, np.uint32)
        KERNEL.entries["pack"](words, numbers, *_as_contiguous(bounds, first_bits, widths), len(widths))
        return
    origins = first_bits - bounds[:-1] * widths
    for start in range(0, len(values), PACKED_AT_ONCE):
        stop = min(start + PACKED_AT_ONCE, len(values))
        first, last = bounds.searchsorted(start, "right") - 1, bounds.searchsorted(stop)
        sizes = np.diff(bounds[first : last + 1].clip(start, stop))
        bits = origins[first:last].repeat(sizes) + np.arange(start, stop) * widths[first:last].repeat(sizes)
        targets = bits >> 5
        firsts = np.flatnonzero(_mark_changes(targets))
        pairs = np.bitwise_or.reduceat(values[start:stop] << (bits & 31), firsts)
        words[targets[firsts]] |= pairs.astype(np.uint32)
        words[targets[firsts] + 1] |= (pairs >> 32).astype(np.uint32)
