"""Converts decoded JSON values to request columns.

Every spelling that Milvus accepts is supported: numbers as strings, JSON as an object or as text, byte vectors as lists
or base64. Whole columns are converted at once; the offending row is searched for only after a failure.
"""

from __future__ import annotations

import math
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.base.limits import FILLED_BYTES_MAX
from elanus.model.columns import NUMPY_DTYPES, Column, Mask, Values, arrow_type, as_stored
from elanus.model.elements import null_vectors, with_nulls
from elanus.model.requests import IncomingField
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema, FieldSchema
from elanus.model.types import DataType

SPARSE_ENTRY: Final = np.dtype([("index", "<u4"), ("value", "<f4")])
_MISSING: Final = object()
_BECOMES_INFINITE: Final = np.errstate(over="ignore")
"""Lets float overflow become infinity, which value validation rejects."""
_TRUTHS: Final = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}


class WrittenValueError(ElanusError):
    """A value or field name does not fit the collection's schema."""


def columns_of(
    schema: CollectionSchema, rows: Sequence[Mapping[str, Any]], *, partial: bool = False, takes_meta: bool = False
) -> tuple[IncomingField, ...]:
    """Convert rows to columns. Raises WrittenValueError if they do not fit the schema.

    With `partial`, for a partial upsert, fields that no row has are omitted. With `takes_meta`, undeclared keys may
    also be nested in a `$meta` object, as in import files.
    """
    rows = _with_subfields(schema, rows)
    fields = [field for field in schema.fields if not field.is_dynamic]
    unknown = set().union(*rows) - {field.name for field in fields}
    columns = []
    for field in fields:
        values = [row.get(field.name, _MISSING) for row in rows]
        if _is_sent(field, values, partial=partial):
            columns.append(incoming_field_of(field, values))
    if schema.dynamic is not None:
        if unknown or not partial:
            columns.append(build_dynamic_field(rows, unknown, takes_meta=takes_meta))
    else:
        reject_undeclared_keys(unknown)
    return tuple(columns)


def reject_undeclared_keys(unknown: Iterable[str]) -> None:
    """Reject undeclared keys, for a collection without a dynamic field."""
    names = ", ".join(sorted(unknown))
    if names:
        raise WrittenValueError(f"has pass more field without dynamic schema, please check it: {names}")


def build_dynamic_field(rows: Sequence[Mapping[str, Any]], unknown: Set[str], *, takes_meta: bool) -> IncomingField:
    """Build the dynamic field from the `unknown` keys of each row."""
    encoded = pa.array([_undeclared(row, unknown, takes_meta) for row in rows], pa.large_binary())
    return dynamic_field(Column(encoded))


def dynamic_field(column: Column) -> IncomingField:
    """Wrap a column of JSON objects as a request's dynamic field."""
    return IncomingField(name=DYNAMIC_FIELD_NAME, data_type=DataType.JSON, column=column, is_dynamic=True)


def _undeclared(row: Mapping[str, Any], unknown: Set[str], takes_meta: bool) -> bytes:
    found = {key: value for key, value in row.items() if key in unknown}
    if takes_meta and DYNAMIC_FIELD_NAME in found:
        more = _decode(found.pop(DYNAMIC_FIELD_NAME))
        if not isinstance(more, dict | None):
            raise WrittenValueError(f"{DYNAMIC_FIELD_NAME} must be a JSON object of undeclared keys")
        found = {**(more or {}), **found}
    return msgspec.json.encode(found)


def _with_subfields(schema: CollectionSchema, rows: Sequence[Mapping[str, Any]]) -> Sequence[Mapping[str, Any]]:
    """Split each row's struct arrays into one list per sub-field, keyed by the sub-field's full name."""
    for struct in schema.structs:
        parts = schema.fields_of(struct.name)
        rows = [_split_struct(row, struct.name, parts) for row in rows]
    return rows


def _split_struct(row: Mapping[str, Any], struct: str, parts: Sequence[FieldSchema]) -> Mapping[str, Any]:
    if struct not in row:
        return row
    others = {key: value for key, value in row.items() if key != struct}
    elements = _decode(row[struct])
    if elements is None:
        return {**others, **{part.name: None for part in parts}}
    if not isinstance(elements, list) or not all(isinstance(one, dict) for one in elements):
        raise WrittenValueError(f"field {struct} takes a list of objects")
    required = [part.part_name for part in parts if not part.element_nullable]
    missing = next((name for one in elements for name in required if name not in one), None)
    if missing is not None:
        raise WrittenValueError(f"an element of field {struct} has no {missing}")
    return {**others, **{part.name: [one.get(part.part_name) for one in elements] for part in parts}}


