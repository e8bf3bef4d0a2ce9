"""Validates one incoming column against its field, and converts it to the field's dtype.

There is no Python loop over rows: Arrow and NumPy check whole columns, and one msgspec call parses all JSON rows.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from math import isfinite
from operator import methodcaller
from typing import Any, Final, NoReturn

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import JSON_BYTES_MAX, JSON_DEPTH_MAX
from elanus.model.columns import (
    BINARY,
    FEW_ROWS,
    NUMPY_DTYPES,
    STRING,
    STRING_LISTS,
    Column,
    FewLists,
    FewStrings,
    Mask,
    Values,
    arrow_type,
)
from elanus.model.elements import element_vectors, is_nan, non_null_mask, vector_bytes, with_nulls
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.nesting import first_too_deep
from elanus.model.properties import DEFAULT_TIMEZONE
from elanus.model.schema import DYNAMIC_FIELD_NAME, FieldSchema
from elanus.model.schema_limits import DEFAULT_LIMITS, SchemaLimits, advise_raising
from elanus.model.types import DataType
from elanus.rows.schema import INTEGER_RANGES
from elanus.rows.time_and_geometry import stored_geometries, stored_timestamps

Numbers = npt.NDArray[Any]
_ANY_JSON: Final = msgspec.json.Decoder(msgspec.Raw)
_HALF_CHARACTER: Final = re.compile(rb"\\u[dD][89aAbB]..(?!\\u[dD][c-fC-F])")
"""A high surrogate escape without a following low surrogate."""
_JSON_OBJECT: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_SPARSE_ENTRY: Final = np.dtype([("index", "<u4"), ("value", "<f4")])
_SPARSE_INDEX_END: Final = (1 << 32) - 1
_PLAIN_DTYPES: Final = {
    kind: np.dtype(dtype)
    for kind, dtype in NUMPY_DTYPES.items()
    if kind.is_number or kind in (DataType.BOOL, DataType.FLOAT_VECTOR)
}
_DOT_VALUES_MAX: Final = 8192
"""BLAS computes a longer dot product on several threads."""
_ARRAY_WORDS: Final[Mapping[DataType, str]] = {
    DataType.BOOL: "bool",
    DataType.INT8: "int",
    DataType.INT16: "int",
    DataType.INT32: "int",
    DataType.INT64: "long",
    DataType.FLOAT: "float",
    DataType.DOUBLE: "double",
    DataType.VARCHAR: "string",
    DataType.TEXT: "string",
    DataType.JSON: "json",
    DataType.ARRAY: "array",
    DataType.GEOMETRY: "geometry",
    DataType.TIMESTAMPTZ: "timestamptz",
}
_VECTOR_WORDS: Final[Mapping[DataType, str]] = {
    DataType.FLOAT_VECTOR: "float vector",
    DataType.FLOAT16_VECTOR: "float16 vector",
    DataType.BFLOAT16_VECTOR: "bfloat16 vector",
    DataType.BINARY_VECTOR: "binary vector",
    DataType.INT8_VECTOR: "int8 vector",
    DataType.SPARSE_FLOAT_VECTOR: "sparse float vector",
}


def validate_column_values(
    field: FieldSchema, column: Column, zone: str = DEFAULT_TIMEZONE, limits: SchemaLimits = DEFAULT_LIMITS
) -> Column:
    """Validate a column and return it in its storage dtype, with the same `valid` mask.

    The placeholders of null rows are not checked. `zone` applies to timestamps without an offset.
    """
    kind = field.data_type
    if len(column) <= FEW_ROWS and storable_check(field)(column, len(column)):
        return column
    if kind in (DataType.TIMESTAMPTZ, DataType.GEOMETRY):
        return Column(_convert(field, column, zone), column.valid)
    if kind.is_string:
        return Column(_strings(field, column), column.valid)
    if kind is DataType.JSON:
        return Column(_json(field, column, limits.json_bytes_max), column.valid)
    if kind is DataType.ARRAY:
        return Column(_arrays(field, column), column.valid)
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return Column(_sparse(field, column), column.valid)
    if kind is DataType.ARRAY_OF_VECTOR:
        return Column(_vector_lists(field, column), column.valid)
    if kind.is_vector:
        return Column(_dense(field, column.values), column.valid)
    return Column(_numbers(field, column), column.valid)


def storable_check(field: FieldSchema) -> Callable[[Column, int], bool]:
    """Return a test of whether a short column has so many rows, all plainly valid and in the field's storage form.

    It spares the cost of Arrow's kernels. False says nothing: the full validation decides, and words the error.
    """
    kind = field.data_type
    if kind.is_string:
        return partial(_are_storable_strings, STRING, field.max_length)
    if kind is DataType.JSON:
        return partial(_are_storable_strings, BINARY, JSON_BYTES_MAX)
    if kind in _PLAIN_DTYPES:
        return partial(_are_storable_numbers, _PLAIN_DTYPES[kind], (field.dimension,) if kind.is_vector else ())
    if kind is DataType.ARRAY:
        length_max = field.max_length if field.element_type.is_string else 0
        return partial(_are_storable_lists, arrow_type(kind, field.element_type), field.max_capacity, length_max)
    return lambda column, row_count: False


def _are_storable_lists(kind: pa.DataType, capacity: int, length_max: int, column: Column, row_count: int) -> bool:
    if not isinstance(column, FewLists) or column.kind != kind or len(column.items) != row_count:
        return False
    if max(map(len, column.items), default=0) > capacity:
        return False
    elements = chain.from_iterable(column.items)
    return max(map(len, elements), default=0) <= length_max if kind == STRING_LISTS else math.isfinite(sum(elements))


def _are_storable_strings(kind: pa.DataType, length_max: int, column: Column, row_count: int) -> bool:
    if not isinstance(column, FewStrings) or column.kind is not kind or len(column.items) != row_count:
        return False
    return max(map(len, column.items), default=0) <= length_max and (kind is STRING or _are_json(column.items))


def _are_storable_numbers(dtype: np.dtype[Any], row_shape: tuple[int, ...], column: Column, row_count: int) -> bool:
    values = column.values
    if not isinstance(values, np.ndarray) or values.dtype != dtype or values.shape != (row_count, *row_shape):
        return False
    return dtype.kind != "f" or (values.size <= _DOT_VALUES_MAX and isfinite(np.vdot(values, values)))


def _are_json(rows: Sequence[bytes]) -> bool:
    """Return whether each row is one JSON value in UTF-8 with too few brackets to be nested too deeply."""
    try:
        for row in rows:
            if row.count(b"[") + row.count(b"{") >= JSON_DEPTH_MAX:
                return False
            _ANY_JSON.decode(row.decode())
    except msgspec.DecodeError, UnicodeDecodeError:
        return False
    return True


def _convert(field: FieldSchema, column: Column, zone: str) -> Values:
    is_time = field.data_type is DataType.TIMESTAMPTZ
    stored = (
        stored_timestamps(column.values, column.valid, zone)
        if is_time
        else stored_geometries(column.values, column.valid)
    )
    if stored is None:
        type_mismatch(field)
    return stored


def type_mismatch(field: FieldSchema) -> NoReturn:
    """Raise the error for a column whose type differs from the field's."""
    if field.data_type in _VECTOR_WORDS:
        word = _VECTOR_WORDS[field.data_type]
        raise BadParameterError(
            f"{word} field '{field.name}' is illegal, array type mismatch", expected=f"need {word}", actual="got nil"
        )
    word = _ARRAY_WORDS.get(field.data_type, field.data_type.label)
    raise BadParameterError(
        f"field '{field.name}' is illegal, array type mismatch", expected=f"need {word} array", actual="got nil"
    )


