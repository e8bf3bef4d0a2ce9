"""Field readers: how rows of one field are taken from one segment.

A column may lie in memory, in a mapped file whose blocks are not verified yet, or in encoded blocks. `open_reader`
looks at that once, and prepares the buffers. A read then passes only row numbers.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from elanus.base.sorted_search import view_strings
from elanus.model.columns import (
    BINARY,
    FEW_TAKEN_ROWS,
    STRING,
    STRING_LISTS,
    Column,
    FewLists,
    FewStrings,
    Rows,
    copy_lists,
)
from elanus.segment.formats.block_column import BlockColumn
from elanus.segment.formats.mapped_column import MappedColumn
from elanus.segment.formats.text_files import TextLocatorColumn
from elanus.segment.virtual_columns import VirtualColumn


class FieldReader:
    """The reader of a field whose values are all in memory. Threads may share it."""

    __slots__ = ()

    @property
    def is_loaded(self) -> bool:
        """Whether reading all rows would decode, verify and fetch nothing."""
        return True

    def take(self, rows: Rows) -> Column:
        """Return the values of these rows, in this order."""
        raise NotImplementedError

    def read_us(self, row_count: int) -> float:
        """Estimate the decoding and verification that taking this many scattered rows would cause now."""
        return 0.0

    def count_bytes(self, rows: Rows) -> int | None:
        """Return the size of these rows' strings, whose lengths may be skewed, or None if the mean size will do."""
        return None


class ColumnReader(FieldReader):
    """Reads an immutable `column`, which a filter may also scan as a whole."""

    __slots__ = ("column",)

    def __init__(self, column: Column) -> None:
        self.column = column

    def take(self, rows: Rows) -> Column:
        return self.column.take(rows)


def open_reader(column: Column) -> ColumnReader:
    """Return the reader for a column of a sealed segment."""
    if isinstance(column, MappedColumn):
        return _MappedReader(column)
    if isinstance(column, BlockColumn):
        return _BlockReader(column)
    if isinstance(column, TextLocatorColumn):
        return _TextReader(column)
    if isinstance(column, VirtualColumn) and isinstance(column.one.values, np.ndarray) and column.one.valid is None:
        return _ConstantReader(column)
    if type(column) is not Column or not len(column):  # Other subclasses would build their values.
        return ColumnReader(column)
    values = column.values
    if isinstance(values, np.ndarray):
        return _NumberReader(column)
    if isinstance(values, pa.LargeStringArray | pa.LargeBinaryArray):
        return _StringReader(column)
    return ColumnReader(column) if values.values.null_count else _ListReader(column)


class _NumberReader(ColumnReader):
    """Numbers and dense vectors."""

    __slots__ = ()

    def take(self, rows: Rows) -> Column:
        valid = self.column.valid
        return Column(self.column.values.take(rows, 0), None if valid is None else valid[rows])


class _ConstantReader(ColumnReader):
    """A number that all rows share."""

    __slots__ = ("_one",)

    def __init__(self, column: VirtualColumn) -> None:
        self.column, self._one = column, column.one.values

    def take(self, rows: Rows) -> Column:
        return Column(self._one.repeat(len(rows), 0))


class _StringReader(ColumnReader):
    __slots__ = ("_kind", "_offsets", "_text")

    def __init__(self, column: Column) -> None:
        self.column = column
        self._kind = STRING if isinstance(column.values, pa.LargeStringArray) else BINARY
        self._offsets, self._text = view_strings(column.values)

    def take(self, rows: Rows) -> Column:
        if not 0 < len(rows) <= FEW_TAKEN_ROWS:
            return self.column.take(rows)
        valid, offsets, text = self.column.valid, self._offsets, self._text
        items = [text[offsets[row] : offsets[row + 1]].tobytes() for row in rows.tolist()]
        return FewStrings(items, self._kind, None if valid is None else valid[rows])

    def count_bytes(self, rows: Rows) -> int:
        offsets = np.asarray(self._offsets)
        return int((offsets[rows + 1] - offsets[rows]).sum())


class _ListReader(ColumnReader):
    """Arrays without null elements."""

    __slots__ = ("_elements", "_kind", "_offsets", "_text")

    def __init__(self, column: Column) -> None:
        self.column = column
        lists: Any = column.values
        self._kind = lists.type
        self._offsets = np.asarray(lists.offsets).data
        self._text: memoryview | None = None
        if self._kind == STRING_LISTS:
            self._elements, self._text = view_strings(lists.values)
        elif pa.types.is_boolean(self._kind.value_type):
            self._elements = memoryview(b"")  # Their bits have no view.
        else:
            self._elements = lists.values.to_numpy().data

    def take(self, rows: Rows) -> Column:
        if not 0 < len(rows) <= FEW_TAKEN_ROWS or not self._elements.nbytes:
            return self.column.take(rows)
        valid = self.column.valid
        items = copy_lists(self._offsets, self._elements, self._text, rows.tolist())
        return FewLists(items, self._kind, None if valid is None else valid[rows])


class _MappedReader(ColumnReader):
    """Verifies the blocks of the rows before it reads them."""

    __slots__ = ("_is_verified", "_mapped", "_unverified")

    def __init__(self, column: MappedColumn) -> None:
        self.column = self._mapped = column
        self._unverified = open_reader(column.unverified)
        self._is_verified = False

    @property
    def is_loaded(self) -> bool:
        return self._mapped.is_verified

    def take(self, rows: Rows) -> Column:
        if not self._is_verified:
            self._mapped.verify_rows(rows)
            self._is_verified = self._mapped.is_known_verified
        return self._unverified.take(rows)

    def read_us(self, row_count: int) -> float:
        mapped = self._mapped
        return mapped.verify_us(row_count) if mapped.verifier.is_complete else 0.0  # Fetched blocks arrive verified.

    def count_bytes(self, rows: Rows) -> int | None:
        if self._mapped.offsets is not None:
            self._mapped.verify_rows(rows)
        return self._unverified.count_bytes(rows)


class _BlockReader(ColumnReader):
    """Decodes the blocks of the rows, until the whole column is decoded."""

    __slots__ = ("_blocks", "_whole")

    def __init__(self, column: BlockColumn) -> None:
        self.column = self._blocks = column
        self._whole: ColumnReader | None = None

    @property
    def is_loaded(self) -> bool:
        return self._blocks.cache.whole is not None

    def take(self, rows: Rows) -> Column:
        if self._whole is None:
            whole = self._blocks.cache.whole
            if whole is None:
                return self._blocks.take(rows)
            self._whole = open_reader(whole)
        return self._whole.take(rows)

    def read_us(self, row_count: int) -> float:
        return self._blocks.decode_us(row_count)

    def count_bytes(self, rows: Rows) -> int | None:
        if self._blocks.nbytes <= 8 * len(self._blocks):  # Numbers.
            return None
        total_bytes = 0
        for block, offsets in self._blocks.blocks_of(rows):
            size_bytes = open_reader(block).count_bytes(offsets)
            if size_bytes is None:
                return None
            total_bytes += size_bytes
        return total_bytes


class _TextReader(ColumnReader):
    """TEXT values in files of their own."""

    __slots__ = ()

    @property
    def is_loaded(self) -> bool:
        return False
