"""Converts the columns of a table in memory to a few Arrow types, and changes no value but as the manual lists.

The types are null, bool, int64, finite float64, large_string, timestamps in microseconds and UTC, date32, large lists
of the first five, and large_binary, which holds JSON documents. Lists of numbers that are vectors keep their type.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum, auto
from itertools import chain
from types import NoneType
from typing import Any, Final
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.readers.json_tables import encode_documents
from elanus.exchange.values.value_parsing import exact_doubles
from elanus.exchange.values.vector_inference import holds_numbers
from elanus.model.types import DataType
from elanus.rows.engine_types import convert_decimals, is_list, unwrap_scalars, with_elements

TIME: Final = pa.timestamp("us", "UTC")
DATE: Final = pa.date32()
DOCUMENTS: Final = pa.large_binary()
DEPTH_MAX: Final = 100
"""Of nested lists and dictionaries. It also ends a value that contains itself."""
_SCALAR_TYPES: Final = {
    bool: pa.bool_(),
    int: pa.int64(),
    float: pa.float64(),
    str: pa.large_string(),
    datetime: TIME,
    date: DATE,
}
_STRINGS: Final = (pa.string(), pa.large_string(), pa.string_view())
_ADVICE: Final[dict[type, str]] = {tuple: "pass a list", set: "pass a list", bytes: "decode it, or pass Base64"}
_WIDE_DECIMAL: Final = pa.decimal256(76, 38)
_TIME_BOUNDS: Final = (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))


class Role(Enum):
    """What a column is for."""

    VALUES = auto()
    VECTORS = auto()
    SPARSE_VECTORS = auto()
    STRINGS = auto()
    INTEGERS = auto()
    """These two are for an existing field, which takes decimals in its own type."""


class UnstorableError(ValueError):
    """No field can hold a value as it is. `row` is its position in the column."""

    def __init__(self, problem: str, row: int = 0) -> None:
        super().__init__(problem)
        self.row = row


def convert_column(column: Any, role: Role) -> pa.Array | pa.ChunkedArray:
    """Convert a list, a NumPy array or an Arrow array. Raises UnstorableError."""
    if isinstance(column, np.ndarray) and column.dtype.kind in "biuf" and column.ndim in (1, 2) and column.size:
        numbers = pa.array(np.ascontiguousarray(column).reshape(-1), mask=_mask_of(column))
        column = numbers if column.ndim == 1 else pa.FixedSizeListArray.from_arrays(numbers, column.shape[1])
    if not isinstance(column, pa.Array | pa.ChunkedArray):
        return convert_values(list(column), role)
    if role is Role.VECTORS and is_list(column.type) and holds_numbers(column.type):
        return column
    array = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
    if isinstance(array.type, pa.FixedShapeTensorType | pa.JsonType):
        return convert_column(array.storage, role)
    if pa.types.is_decimal(array.type):
        return _convert_decimals(array.cast(pa.large_string()), role)
    if isinstance(array.type, pa.UuidType):
        return unwrap_scalars(array)
    with suppress(pa.ArrowInvalid):  # The values are then looked at one by one, which finds the row.
        if (converted := _convert_arrow(array)) is not None:
            return converted
    if isinstance(array.type, pa.BaseExtensionType):
        raise UnstorableError(f"no field holds its type {array.type.extension_name}: convert the column")
    try:
        return convert_values(array.to_pylist(maps_as_pydicts="strict"), role)
    except (KeyError, OverflowError) as error:  # A map repeats a key, or a time is beyond the year 9999.
        raise UnstorableError(str(error)) from None


def _convert_decimals(digits: pa.Array, role: Role) -> pa.Array:
    """Return decimals as doubles, or as their digits if a double would round one of them."""
    if role is Role.STRINGS:
        return digits
    if role is Role.INTEGERS:
        with suppress(pa.ArrowInvalid):  # The field then refuses the row that has a fraction.
            return convert_decimals(digits.cast(_WIDE_DECIMAL), DataType.INT64)
    doubles = exact_doubles(digits)
    return digits if doubles is None or pc.any(pc.is_inf(doubles)).as_py() else doubles


def _mask_of(column: np.ndarray) -> np.ndarray | None:
    return np.ma.getmaskarray(column).reshape(-1) if np.ma.isMaskedArray(column) else None


def _convert_arrow(array: pa.Array) -> pa.Array | None:
    """Convert without a loop, or return None."""
    kind = array.type
    if pa.types.is_dictionary(kind):
        values = _convert_arrow(array.dictionary)
        return None if values is None else values.take(array.indices)
    if kind in (pa.null(), pa.bool_()):
        return array
    if kind in _STRINGS:
        return array.cast(pa.large_string())
    if pa.types.is_integer(kind):
        return array.cast(pa.int64())
    if pa.types.is_floating(kind):
        array = array.cast(pa.float64())
        return None if pc.any(pc.is_inf(array)).as_py() else pc.if_else(pc.is_nan(array), None, array)
    if pa.types.is_timestamp(kind):
        array = array.cast(pa.timestamp(kind.unit, "UTC"))
        if kind.unit == "ns":  # Before 1970, a cast would round up.
            array = pc.floor_temporal(array.cast(pa.timestamp("ns")), unit="microsecond")
        array = array.cast(TIME)
        is_beyond = pc.or_(pc.less(array, _TIME_BOUNDS[0]), pc.greater(array, _TIME_BOUNDS[1]))
        return None if pc.any(is_beyond).as_py() else array
    if pa.types.is_date(kind):
        return None if _convert_arrow(array.cast(TIME)) is None else array.cast(DATE)
    if is_list(kind) and not (pa.types.is_nested(kind.value_type) or pa.types.is_temporal(kind.value_type)):
        elements = _convert_arrow(array.flatten())
        return None if elements is None else with_elements(array, elements)
    return None


def convert_values(values: Sequence[Any], role: Role = Role.VALUES) -> pa.Array:
    """Convert Python's values. Those of several types become JSON documents. Raises UnstorableError."""
    if role is Role.VECTORS and (matrix := _stack(values)) is not None:
        return convert_column(matrix, role)
    kinds = set(map(type, values)) - {NoneType}
    if len(kinds) == 1 and kinds <= {bool, int, float, str}:
        with suppress(OverflowError, UnicodeError):
            if (converted := _convert_arrow(pa.array(values, _SCALAR_TYPES[kinds.pop()]))) is not None:
                return converted
    plain = []
    for row, value in enumerate(values):
        try:
            plain.append(_simplify(value, role, 0))
        except UnstorableError as error:
            raise UnstorableError(str(error), row) from None
    kinds = set(map(type, plain)) - {NoneType}
    if Decimal in kinds and kinds <= {Decimal, int, float}:
        return _convert_decimals(
            pa.array([None if one is None else str(one) for one in plain], pa.large_string()), role
        )
    if kinds == {date, datetime}:
        plain = [datetime.combine(value, time(), UTC) if type(value) is date else value for value in plain]
    if (scalars := _gather(plain)) is not None:
        return scalars
    if all(value is None or isinstance(value, list) for value in plain):
        elements = _gather(list(chain.from_iterable(filter(None, plain))))
        if elements is not None:
            return with_elements(pa.array([value and [None] * len(value) for value in plain]), elements)
    if times := [row for row, value in enumerate(plain) if isinstance(value, datetime)]:
        raise UnstorableError("a time cannot share a column with values of other types", times[0])
    return encode_documents([_spell_out(value) if isinstance(value, Decimal) else value for value in plain])