# --- numbers --------------------------------------------------------------------------------------------------------
def _numbers(field: FieldSchema, column: Column) -> Numbers:
    values, kind = column.values, field.data_type
    if not isinstance(values, np.ndarray) or values.ndim != 1:
        type_mismatch(field)
    if kind is DataType.BOOL:
        if values.dtype != np.bool_:
            type_mismatch(field)
        return values
    if kind.is_integer:
        if values.dtype.kind != "i":
            type_mismatch(field)
        return _integers(values, kind, column.valid)
    if values.dtype.kind != "f":
        type_mismatch(field)
    check_finite(values if column.valid is None else values[column.valid], field.name)
    return values.astype(NUMPY_DTYPES[kind], copy=False)


def _integers(values: Numbers, kind: DataType, valid: Mask | None) -> Numbers:
    dtype = np.dtype(NUMPY_DTYPES[kind])
    if values.dtype.itemsize <= dtype.itemsize:
        return values.astype(dtype, copy=False)
    low, high = INTEGER_RANGES[kind]
    outside = (values < low) | (values > high)
    if valid is not None:
        outside &= valid
    if outside.any():
        row = int(outside.argmax())
        raise BadParameterError(
            f"the {row}th element ({values[row]}) out of range: [{low}, {high}]",
            expected="integer doesn't overflow",
            actual="out of range",
        )
    return values.astype(dtype)


