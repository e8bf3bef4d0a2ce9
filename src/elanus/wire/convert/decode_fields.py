"""Decodes `FieldData` messages into `IncomingField` columns.

In a large write, packed numbers and byte vectors are read in place from the request's bytes. Strings, JSON documents
and array rows go through protobuf's C parser and Arrow. A field in a non-canonical encoding is first re-serialized by
protobuf (see `wire.proto.reader`).

Clients may omit null rows from the payload or send filler values; both become a full-length column here. The same holds
for the elements of arrays and vector arrays (`model.elements` describes their representation).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from operator import attrgetter, methodcaller
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.limits import DIMENSION_MAX, FILLED_BYTES_MAX
from elanus.model.columns import (
    BINARY,
    FEW_ROWS,
    NUMPY_DTYPES,
    STRING,
    Column,
    FewLists,
    FewStrings,
    FewValues,
    Values,
    arrow_type,
    as_stored,
)
from elanus.model.elements import NULL_VALUES, null_vectors
from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.requests import IncomingField
from elanus.model.types import DataType
from elanus.wire.proto import reader as walk
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse, parse_rows

_TYPE, _NAME, _SCALARS, _VECTORS, _DYNAMIC, _VALID, _STRUCTS = 1, 2, 3, 4, 6, 7, 8
_FIELDS: Final = frozenset(range(_TYPE, _STRUCTS + 1))
_BOOL, _INT, _LONG, _FLOAT, _DOUBLE, _STRING, _ARRAY, _JSON = 1, 2, 3, 4, 5, 6, 8, 9
_GEOMETRY, _TIMESTAMPTZ, _GEOMETRY_TEXT, _SCALAR_FLAGS = 10, 11, 12, 17
_DIMENSION, _FLOAT_VECTOR, _BINARY, _FLOAT16, _BFLOAT16, _SPARSE, _INT8, _VECTOR_ARRAY = 1, 2, 3, 4, 5, 6, 7, 8
_VECTOR_FLAGS: Final = 9

_VECTOR_MEMBERS: Final[Mapping[DataType, int]] = {
    DataType.FLOAT_VECTOR: _FLOAT_VECTOR,
    DataType.BINARY_VECTOR: _BINARY,
    DataType.FLOAT16_VECTOR: _FLOAT16,
    DataType.BFLOAT16_VECTOR: _BFLOAT16,
    DataType.INT8_VECTOR: _INT8,
}
_ELEMENT_VECTOR_TYPES: Final[Mapping[str, DataType]] = {
    "float_vector": DataType.FLOAT_VECTOR,
    "binary_vector": DataType.BINARY_VECTOR,
    "float16_vector": DataType.FLOAT16_VECTOR,
    "bfloat16_vector": DataType.BFLOAT16_VECTOR,
    "int8_vector": DataType.INT8_VECTOR,
}
"""The element type of a vector array, by the `VectorField` member that its rows use."""
ELEMENT_MEMBERS: Final[Mapping[DataType, str]] = {
    DataType.BOOL: "bool_data",
    DataType.INT8: "int_data",
    DataType.INT16: "int_data",
    DataType.INT32: "int_data",
    DataType.INT64: "long_data",
    DataType.FLOAT: "float_data",
    DataType.DOUBLE: "double_data",
    DataType.STRING: "string_data",
    DataType.VARCHAR: "string_data",
}
"""The member of `ScalarField` that holds the elements of an ARRAY."""
_MEMBER_ELEMENTS: Final[Mapping[str, DataType]] = {
    "bool_data": DataType.BOOL,
    "int_data": DataType.INT32,
    "long_data": DataType.INT64,
    "float_data": DataType.FLOAT,
    "double_data": DataType.DOUBLE,
    "string_data": DataType.VARCHAR,
}
_PARSED_SCALARS: Final[Mapping[int, tuple[DataType, Callable[[Any], Any]]]] = {
    int(data_type): (data_type, attrgetter(f"{member}.data"))
    for data_type, member in {**ELEMENT_MEMBERS, DataType.TEXT: "string_data", DataType.JSON: "json_data"}.items()
    if data_type not in (DataType.INT8, DataType.INT16)
}
"""The scalar types that need no conversion, each with a function that returns the values in a `ScalarField`."""
_PARSED_LISTS: Final[Mapping[int, tuple[DataType, pa.DataType, str, Callable[[Any], Any]]]] = {
    element: (element, arrow_type(DataType.ARRAY, element), member, attrgetter(f"{member}.data"))
    for element, member in ELEMENT_MEMBERS.items()
    if element not in (DataType.INT8, DataType.INT16)
}
_FEW_ELEMENTS: Final = 512
_MEMBER: Final = methodcaller("WhichOneof", "data")
_OWN_FLAGS: Final = attrgetter("valid_data")
"""Gets the validity flags of the elements in one row of an array or vector array."""
_DIMENSION_MAX: Final = DIMENSION_MAX * 8
"""The dimension of binary vectors counts bits."""


def decode_fields(data: bytes, start: int, stop: int) -> tuple[IncomingField, ...]:
    """Decode a `FieldData` message into one field, or a struct array's sub-fields named `struct[sub]`."""
    message = _struct_in(data, start, stop)
    if message is None:
        return (decode_field(data, start, stop),)
    parts = [part.SerializeToString() for part in message.struct_arrays.fields]
    del message.struct_arrays.fields[:]
    parse("FieldData", message.SerializeToString())  # rejects unsupported fields; sub-fields are checked below
    return tuple(
        msgspec.structs.replace(part, name=f"{message.field_name}[{part.name}]")
        for part in (decode_field(serialized, 0, len(serialized)) for serialized in parts)
    )


