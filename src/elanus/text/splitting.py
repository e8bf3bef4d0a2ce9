"""Vectorized tokenization into maximal runs of characters from a set.

The texts are concatenated in one UTF-8 buffer, which the text kernel splits in one pass. Its NumPy fallback marks each
character's membership in the set on all of its bytes.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.model.columns import Mask, Rows
from elanus.text.native import KERNEL, request_kernel
from elanus.text.native.entries import TABLE_FULL, UNSUPPORTED
from elanus.text.tokens import Tokens, dictionary_encode_terms

BLOCK_BYTES: Final = 1 << 18
"""Bytes of text processed per block, so that intermediate data stays in the CPU cache and the GIL is held briefly."""
SHORT_BYTES: Final = 512
TERMS_EXPECTED: Final = 1 << 14
TOKENS_PER_TERM: Final = 16
"""The kernel's first table has room for that many terms, or for one in this many tokens; its second for all tokens."""
_MARKED: Final = re.compile(rb"\x01+")
_CONTINUATION: Final = 0x80
_LEADS: Final = np.array([0xC0, 0xE0, 0xF0], np.uint8)
"""The lowest lead bytes of two-, three- and four-byte characters."""


class Runs(NamedTuple):
    """The start and end offsets of runs in the buffer, and their concatenated bytes."""

    starts: Rows
    ends: Rows
    data: npt.NDArray[np.uint8]


class Utf8(NamedTuple):
    """Text i is data[offsets[i]:offsets[i + 1]]."""

    data: npt.NDArray[np.uint8]
    offsets: Rows

    @staticmethod
    def of(texts: pa.Array) -> Utf8:
        """View a large_string array without NULLs."""
        if not len(texts):
            return Utf8(np.zeros(0, np.uint8), np.zeros(1, np.int64))
        _, offset_buffer, data_buffer = texts.buffers()
        offsets = np.frombuffer(offset_buffer, np.int64, len(texts) + 1, texts.offset * 8)
        data = np.frombuffer(data_buffer or b"", np.uint8)[offsets[0] : offsets[-1]]
        return Utf8(data, offsets - offsets[0])


def split(texts: pa.Array, inside: Mask) -> Tokens:
    """Tokenize each text into runs of the characters in `inside`."""
    if len(texts) == 1 and texts.nbytes <= SHORT_BYTES and (short := texts[0].as_py()).isascii():
        return _split_short(short, inside)
    text = Utf8.of(texts)
    tokens = _split_by_kernel(text, inside) if request_kernel(len(text.data)) else None
    return _split_by_numpy(text, inside) if tokens is None else tokens


