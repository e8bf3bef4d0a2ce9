"""Columns: the only representation of row data between request decoding and response encoding.

A `Column` is `values` plus an optional `valid` mask. `values` is a NumPy array (bool, int8..int64, float32, float64,
uint64; two-dimensional for dense vectors) or an Arrow array without nulls (large_string for VARCHAR; large_binary for
JSON, GEOMETRY, sparse vectors and vector arrays; large_list for ARRAY). Where `valid` is False, the value is a
placeholder of the same type. A `Batch` maps field ids to columns of equal length.

Columns are immutable: an array must not be modified once it is passed to a `Column`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.errors import InvariantError
from elanus.base.sorted_search import view_strings
from elanus.model.types import DataType

type Values = npt.NDArray[Any] | pa.Array
TAKE_BLOCK_ROWS: Final = 4096
"""Rows that `take_across` copies at once."""
FEW_ROWS: Final = 64
"""Up to this many strings, a Python list is cheaper than Arrow's kernels, each call of which costs 10 to 50 µs."""
FEW_TAKEN_ROWS: Final = 192
"""The same for strings that are taken from a column, which mostly go into a reply as a list."""
IPC_OPTIONS: Final = pa.ipc.IpcWriteOptions()
"""Arrow's default IPC options, created once so that each write does not consult the environment."""
_NBYTES: Final[Callable[[Column], int]] = attrgetter("nbytes")
_VALUES: Final[Callable[[Column], Any]] = attrgetter("values")
_VALID: Final = attrgetter("valid")
_NO_MASKS: Final = frozenset((type(None),))
_COPIED_BYTES_MAX: Final = 1 << 20
_ITEMS: Final[Callable[[Column], list[Any]]] = attrgetter("items")

type Mask = npt.NDArray[np.bool_]
type Rows = npt.NDArray[np.int64]

NUMPY_DTYPES: Mapping[DataType, str] = {
    DataType.BOOL: "?",
    DataType.INT8: "<i1",
    DataType.INT16: "<i2",
    DataType.INT32: "<i4",
    DataType.INT64: "<i8",
    DataType.FLOAT: "<f4",
    DataType.DOUBLE: "<f8",
    DataType.TIMESTAMPTZ: "<i8",
    DataType.FLOAT_VECTOR: "<f4",
    DataType.FLOAT16_VECTOR: "<f2",
    DataType.BFLOAT16_VECTOR: "<u2",
    DataType.INT8_VECTOR: "<i1",
    DataType.BINARY_VECTOR: "<u1",
}
"""The dtype of each type that is stored in NumPy. Dense vectors have shape (rows, width)."""


def as_stored(floats: npt.NDArray[np.float32], data_type: DataType) -> npt.NDArray[Any]:
    """Convert float vectors to the storage dtype of `data_type`, rounding to nearest even.

    Overflow becomes infinity; NaN stays NaN.
    """
    if data_type is not DataType.BFLOAT16_VECTOR:
        with np.errstate(over="ignore"):
            return floats.astype(NUMPY_DTYPES[data_type], copy=False)
    return to_bfloat16(floats)


def to_bfloat16(floats: npt.NDArray[np.float32]) -> npt.NDArray[np.uint16]:
    """Convert to bfloat16 like `as_stored`. NumPy has no such dtype, so the result holds the raw bits."""
    bits = np.ascontiguousarray(floats, "<f4").view("<u4")
    upper = ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).astype("<u2")
    return np.where(np.isnan(floats), np.uint16(0x7FC0), upper)


def arrow_type(data_type: DataType, element_type: DataType = DataType.NONE) -> pa.DataType:
    """Return the Arrow type of a type that is stored in Arrow, or of an ARRAY element."""
    match data_type:
        case DataType.VARCHAR | DataType.TEXT | DataType.STRING:
            return pa.large_string()
        case DataType.JSON | DataType.GEOMETRY | DataType.SPARSE_FLOAT_VECTOR | DataType.ARRAY_OF_VECTOR:
            return pa.large_binary()
        case DataType.ARRAY:
            return pa.large_list(arrow_type(element_type))
        case _ if data_type in NUMPY_DTYPES:
            return pa.bool_() if data_type is DataType.BOOL else pa.from_numpy_dtype(np.dtype(NUMPY_DTYPES[data_type]))
    raise InvariantError(f"no column type for {data_type!r}")


