"""Append-only column buffers of growing segments.

A buffer is never overwritten below its row count, so a view taken at n rows stays valid while rows are appended.
Appending costs time in proportion to the new rows and a view costs constant time, for NumPy and Arrow columns alike.
Values are copied, so a buffer never pins the request or the WAL file that they came from. Any thread may
read the rows that a reader has seen, so a new buffer is filled before it is published.
"""

from __future__ import annotations

from itertools import accumulate, chain
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.errors import check
from elanus.base.limits import MIB
from elanus.model.columns import FEW_TAKEN_ROWS, Column, FewLists, FewStrings, Mask, Rows, copy_lists, copy_strings
from elanus.segment.field_readers import FieldReader

RESERVED_FROM_BYTES: Final = MIB
RESERVED_BYTES: Final = 160 * MIB
"""An array that outgrows `RESERVED_FROM_BYTES` gets this much address space, enough for a segment of the default size.
The OS commits pages only when they are written, whereas repeated doubling would copy every row again and block the
event loop for tens of milliseconds."""


class _Buffer[V]:
    """Values that grow at the end."""

    def __init__(self) -> None:
        self._count = 0
        self._staged: tuple[V, int] | None = None

    def write(self, start: int, values: V) -> int:
        """Store `values` from row `start` on, replacing what is there, and return the row after them."""
        raise NotImplementedError

    def view(self, count: int) -> V:
        """Return the first `count` rows without copying them."""
        raise NotImplementedError

    def stage(self, values: V) -> None:
        """Copy the values behind the last row, where no reader looks yet, so that `extend` with the same object only
        raises the row count. May run on any thread."""
        self._staged = (values, self.write(self._count, values))

    def extend(self, values: V) -> None:
        """Append the values."""
        staged, self._staged = self._staged, None
        self._count = staged[1] if staged is not None and staged[0] is values else self.write(self._count, values)


class GrowingArray(_Buffer[npt.NDArray[Any]]):
    """A NumPy array that grows at the end."""

    def __init__(self, like: npt.NDArray[Any]) -> None:
        super().__init__()
        self._data = np.empty((0, *like.shape[1:]), like.dtype)

    def write(self, start: int, values: npt.NDArray[Any]) -> int:
        data, end = self._data, start + len(values)
        if end > len(data):
            reserved = RESERVED_BYTES * len(data) // data.nbytes if data.nbytes >= RESERVED_FROM_BYTES else 0
            grown = np.empty((max(end, 2 * len(data), reserved), *data.shape[1:]), data.dtype)
            grown[:start] = data[:start]
            data = self._data = grown
        data[start:end] = values
        return end

    def extend(self, values: npt.NDArray[Any]) -> None:
        start = self._count
        end = start + len(values)
        if self._staged is None and end <= len(self._data):
            self._data[start:end] = values
            self._count = end
        else:
            super().extend(values)

    def view(self, count: int) -> npt.NDArray[Any]:
        return self._data[:count]

    def repeat(self, value: int, count: int) -> None:
        """Append a value `count` times."""
        if self._count + count > len(self._data):
            self.extend(np.full(count, value, self._data.dtype))
        else:
            self._data[self._count : self._count + count] = value
            self._count, self._staged = self._count + count, None