def _spell_out(value: date | Decimal | UUID) -> msgspec.Raw:
    """Return a value as the JSON that it becomes within a nested column of Parquet."""
    return msgspec.Raw(str(value) if isinstance(value, Decimal) else f'"{value}"')


def _stack(values: Sequence[Any]) -> np.ndarray | None:
    """Return the values as a matrix of numbers, if they are one."""
    with suppress(ValueError, TypeError):  # They differ in length.
        matrix = np.asarray(values)
        if matrix.ndim == 2 and matrix.size and matrix.dtype.kind in "iuf":
            return matrix
    return None


def _gather(values: Sequence[Any]) -> pa.Array | None:
    """Return simplified scalars as an array, or None if no one type holds them exactly."""
    kinds = set(map(type, values)) - {NoneType}
    if kinds == {int, float} and all(value is None or float(value) == value for value in values):
        return pa.array([value if value is None else float(value) for value in values], pa.float64())
    if len(kinds) > 1 or not kinds <= _SCALAR_TYPES.keys():
        return None
    return pa.array(values, _SCALAR_TYPES[kinds.pop()] if kinds else pa.null())


def _simplify(value: Any, role: Role, depth: int) -> Any:
    """Return a value in Python's own types. `depth` is that of its nesting."""
    if isinstance(value, np.ndarray) and not value.ndim:
        value = value[()]
    if isinstance(value, np.datetime64):
        return _simplify_time(value.astype("datetime64[us]").item(), depth)
    if isinstance(value, np.generic) and not isinstance(value, np.timedelta64):
        value = value.item()
    if value is None or type(value).__name__ in ("NAType", "NaTType"):  # pandas's missing values
        return None
    if isinstance(value, datetime):
        return _simplify_time(value, depth)
    if isinstance(value, bool | int | float | str):
        return _simplify_scalar(value)
    if isinstance(value, Decimal) and not value.is_finite():
        return None if value.is_nan() else _simplify_scalar(math.inf)
    if isinstance(value, date | Decimal | UUID):
        if depth:
            return _spell_out(value)
        if isinstance(value, date):
            return date.fromordinal(value.toordinal())  # It may be of a subclass.
        return str(value) if isinstance(value, UUID) else Decimal(value)
    if depth >= DEPTH_MAX:
        raise UnstorableError(f"it is nested more than {DEPTH_MAX} deep")
    if isinstance(value, list | np.ndarray) or (isinstance(value, tuple) and role is Role.VECTORS):
        return [_simplify(element, Role.VALUES, depth + 1) for element in value]
    if isinstance(value, Mapping):
        return {_simplify_key(key, role): _simplify(member, Role.VALUES, depth + 1) for key, member in value.items()}
    raise UnstorableError(
        f"no field holds a {type(value).__name__}: {_ADVICE.get(type(value), 'pass a string or a number')}"
    )


