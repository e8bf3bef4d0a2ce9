"""Encodes result columns as serialized `FieldData` and `IDs` messages.

The layout follows Milvus, because the SDKs index into it. Scalars, arrays and vector arrays have one entry per row,
null rows included, plus `valid_data`. Dense and sparse vector columns, and the elements of a vector array, omit nulls.
Large payloads are assembled with NumPy (`proto.writer`); small ones with protobuf, which is faster for a few rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.errors import InvariantError
from elanus.base.limits import NAME_LENGTH_MAX
from elanus.model.columns import NUMPY_DTYPES, Column, FewLists, FewStrings, Values
from elanus.model.elements import element_vectors, fill_null_elements, non_null_mask, non_null_vector_mask, vector_bytes
from elanus.model.requests import OutgoingField
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.wire.convert.decode_fields import ELEMENT_MEMBERS
from elanus.wire.convert.schemas import subfield_name
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages

_VECTORISED_FROM: Final = 512
"""Number of string or JSON rows from which NumPy is faster than protobuf."""
_ARRAYS_VECTORISED_FROM: Final = 128
"""Number of array rows from which NumPy is faster than protobuf, which needs a message per row."""
_SCALARS, _VECTORS, _VALID, _STRUCTS = 3, 4, 7, 8
_VECTOR_ARRAY = 8
_SCALAR_MEMBERS: Final = {
    DataType.BOOL: 1,
    DataType.INT8: 2,
    DataType.INT16: 2,
    DataType.INT32: 2,
    DataType.INT64: 3,
    DataType.FLOAT: 4,
    DataType.DOUBLE: 5,
    DataType.STRING: 6,
    DataType.VARCHAR: 6,
    DataType.TEXT: 6,
    DataType.ARRAY: 8,
    DataType.JSON: 9,
    DataType.GEOMETRY: 12,
    DataType.TIMESTAMPTZ: 6,
}
_BYTE_VECTOR_MEMBERS: Final = {
    DataType.BINARY_VECTOR: 3,
    DataType.FLOAT16_VECTOR: 4,
    DataType.BFLOAT16_VECTOR: 5,
    DataType.INT8_VECTOR: 7,
}
_FIXED: Final = {DataType.FLOAT: "<f4", DataType.DOUBLE: "<f8"}
_FLOAT_VECTOR, _SPARSE = 2, 6
_SCALAR_FLAGS, _VECTOR_FLAGS = 17, 9
"""Field numbers of the per-element validity flags within one row."""


def encode_fields(fields: Sequence[OutgoingField], *, omits_nulls: bool = False) -> Iterator[list[writer.Part]]:
    """Yield the `FieldData` messages of a result, with one message for all sub-fields of a struct array.

    Pass `omits_nulls` for a request to Milvus, which expects array payloads without their null elements.
    """
    structs: dict[str, list[writer.Part]] = {}
    for one in fields:
        if "[" not in one.field.name or one.is_computed:
            yield encode_field(one.field, one.column, omits_nulls=omits_nulls)
            continue
        part = msgspec.structs.replace(one.field, name=subfield_name(one.field))
        encoded = encode_field(part, one.column, omits_nulls=omits_nulls)
        structs.setdefault(one.field.struct_name, []).extend(writer.wrap(1, encoded))
    for struct, parts in structs.items():
        head = writer.integer(1, int(DataType.ARRAY_OF_STRUCT)) + writer.text(2, struct)
        yield [head, *writer.wrap(_STRUCTS, parts)]


def encode_field(field: FieldSchema, column: Column, *, omits_nulls: bool = False) -> list[writer.Part]:
    """Encode one `FieldData` message as a list of buffers."""
    kind = field.data_type
    frame = _frame if len(field.name) <= NAME_LENGTH_MAX else _frame.__wrapped__  # An aggregate's may be long.
    head, tail = frame(kind, field.name, field.field_id, field.is_dynamic)
    if column.valid is not None or field.nullable:
        flags = b"\1" * len(column) if column.valid is None else column.valid.tobytes()
        tail += writer.chunk(_VALID, flags) if flags else b""
    if kind.is_vector:
        keeps_null_rows = kind is DataType.ARRAY_OF_VECTOR and not omits_nulls
        values = column.values if keeps_null_rows else _only_valid(column)
        return [head, *writer.wrap(_VECTORS, _vectors(field, values)), tail]
    member = _SCALAR_MEMBERS.get(kind)
    if member is None:
        raise InvariantError(f"no wire form for a result column of type {kind.label}")
    content = _few_strings(column.items) if isinstance(column, FewStrings) else _scalars(field, column, omits_nulls)
    inner = writer.header(member, len(content))
    return [head + writer.header(_SCALARS, len(inner) + len(content)) + inner, content, tail]


@lru_cache(maxsize=writer.CACHED_FIELDS_MAX)
def _frame(kind: DataType, name: str, field_id: int, is_dynamic: bool) -> tuple[bytes, bytes]:
    """Return the bytes of a `FieldData` message before and after its values."""
    head = writer.integer(1, int(kind)) + writer.text(2, name)
    return head, writer.integer(5, field_id) + writer.integer(6, int(is_dynamic))


def encode_keys(keys: Column) -> bytes:
    """Encode an `IDs` message, which is empty if there are no keys."""
    if isinstance(keys, FewStrings):
        member, content = 2, _few_strings(keys.items)
    elif isinstance(keys.values, np.ndarray):
        member, content = 1, writer.integer_array(keys.values)
    else:
        member, content = 2, _strings(keys.values)
    return writer.header(member, len(content)) + content if content else b""


def encode_element_indices(number: int, positions: Column) -> bytes:
    """Encode lists of element offsets as the repeated `ElementIndices` field `number`."""
    if isinstance(positions.values, np.ndarray):
        raise InvariantError("element offsets are not lists")
    offsets = np.asarray(positions.values.offsets)
    flat = np.asarray(positions.values.values)[offsets[0] : offsets[-1]]
    content, lengths = writer.packed_varint_rows(flat)
    rows = writer.group_lengths(lengths, offsets - offsets[0])
    for field in (1, 1, number):
        content, rows = writer.delimited(field, rows, content)
    return content.tobytes()


# --- scalars --------------------------------------------------------------------------------------------------------
def _scalars(field: FieldSchema, column: Column, omits_nulls: bool) -> bytes:
    """Encode the member of a `ScalarField` that holds the values."""
    if isinstance(column, FewLists):
        return _few_arrays(column.items, field.element_type)
    kind, values = field.data_type, column.values
    if not isinstance(values, np.ndarray):
        return _arrays(values, field.element_type, omits_nulls) if kind is DataType.ARRAY else _strings(values)
    if kind in _FIXED:
        return writer.chunk(1, values.astype(_FIXED[kind], copy=False).tobytes()) if len(values) else b""
    return _strings(_iso_texts(values)) if kind is DataType.TIMESTAMPTZ else writer.integer_array(values)


def _few_strings(items: list[bytes]) -> bytes:
    serialized: bytes = messages().BytesArray(data=items).SerializeToString()
    return serialized


def _strings(values: pa.Array) -> bytes:
    """Encode the content of a `StringArray`, `BytesArray` or similar message: repeated field 1."""
    if len(values) < _VECTORISED_FROM:
        binary = values if pa.types.is_large_binary(values.type) else values.view(pa.large_binary())
        return _few_strings(binary.to_pylist())
    content, _ = writer.delimited(1, *row_bytes(values))
    return content.tobytes()


def row_bytes(values: pa.Array) -> tuple[writer.Lengths, npt.NDArray[np.uint8]]:
    """Return the byte length of each row of a string or bytes column, and its data buffer."""
    if not len(values):
        return np.empty(0, np.int64), np.empty(0, np.uint8)
    _, offset_buffer, data_buffer = values.buffers()
    offsets = np.frombuffer(offset_buffer, np.int64, len(values) + 1, values.offset * 8)
    first, last = int(offsets[0]), int(offsets[-1])
    data = np.frombuffer(data_buffer, np.uint8, last - first, first) if last > first else np.empty(0, np.uint8)
    return np.diff(offsets), data


def _iso_texts(values: npt.NDArray[Any]) -> pa.Array:
    """Format Unix microseconds as UTC without trailing zeros, such as 2025-01-31T12:00:00.5Z."""
    texts = np.datetime_as_string(values.astype(np.int64).view("M8[us]"), unit="us")
    trimmed = np.strings.add(np.strings.rstrip(np.strings.rstrip(texts, "0"), "."), "Z")
    return pa.array(trimmed, pa.large_string())


def _few_arrays(lists: list[list[Any]], element_type: DataType) -> bytes:
    name = ELEMENT_MEMBERS[element_type]
    rows = [{name: {"data": row}} for row in lists]
    serialized: bytes = messages().ArrayArray(data=rows, element_type=int(element_type)).SerializeToString()
    return serialized


def _arrays(values: pa.Array, element_type: DataType, omits_nulls: bool) -> bytes:
    """Encode an `ArrayArray`: one `ScalarField` per row, with validity flags if any element is null."""
    if len(values) < _ARRAYS_VECTORISED_FROM and not values.values.null_count:
        return _few_arrays(values.to_pylist(), element_type)
    found = values.flatten()
    elements, is_non_null = fill_null_elements(found), non_null_mask(found)
    offsets = np.frombuffer(values.buffers()[1], np.int64, len(values) + 1, values.offset * 8)
    offsets = ends = offsets - offsets[0]
    if is_non_null is not None and omits_nulls:
        elements, ends = found.drop_null(), np.concatenate((np.zeros(1, np.int64), np.cumsum(is_non_null)))[offsets]
    if element_type.is_string:
        content, lengths = writer.delimited(1, *row_bytes(elements))
        row_lengths = writer.group_lengths(lengths, ends)
    else:
        content, lengths = _packed_elements(elements, element_type)
        content, row_lengths = writer.delimited(1, writer.group_lengths(lengths, ends), content)
    content, row_lengths = writer.delimited(_SCALAR_MEMBERS[element_type], row_lengths, content)
    if is_non_null is not None:
        flags = writer.delimited(_SCALAR_FLAGS, np.diff(offsets), is_non_null.view(np.uint8))
        content, row_lengths = writer.concatenate_row_parts([(content, row_lengths), flags], len(values))
    content, _ = writer.delimited(1, row_lengths, content)
    return content.tobytes() + writer.integer(2, int(element_type))


def _packed_elements(elements: pa.Array, element_type: DataType) -> tuple[npt.NDArray[np.uint8], writer.Lengths]:
    """Return the packed bytes of all elements and the encoded size of each."""
    numbers = elements.to_numpy(zero_copy_only=False)
    if element_type in _FIXED:
        kind = np.dtype(_FIXED[element_type])
        packed = np.frombuffer(writer.raw(numbers, kind.str), np.uint8)
        return packed, np.full(len(numbers), kind.itemsize, np.int64)
    return writer.packed_varint_rows(numbers)


# --- vectors --------------------------------------------------------------------------------------------------------
def _only_valid(column: Column) -> Values:
    if column.valid is None or column.valid.all():
        return column.values
    return column.take(np.flatnonzero(column.valid)).values


def _vector_lists(field: FieldSchema, values: pa.Array) -> bytes:
    """Encode a `VectorArray`: one `VectorField` per row, with validity flags if any vector is null."""
    lengths, data = row_bytes(values)
    width = vector_bytes(field)
    vectors = element_vectors(field, data)
    is_non_null = non_null_vector_mask(vectors)
    flags: writer.ByteRows | None = None
    if is_non_null is not None:
        counts = lengths // width
        flags = writer.delimited(_VECTOR_FLAGS, counts, is_non_null.view(np.uint8))
        ends = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
        lengths = writer.group_lengths(width * is_non_null.astype(np.int64), ends)
        data = vectors[is_non_null].reshape(-1).view(np.uint8)
    if field.vector_type is DataType.FLOAT_VECTOR:
        data, lengths = writer.delimited(1, lengths, data)
    content, lengths = writer.delimited(_BYTE_VECTOR_MEMBERS.get(field.vector_type, _FLOAT_VECTOR), lengths, data)
    if flags is not None:
        content, lengths = writer.concatenate_row_parts([(content, lengths), flags], len(values))
    head = np.frombuffer(writer.integer(1, field.dimension), np.uint8)
    content, lengths = writer.prefixed(head, lengths, content)
    content, _ = writer.delimited(2, lengths, content)
    return writer.integer(1, field.dimension) + content.tobytes() + writer.integer(3, int(field.vector_type))


def _vectors(field: FieldSchema, values: Values) -> list[writer.Part]:
    """Encode a `VectorField` message."""
    kind = field.data_type
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        _, data = row_bytes(values)
        width = int(data.view("<u4")[::2].max()) + 1 if len(data) else 0
        sparse = _strings(values) + writer.integer(2, width)
        return [writer.integer(1, width), *writer.wrap(_SPARSE, [sparse])]
    if kind is DataType.ARRAY_OF_VECTOR:
        return [writer.integer(1, field.dimension), *writer.wrap(_VECTOR_ARRAY, [_vector_lists(field, values)])]
    if not isinstance(values, np.ndarray):
        raise InvariantError(f"a dense vector column of field {field.name} is not an array")
    head = writer.integer(1, field.dimension or values.shape[1])
    content = writer.raw(values, NUMPY_DTYPES[kind])
    if kind is DataType.FLOAT_VECTOR:
        return [head, *writer.wrap(_FLOAT_VECTOR, writer.wrap(1, [content]) if len(content) else [])]
    return [head, *writer.wrap(_BYTE_VECTOR_MEMBERS[kind], [content])]