def decode_parsed(message: Any) -> tuple[IncomingField, ...]:
    """Decode a short `FieldData` message that protobuf has parsed, like `decode_fields`.

    Columns of the common types are taken from the message if it has a value for every row. That spares walking its
    bytes in Python, which costs more than a few values do.
    """
    column, dimension, element_type = None, 0, DataType.NONE
    known = _PARSED_SCALARS.get(message.type)
    if known is not None:
        data_type, values_of = known
        payload = message.scalars
        values = values_of(payload)[:]
        if 0 < len(values) <= FEW_ROWS:
            column = _column_of(values, data_type)
    elif message.type == DataType.ARRAY:
        data_type, payload = DataType.ARRAY, message.scalars
        element_type, column = _few_lists(payload.array_data)
    elif message.type == DataType.FLOAT_VECTOR:
        data_type, payload = DataType.FLOAT_VECTOR, message.vectors
        floats, dimension = payload.float_vector, payload.dim
        count = len(floats.data)
        if count and 0 < dimension <= DIMENSION_MAX and not count % dimension:
            column = Column(np.frombuffer(floats.SerializeToString()[-4 * count :], "<f4").reshape(-1, dimension))
    if column is not None and (flags := message.valid_data or payload.valid_data):
        column = _with_flags(column, flags[:])
    if column is None:
        serialized = message.SerializeToString()
        return decode_fields(serialized, 0, len(serialized))
    name, is_dynamic = message.field_name, message.is_dynamic
    return (
        IncomingField(
            name=name,
            data_type=data_type,
            column=column,
            dimension=dimension,
            element_type=element_type,
            is_dynamic=is_dynamic,
        ),
    )


def _column_of(values: list[Any], data_type: DataType) -> Column:
    dtype = NUMPY_DTYPES.get(data_type)
    if dtype is not None:
        return Column(np.array(values, dtype))
    return FewStrings(list(map(str.encode, values)), STRING) if data_type.is_string else FewStrings(values, BINARY)


def _few_lists(message: Any) -> tuple[DataType, Column | None]:
    """Convert an `ArrayArray` of a few short rows. There is no column if its type is narrow or unclear, or if an
    element is null or of another type."""
    rows = message.data
    if not 0 < len(rows) <= FEW_ROWS or any(map(_OWN_FLAGS, rows)):
        return DataType.NONE, None
    members = set(map(_MEMBER, rows)) - {None}
    known = _PARSED_LISTS.get(message.element_type or _MEMBER_ELEMENTS.get(min(members, default=""), 0))
    if known is None:
        return DataType.NONE, None
    element_type, kind, member, values_of = known
    lists = list(map(values_of, rows))
    if sum(map(len, lists)) > _FEW_ELEMENTS or members - {member}:
        return DataType.NONE, None
    if element_type.is_string:
        return element_type, FewLists([list(map(str.encode, one)) for one in lists], kind)
    return element_type, FewLists(list(map(list, lists)), kind)