def _is_sent(field: FieldSchema, values: list[Any], *, partial: bool) -> bool:
    count = sum(value is _MISSING for value in values)
    if not count:
        return True
    if count == len(values):
        return False  # the proxy decides how to treat an omitted field
    if partial:
        raise WrittenValueError(f"some rows of a partial update name the field {field.name}, and some don't")
    if field.nullable or field.default is not None:
        return True
    row = next(position for position, value in enumerate(values) if value is _MISSING)
    raise WrittenValueError(f"row {row} has no field {field.name}")


def incoming_field_of(field: FieldSchema, values: list[Any]) -> IncomingField:
    """Convert one field's values, where None is null. Raises WrittenValueError if one does not fit."""
    absent = np.fromiter((value is None or value is _MISSING for value in values), np.bool_, len(values))
    non_null = [value for value, missing in zip(values, absent, strict=True) if not missing]
    try:
        column = _column(field, non_null)
    except (TypeError, ValueError, OverflowError, RecursionError, pa.ArrowException) as error:
        raise WrittenValueError(_fault(field, non_null, error)) from error
    if absent.any():
        column = _with_nulls(field, column.values, ~absent)
    return IncomingField(
        name=field.name,
        data_type=field.data_type,
        column=column,
        element_type=field.element_type,
        dimension=field.dimension,
    )


def _with_nulls(field: FieldSchema, values: Values, valid: Mask) -> Column:
    """Spread the values over the valid rows. Raises WrittenValueError if the column would be too large."""
    if isinstance(values, np.ndarray):
        shape = (len(valid), values.shape[1] or field.width) if values.ndim == 2 else (len(valid),)
        if math.prod(shape) * values.itemsize > FILLED_BYTES_MAX:
            raise WrittenValueError(
                f"field {field.name} is too large with its nulls filled in: write fewer rows at once"
            )
        whole = np.zeros(shape, values.dtype)
        whole[valid] = values.reshape(-1, *shape[1:])
        return Column(whole, valid)
    empty: Any = [] if pa.types.is_large_list(values.type) else "" if pa.types.is_large_string(values.type) else b""
    positions = np.where(valid, np.cumsum(valid) - 1, len(values))
    return Column(pa.concat_arrays([values, pa.array([empty], values.type)]).take(pa.array(positions)), valid)


def _fault(field: FieldSchema, values: list[Any], error: Exception) -> str:
    """Return an error message that names the first value that is not of the field's type."""
    for position, value in enumerate(values):
        try:
            _column(field, [value])
        except TypeError, ValueError, OverflowError, RecursionError, pa.ArrowException:
            shown = msgspec.json.encode(value).decode()[:80]
            return f"field {field.name} takes {field.data_type.label}, and value {position} is {shown}"
    return f"field {field.name} takes {field.data_type.label}: {error}"


def _column(field: FieldSchema, values: list[Any]) -> Column:
    """Convert one field's non-null values."""
    kind = field.data_type
    if kind is DataType.ARRAY:
        lists = [_decode(value) for value in values]
        if not all(isinstance(one, list) for one in lists):
            raise TypeError("an array must be a list")
        elements = _elements(field, [element for one in lists for element in one])
        offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum([len(one) for one in lists], dtype=np.int64)))
        return Column(
            pa.LargeListArray.from_arrays(pa.array(offsets), elements, type=arrow_type(kind, field.element_type))
        )
    if kind is DataType.ARRAY_OF_VECTOR:
        return Column(pa.array([vector_list(field, _decode(value)) for value in values], pa.large_binary()))
    if kind.is_vector:
        return vectors(kind, values)
    return Column(_scalars(kind, values))


def _elements(field: FieldSchema, values: list[Any]) -> pa.Array:
    """Convert array elements, where None is null."""
    present = [value for value in values if value is not None]
    if len(present) < len(values) and not field.element_nullable:
        raise TypeError("an element is null")
    made = _scalars(field.element_type, present)
    made = made if isinstance(made, pa.Array) else pa.array(made)
    if len(present) == len(values):
        return made
    return with_nulls(made, np.fromiter((value is not None for value in values), np.bool_, len(values)))


@_BECOMES_INFINITE
def _scalars(kind: DataType, values: list[Any]) -> Any:
    if kind.is_string or kind in (DataType.GEOMETRY, DataType.TIMESTAMPTZ):
        return pa.array([value if isinstance(value, str) else _shown(value) for value in values], pa.large_string())
    if kind is DataType.JSON:
        return pa.array([_document(value) for value in values], pa.large_binary())
    if kind is DataType.BOOL:
        return np.array([_boolean(value) for value in values], "?")
    if kind.is_integer:
        bounds = np.iinfo(NUMPY_DTYPES[kind])
        whole = [value if type(value) is int else int(str(value)) for value in values]
        if whole and not bounds.min <= min(whole) <= max(whole) <= bounds.max:
            raise OverflowError(f"out of range: [{bounds.min}, {bounds.max}]")
        return np.array(whole, NUMPY_DTYPES[kind])
    if any(isinstance(value, bool) for value in values):
        raise TypeError("a boolean is not a number")
    return np.array([float(value) for value in values], NUMPY_DTYPES[kind])