class GrowingArrowArray(_Buffer[pa.Array]):
    """An Arrow array that grows at the end: large strings, binaries or lists, numbers or booleans."""

    def __init__(self, kind: pa.DataType) -> None:
        super().__init__()
        self._type = kind
        self._valid: GrowingArray | None = None
        self._offsets: GrowingArray | None = None
        self._elements = GrowingArrowArray(kind.value_type) if pa.types.is_large_list(kind) else None
        if self._elements is not None or kind in (pa.large_string(), pa.large_binary()):
            self._offsets = GrowingArray(np.empty(0, np.int64))
            self._offsets.write(0, np.zeros(1, np.int64))
            self._data = GrowingArray(np.empty(0, np.uint8))
        else:
            check(pa.types.is_primitive(kind), f"a growing segment cannot hold values of type {kind}")
            self._data = GrowingArray(pa.array([], kind).to_numpy(zero_copy_only=False))

    def write(self, start: int, values: pa.Array) -> int:
        count = len(values)
        if not count:
            return start
        if values.type != self._type:
            values = values.cast(self._type)
        self._write_validity(start, values)
        if self._offsets is None:
            filled = values.fill_null(pa.scalar(0).cast(self._type)) if values.null_count else values
            return self._data.write(start, filled.to_numpy(zero_copy_only=False))
        buffers = values.buffers()
        offsets = np.frombuffer(buffers[1], np.int64, count + 1, 8 * values.offset)
        first, last, end = int(offsets[0]), int(offsets[-1]), int(self._offsets.view(start + 1)[start])
        if self._elements is not None:
            self._elements.write(end, values.values[first:last])
        elif last > first:
            self._data.write(end, np.frombuffer(buffers[2], np.uint8, last - first, first))
        self._offsets.write(start + 1, offsets[1:] + (end - first))
        return start + count

    def extend_strings(self, items: list[bytes]) -> None:
        """Append these values to an array of strings or binaries."""
        assert self._offsets is not None
        start, self._staged = self._count, None
        offsets, data, content = self._offsets._data, self._data._data, b"".join(items)
        end = offsets.item(start)
        if len(items) == 1 and start + 1 < len(offsets) and end + len(content) <= len(data):
            offsets[start + 1] = stop = end + len(content)
            data.data[end:stop] = content
        else:
            self._data.write(end, np.frombuffer(content, np.uint8))
            self._offsets.write(start + 1, np.array([*accumulate(map(len, items), initial=end)][1:], np.int64))
        self._count = start + len(items)

    def extend_lists(self, items: list[list[Any]]) -> None:
        """Append these arrays, which have no null elements, to an array of lists."""
        assert self._offsets is not None
        assert self._elements is not None
        start, elements, self._staged = self._count, self._elements, None
        end = self._offsets._data.item(start)
        flat = list(chain.from_iterable(items))
        if elements._valid is not None:
            elements._valid.write(end, np.ones(len(flat), np.bool_))
        if elements._offsets is None:
            elements._data.write(end, np.array(flat, elements._data._data.dtype))
        else:
            elements._count = end
            elements.extend_strings(flat)
        self._offsets.write(start + 1, np.array([*accumulate(map(len, items), initial=end)][1:], np.int64))
        self._count = start + len(items)

    def take_few(self, rows: list[int], valid: Mask | None) -> Column | None:
        """Copy these strings or lists without Arrow, or return None if the lists have null elements."""
        assert self._offsets is not None
        offsets, elements = self._offsets._data.data, self._elements
        if elements is None:
            return FewStrings(copy_strings(offsets, self._data._data.data, rows), self._type, valid)
        if elements._valid is not None:
            return None
        if elements._offsets is None:
            return FewLists(copy_lists(offsets, elements._data._data.data, None, rows), self._type, valid)
        return FewLists(
            copy_lists(offsets, elements._offsets._data.data, elements._data._data.data, rows), self._type, valid
        )

    def count_bytes(self, rows: Rows) -> int | None:
        """Return the size of these strings; None for lists."""
        if self._offsets is None or self._elements is not None:
            return None
        offsets = self._offsets._data
        return int((offsets[rows + 1] - offsets[rows]).sum())

    def _write_validity(self, start: int, values: pa.Array) -> None:
        """Track nulls from the first one on; only the elements of lists have any."""
        if values.null_count and self._valid is None:
            valid = GrowingArray(np.empty(0, np.bool_))
            valid.write(0, np.ones(start, np.bool_))
            self._valid = valid
        if self._valid is not None:
            self._valid.write(start, values.is_valid().to_numpy(zero_copy_only=False))

    def view(self, count: int) -> pa.Array:
        validity = None if self._valid is None else _bitmap(self._valid.view(count))
        if self._offsets is None:
            data = self._data.view(count)
            buffer = _bitmap(data) if data.dtype == np.bool_ else pa.py_buffer(data)
            return pa.Array.from_buffers(self._type, count, [validity, buffer])
        offsets = self._offsets.view(count + 1)
        buffers, end = [validity, pa.py_buffer(offsets)], int(offsets[-1])
        if self._elements is not None:
            return pa.Array.from_buffers(self._type, count, buffers, children=[self._elements.view(end)])
        return pa.Array.from_buffers(self._type, count, [*buffers, pa.py_buffer(self._data.view(end))])


def _bitmap(flags: npt.NDArray[np.bool_]) -> pa.Buffer:
    return pa.py_buffer(np.packbits(flags, bitorder="little"))


class GrowingColumn(FieldReader):
    """The values of one field and, from the first null on, their validity."""

    def __init__(self, like: Column) -> None:
        self._values: _Buffer[Any] = (
            GrowingArray(like.values) if isinstance(like.values, np.ndarray) else GrowingArrowArray(like.values.type)
        )
        self._valid: GrowingArray | None = None
        self._viewed: tuple[int, Column] | None = None
        """The last view and its row count."""
        self._sized = 0, 0.0

    def stage(self, column: Column) -> None:
        """Copy the values ahead of `extend`. May run on any thread."""
        self._values.stage(column.values)

    def extend(self, column: Column, rows_before: int) -> None:
        """Append the column to the `rows_before` rows that are here."""
        self._viewed = None
        if isinstance(column, FewStrings) and isinstance(self._values, GrowingArrowArray):
            self._values.extend_strings(column.items)
        elif isinstance(column, FewLists) and isinstance(self._values, GrowingArrowArray):
            self._values.extend_lists(column.items)
        else:
            self._values.extend(column.values)
        if column.valid is not None and self._valid is None:
            valid = GrowingArray(column.valid)
            valid.extend(np.ones(rows_before, np.bool_))
            self._valid = valid
        if self._valid is not None and column.valid is None:
            self._valid.repeat(True, len(column))
        elif self._valid is not None and column.valid is not None:
            self._valid.extend(column.valid)

    def take(self, rows: Rows) -> Column:
        values = self._values
        valid = None if self._valid is None else self._valid._data[rows]
        if isinstance(values, GrowingArray):
            return Column(values._data.take(rows, 0), valid)
        assert isinstance(values, GrowingArrowArray)
        few = values.take_few(rows.tolist(), valid) if 0 < len(rows) <= FEW_TAKEN_ROWS else None
        if few is not None:
            return few
        return Column(values.view(int(rows.max(initial=-1)) + 1).take(pa.array(rows)), valid)

    def count_bytes(self, rows: Rows) -> int | None:
        return self._values.count_bytes(rows) if isinstance(self._values, GrowingArrowArray) else None

    def view(self, count: int) -> Column:
        """Return the first `count` rows."""
        viewed = self._viewed
        if viewed is None or viewed[0] != count:
            valid = None if self._valid is None else self._valid.view(count)
            viewed = self._viewed = count, Column(self._values.view(count), valid)
        return viewed[1]

    def value_bytes(self, count: int) -> float:
        """Return the mean size of the first `count` values, cached because Arrow's `nbytes` is slow."""
        sized = self._sized
        if sized[0] != count:
            sized = self._sized = count, self.view(count).nbytes / max(count, 1)
        return sized[1]