def _with_flags(column: Column, flags: list[bool]) -> Column | None:
    """Return the column with these validity flags, or None if it lacks the null rows."""
    if len(flags) != len(column):
        return None
    valid = np.array(flags)
    if isinstance(column, FewValues):
        return type(column)(column.items, column.kind, valid)
    return Column(column.values, valid)


def _struct_in(data: bytes, start: int, stop: int) -> Any:
    """Return the parsed message if it is a struct array, else None."""
    try:
        found = walk.once(data, start, stop)
        is_struct = _STRUCTS in found or _number(found.get(_TYPE)) == DataType.ARRAY_OF_STRUCT
    except walk.NonCanonicalError:
        is_struct = True
    if not is_struct:
        return None
    message = messages().FieldData.FromString(data[start:stop])
    return message if message.HasField("struct_arrays") else None


def decode_field(data: bytes, start: int, stop: int) -> IncomingField:
    """Decode the `FieldData` message in data[start:stop]."""
    try:
        return _decode(data, start, stop)
    except walk.NonCanonicalError:
        canonical = parse("FieldData", data[start:stop])
        canonical.DiscardUnknownFields()
        serialized = canonical.SerializeToString()
        try:
            return _decode(serialized, 0, len(serialized))
        except walk.NonCanonicalError as unusual:
            raise RequestError(f"field data cannot be read: {unusual}") from unusual


def data_type_of(number: int) -> DataType:
    """Return the data type for its protobuf enum value."""
    try:
        return DataType(number)
    except ValueError:
        raise BadParameterError(f"data type {number} is not known") from None


def _decode(data: bytes, start: int, stop: int) -> IncomingField:
    found = walk.once(data, start, stop)
    name = _string(data, found.get(_NAME))
    data_type = data_type_of(_number(found.get(_TYPE)))
    if not found.keys() <= _FIELDS:
        raise walk.NonCanonicalError("a field that is not read")
    if sum(kind in found for kind in (_SCALARS, _VECTORS, _STRUCTS)) > 1:
        raise walk.NonCanonicalError("two kinds of data")
    if _STRUCTS in found:
        _expect_delimited(found[_STRUCTS])
        raise UnsupportedError(f"struct array field {name}")
    if data_type in (DataType.ARRAY_OF_STRUCT, DataType.STRUCT):
        raise UnsupportedError(f"struct array field {name}")
    if (_SCALARS if data_type.is_vector else _VECTORS) in found:
        raise BadParameterError(f"the data of field {name} is not of its type {data_type.label}")
    element_type, dimension = DataType.NONE, 0
    values: Values
    if data_type.is_vector:
        members, beside = _members(data, found.get(_VECTORS), _VECTOR_ARRAY, _VECTOR_FLAGS)
        if data_type is DataType.ARRAY_OF_VECTOR and members.keys() - {_DIMENSION} == {_VECTOR_ARRAY}:
            dimension = _number(members.get(_DIMENSION))
            values, element_type = _vector_lists(data, members[_VECTOR_ARRAY], name, dimension)
        else:
            values, dimension = _vectors(data, members, name, data_type)
    else:
        members, beside = _members(data, found.get(_SCALARS), _GEOMETRY_TEXT, _SCALAR_FLAGS)
        values, element_type = _scalars(data, members, name, data_type)
    valid = _flags(data, found.get(_VALID, beside))
    return IncomingField(
        name=name,
        data_type=data_type,
        column=_full_length(values, valid, name),
        element_type=element_type,
        dimension=dimension,
        is_dynamic=bool(_number(found.get(_DYNAMIC))),
    )