def check_finite(values: Numbers, field_name: str = "") -> None:
    """Reject NaN and infinities. A finite sum proves all terms finite, so only other sums are examined."""
    with np.errstate(over="ignore", invalid="ignore"):
        if np.isfinite(values.sum(dtype=values.dtype if values.dtype.itemsize > 2 else np.float32)):
            return
    wrong = ~np.isfinite(values)
    if wrong.any():
        refuse_number(float(values[wrong][0]), field_name)


def refuse_number(value: float, field_name: str) -> NoReturn:
    """Raise the error for a value that is not a finite number."""
    text = "NaN" if np.isnan(value) else "+Inf" if value > 0 else "-Inf"
    where = f", in field '{field_name}'" if field_name else ""
    raise RequestError(f"value '{text}' is not a number or infinity{where}")


# --- strings --------------------------------------------------------------------------------------------------------
def _strings(field: FieldSchema, column: Column) -> pa.Array:
    values = column.values
    if not isinstance(values, pa.Array) or values.type != pa.large_string():
        type_mismatch(field)
    _check_utf8(field, values)
    lengths = np.asarray(pc.binary_length(values))
    row = _first_above(lengths, field.max_length, column.valid)
    if row >= 0:
        raise BadParameterError(
            f"length of {field.data_type.name.lower()} field {field.name} exceeds max length, row number: {row}, "
            f"length: {lengths[row]}, max length: {field.max_length}",
            expected="valid length string",
            actual="string length exceeds max length",
        )
    return values


def _check_utf8(field: FieldSchema, values: pa.Array) -> None:
    try:
        values.validate(full=True)
    except pa.ArrowInvalid:
        raise BadParameterError(f"field {field.name} contains text that is not UTF-8") from None


def _first_above(lengths: Numbers, largest: int, valid: Mask | None) -> int:
    """Return the first row whose length exceeds `largest`, or -1."""
    if int(lengths.max(initial=0)) <= largest:
        return -1
    above = lengths > largest if valid is None else (lengths > largest) & valid
    return int(above.argmax()) if above.any() else -1


# --- JSON -----------------------------------------------------------------------------------------------------------
def _json(field: FieldSchema, column: Column, bytes_max: int) -> pa.Array:
    values = column.values
    if not isinstance(values, pa.Array) or values.type != pa.large_binary():
        type_mismatch(field)
    lengths = np.asarray(pc.binary_length(values))
    row = _first_above(lengths, bytes_max, column.valid)
    if row >= 0:
        subject = "dynamic field" if field.is_dynamic else f"json field ({field.name})"
        advice = advise_raising("json_bytes_max")
        raise BadParameterError(
            f"the length ({lengths[row]}) of {subject} exceeds max length ({bytes_max})", advice=advice
        )
    is_empty = lengths == 0 if column.valid is None else (lengths == 0) & column.valid
    if not field.is_dynamic and is_empty.any():
        # The Node.js client sends null as an empty value marked valid.
        values = pc.if_else(pa.array(is_empty), pa.scalar(b"null", pa.large_binary()), values)
    present = values if column.valid is None else values.filter(pa.array(column.valid))
    if first_too_deep(present, JSON_DEPTH_MAX, ("[]", "{}"), has_strings=True) >= 0:
        raise BadParameterError(
            f"field {field.name} contains data that is not valid JSON: nested deeper than {JSON_DEPTH_MAX} levels"
        )
    _check_json(field, present)
    return values


def _check_json(field: FieldSchema, values: pa.Array) -> None:
    """Require exactly one JSON value per row: parse all rows as lines in one call, then compare lengths."""
    try:
        values.cast(pa.large_string())
    except pa.ArrowInvalid:
        raise BadParameterError(f"field {field.name} contains JSON that is not UTF-8") from None
    rows = json_rows(values)
    try:
        parsed = _ANY_JSON.decode_lines(b"\n".join(rows))
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        parsed = []
    lengths = list(map(len, parsed))
    if lengths != list(map(len, rows)) and lengths != list(map(len, map(bytes.strip, rows))):
        raise BadParameterError(f"field {field.name} contains data that is not valid JSON{_json_fault(rows)}")