def _boolean(value: Any) -> bool:
    found = value if isinstance(value, bool) else _TRUTHS.get(str(value).lower())
    if found is None:
        raise ValueError("no truth")
    return found


def _shown(value: Any) -> str:
    if isinstance(value, dict | list):
        raise TypeError("expected a string")
    return msgspec.json.encode(value).decode()


def _decode(value: Any) -> Any:
    """Decode a string as JSON; return any other value unchanged."""
    return msgspec.json.decode(value) if isinstance(value, str) else value


def _document(value: Any) -> bytes:
    """Encode a JSON value given as itself or as text. A string that is not valid JSON becomes a JSON string."""
    if isinstance(value, str):
        try:
            msgspec.json.decode(value)
        except msgspec.DecodeError:
            return msgspec.json.encode(value)
        return value.encode()
    return msgspec.json.encode(value)


# --- vectors --------------------------------------------------------------------------------------------------------
def vectors(kind: DataType, values: list[Any]) -> Column:
    """Convert row or query vectors of one type."""
    if kind is DataType.SPARSE_FLOAT_VECTOR:
        return Column(pa.array([_sparse(_decode(value)) for value in values], pa.large_binary()))
    dtype = np.dtype(NUMPY_DTYPES[kind])
    if not values:
        return Column(np.empty((0, 0), dtype))
    if any(_is_base64(value) for value in values):
        return Column(np.stack([_raw(kind, value) for value in values]))
    return Column(_numbers(kind, [_decode(value) for value in values]))


@_BECOMES_INFINITE
def vector_list(field: FieldSchema, value: Any) -> bytes:
    """Return the concatenated vectors of one vector array row or query. Raises ValueError or TypeError."""
    if not isinstance(value, list):
        raise TypeError("a vector array is a list")
    is_non_null = np.array([vector is not None for vector in value], np.bool_)
    non_null = np.asarray(vectors(field.vector_type, [vector for vector in value if vector is not None]).values)
    if len(non_null) and non_null.shape[1] != field.width:
        raise ValueError(f"each vector must have {field.dimension} dimensions")
    if is_non_null.all():
        return non_null.tobytes()
    if not field.element_nullable:
        raise TypeError("an element is null")
    stored = null_vectors(field.vector_type, len(value), field.width)
    stored[is_non_null] = non_null.reshape(len(non_null), field.width)
    return stored.tobytes()


def _is_base64(value: Any) -> bool:
    return isinstance(value, str) and not value.lstrip().startswith("[")


def _raw(kind: DataType, value: Any) -> np.ndarray:
    """Convert one vector given as base64 or as a list."""
    if _is_base64(value):
        return np.frombuffer(b64decode(value, validate=True), NUMPY_DTYPES[kind])
    return _numbers(kind, [_decode(value)]).reshape(-1)


@_BECOMES_INFINITE
def _numbers(kind: DataType, lists: list[Any]) -> np.ndarray:
    """Convert vectors given as lists of numbers."""
    dtype = np.dtype(NUMPY_DTYPES[kind])
    if kind in (DataType.INT8_VECTOR, DataType.BINARY_VECTOR):
        numbers = np.array(lists, np.int64)
        bounds = np.iinfo(dtype)
        if numbers.size and (numbers.min() < bounds.min or numbers.max() > bounds.max):
            raise OverflowError(f"out of range: [{bounds.min}, {bounds.max}]")
        converted = numbers.astype(dtype)
    else:
        converted = as_stored(np.array(lists, np.float32), kind)
    if converted.ndim != 2:
        raise ValueError("a vector must be a list of numbers")
    return converted


def _sparse(value: Any) -> bytes:
    """Encode {"7": 0.5} or {"indices": [7], "values": [0.5]} as entries in ascending index order."""
    if not isinstance(value, dict):
        raise TypeError("a sparse vector must be an object")
    if set(value) == {"indices", "values"}:
        pairs = list(zip(value["indices"], value["values"], strict=True))
    else:
        pairs = [(int(index), weight) for index, weight in value.items()]
    if any(type(index) is not int or not 0 <= index < 2**32 for index, _ in pairs):
        raise ValueError("a sparse vector index must be a non-negative integer below 2^32")
    return np.array(sorted(pairs), SPARSE_ENTRY).tobytes()
