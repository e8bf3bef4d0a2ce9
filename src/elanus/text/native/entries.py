"""The text kernel's entry points. No access is checked, so each caller sizes the arrays as the docstrings say."""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, float32s, inline, int32s, int64s, uint8s
from elanus.text.native.growing_postings import append_postings as append_postings
from elanus.text.native.growing_postings import count_postings as count_postings
from elanus.text.native.growing_postings import score_postings as score_postings
from elanus.text.native.phrases import intersect_lists as intersect_lists
from elanus.text.native.phrases import mark_occurring_phrase as mark_occurring_phrase
from elanus.text.native.phrases import mark_phrase as mark_phrase
from elanus.text.native.postings import best_documents as best_documents
from elanus.text.native.postings import count_documents as count_documents
from elanus.text.native.postings import unpack_lists as unpack_lists
from elanus.text.native.structs import widen
from elanus.text.native.substrings import mark_substring as mark_substring

TABLE_FULL: Final = -1
UNSUPPORTED: Final = -2
"""The results of `split` if it needs a larger table, and if the texts are not UTF-8 or their hashes collide."""
PROBES_MAX: Final = 512
"""Only words that were chosen to collide probe this many slots. Without a limit they would take quadratic time."""
_CODE_POINTS: Final = 0x110000
_HASH_FACTOR: Final = 0x2545F4914F6CDD1D
_WORD: Final = 0xFFFFFFFF


def define(module: object, target: object) -> None:
    """Define the program's primitives. It has none."""


@inline
def _character_bytes(lead: int) -> int:
    return 2 if lead < 0xE0 else 3 if lead < 0xF0 else 4


@inline
def _decode(address: int, size: int) -> int:
    """Return the character of several bytes that starts these `size` bytes, or -1 if they are malformed."""
    data = uint8s(address)
    lead = widen(data[0])
    width = _character_bytes(lead)
    if lead < 0xC0 or width > size:
        return -1
    code = lead & (0x7F >> width)
    for at in range(1, width):
        byte = widen(data[at])
        if byte & 0xC0 != 0x80:
            return -1
        code = code << 6 | byte & 0x3F
    return int(code) if code < _CODE_POINTS else -1


@inline
def _are_equal(left: int, right: int, size: int) -> bool:
    at = 0
    while at < size and uint8s(left)[at] == uint8s(right)[at]:
        at += 1
    return at == size


@entry
def bound_tokens(data: Array, size: int, inside: Array) -> int:
    """Return at least the number of tokens in `size` bytes of one text: any wide character may end a token."""
    text, is_inside = uint8s(data_of(data)), uint8s(data_of(inside))
    count, was_inside = 0, 0
    for at in range(size):
        byte = widen(text[at])
        may_be_inside = widen(is_inside[byte]) | byte >> 7
        count += (may_be_inside & ~was_inside) + (byte >> 7 & byte >> 6)
        was_inside = may_be_inside
    return count


@entry
def split(
    data: Array,
    offsets: Array,
    text_count: int,
    inside: Array,
    table: Array,
    slot_count: int,
    tokens: Array,
    capacity: int,
    token_offsets: Array,
    term_data: Array,
    term_offsets: Array,
) -> int:
    """Split texts into runs of the characters that are `inside`, and return the number of distinct terms.

    `tokens`, int32 (4, capacity), gets each token's term number, position, start and end, and `token_offsets` their
    bounds by text. `term_data`, as large as `data`, gets the terms in the order of their first occurrence, and
    `term_offsets` (slot_count / 2 + 1) their bounds. `table` is int32 and zeroed, and `slot_count` a power of two.
    """
    text, bounds, is_inside = data_of(data), int64s(data_of(offsets)), uint8s(data_of(inside))
    slots, columns, firsts = int32s(data_of(table)), int32s(data_of(tokens)), int64s(data_of(token_offsets))
    terms, term_bounds = data_of(term_data), int64s(data_of(term_offsets))
    token, term_count = 0, 0
    term_bounds[0] = 0
    for number in range(text_count):
        origin, stop = bounds[number], bounds[number + 1]
        firsts[number] = token
        at = origin
        while at < stop:
            start, state, width = at, 0, 0
            while at < stop:
                code, width = widen(uint8s(text)[at]), 1
                if code >= 0x80:
                    code, width = _decode(text + at, stop - at), _character_bytes(code)
                    if code < 0:
                        return UNSUPPORTED
                if not is_inside[code]:
                    break
                state = (state + code + 1) * _HASH_FACTOR
                at += width
            size = at - start
            if size:
                home = (state ^ state >> 29) * _HASH_FACTOR >> 32
                probe = home
                term = slots[probe & (slot_count - 1)] - 1
                while term >= 0:
                    known = term_bounds[term]
                    if term_bounds[term + 1] - known == size and _are_equal(terms + known, text + start, size):
                        break
                    probe += 1
                    if probe - home > PROBES_MAX:
                        return UNSUPPORTED
                    term = slots[probe & (slot_count - 1)] - 1
                if term < 0:
                    if 2 * term_count >= slot_count:
                        return TABLE_FULL
                    term = term_count
                    term_count += 1
                    slots[probe & (slot_count - 1)] = term_count
                    known = term_bounds[term]
                    term_bounds[term_count] = known + size
                    for byte in range(size):
                        uint8s(terms + known)[byte] = uint8s(text + start)[byte]
                columns[token] = term
                columns[capacity + token] = token - firsts[number]
                columns[2 * capacity + token] = start - origin
                columns[3 * capacity + token] = at - origin
                token += 1
            at += width  # Past the separator, or the end of the text.
    firsts[text_count] = token
    return term_count