def _string(data: bytes, entry: walk.Entry | None) -> str:
    if entry is None:
        return ""
    _expect_delimited(entry)
    try:
        return data[entry.value : entry.stop].decode()
    except UnicodeDecodeError:
        raise walk.NonCanonicalError("a string is not UTF-8") from None


def _number(entry: walk.Entry | None) -> int:
    if entry is None:
        return 0
    if entry.wire_type != walk.VARINT:
        raise walk.NonCanonicalError(f"field {entry.number} has wire type {entry.wire_type}")
    return entry.value


def _expect_delimited(entry: walk.Entry) -> None:
    if entry.wire_type != walk.DELIMITED:
        raise walk.NonCanonicalError(f"field {entry.number} has wire type {entry.wire_type}")


def _flags(data: bytes, entry: walk.Entry | None) -> npt.NDArray[np.bool_] | None:
    """Return the validity mask, or None if the message has none."""
    if entry is None:
        return None
    _expect_delimited(entry)
    flags = walk.varints(data, entry.value, entry.stop)
    return flags != 0 if len(flags) else None


def _members(
    data: bytes, payload: walk.Entry | None, last: int, flags: int
) -> tuple[dict[int, walk.Entry], walk.Entry | None]:
    """Return the members of a `ScalarField` or `VectorField`, and separately its validity member `flags`.

    `last` is the highest supported member number. Newer clients repeat the validity flags here; those of `FieldData`
    take precedence.
    """
    if payload is None:
        return {}, None
    _expect_delimited(payload)
    members = walk.once(data, payload.value, payload.stop)
    beside = members.pop(flags, None)
    if members and max(members) > last:
        raise walk.NonCanonicalError("a member that is not read")
    return members, beside


# --- scalars --------------------------------------------------------------------------------------------------------
def _scalars(data: bytes, members: Mapping[int, walk.Entry], name: str, data_type: DataType) -> tuple[Values, DataType]:
    """Return the scalar values and, for arrays, the element type."""
    known = list(members.values())
    if not known:
        return _empty(data_type), DataType.NONE
    if len(known) > 1:
        raise walk.NonCanonicalError("two kinds of scalar data")
    _expect_delimited(known[0])
    _, _, _, start, stop = known[0]
    if data_type is DataType.ARRAY and known[0].number == _ARRAY:
        return _arrays(parse_rows("ArrayArray", data[start:stop]), name)
    reader = _SCALAR_READERS.get((data_type, known[0].number))
    if reader is None:
        raise BadParameterError(f"the data of field {name} is not of its type {data_type.label}")
    return reader(data, start, stop, data_type), DataType.NONE


def _empty(data_type: DataType) -> Values:
    if data_type in NUMPY_DTYPES:
        return np.empty(0, NUMPY_DTYPES[data_type])
    if data_type is DataType.NONE:
        raise BadParameterError("field data has no type")
    return pa.array([], arrow_type(data_type, DataType.INT64 if data_type is DataType.ARRAY else DataType.NONE))


def _read_bools(data: bytes, start: int, stop: int, data_type: DataType) -> Values:
    return walk.varints(data, *walk.payload(data, start, stop)) != 0


def _read_integers(data: bytes, start: int, stop: int, data_type: DataType) -> Values:
    values = walk.varints(data, *walk.payload(data, start, stop))
    # `int_data` is a 32-bit field: like protobuf, keep the low 32 bits of each varint.
    return values if values.dtype == NUMPY_DTYPES[data_type] else _narrow(values.astype(np.int32), data_type)


def _read_floats(data: bytes, start: int, stop: int, data_type: DataType) -> Values:
    return walk.fixed(data, *walk.payload(data, start, stop), NUMPY_DTYPES[data_type])


def _read_strings(data: bytes, start: int, stop: int, data_type: DataType) -> Values:
    return pa.array(parse("StringArray", data[start:stop]).data[:], pa.large_string())


def _read_bytes(data: bytes, start: int, stop: int, data_type: DataType) -> Values:
    return pa.array(parse("BytesArray", data[start:stop]).data[:], pa.large_binary())


