"""Reduces the columns of typed files to the few Arrow types that inference and coercion know.

These are null, booleans, integers, finite float32 and float64, decimals, large strings, timestamps in microseconds and
UTC, large lists, sparse vectors (`SPARSE_TYPE`), and large binaries, which hold JSON documents.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.delimited import UnreadableError
from elanus.exchange.json_tables import DOCUMENTS_KEY
from elanus.exchange.table_detection import TableChunk
from elanus.exchange.vector_inference import VECTOR_NAME, holds_numbers
from elanus.rows.engine_types import encode_json, extension_name, is_json, unwrap_column
from elanus.rows.from_arrow import SPARSE_TYPE

Note = Callable[[str], None]
_STRINGS: Final = (pa.string(), pa.large_string(), pa.string_view())
_BINARIES: Final = (pa.binary(), pa.large_binary(), pa.binary_view())
_LISTS: Final = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType)
_TICKS_PER_SECOND: Final = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
_YEAR_1_S, _YEAR_10000_S = -62_135_596_800, 253_402_300_800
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
    with _encoding_json():
        array = unwrap_column(field, array)
    if is_json(array):
        return array.storage.cast(pa.large_binary())
    is_vector = VECTOR_NAME.search(field.name) is not None
    if is_vector and _is_list(array.type) and _is_list(array.type.value_type):
        is_batch_of_one = pc.all(pc.equal(pc.list_value_length(array), 1)).as_py()
        if is_batch_of_one:
            array = pc.list_element(array, 0)
    try:
        return normalize_column(array, lambda text: note(f"{field.name}: {text}"))
    except UnsupportedColumnError:
        if not (is_vector and _is_binary(array.type)):
            raise
    return pa.array([value and base64.b64encode(value) for value in array.to_pylist()], pa.large_string())


def normalize_column(array: pa.Array, note: Note) -> pa.Array:
    """Return the values in one of the module's types. Raises UnsupportedColumnError if there is none."""
    kind = array.type
    if pa.types.is_dictionary(kind):
        return normalize_column(array.dictionary, note).take(array.indices)
    if pa.types.is_run_end_encoded(kind):
        return normalize_column(pc.run_end_decode(array), note)
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == "arrow.uuid":
            return pa.array([value and str(value) for value in array.to_pylist()], pa.large_string())
        if kind.extension_name == "arrow.bool8":
            return array.storage.cast(pa.bool_())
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
    if _is_binary(kind):
        try:
            return array.cast(pa.large_binary()).cast(pa.large_string())
        except pa.ArrowInvalid:
            raise UnsupportedColumnError(_NOT_TEXT) from None
    if _is_list(kind) and _is_plain_element(kind.value_type):
        return _large_lists(array, note)
    if pa.types.is_nested(kind):
        with _encoding_json():
            return encode_json(array)
    raise UnsupportedColumnError(f"no field type holds a {kind}")


def _is_list(kind: pa.DataType) -> bool:
    return isinstance(kind, _LISTS) and not pa.types.is_map(kind)


def _is_binary(kind: pa.DataType) -> bool:
    return kind in _BINARIES or bool(pa.types.is_fixed_size_binary(kind))


def _is_sparse(kind: pa.DataType) -> bool:
    if not pa.types.is_struct(kind) or set(kind.names) != set(SPARSE_TYPE.names):
        return False
    return all(_is_list(member.type) and holds_numbers(member.type) for member in kind)


def _is_plain_element(kind: pa.DataType) -> bool:
    """Return whether lists of this type stay lists. The others become JSON."""
    if _is_list(kind) or pa.types.is_dictionary(kind):
        return _is_plain_element(kind.value_type)
    is_number = pa.types.is_integer(kind) or pa.types.is_floating(kind)
    return bool(is_number) or kind in (pa.null(), pa.bool_(), *_STRINGS) or _is_binary(kind)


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
    if array.type.unit == "ns" and (ticks % 1000).any():
        note("its times are cut to microseconds")
    seconds = ticks // _TICKS_PER_SECOND[array.type.unit]
    is_in_range = (seconds >= _YEAR_1_S) & (seconds < _YEAR_10000_S)
    if not is_in_range.all():
        note("times outside the years 1 to 9999 are read as null")
        array = pc.if_else(pa.array(is_in_range), array, None)
    return array.cast(pa.timestamp("us", "UTC"), safe=False)


def _large_lists(array: pa.Array, note: Note) -> pa.Array:
    elements = normalize_column(array.flatten(), note)
    if elements.type == pa.large_string():
        elements = elements.cast(pa.string())
    lengths = pc.list_value_length(array).fill_null(0).to_numpy()
    offsets = np.concatenate(([0], np.cumsum(lengths, dtype=np.int64)))
    return pa.LargeListArray.from_arrays(
        pa.array(offsets), elements, mask=array.is_null() if array.null_count else None
    )


@contextmanager
def _encoding_json() -> Iterator[None]:
    """Report values that JSON cannot hold as UnsupportedColumnError."""
    try:
        yield
    except UnicodeDecodeError:
        raise UnsupportedColumnError(_NOT_TEXT) from None
    except ValueError as error:
        raise UnsupportedColumnError(f"it cannot be written as JSON ({error})") from None
