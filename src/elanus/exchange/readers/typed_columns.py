"""Reduces the columns of typed files to the few Arrow types that inference and coercion know.

These are null, booleans, integers, finite float32 and float64, decimals, large strings, timestamps in microseconds and
UTC, large lists, sparse vectors (`SPARSE_TYPE`), and large binaries, which hold JSON documents.

`rows.engine_types` decides what the engines' types mean. This module adds what only the command does: it replaces or
leaves out, with a note, what no field can hold.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.json_tables import DOCUMENTS_KEY
from elanus.exchange.readers.table_chunks import TableChunk
from elanus.exchange.values.vector_inference import VECTOR_NAME, holds_numbers
from elanus.rows.engine_types import (
    VariantError,
    encode_json,
    extension_name,
    is_binary,
    is_json,
    is_list,
    unwrap_column,
    unwrap_scalars,
    with_elements,
)
from elanus.rows.from_arrow import SPARSE_TYPE
from elanus.rows.integer_times import YEAR_10000_S

Note = Callable[[str], None]
_STRINGS: Final = (pa.string(), pa.large_string(), pa.string_view())
_TICKS_PER_SECOND: Final = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_YEAR_1_S: Final = -62_135_596_800
_NOT_TEXT: Final = "it holds bytes that are not UTF-8 text"


class UnsupportedColumnError(UnreadableError):
    """No field type can hold a column's values. The message says why."""


def normalize_batch(batch: pa.RecordBatch, first_line: int, note: Note) -> TableChunk:
    """Convert a batch to a chunk. `note` receives every change of a value. Raises ValueError for a repeated name."""
    has_documents = DOCUMENTS_KEY in (batch.schema.metadata or {})
    columns: dict[str, pa.Array] = {}
    unsupported: dict[str, str] = {}
    for field, array in zip(batch.schema, batch.columns, strict=True):
        if field.name in columns or field.name in unsupported:
            raise ValueError(f"two columns are named {field.name}")
        if has_documents and array.type == pa.large_binary():
            columns[field.name] = array
            continue
        try:
            columns[field.name] = _normalize_field(field, array, note)
        except UnsupportedColumnError as error:
            unsupported[field.name] = error.message
    return TableChunk(columns, np.arange(first_line, first_line + batch.num_rows), unsupported=unsupported)


def _normalize_field(field: pa.Field, array: pa.Array, note: Note) -> pa.Array:
    """Like `normalize_column`. Vectors that are stored as bytes become base64, and batches of one are unwrapped."""
    if extension_name(field, array) == "pandas.period":
        raise UnsupportedColumnError("it holds pandas periods; save it with to_timestamp() or astype(str)")

    def note_column(text: str) -> None:
        note(f"{field.name}: {text}")

    with _encoding_json():
        array = unwrap_column(field, array, note=note_column)
    if is_json(array):
        return array.storage.cast(pa.large_binary())
    is_vector = VECTOR_NAME.search(field.name) is not None
    if is_vector and is_list(array.type) and is_list(array.type.value_type):
        is_batch_of_one = pc.all(pc.equal(pc.list_value_length(array), 1)).as_py()
        if is_batch_of_one:
            array = pc.list_element(array, 0)
    try:
        return normalize_column(array, note_column)
    except UnsupportedColumnError:
        if not (is_vector and is_binary(array.type)):
            raise
    return pa.array([value and base64.b64encode(value) for value in array.to_pylist()], pa.large_string())


def normalize_column(array: pa.Array, note: Note) -> pa.Array:
    """Return the values in one of the module's types. Raises UnsupportedColumnError if there is none."""
    array = unwrap_scalars(array, note)
    kind = array.type
    if isinstance(kind, pa.BaseExtensionType):
        return normalize_column(array.storage, note)
    if kind in (pa.null(), pa.bool_()) or pa.types.is_integer(kind) or pa.types.is_decimal(kind) or _is_sparse(kind):
        return array
    if pa.types.is_floating(kind):
        return _finite_floats(array, note)
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind):
        return _timestamps(array, note)
    if pa.types.is_duration(kind):
        note(f"its durations are read as their numbers of {kind.unit}")
        return array.cast(pa.large_string())
    if kind in _STRINGS or pa.types.is_time(kind):
        return array.cast(pa.large_string())
    if is_binary(kind):
        try:
            return array.cast(pa.large_binary()).cast(pa.large_string())
        except pa.ArrowInvalid:
            raise UnsupportedColumnError(_NOT_TEXT) from None
    if is_list(kind) and _is_plain_element(kind.value_type):
        return _large_lists(array, note)
    if pa.types.is_nested(kind):
        with _encoding_json():
            return encode_json(array)
    raise UnsupportedColumnError(f"no field type holds a {kind}")


def _is_sparse(kind: pa.DataType) -> bool:
    if not pa.types.is_struct(kind) or set(kind.names) != set(SPARSE_TYPE.names):
        return False
    return all(is_list(member.type) and holds_numbers(member.type) for member in kind)


def _is_plain_element(kind: pa.DataType) -> bool:
    """Return whether lists of this type stay lists. The others become JSON."""
    if is_list(kind) or pa.types.is_dictionary(kind):
        return _is_plain_element(kind.value_type)
    is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind)
    return bool(is_number) or kind in (pa.null(), pa.bool_(), *_STRINGS) or is_binary(kind)


def _finite_floats(array: pa.Array, note: Note) -> pa.Array:
    if array.type == pa.float16():
        array = array.cast(pa.float32())
    if not array.null_count and np.isfinite(array.to_numpy()).all():
        return array
    for word, matches in (("NaN", pc.is_nan), ("infinity", pc.is_inf)):
        if pc.any(matches(array)).as_py():
            note(f"{word} is read as null")
    return pc.if_else(pc.is_finite(array), array, None)


def _timestamps(array: pa.Array, note: Note) -> pa.Array:
    if pa.types.is_date(array.type):
        array = array.cast(pa.timestamp("ms"))
    ticks = array.cast(pa.int64()).fill_null(0).to_numpy()
    seconds = ticks // _TICKS_PER_SECOND[array.type.unit]
    is_in_range = (seconds >= _YEAR_1_S) & (seconds < YEAR_10000_S)
    if not is_in_range.all():
        note("times outside the years 1 to 9999 are read as null")
        array = pc.if_else(pa.array(is_in_range), array, None)
    return array.cast(pa.timestamp("us", "UTC"), safe=False)


def _large_lists(array: pa.Array, note: Note) -> pa.Array:
    elements = normalize_column(array.flatten(), note)
    if elements.type == pa.large_string():
        elements = elements.cast(pa.string())
    return with_elements(array, elements)


@contextmanager
def _encoding_json() -> Iterator[None]:
    """Report values that JSON cannot hold as UnsupportedColumnError."""
    try:
        yield
    except UnicodeDecodeError:
        raise UnsupportedColumnError(_NOT_TEXT) from None
    except VariantError as error:
        raise UnsupportedColumnError(str(error)) from None
    except ValueError as error:
        raise UnsupportedColumnError(f"it cannot be written as JSON ({error})") from None