_SCALAR_READERS: Final[Mapping[tuple[DataType, int], Callable[[bytes, int, int, DataType], Values]]] = {
    (DataType.BOOL, _BOOL): _read_bools,
    (DataType.INT8, _INT): _read_integers,
    (DataType.INT16, _INT): _read_integers,
    (DataType.INT32, _INT): _read_integers,
    (DataType.INT64, _LONG): _read_integers,
    (DataType.FLOAT, _FLOAT): _read_floats,
    (DataType.DOUBLE, _DOUBLE): _read_floats,
    (DataType.VARCHAR, _STRING): _read_strings,
    (DataType.STRING, _STRING): _read_strings,
    (DataType.TEXT, _STRING): _read_strings,
    (DataType.JSON, _JSON): _read_bytes,
    (DataType.GEOMETRY, _GEOMETRY): _read_bytes,
    (DataType.GEOMETRY, _GEOMETRY_TEXT): _read_strings,
    (DataType.TIMESTAMPTZ, _TIMESTAMPTZ): _read_integers,
    (DataType.TIMESTAMPTZ, _STRING): _read_strings,
}
"""Readers by (data type, `ScalarField` member).

Geometries and timestamps sent as text stay string columns; the proxy parses them, because it knows the collection's
time zone.
"""


def _narrow(values: npt.NDArray[Any], data_type: DataType) -> npt.NDArray[Any]:
    """Cast integers to the type's width. Raises BadParameterError if one is out of range."""
    kind = np.dtype(NUMPY_DTYPES[data_type])
    if kind == values.dtype:
        return values
    bounds = np.iinfo(kind)
    outside = np.flatnonzero((values < bounds.min) | (values > bounds.max))
    if outside.size:
        row = int(outside[0])
        raise BadParameterError(f"the {row}th element ({values[row]}) out of range: [{bounds.min}, {bounds.max}]")
    return values.astype(kind)


def _arrays(message: Any, name: str) -> tuple[Values, DataType]:
    """Convert an `ArrayArray`, one `ScalarField` per row, to a list column and its element type."""
    rows = message.data
    kinds = set(map(methodcaller("WhichOneof", "data"), rows)) - {None}
    element_type = data_type_of(message.element_type)
    if element_type is DataType.NONE:
        element_type = _MEMBER_ELEMENTS.get(min(kinds), DataType.NONE) if kinds else DataType.INT64
    member = ELEMENT_MEMBERS.get(element_type)
    if member is None or kinds - {member}:
        raise BadParameterError(f"the array elements of field {name} are not of their type {element_type.label}")
    lists = list(map(attrgetter(f"{member}.data"), rows))
    lengths = np.fromiter(map(len, lists), np.int64, len(lists))
    elements = _elements(chain.from_iterable(lists), int(lengths.sum()), element_type)
    flags = list(map(_OWN_FLAGS, rows))
    if any(flags):
        lengths, positions = _with_nulls(lengths, flags, name)
        elements = elements.take(pa.array(positions, mask=positions < 0))
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths)))
    kind = arrow_type(DataType.ARRAY, element_type)
    return pa.LargeListArray.from_arrays(pa.array(offsets), elements, type=kind), element_type


def _with_nulls(
    lengths: npt.NDArray[np.int64], flags: Sequence[Sequence[bool]], name: str
) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
    """Return each row's element count including nulls, and each element's payload offset (-1 for a null).

    `lengths` are the element counts of the rows' payloads, which may or may not omit the nulls. A row without flags has
    no nulls.
    """
    flag_counts = np.fromiter(map(len, flags), np.int64, len(flags))
    counts = np.where(flag_counts > 0, flag_counts, lengths)
    starts = np.cumsum(counts) - counts
    is_non_null = np.ones(int(counts.sum()), np.bool_)
    is_non_null[repeat_in_chunks(flag_counts > 0, counts)] = np.fromiter(
        chain.from_iterable(flags), np.bool_, int(flag_counts.sum())
    )
    before = np.concatenate((np.zeros(1, np.int64), np.cumsum(is_non_null)))
    sent = before[starts + counts] - before[starts]
    is_whole = lengths == counts
    if not (is_whole | (lengths == sent)).all():
        row = int(np.argmin(is_whole | (lengths == sent)))
        raise BadParameterError(
            f"row {row} of field {name} has {lengths[row]} elements, and its valid_data says {sent[row]}"
        )
    own = np.arange(len(is_non_null)) - repeat_in_chunks(starts, counts)
    rank = before[:-1] - repeat_in_chunks(before[starts], counts)
    positions = repeat_in_chunks(np.cumsum(lengths) - lengths, counts) + np.where(
        repeat_in_chunks(is_whole, counts), own, rank
    )
    return counts, np.where(is_non_null, positions, -1)


