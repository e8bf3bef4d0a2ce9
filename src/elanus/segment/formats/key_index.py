"""The primary key index of a sealed segment: its sorted keys and their Bloom filter.

A large segment stores both uncompressed in its scalar file, after the last row group, where Parquet readers do not
look. They are searched in the mapping. A small segment, or one of an earlier release, decodes its key column instead.
Like a covering index, it also includes the segment's large, narrow columns, so that reading a row decodes nothing.
In format 4 it is also the only place of the *row-addressed* columns: wide strings and JSON, with one offset per row.

A binary search may cross blocks that are not verified. Its result is right all the same if the keys on both sides of
it are intact, since it has compared those, so only they are verified. It must not cross absent blocks, so in a sparse
copy it stays between two *fence keys*. A file without those has all its keys fetched.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.sorted_search import bisect_strings, view_strings
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.index.file import ALIGNMENT, FOOTER, Section, read_array, read_trailer_as, write_arrays
from elanus.index.scalars.extract import pack_bits, unpack_bits
from elanus.model.columns import BINARY, STRING, Column, Rows, Values
from elanus.objects.block_checksums import BLOCK_BYTES, BlockVerifier, body_bytes, split_footer
from elanus.objects.store import Content, size_of
from elanus.segment.formats.mapped_column import MappedColumn, mapped_column
from elanus.segment.key_filter import Words, build_filter
from elanus.segment.pk_index import Key, KeyBound, find_rows, has_duplicates, pairs_between

MAGIC: Final = b"ELNSKEY3"
STORED_BYTES_MIN: Final = DEFAULT_THRESHOLDS.key_index_bytes_min
BISECT_US: Final = 8.0
"""Cost of one binary search for a string in Python."""
_BISECTED_KEYS_MAX: Final = 4
"""Up to this many strings, searching for each is cheaper than calling Arrow."""
_FENCED_KEYS_MAX: Final = 256
"""A lookup of more keys fetches the whole key column."""
_NO_COLUMNS: Final[Mapping[int, Values]] = {}
_NOTHING: Final = (np.empty(0, np.int64), np.empty(0, np.int64))


class _Trailer(msgspec.Struct, frozen=True):
    """Describes the arrays, whose offsets count from `start`.

    They are `filter`, and either `keys` or `offsets` and `text`. Another column prefixes them with its field id, and
    has the bitmap `valid` if it has nulls. Those in `binary_ids` are not UTF-8 strings. The prefix `fence.` has every
    `fence_rows`-th key, for a reader that cannot afford the scattered blocks of a binary search.
    """

    start: int
    has_duplicates: bool
    sections: dict[str, Section] = {}
    field_ids: tuple[int, ...] = ()
    binary_ids: tuple[int, ...] = ()
    fence_rows: int = 0


def add_key_index(
    scalars: Content,
    keys: Values,
    others: Mapping[int, Values | Column] = _NO_COLUMNS,
    thresholds: Thresholds = DEFAULT_THRESHOLDS,
) -> list[memoryview]:
    """Return the buffers of a scalar file with the index of its sorted keys. It still needs its block checksums.

    `others` are further columns of numbers, strings or JSON, by field id.
    """
    body, footer = split_footer(scalars)
    arrays = {**_to_arrays("", keys), "filter": build_filter(keys)}
    binary_ids = []
    for field_id, other in others.items():
        column = other if isinstance(other, Column) else Column(other)
        arrays |= _to_arrays(f"{field_id}.", column.values)
        if column.valid is not None and not column.valid.all():
            arrays[f"{field_id}.valid"] = pack_bits(column.valid)
        if isinstance(column.values, pa.LargeBinaryArray):
            binary_ids.append(field_id)
    arrays |= _to_arrays("fence.", keys[:: thresholds.fence_rows])  # Last, so that it can be fetched with the trailer.
    padding = -size_of(body) % ALIGNMENT
    trailer = _Trailer(
        size_of(body) + padding,
        has_duplicates(keys),
        field_ids=tuple(others),
        binary_ids=tuple(binary_ids),
        fence_rows=thresholds.fence_rows,
    )
    return [*body, memoryview(bytes(padding)), *write_arrays(arrays, trailer, MAGIC), memoryview(footer)]


def _to_arrays(prefix: str, values: Values) -> dict[str, np.ndarray]:
    if isinstance(values, np.ndarray):
        return {f"{prefix}keys": values}
    offsets, text = _string_buffers(values)
    return {
        f"{prefix}offsets": offsets - offsets[0],
        f"{prefix}text": np.frombuffer(text, np.uint8)[offsets[0] : offsets[-1]],
    }


def open_key_index(
    data: memoryview, verifier: BlockVerifier | None, thresholds: Thresholds
) -> tuple[KeyIndex | None, dict[int, Column]]:
    """Return the index in a scalar file, or None if it has none, and its other columns. Raises CorruptedError."""
    end = body_bytes(data)
    if verifier is not None:
        verifier.verify(max(0, end - FOOTER.size), end)
    if not end or bytes(data[end - len(MAGIC) : end]) != MAGIC:
        return None, {}
    if verifier is not None:
        verifier.verify(max(0, end - FOOTER.size - FOOTER.unpack(data[end - FOOTER.size : end])[0]), end)
    trailer = read_trailer_as(data[:end], _Trailer, MAGIC)
    arrays = {name: read_array(data[trailer.start : end], trailer, name) for name in trailer.sections}
    has_fences = verifier is not None and not verifier.is_complete and trailer.fence_rows > 0
    if verifier is not None:
        verifier.verify_spans(_opening_spans(arrays, verifier, has_fences))

    def open_column(prefix: str, kind: pa.DataType = STRING) -> Column:
        values = arrays.get(f"{prefix}keys")
        if values is None:
            offsets, text = arrays[f"{prefix}offsets"], arrays[f"{prefix}text"]
            values = pa.Array.from_buffers(kind, len(offsets) - 1, [None, *map(pa.py_buffer, (offsets, text))])
        bitmap = arrays.get(f"{prefix}valid")
        valid = None if bitmap is None else unpack_bits(bitmap, len(values))
        return mapped_column(values, None if prefix == "fence." else verifier, valid, thresholds)

    words = Column(arrays["filter"]) if verifier is None else MappedColumn(arrays["filter"], verifier)
    others = {
        field_id: open_column(f"{field_id}.", BINARY if field_id in trailer.binary_ids else STRING)
        for field_id in trailer.field_ids
    }
    fences = _Fences(KeyIndex(open_column("fence.")), trailer.fence_rows) if has_fences else None
    return KeyIndex(open_column(""), trailer.has_duplicates, words, fences), others


def _opening_spans(
    arrays: Mapping[str, np.ndarray], verifier: BlockVerifier, has_fences: bool
) -> Iterator[tuple[int, int]]:
    """Yield the byte ranges that opening the columns reads."""
    for name, array in arrays.items():
        start = verifier.offset_of(array)
        stop = start + array.nbytes
        if name.startswith("fence."):
            if has_fences and array.size:
                yield start, stop
        elif name.endswith("valid"):
            yield start, stop
        elif name.endswith("offsets"):  # Arrow validates the first and the last.
            yield start, start + array.itemsize
            yield stop - array.itemsize, stop


class _Fences(NamedTuple):
    """The index of every `rows`-th key."""

    keys: KeyIndex
    rows: int


class KeyIndex:
    """A segment's ascending keys. Threads may share it. Every method raises CorruptedError if it meets damage."""

    def __init__(
        self, column: Column, repeats: bool | None = None, words: Column | None = None, fences: _Fences | None = None
    ) -> None:
        self.column = column
        self.has_duplicates = has_duplicates(column.values) if repeats is None else repeats
        self._words = words
        self._mapped = column if isinstance(column, MappedColumn) else None
        self._keys = column.values if self._mapped is None else self._mapped.unverified.values
        self._fences = fences
        self._may_be_absent = self._mapped is not None and self._mapped.absent_bytes > 0
        self._positions = range(len(column))
        self._strings = None if isinstance(self._keys, np.ndarray) else view_strings(self._keys)

    def filter(self) -> Words:
        """Return the Bloom filter, which is built now unless it is stored."""
        return build_filter(self.column.values) if self._words is None else np.asarray(self._words.values)

    def verify_us(self, key_count: int) -> float:
        """Estimate what finding or taking this many keys costs until all are verified."""
        mapped = self._mapped
        if mapped is None or mapped.is_verified:
            return 0.0
        bisect_us = 0.0 if self._strings is None else BISECT_US * key_count
        return min(mapped.verify_us(key_count) + bisect_us, mapped.verify_us(len(mapped)))

    def find(self, probes: Values) -> tuple[Rows, Rows]:
        """Return all pairs (index in `probes`, row) with equal keys."""
        keys, mapped = self._keys, self._mapped
        if len(probes) == 1:
            start, stop = self.span_of(probes.item() if self._strings is None else probes[0].as_py())
            return _NOTHING if start == stop else (np.zeros(stop - start, np.int64), np.arange(start, stop))
        if self._may_be_absent and mapped is not None and not mapped.is_verified:
            if len(probes) <= min(_FENCED_KEYS_MAX, mapped.nbytes // BLOCK_BYTES):
                return self._find_each(probes)
        elif self._strings is not None:
            is_few = len(probes) <= _BISECTED_KEYS_MAX
            if is_few or (mapped is not None and BISECT_US * len(probes) < mapped.verify_us(len(mapped))):
                return self._find_each(probes)
        elif mapped is not None and not mapped.is_verified:
            left, right = keys.searchsorted(probes), keys.searchsorted(probes, "right")
            mapped.verify_rows(np.concatenate([left - 1, left, right - 1, right]).clip(0, len(keys) - 1))
            return pairs_between(left, right)
        return find_rows(self.column.values, probes, is_distinct=not self.has_duplicates)

    def _find_each(self, probes: Values) -> tuple[Rows, Rows]:
        spans = np.array(map_gathering_misses(self.span_of, probes.tolist()), np.int64).reshape(-1, 2)
        return pairs_between(spans[:, 0], spans[:, 1])

    def span_of(self, key: Key) -> tuple[int, int]:
        """Return the rows [start, stop) that have this key."""
        start = self._position(key, after_equal=False)
        if start == len(self._positions) or self._key_at(start) != key:
            return start, start
        return start, self._position(key, after_equal=True) if self.has_duplicates else start + 1

    def rows_between(self, start: KeyBound | None, stop: KeyBound | None) -> range:
        """Return the rows whose keys are within these bounds; None is no bound."""
        first = 0 if start is None else self._position(start.key, after_equal=not start.is_inclusive)
        end = len(self._positions) if stop is None else self._position(stop.key, after_equal=stop.is_inclusive)
        return range(first, max(first, end))

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        """See `SegmentReader.rows_by_key`."""
        first = 0 if start is None else self._position(start.key, after_equal=not start.is_inclusive)
        if first + count >= len(self._positions):
            return np.arange(first, len(self._positions)), None
        if (mapped := self._mapped) is not None:
            mapped.verify_span(first + count - 1, first + count)
        last = self._key_at(first + count - 1)
        return np.arange(first, self._position(last, after_equal=True)), last

    def _position(self, key: Key, *, after_equal: bool) -> int:
        """Return where the key would be inserted, and verify the keys on both sides."""
        keys, start, stop = self._keys, 0, len(self._positions)
        if self._may_be_absent:
            start, stop = self._find_window(key, after_equal)
            keys = keys[start:stop]
        if isinstance(key, str):
            assert self._strings is not None
            needle = key.encode() + b"\0" if after_equal else key.encode()  # The least string above the key.
            position, _ = bisect_strings(*self._strings, needle, start, stop)
        else:
            position = start + int(keys.searchsorted(key, "right" if after_equal else "left"))
        if (mapped := self._mapped) is not None and not self._may_be_absent:  # A window is verified already.
            mapped.verify_span(max(position - 1, 0), min(position + 1, len(self._positions)))
        return position

    def _find_window(self, key: Key, after_equal: bool) -> tuple[int, int]:
        """Return present rows [start, stop) within which the key would be inserted. Raises CacheMissError."""
        mapped, fences, count = self._mapped, self._fences, len(self._positions)
        if mapped is None:  # Another thread has found it complete.
            return 0, count
        if fences is None or mapped.is_verified:
            _ = mapped.values
            self._may_be_absent = False
            self.column, self._mapped = mapped.unverified, None
            return 0, count
        fence = fences.keys._position(key, after_equal=after_equal)
        start, stop = max(fence - 1, 0) * fences.rows, min(fence * fences.rows + 1, count)
        mapped.verify_span(start, stop)
        return start, stop

    def _key_at(self, position: int) -> Key:
        """Return a key that has been verified."""
        if self._strings is None:
            return int(self._keys.item(position))
        offsets, text = self._strings
        return str(text[offsets[position] : offsets[position + 1]], "utf-8")


def _string_buffers(keys: pa.Array) -> tuple[Rows, memoryview]:
    _, offsets, text = keys.buffers()
    return np.frombuffer(offsets, np.int64, len(keys) + 1, 8 * keys.offset), memoryview(text or b"")
