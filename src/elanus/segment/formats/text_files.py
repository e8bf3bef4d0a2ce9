"""Out-of-line storage of the TEXT columns of sealed segments.

TEXT values may be long, so they are stored in separate files. The scalar file holds a locator for each row: which of
the field's files has the value, and at which offset. A read that does not request the field never opens these files,
and one that does reads only the values of its rows.

Compaction reuses a file in the new segment, without reading it, if all of its values survive. Otherwise, or if the file
is small, the surviving values are copied to a new file. So each value in a file belongs to exactly one row of one
segment, and a deleted value is gone after the compaction that drops its row.

Values are compressed in chunks, so reading one value decompresses only its chunk.
A chunk is a compressed record batch of an Arrow IPC file. A long value gets its own chunk.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.limits import KIB, MIB
from elanus.model.columns import Column, Mask, Rows
from elanus.model.segment import TextFile
from elanus.objects.block_checksums import BlockVerifier, footer_bytes
from elanus.segment.formats.open_files import FileHandle, ResidentFile

CHUNK_BYTES: Final = 64 * KIB
"""Target uncompressed size of a chunk. A chunk may be up to twice as large."""


def chunk_bounds(texts: pa.Array) -> Rows:
    """Return the chunk boundaries: chunk p holds the values [bounds[p], bounds[p + 1])."""
    lengths = np.asarray(pc.binary_length(texts)).astype(np.int64)
    is_long = lengths > CHUNK_BYTES
    begins = np.ones(len(lengths) + 1, np.bool_)
    begins[1:-1] = (np.diff(np.cumsum(lengths) // CHUNK_BYTES) > 0) | is_long[1:] | is_long[:-1]
    return np.flatnonzero(begins)


def _batch_spans(data: memoryview | bytes) -> tuple[Rows, Rows]:
    """Return where the record batches of an Arrow IPC file start and stop, which pyarrow does not expose.

    The footer is a FlatBuffers table, whose fourth field is the vector of these locations.
    """
    footer = bytes(data[-footer_bytes(data) :])
    (table,) = struct.unpack_from("<I", footer)
    vtable = table - struct.unpack_from("<i", footer, table)[0]
    field = table + struct.unpack_from("<6H", footer, vtable)[-1]  # after two sizes and three other fields
    vector = field + struct.unpack_from("<I", footer, field)[0]
    (count,) = struct.unpack_from("<I", footer, vector)
    location = np.dtype([("start", "<i8"), ("header_bytes", "<i4"), ("body_bytes", "<i8")], align=True)
    batches = np.frombuffer(footer, location, count, vector + 4)
    return batches["start"], batches["start"] + batches["header_bytes"] + batches["body_bytes"]


class CompressedTexts:
    """The values of a text file, decompressed on demand. With a `verifier`, they are verified by chunk."""

    def __init__(self, data: memoryview | bytes, bounds: Rows, verifier: BlockVerifier | None) -> None:
        self._data = data
        self._bounds = bounds
        self._verifier = verifier
        self._starts, self._stops = _batch_spans(data)

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def take(self, positions: pa.Array) -> pa.Array:
        """Return the values at these offsets, in the given order."""
        requested: npt.NDArray[np.int64] = np.asarray(positions).astype(np.int64, copy=False)
        if not len(requested):
            return pa.array([], pa.large_string())
        chunks = np.searchsorted(self._bounds, requested, side="right") - 1
        order = np.argsort(chunks, kind="stable")
        chunks, inner = chunks[order], (requested - self._bounds[chunks])[order]
        groups = [0, *(np.flatnonzero(np.diff(chunks)) + 1).tolist(), len(chunks)]
        if self._verifier is not None and not self._verifier.is_verified(0, len(self._data)):
            distinct = chunks[groups[:-1]]
            self._verifier.verify_ranges(self._starts[distinct], self._stops[distinct])
        # Open a reader per call: Arrow does not document its readers as thread-safe.
        options = pa.ipc.IpcReadOptions(use_threads=False)
        with pa.ipc.open_file(pa.py_buffer(self._data), options=options) as reader:
            found = pa.concat_arrays(
                [
                    reader.get_batch(int(chunks[start])).column(0).take(pa.array(inner[start:stop]))
                    for start, stop in pairwise(groups)
                ]
            )
        if (order[1:] > order[:-1]).all():
            return found
        back = np.empty(len(order), np.int64)
        back[order] = np.arange(len(order))
        return found.take(pa.array(back))


REUSED_FILE_BYTES_MIN: Final = 8 * MIB
"""Smaller files are merged instead of reused, so that a segment has few files."""
_TEXT_BITS: Final = 32
_TEXT_MASK: Final = (1 << _TEXT_BITS) - 1


@dataclass(frozen=True, slots=True)
class TextSource:
    """A source of TEXT values: a text file, or an array that has not been written yet."""

    opened: FileHandle[pa.Array | CompressedTexts]
    file: TextFile | None = None


@cache
def _empty() -> TextSource:
    """Return the source used for nulls. Created lazily because converting to Arrow may import pandas."""
    return TextSource(ResidentFile(pa.array([""], pa.large_string())))


class TextLocatorColumn(Column):
    """A TEXT column of locators: an index into `sources` in the high bits, an offset in that source in the low bits.

    The locator of a null is undefined.
    """

    sources: Sequence[TextSource]
    locators: Column

    def __init__(self, sources: Sequence[TextSource], positions: Column) -> None:
        self.__dict__.update(sources=sources, locators=positions)  # Column is frozen

    @property
    def positions(self) -> Rows:
        """All locators."""
        return np.asarray(self.locators.values)

    @property
    def valid(self) -> Mask | None:
        return self.locators.valid

    def __len__(self) -> int:
        return len(self.locators)

    @property
    def values(self) -> pa.Array:
        """A copy of all values. Use it only for a few rows."""
        positions = (
            self.positions
            if self.valid is None
            else np.where(self.valid, self.positions, len(self.sources) << _TEXT_BITS)
        )
        owners = positions >> _TEXT_BITS
        sources = (*self.sources, _empty())
        parts = map_gathering_misses(
            lambda number: sources[number].opened.get().take(pa.array(positions[owners == number] & _TEXT_MASK)),
            np.unique(owners).tolist(),
        )
        if len(parts) < 2:
            return parts[0] if parts else pa.array([], pa.large_string())
        order = np.empty(len(positions), np.int64)
        order[np.argsort(owners, kind="stable")] = np.arange(len(positions))
        return pa.concat_arrays(parts).take(pa.array(order))

    @property
    def nbytes(self) -> int:
        """Total size of all values in the source files."""
        return sum(0 if one.file is None else one.file.text_bytes for one in self.sources)

    def select_locators(self, rows: Rows) -> TextLocatorColumn:
        """Select these rows, in the given order, without reading their values."""
        return TextLocatorColumn(self.sources, self.locators.take(rows))

    def take(self, rows: Rows) -> Column:
        """Read the values of these rows, in the given order."""
        chosen = self.select_locators(rows)
        return Column(chosen.values, chosen.valid)

    def slice(self, start: int, stop: int) -> Column:
        """Return rows [start, stop) without copying values."""
        return self.select_locators(np.arange(start, min(stop, len(self))))


def concatenate_texts(columns: Sequence[Column]) -> TextLocatorColumn:
    """Concatenate TEXT columns without reading their values."""
    locators = [column if isinstance(column, TextLocatorColumn) else _in_memory(column) for column in columns]
    firsts = np.cumsum([0, *(len(column.sources) for column in locators)])
    positions = [column.positions + (first << _TEXT_BITS) for column, first in zip(locators, firsts, strict=False)]
    valid = [np.ones(len(column), np.bool_) if column.valid is None else column.valid for column in locators]
    sources = [source for column in locators for source in column.sources]
    mask = None if all(column.valid is None for column in locators) else np.concatenate(valid)
    return TextLocatorColumn(sources, Column(np.concatenate(positions), mask))


def _in_memory(column: Column) -> TextLocatorColumn:
    return TextLocatorColumn((TextSource(ResidentFile(column.values)),), Column(np.arange(len(column)), column.valid))


@dataclass(frozen=True, slots=True)
class TextLayout:
    """Layout of a new segment's TEXT column.

    `files` are reused. The values of the rows in `copied` go to one new file, numbered after them. `read` lists the
    indexes of the sources that these values are copied from.
    """

    files: tuple[TextFile, ...]
    positions: Column
    copied: Rows
    read: tuple[int, ...]


def plan_text_layout(column: Column) -> TextLayout:
    """Decide which text files to reuse and which values to copy."""
    present = np.ones(len(column), np.bool_) if column.valid is None else column.valid
    positions, is_copied = np.zeros(len(column), np.int64), present.copy()
    files, read = list[TextFile](), list[int]()
    if isinstance(column, TextLocatorColumn):
        owners = column.positions >> _TEXT_BITS
        for number, source in enumerate(column.sources):
            own, file = present & (owners == number), source.file
            count = np.count_nonzero(own)
            if file is not None and count == file.text_count and file.file.size_bytes >= REUSED_FILE_BYTES_MIN:
                positions[own] = (column.positions[own] & _TEXT_MASK) | (len(files) << _TEXT_BITS)
                is_copied &= ~own
                files.append(file)
            elif count:
                read.append(number)
    copied = np.flatnonzero(is_copied)
    positions[copied] = np.arange(len(copied)) | (len(files) << _TEXT_BITS)
    return TextLayout(tuple(files), Column(positions, column.valid), copied, tuple(read))


def texts_of(column: Column, rows: Rows) -> pa.Array:
    """Return the values of these rows, which must be in ascending order."""
    return column.values if len(rows) == len(column) else column.take(rows).values