def _elements(elements: chain[Any], count: int, element_type: DataType) -> pa.Array:
    if element_type.is_string:
        return pa.array(list(elements), pa.large_string())
    if element_type.is_integer:
        return pa.array(_narrow(np.fromiter(elements, np.int64, count), element_type))
    return pa.array(np.fromiter(elements, NUMPY_DTYPES[element_type], count))


# --- vectors --------------------------------------------------------------------------------------------------------
def _vectors(data: bytes, members: Mapping[int, walk.Entry], name: str, data_type: DataType) -> tuple[Values, int]:
    """Return the vector rows and the dimension that the client sent."""
    dimension = _number(members.get(_DIMENSION))
    known = [entry for number, entry in members.items() if number != _DIMENSION]
    if not known:
        return _no_vectors(data_type, dimension), dimension
    if len(known) > 1:
        raise walk.NonCanonicalError("two kinds of vector data")
    member, _, _, start, stop = known[0]
    _expect_delimited(known[0])
    if data_type is DataType.SPARSE_FLOAT_VECTOR and member == _SPARSE:
        sparse = parse("SparseFloatArray", data[start:stop])
        return pa.array(list(sparse.contents), pa.large_binary()), int(sparse.dim)
    if member == _FLOAT_VECTOR:
        floats = walk.fixed(data, *walk.payload(data, start, stop), "<f4")
        return _dense(_from_floats(floats, name, data_type), dimension, name, data_type), dimension
    if member != _VECTOR_MEMBERS.get(data_type):
        raise BadParameterError(f"the data of field {name} is not of its type {data_type.label}")
    return _dense(walk.fixed(data, start, stop, NUMPY_DTYPES[data_type]), dimension, name, data_type), dimension


def _vector_lists(data: bytes, entry: walk.Entry, name: str, dimension: int) -> tuple[Values, DataType]:
    """Decode a `VectorArray` into a binary column and its element type, which is NONE if all rows are empty."""
    _expect_delimited(entry)
    rows = parse_rows("VectorArray", data[entry.value : entry.stop]).data
    members = set(map(methodcaller("WhichOneof", "data"), rows)) - {None}
    member = next(iter(members), "float_vector")
    if len(members) > 1 or member not in _ELEMENT_VECTOR_TYPES:
        raise BadParameterError(f"the vectors of field {name} are not dense vectors of one type")
    kind = _ELEMENT_VECTOR_TYPES[member]
    lists = list(map(_packed_floats if kind is DataType.FLOAT_VECTOR else attrgetter(member), rows))
    sizes = np.fromiter(map(len, lists), np.int64, len(lists))
    dtype = np.dtype(NUMPY_DTYPES[kind])
    if (sizes % dtype.itemsize).any():
        raise BadParameterError(f"the data of field {name} is not of its type {kind.label}")
    values, lengths = np.frombuffer(b"".join(lists), dtype), sizes // dtype.itemsize
    flags = list(map(_OWN_FLAGS, rows))
    if kind not in NULL_VALUES:
        if not all(map(all, flags)):
            raise BadParameterError(f"field {name} has a null element, which a {kind.label} cannot be")
    elif any(flags):
        width = dimension or max(row.dim for row in rows)
        if not 0 < width <= DIMENSION_MAX or (lengths % width).any():
            raise BadParameterError(f"the vectors of field {name} are not of dimension {width}")
        counts, positions = _with_nulls(lengths // width, flags, name)
        if len(positions) * width * dtype.itemsize > FILLED_BYTES_MAX:
            raise BadParameterError(f"field({name}) is too large when its nulls are filled in")
        lengths, sent, is_non_null = counts * width, values.reshape(-1, width), positions >= 0
        values = null_vectors(kind, len(positions), width)
        values[is_non_null] = sent[positions[is_non_null]]
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(lengths)))
    buffers = [None, pa.py_buffer(offsets * dtype.itemsize), pa.py_buffer(values)]
    return pa.Array.from_buffers(pa.large_binary(), len(lists), buffers), kind if values.size else DataType.NONE