@entry
def hash_terms(data: Array, offsets: Array, term_count: int, bytes_max: int, table: Array, hashes: Array) -> int:
    """Fill `hashes` (uint32) with the CRC-32 of each term's first bytes. `table` is that of the CRC, as int64."""
    text, bounds, steps = uint8s(data_of(data)), int64s(data_of(offsets)), int64s(data_of(table))
    for term in range(term_count):
        state = _WORD
        for at in range(bounds[term], min(bounds[term + 1], bounds[term] + bytes_max)):
            state = steps[(state ^ widen(text[at])) & 0xFF] ^ state >> 8
        int32s(data_of(hashes))[term] = state ^ _WORD
    return 0


@entry
def list_keys(numbers: Array, offsets: Array, text_count: int, dimensions: Array, keys: Array) -> int:
    """Fill `keys` (uint64) with each token's text number, above the uint32 dimension of its term (int32 `numbers`)."""
    terms, bounds, hashes = int32s(data_of(numbers)), int64s(data_of(offsets)), int32s(data_of(dimensions))
    for number in range(text_count):
        for token in range(bounds[number], bounds[number + 1]):
            int64s(data_of(keys))[token] = number << 32 | widen(hashes[terms[token]]) & _WORD
    return 0


@entry
def count_keys(keys: Array, offsets: Array, text_count: int, entry_offsets: Array) -> int:
    """Replace each run of sorted `keys` by a sparse vector's entry, and return their number.

    An entry is the dimension and, as float32, the run's length. `entry_offsets` (int64) gets their bounds by text.
    """
    start, bounds, firsts = data_of(keys), int64s(data_of(offsets)), int64s(data_of(entry_offsets))
    count, previous, length = 0, -1, 0
    for number in range(text_count):
        firsts[number] = count
        for token in range(bounds[number], bounds[number + 1]):
            key = int64s(start)[token]
            is_new = widen(key != previous)
            count, previous, length = count + is_new, key, length * (1 - is_new) + 1
            int32s(start)[2 * count - 2] = key
            float32s(start)[2 * count - 1] = length
    firsts[text_count] = count
    return count


@entry
def transpose(
    columns: Array,
    values: Array,
    starts: Array,
    stops: Array,
    row_count: int,
    column_count: int,
    bounds: Array,
    rows_out: Array,
    values_out: Array,
) -> int:
    """Sort the entries of a sparse matrix by column, stably. Row i has the entries from starts[i] to stops[i].

    Entries are int32. `bounds` (column_count + 2) is zeroed, and gets each column's start and the last one's end.
    """
    numbers, payloads = int32s(data_of(columns)), int32s(data_of(values))
    firsts, ends, free = int64s(data_of(starts)), int64s(data_of(stops)), int64s(data_of(bounds))
    sorted_rows, sorted_payloads = int32s(data_of(rows_out)), int32s(data_of(values_out))
    for row in range(row_count):
        for at in range(firsts[row], ends[row]):
            free[numbers[at] + 2] += 1
    for column in range(column_count):
        free[column + 2] += free[column + 1]
    for row in range(row_count):
        for at in range(firsts[row], ends[row]):
            target = free[numbers[at] + 1]
            free[numbers[at] + 1] = target + 1
            sorted_rows[target] = row
            sorted_payloads[target] = payloads[at]
    return 0


@entry
def pack(words: Array, values: Array, bounds: Array, first_bits: Array, widths: Array, sequence_count: int) -> int:
    """Write each sequence of `values` (int32) into the zeroed bits of `words` (uint32), which has a word to spare."""
    stream, numbers, ends = int32s(data_of(words)), int32s(data_of(values)), int64s(data_of(bounds))
    for sequence in range(sequence_count):
        bit, width = int64s(data_of(first_bits))[sequence], int64s(data_of(widths))[sequence]
        word, filled, pending = bit >> 5, bit & 31, 0
        for at in range(ends[sequence], ends[sequence + 1]):
            pending |= widen(numbers[at]) << filled
            filled += width
            stream[word] |= pending
            step = filled >> 5
            word, filled, pending = word + step, filled & 31, pending >> (32 * step)
        stream[word] |= pending
    return 0


@entry
def unpack(words: Array, values: Array, bounds: Array, first_bits: Array, widths: Array, sequence_count: int) -> int:
    """Read what `pack` has written into `values`."""
    stream, numbers, ends = int32s(data_of(words)), int32s(data_of(values)), int64s(data_of(bounds))
    for sequence in range(sequence_count):
        bit, width = int64s(data_of(first_bits))[sequence], int64s(data_of(widths))[sequence]
        for at in range(ends[sequence], ends[sequence + 1]):
            pair = widen(stream[bit >> 5]) & _WORD | widen(stream[(bit >> 5) + 1]) << 32
            numbers[at] = pair >> (bit & 31) & ((1 << width) - 1)
            bit += width
    return 0