def _split_by_kernel(text: Utf8, inside: Mask) -> Tokens | None:
    """Return the tokens, or None if the kernel leaves these texts to NumPy."""
    text_count, size = len(text.offsets) - 1, len(text.data)
    capacity = KERNEL.entries["bound_tokens"](text.data, size, inside) + text_count
    columns, offsets = np.empty((4, capacity), np.int32), np.empty(text_count + 1, np.int64)
    term_data = np.empty(size, np.uint8)
    for terms_max in (min(capacity, max(TERMS_EXPECTED, capacity // TOKENS_PER_TERM)), capacity):
        table = np.zeros(2 << terms_max.bit_length(), np.int32)
        term_offsets = np.empty(len(table) // 2 + 1, np.int64)
        outputs = columns, capacity, offsets, term_data, term_offsets
        term_count = KERNEL.entries["split"](text.data, text.offsets, text_count, inside, table, len(table), *outputs)
        if term_count != TABLE_FULL:
            break
    if term_count == UNSUPPORTED:
        return None
    term_offsets = term_offsets[: term_count + 1].copy()
    term_data = term_data[: term_offsets[-1]].copy()
    terms = pa.LargeStringArray.from_buffers(term_count, pa.py_buffer(term_offsets), pa.py_buffer(term_data))
    numbers, positions, starts, ends = columns[:, : offsets[-1]]
    return Tokens(terms, numbers, positions, np.ones(len(numbers), np.int32), starts, ends, offsets)


def _split_by_numpy(text: Utf8, inside: Mask) -> Tokens:
    runs = _runs(text, inside)
    offsets = np.searchsorted(runs.starts, text.offsets).astype(np.int64)
    owners = repeat_in_chunks(np.arange(len(offsets) - 1), np.diff(offsets))
    lengths = runs.ends - runs.starts
    numbers, terms = dictionary_encode_terms(strings(runs.data, lengths))
    starts = (runs.starts - text.offsets[owners]).astype(np.int32)
    return Tokens(
        terms,
        numbers,
        (np.arange(len(lengths)) - offsets[owners]).astype(np.int32),
        np.ones(len(lengths), np.int32),
        starts,
        starts + lengths.astype(np.int32),
        offsets,
    )


def split_words(text: str, inside: Mask) -> list[str]:
    """Return the runs of one text, without NumPy's fixed costs."""
    is_inside = inside.data
    separators = [code for code in map(ord, set(text)) if not is_inside[code]]
    if not separators:
        return [text] if text else []
    return list(filter(None, text.translate(dict.fromkeys(separators, separators[0])).split(chr(separators[0]))))


def short_runs(text: str, inside: Mask) -> list[tuple[int, int]]:
    """Return the (start, end) of each run in an ASCII text."""
    return [run.span() for run in _MARKED.finditer(text.encode().translate(inside[:256].tobytes()))]


def _split_short(text: str, inside: Mask) -> Tokens:
    """Tokenize one short ASCII text, such as a query, for which plain Python is faster than arrays."""
    edges = short_runs(text, inside)
    positions: dict[str, int] = {}
    numbers = [positions.setdefault(text[start:end], len(positions)) for start, end in edges]
    spans = np.array(edges, np.int32).reshape(-1, 2)
    return Tokens(
        pa.array(positions, pa.large_string()),
        np.array(numbers, np.int32),
        np.arange(len(edges), dtype=np.int32),
        np.ones(len(edges), np.int32),
        spans[:, 0],
        spans[:, 1],
        np.array([0, len(edges)]),
    )


def strings(data: npt.NDArray[np.uint8], lengths: npt.NDArray[Any]) -> pa.Array:
    """Build a string array from concatenated bytes and the length of each string."""
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths)))
    return pa.LargeStringArray.from_buffers(len(lengths), pa.py_buffer(offsets), pa.py_buffer(data))


def extract_spans(data: npt.NDArray[np.uint8], starts: Rows, ends: Rows) -> pa.Array:
    """Return the strings at these byte ranges, which may overlap."""
    lengths = ends - starts
    stops = np.cumsum(lengths)
    positions = np.arange(int(stops[-1]) if len(stops) else 0) + repeat_in_chunks(starts - stops + lengths, lengths)
    return strings(data[positions], lengths)


def character_starts(data: npt.NDArray[np.uint8]) -> Rows:
    """Return the byte offset of each character."""
    return np.flatnonzero((data & 0xC0) != _CONTINUATION)


def byte_spans(texts: pa.Array, counts: Rows, spans: Rows) -> Rows:
    """Convert character `spans` (words, 2) to byte spans within their texts. Text i has counts[i] words."""
    text = Utf8.of(texts)
    positions = np.append(character_starts(text.data), len(text.data))
    owners = repeat_in_chunks(np.arange(len(texts)), counts)
    firsts = np.searchsorted(positions, text.offsets[:-1])[owners]
    found: Rows = positions[firsts[:, None] + spans] - text.offsets[owners][:, None]
    return found


def _runs(text: Utf8, inside: Mask) -> Runs:
    blocks = [Runs(np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0, np.uint8))]
    first, last = 0, len(text.offsets) - 1
    while first < last:
        start = int(text.offsets[first])
        stop = max(first + 1, int(np.searchsorted(text.offsets, start + BLOCK_BYTES, side="right")) - 1)
        data = text.data[start : int(text.offsets[stop])]
        found = _block_runs(data, text.offsets[first:stop] - start, inside)
        blocks.append(Runs(found.starts + start, found.ends + start, found.data))
        first = stop
    return Runs(*(np.concatenate(columns) for columns in zip(*blocks, strict=True)))


def _block_runs(data: npt.NDArray[np.uint8], text_starts: Rows, inside: Mask) -> Runs:
    """Find the runs in one block. `text_starts` are the byte offsets of its texts."""
    chosen = inside[data]
    wide = np.flatnonzero(data >= _LEADS[0])
    widths = np.searchsorted(_LEADS, data[wide], side="right") + 1
    for width in range(2, 5):
        leads = wide[widths == width]
        codes = (data[leads] & (0x7F >> width)).astype(np.int64)
        for position in range(1, width):
            codes = codes << 6 | data[leads + position] & 0x3F
        chosen_codes = inside[codes]
        for position in range(width):
            chosen[leads + position] = chosen_codes
    starts, ends = _edges(chosen, text_starts[text_starts < len(data)])
    return Runs(starts, ends, data[chosen])


def _edges(chosen: Mask, text_starts: Rows) -> tuple[Rows, Rows]:
    """Return the starts and ends of the runs of True, splitting them at text boundaries."""
    begins, ends = chosen.copy(), chosen.copy()
    begins[1:] &= ~chosen[:-1]
    begins[text_starts] = chosen[text_starts]
    ends[:-1] &= ~chosen[1:]
    before = text_starts[text_starts > 0] - 1
    ends[before] = chosen[before]
    return np.flatnonzero(begins), np.flatnonzero(ends) + 1