def _packed_floats(row: Any) -> memoryview:
    """Return the bytes of a `VectorField`'s floats, without making a Python float of each."""
    floats = row.float_vector
    if not floats.data:
        return memoryview(b"")
    floats.DiscardUnknownFields()  # Now the message ends with its packed values.
    return memoryview(floats.SerializeToString())[-4 * len(floats.data) :]


def _no_vectors(data_type: DataType, dimension: int) -> Values:
    if data_type in (DataType.SPARSE_FLOAT_VECTOR, DataType.ARRAY_OF_VECTOR):
        return pa.array([], pa.large_binary())
    return np.empty((0, _width(data_type, dimension)), NUMPY_DTYPES[data_type])


def _from_floats(floats: npt.NDArray[Any], name: str, data_type: DataType) -> npt.NDArray[Any]:
    """Round float32 input to the field's type. Clients may send float16 and bfloat16 vectors as float32."""
    if data_type in (DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR):
        return as_stored(floats, data_type)  # the proxy rejects values that overflowed to infinity
    raise BadParameterError(f"the data of field {name} is not of its type {data_type.label}")


def _width(data_type: DataType, dimension: int) -> int:
    """Return the number of array items per vector."""
    if not 0 <= dimension <= _DIMENSION_MAX:
        raise RequestError(f"invalid dimension: {dimension}")
    return dimension // 8 if data_type is DataType.BINARY_VECTOR else dimension


def _dense(flat: npt.NDArray[Any], dimension: int, name: str, data_type: DataType) -> npt.NDArray[Any]:
    width = _width(data_type, dimension)
    if width == 0:
        if not len(flat):
            return np.empty((0, 0), flat.dtype)
        raise RequestError(f"dim({dimension}) of field {name} should be greater than 0")
    if len(flat) % width:
        raise RequestError(f"the length({len(flat)}) of float data should divide the dim({dimension})")
    return flat.reshape(-1, width)


# --- nulls ----------------------------------------------------------------------------------------------------------
def _full_length(values: Values, valid: npt.NDArray[np.bool_] | None, name: str) -> Column:
    """Return a column with one entry per validity flag, whether the payload had all rows or only non-null ones."""
    if valid is None or len(values) == len(valid):
        return Column(values, valid)
    if len(values) != int(valid.sum()):
        raise BadParameterError(f"the length of valid_data of field({name}) is wrong")
    if isinstance(values, np.ndarray):
        if len(valid) * values[:0].itemsize * int(np.prod(values.shape[1:])) > FILLED_BYTES_MAX:
            raise BadParameterError(f"field({name}) is too large when its nulls are filled in")
        full = np.zeros((len(valid), *values.shape[1:]), values.dtype)
        full[valid] = values
        return Column(full, valid)
    return Column(spread(values, valid), valid)


def spread(values: pa.Array, valid: npt.NDArray[np.bool_]) -> pa.Array:
    """Expand an Arrow column of strings, bytes or lists with an empty value wherever `valid` is False."""
    offsets = np.frombuffer(values.buffers()[1], np.int64, len(values) + 1, values.offset * 8) if len(values) else None
    retained = np.concatenate(([0], np.cumsum(valid)))
    full = pa.array(np.zeros(len(valid) + 1, np.int64) if offsets is None else offsets[retained])
    if pa.types.is_large_list(values.type):
        return pa.LargeListArray.from_arrays(full, values.values, type=values.type)
    return pa.Array.from_buffers(values.type, len(valid), [None, full.buffers()[1], values.buffers()[2]])