def _json_fault(rows: Sequence[bytes]) -> str:
    """Describe the first row that is not valid JSON, and why."""
    for number, row in enumerate(rows):
        try:
            _ANY_JSON.decode(row)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
            is_half = _HALF_CHARACTER.search(row) is not None
            reason = "an escape is an unpaired surrogate, write the character itself" if is_half else error
            return f", row {number}: {reason}"
    return ""


def json_rows(values: pa.Array | list[bytes]) -> list[bytes]:
    """Return the rows as bytes with newlines replaced by spaces; JSON allows raw newlines only between tokens."""
    if isinstance(values, list):
        return [row.replace(b"\n", b" ") for row in values]
    data = values.buffers()[2]
    if data is not None and b"\n" in data.to_pybytes():
        return list(map(methodcaller("replace", b"\n", b" "), values.to_pylist()))
    rows: list[bytes] = values.to_pylist()
    return rows


def json_objects(values: pa.Array | list[bytes]) -> list[dict[str, msgspec.Raw]]:
    """Decode valid JSON rows as objects with raw values. Raises BadParameterError if a row is not an object."""
    try:
        return _JSON_OBJECT.decode_lines(b"\n".join(json_rows(values)))
    except msgspec.ValidationError:
        raise BadParameterError("the dynamic field must hold JSON objects") from None


def check_dynamic_keys(values: pa.Array | list[bytes], static_names: Iterable[str]) -> None:
    """Reject dynamic keys that have the name of a declared field or of the dynamic field itself."""
    keys: set[str] = set().union(*json_objects(values))
    if DYNAMIC_FIELD_NAME in keys:
        raise BadParameterError(f"cannot set json key to: {DYNAMIC_FIELD_NAME}")
    clashing = keys.intersection(static_names)
    if clashing:
        raise BadParameterError(f"dynamic field name cannot include the static field name: {min(clashing)}")


# --- arrays ---------------------------------------------------------------------------------------------------------
def _arrays(field: FieldSchema, column: Column) -> pa.Array:
    values, element = column.values, field.element_type
    if not isinstance(values, pa.Array) or not pa.types.is_large_list(values.type):
        type_mismatch(field)
    lengths = np.asarray(pc.list_value_length(values))
    row = _first_above(lengths, field.max_capacity, column.valid)
    if row >= 0:
        raise BadParameterError(
            f"the length ({lengths[row]}) of {row}th array exceeds max capacity ({field.max_capacity})",
            expected="valid length array",
            actual="array length exceeds max capacity",
        )
    flat = values.flatten()
    is_non_null = non_null_mask(flat)
    if is_non_null is not None and not field.element_nullable:
        raise BadParameterError(f"array field {field.name} contains null elements")
    checked = _elements(field, flat) if is_non_null is None else _elements(field, flat.drop_null())
    if is_non_null is not None:
        checked = with_nulls(checked, is_non_null)
    if checked is flat and values.type == arrow_type(DataType.ARRAY, element):
        return values
    offsets = np.r_[0, np.cumsum(lengths)].astype(np.int64)
    return pa.LargeListArray.from_arrays(
        pa.array(offsets), checked.cast(arrow_type(element)), type=arrow_type(DataType.ARRAY, element)
    )


def _elements(field: FieldSchema, flat: pa.Array) -> pa.Array:
    """Validate the flat elements of all rows and return them in the element type."""
    element = field.element_type
    if not len(flat):
        return pa.array([], arrow_type(element))
    if element is DataType.VARCHAR:
        if flat.type != pa.large_string():
            type_mismatch(field)
        _check_utf8(field, flat)
        if (pc.max(pc.binary_length(flat)).as_py() or 0) > field.max_length:
            raise BadParameterError(
                f'length of Array array field "{field.name}" exceeds max length, max length: {field.max_length}',
                expected="valid length string",
                actual="string length exceeds max length",
            )
        return flat
    accepted: Callable[[pa.DataType], bool] = (
        pa.types.is_boolean
        if element is DataType.BOOL
        else pa.types.is_integer
        if element.is_integer
        else pa.types.is_floating
    )
    if not accepted(flat.type):
        type_mismatch(field)
    if element is DataType.BOOL:
        return flat
    numbers = flat.to_numpy(zero_copy_only=False)
    if element.is_integer:
        checked = _integers(numbers, element, None)
        return flat if checked is numbers else pa.array(checked)
    check_finite(numbers, field.name)
    return flat