def _simplify_scalar(value: float | str) -> bool | int | float | str | None:
    if isinstance(value, bool):
        return value
    if isinstance(value, int):
        if not -(2**63) <= value < 2**63:
            raise UnstorableError("the integer needs more than 64 bits: pass a string")
        return int(value)
    if isinstance(value, float):
        if math.isinf(value):
            raise UnstorableError("no field holds an infinity: pass None")
        return None if math.isnan(value) else float(value)
    try:
        return value.encode().decode()
    except UnicodeError:
        raise UnstorableError("the string has half of a surrogate pair, which is not text") from None


def _simplify_time(value: datetime | int | None, depth: int) -> datetime | None:
    """NumPy gives an integer for a time that `datetime` cannot hold."""
    if value is None:
        return None
    if depth:
        raise UnstorableError("a list or a dictionary cannot hold a time: pass its isoformat()")
    with suppress(OverflowError):
        if isinstance(value, datetime):
            exact = datetime.combine(value.date(), value.timetz())  # without the nanoseconds of pandas
            return exact.replace(tzinfo=UTC) if exact.utcoffset() is None else exact.astimezone(UTC)
    raise UnstorableError("the time is outside the years 1 to 9999")


def _simplify_key(key: Any, role: Role) -> Any:
    if role is Role.SPARSE_VECTORS and isinstance(key, int | np.integer):
        return str(key)
    if not isinstance(key, str):
        raise UnstorableError(f"the keys of a dictionary must be strings, not {type(key).__name__}")
    return _simplify_scalar(key)