@dataclass(frozen=True, slots=True)
class Column:
    """The values of one field for a set of rows; `valid` is None if there are no nulls."""

    values: Values
    valid: Mask | None = None

    def __len__(self) -> int:
        return len(self.values)

    def take(self, rows: Rows) -> Column:
        """Return the rows at these indexes, in this order."""
        values, valid = self.values, None if self.valid is None else self.valid[rows]
        if isinstance(values, np.ndarray):
            # For 2-D arrays `np.take` copies whole rows, three times as fast as fancy indexing.
            return Column(values.take(rows, 0), valid)
        if 0 < len(rows) <= FEW_TAKEN_ROWS and (kind := _STRING_TYPES.get(type(values))) is not None:
            return FewStrings(copy_strings(*view_strings(values), rows.tolist()), kind, valid)
        return Column(values.take(pa.array(rows)), valid)

    def slice(self, start: int, stop: int) -> Column:
        """Return rows [start, stop) without copying."""
        values = self.values[start:stop]
        return Column(values, None if self.valid is None else self.valid[start:stop])

    @property
    def nbytes(self) -> int:
        """Approximate size in memory."""
        size_bytes: int = self.values.nbytes
        return size_bytes if self.valid is None else size_bytes + self.valid.nbytes


STRING: Final = pa.large_string()
BINARY: Final = pa.large_binary()
STRING_LISTS: Final = pa.large_list(STRING)
_STRING_TYPES: Final = {pa.LargeStringArray: STRING, pa.LargeBinaryArray: BINARY}


class FewValues(Column):
    """A short column of the Arrow type `kind`, held as the list `items`.

    The values of a small request can go from the wire to a segment and back without becoming an Arrow array, each
    of whose kernels costs more than such a request should. Code that does not know these classes reads `values`, which
    builds that array.
    """

    items: list[Any]
    kind: pa.DataType

    def __init__(self, items: list[Any], kind: pa.DataType, valid: Mask | None = None) -> None:
        self.__dict__.update(items=items, kind=kind)  # Column is frozen
        object.__setattr__(self, "valid", valid)

    def __len__(self) -> int:
        return len(self.items)

    @cached_property
    def values(self) -> Values:
        return pa.array(self.items, self.kind)

    def take(self, rows: Rows) -> Column:
        if len(rows) > FEW_TAKEN_ROWS:
            return super().take(rows)
        items = list(map(self.items.__getitem__, rows.tolist()))
        return type(self)(items, self.kind, None if self.valid is None else self.valid[rows])

    def slice(self, start: int, stop: int) -> Self:
        return type(self)(self.items[start:stop], self.kind, None if self.valid is None else self.valid[start:stop])


class FewStrings(FewValues):
    """A few values of `kind` STRING (valid UTF-8) or BINARY."""

    items: list[bytes]

    @property
    def nbytes(self) -> int:
        """The size of the Arrow array, with its offsets."""
        return sum(map(len, self.items)) + (8 if self.valid is None else 9) * len(self.items)