# --- vectors --------------------------------------------------------------------------------------------------------
def _dense(field: FieldSchema, values: Any) -> Numbers:
    kind = field.data_type
    if not isinstance(values, np.ndarray) or values.ndim != 2:
        type_mismatch(field)
    dimension = values.shape[1] * 8 if kind is DataType.BINARY_VECTOR else values.shape[1]
    if dimension != field.dimension and kind is not DataType.BINARY_VECTOR and values.size % field.dimension:
        raise BadParameterError(
            f"the length({values.size}) of float data should divide the dim({field.dimension})",
            expected=field.dimension,
            actual=dimension,
        )
    if dimension != field.dimension:
        raise BadParameterError(
            f"the dim ({dimension}) of field data({field.name}) is not equal to schema dim ({field.dimension})",
            expected=field.dimension,
            actual=dimension,
        )
    if values.dtype != np.dtype(NUMPY_DTYPES[kind]):
        type_mismatch(field)
    check_finite_vectors(values, kind, field.name)
    return values


def check_finite_vectors(values: Numbers, kind: DataType, field_name: str = "") -> None:
    """Reject NaN and infinities in dense vectors in their stored form."""
    if kind in (DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR):
        check_finite(values, field_name)
    elif kind is DataType.BFLOAT16_VECTOR:
        wrong = (values & 0x7F80) == 0x7F80
        if wrong.any():
            refuse_number(float((values[wrong][:1].astype("<u4") << 16).view("<f4")[0]), field_name)


def _vector_lists(field: FieldSchema, column: Column) -> pa.Array:
    """Validate vector arrays, whose rows are concatenated float32 vectors."""
    values = column.values
    if not isinstance(values, pa.Array) or values.type != pa.large_binary():
        type_mismatch(field)
    width = vector_bytes(field)
    lengths = np.asarray(pc.binary_length(values))
    if (lengths % width).any():
        raise BadParameterError(
            f"the dim of field data({field.name}) is not equal to schema dim ({field.dimension})",
            expected=field.dimension,
            actual="another",
        )
    row = _first_above(lengths, field.max_capacity * width, column.valid)
    if row >= 0:
        raise BadParameterError(
            f"the length ({lengths[row] // width}) of {row}th array exceeds max capacity ({field.max_capacity})",
            expected="valid length array",
            actual="array length exceeds max capacity",
        )
    offsets = np.frombuffer(values.buffers()[1], "<i8")[values.offset : values.offset + len(values) + 1]
    vectors = element_vectors(field, memoryview(values.buffers()[2] or b"")[offsets[0] : offsets[-1]])
    check_finite_vectors(
        vectors[~is_nan(vectors).all(axis=1)] if field.element_nullable else vectors, field.vector_type, field.name
    )
    return values


def _sparse(field: FieldSchema, column: Column) -> pa.Array:
    """Validate (uint32 index, float32 value) entries: strictly ascending indexes, finite non-negative values."""
    values = column.values
    if not isinstance(values, pa.Array) or values.type != pa.large_binary():
        type_mismatch(field)
    lengths = np.asarray(pc.binary_length(values))
    if (lengths % _SPARSE_ENTRY.itemsize).any():
        raise BadParameterError(f"invalid data length in sparse float vector of field {field.name}")
    offsets = np.frombuffer(values.buffers()[1], "<i8")[values.offset : values.offset + len(values) + 1]
    data = memoryview(values.buffers()[2] or b"")[offsets[0] : offsets[-1]]
    entries = np.frombuffer(data, _SPARSE_ENTRY)
    indices, weights = entries["index"], entries["value"]
    check_finite(weights, field.name)
    if (weights < 0).any():
        raise BadParameterError(f"negative value in sparse float vector of field {field.name}")
    starts = (offsets[:-1] - offsets[0]) // _SPARSE_ENTRY.itemsize
    ascending = np.ones(len(indices), np.bool_)
    ascending[1:] = indices[1:] > indices[:-1]
    ascending[starts[lengths > 0]] = True
    if not ascending.all():
        raise BadParameterError(f"unsorted or same indices in sparse float vector of field {field.name}")
    if (indices == _SPARSE_INDEX_END).any():
        raise BadParameterError(f"index out of range in sparse float vector of field {field.name}")
    return values