class FewLists(FewValues):
    """A few arrays without null elements. Strings are valid UTF-8, as bytes."""

    items: list[list[Any]]

    @property
    def nbytes(self) -> int:
        """The size of the Arrow array, with its offsets."""
        element_count = sum(map(len, self.items))
        if self.kind == STRING_LISTS:
            size_bytes = 8 * element_count + sum(map(len, chain.from_iterable(self.items)))
        else:
            size_bytes = -(-element_count * self.kind.value_type.bit_width // 8)
        return int(size_bytes + (8 if self.valid is None else 9) * len(self.items))


def values_at(column: Column, rows: list[int]) -> list[Any]:
    """Return the Python values of a few rows of numbers or strings, with None for nulls."""
    if type(column) is not Column:  # It may decode or verify what is taken.
        column, rows = column.take(np.array(rows, np.int64)), list(range(len(rows)))
    if isinstance(column, FewStrings):
        found: list[Any] = list(map(bytes.decode, column.items))
    elif isinstance(values := column.values, np.ndarray):
        found = list(map(values.item, rows))
    else:
        found = (
            [values[rows[0]].as_py()]
            if len(rows) == 1
            else list(map(bytes.decode, copy_strings(*view_strings(values), rows)))
        )
    valid = column.valid
    return found if valid is None else [one if valid[row] else None for one, row in zip(found, rows, strict=True)]


def copy_strings(offsets: memoryview, text: memoryview, rows: Iterable[int]) -> list[bytes]:
    """Copy these rows out of the buffers of a column of strings."""
    return [text[offsets[row] : offsets[row + 1]].tobytes() for row in rows]


def copy_lists(
    offsets: memoryview, elements: memoryview, text: memoryview | None, rows: Iterable[int]
) -> list[list[Any]]:
    """Copy these rows out of the buffers of a column of arrays. With `text`, the `elements` are offsets into it."""
    if text is None:
        return [elements[offsets[row] : offsets[row + 1]].tolist() for row in rows]
    lists = []
    for row in rows:
        bounds = elements[offsets[row] : offsets[row + 1] + 1]
        lists.append(list(map(bytes, map(text.__getitem__, map(slice, bounds, bounds[1:])))))
    return lists


def repeated(value: int, count: int, dtype: type[np.generic]) -> npt.NDArray[Any]:
    """Return `np.full(count, value, dtype)`, in a third of its time if the count is small."""
    values = np.empty(count, dtype)
    values[:] = value
    return values


def concatenate(columns: Sequence[Column]) -> Column:
    """Concatenate one or more columns."""
    if len(columns) == 1:
        return columns[0]
    valid = None
    for column in columns:
        if column.valid is not None:
            valid = np.concatenate([np.ones(len(one), np.bool_) if one.valid is None else one.valid for one in columns])
            break
    few = columns[0]
    if isinstance(few, FewValues) and len(columns) <= FEW_ROWS and len(set(map(type, columns))) == 1:
        return type(few)(list(chain.from_iterable(map(_ITEMS, columns))), few.kind, valid)
    first = columns[0].values
    if isinstance(first, np.ndarray):
        return Column(np.concatenate(list(map(_VALUES, columns))), valid)
    return Column(pa.concat_arrays(list(map(_VALUES, columns))), valid)


def take_across(columns: Sequence[Column], rows: Rows) -> Column:
    """Take `rows`, in order, from the concatenation of one or more columns.

    Large NumPy arrays are not actually concatenated, so only the result is allocated.
    """
    few = columns[0]
    if isinstance(few, FewValues):
        if (
            len(set(map(type, columns))) > 1
            or len(rows) > FEW_TAKEN_ROWS
            or set(map(type, map(_VALID, columns))) != _NO_MASKS
        ):
            return concatenate(columns).take(rows)
        items = list(chain.from_iterable(map(_ITEMS, columns)))
        return type(few)(list(map(items.__getitem__, rows.tolist())), few.kind)
    first = few.values
    if (
        len(columns) == 1
        or not isinstance(first, np.ndarray)
        or sum(map(len, map(_VALUES, columns))) * first.strides[0] < _COPIED_BYTES_MAX
    ):
        return concatenate(columns).take(rows)
    ends = np.cumsum([len(column) for column in columns])
    values = np.empty((len(rows), *first.shape[1:]), first.dtype)
    has_nulls = any(column.valid is not None for column in columns)
    valid = np.ones(len(rows), np.bool_) if has_nulls else None
    for start in range(0, len(rows), TAKE_BLOCK_ROWS):
        block = rows[start : start + TAKE_BLOCK_ROWS]
        owners = np.searchsorted(ends, block, side="right")
        for number, column in enumerate(columns):
            positions = np.flatnonzero(owners == number)
            at = block[positions] - (ends[number] - len(column))
            values[start + positions] = column.values.take(at, axis=0)
            if valid is not None and column.valid is not None:
                valid[start + positions] = column.valid[at]
    return Column(values, valid)


def put_rows(column: Column, rows: Rows, values: Column) -> Column:
    """Return a copy of the column with `values` in these rows."""
    order = np.arange(len(column))
    order[rows] = len(column) + np.arange(len(rows))
    found = take_across([column, values], order)
    return found if found.valid is None or not found.valid.all() else Column(found.values)


@dataclass(frozen=True, slots=True)
class Batch:
    """Columns of `row_count` rows, keyed by field id."""

    row_count: int
    columns: Mapping[int, Column]
    _nbytes: int = field(default=-1, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        for field_id, column in self.columns.items():
            if len(column) != self.row_count:
                raise InvariantError(f"column {field_id}: {len(column)} rows, not {self.row_count}")

    def take(self, rows: Rows) -> Batch:
        """Return the rows at these indexes, in this order."""
        return Batch(len(rows), {field_id: column.take(rows) for field_id, column in self.columns.items()})

    def slice(self, start: int, stop: int) -> Batch:
        """Return rows [start, stop) without copying."""
        return Batch(stop - start, {field_id: column.slice(start, stop) for field_id, column in self.columns.items()})

    @property
    def nbytes(self) -> int:
        """Approximate size in memory."""
        if self._nbytes < 0:
            object.__setattr__(self, "_nbytes", sum(map(_NBYTES, self.columns.values())))
        return self._nbytes


def to_arrow(column: Column) -> pa.Array:
    """Convert a column to an Arrow array with nulls; dense vectors become fixed-size lists."""
    mask = None if column.valid is None else ~column.valid
    if isinstance(column.values, np.ndarray):
        if column.values.ndim == 2:
            flat = pa.array(np.ascontiguousarray(column.values).reshape(-1))
            nulls = None if mask is None else pa.array(mask)
            return pa.FixedSizeListArray.from_arrays(flat, column.values.shape[1], mask=nulls)
        return pa.array(column.values, mask=mask)
    if mask is None:
        return column.values
    return _with_nulls(column.values, mask)


def from_arrow(array: pa.Array | pa.ChunkedArray) -> Column:
    """Invert `to_arrow`. Numeric values are not copied unless there are nulls."""
    if isinstance(array, pa.ChunkedArray):
        array = array.combine_chunks() if array.num_chunks != 1 else array.chunk(0)
    valid = None if array.null_count == 0 else np.asarray(array.is_valid())
    kind = array.type
    if pa.types.is_fixed_size_list(kind):
        width = kind.list_size
        flat = array.values.to_numpy(zero_copy_only=False)
        values = flat[array.offset * width : (array.offset + len(array)) * width].reshape(len(array), width)
        return Column(values, valid)
    if pa.types.is_primitive(kind):
        if valid is not None:
            array = array.fill_null(False if pa.types.is_boolean(kind) else 0)
        return Column(array.to_numpy(zero_copy_only=False), valid)
    return Column(array if valid is None else _without_nulls(array), valid)


def _with_nulls(values: pa.Array, mask: Mask) -> pa.Array:
    indexes = pa.array(np.arange(len(values)), mask=mask)
    return values.take(indexes)


def _without_nulls(array: pa.Array) -> pa.Array:
    kind = array.type
    if pa.types.is_large_string(kind) or pa.types.is_large_binary(kind):
        return array.fill_null(pa.scalar("" if pa.types.is_large_string(kind) else b"", kind))
    if not isinstance(array, pa.ListArray | pa.LargeListArray):
        raise TypeError(f"no column has the Arrow type {kind}")
    # Lists: a null row owns no elements after compaction, so its offsets already describe an empty list.
    compact = pa.concat_arrays([array.take(pa.array(np.arange(len(array))))])
    offsets = np.asarray(compact.offsets)
    return pa.LargeListArray.from_arrays(pa.array(offsets), compact.values, type=kind)


def encode_batch(batch: Batch) -> pa.Buffer:
    """Serialize a batch as an Arrow IPC stream whose columns are named by field id."""
    names = [str(field_id) for field_id in batch.columns]
    record = pa.RecordBatch.from_arrays([to_arrow(column) for column in batch.columns.values()], names=names)
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, record.schema, options=IPC_OPTIONS) as writer:
        if names:
            writer.write_batch(record)
    return sink.getvalue()


def decode_batch(data: bytes | memoryview | pa.Buffer, row_count: int) -> Batch:
    """Invert `encode_batch`. The columns are views of `data`, which must not change."""
    buffer = data if isinstance(data, pa.Buffer) else pa.py_buffer(data)
    with pa.ipc.open_stream(pa.BufferReader(buffer)) as reader:
        records = list(reader)
    if not records:
        return Batch(row_count, {})
    record = records[0]
    return Batch(row_count, {int(name): from_arrow(record.column(name)) for name in record.schema.names})
