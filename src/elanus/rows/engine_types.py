"""Converts the Arrow types in which engines hand over their values to the few that fields take.

`elanus import`, `elanus.write` and bulk imports all use `unwrap_column` and `to_json_values`, so they agree.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from itertools import pairwise
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.spark_vectors import dense_vectors, holds_spark_vectors, spark_size, sparse_vectors

SPARK_DENSE_SIZE_MAX: Final = 4096
"""Spark's vectors up to this size are dense unless a field decides."""
_LISTS: Final = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.ListViewType, pa.LargeListViewType)
_EXTENSION_NAME: Final = b"ARROW:extension:name"
_DAFT: Final = "daft.super_extension"
"""Daft's one name for embeddings, tensors, images and more."""
_JSON: Final = pa.opaque(pa.large_string(), "json", "elanus")
_JSON_TEXT: Final = msgspec.json.Decoder(msgspec.Raw)
_VARIABLE_TENSOR: Final = frozenset({"data", "shape"})
_VARIANT_MEMBERS: Final = ({"metadata", "value"}, {"metadata", "typed_value"}, {"metadata", "value", "typed_value"})
_BINARIES: Final = (pa.binary(), pa.large_binary(), pa.binary_view())
_MICROSECONDS_END: Final = len("2026-01-01T00:00:00.000000")


class VariantError(ValueError):
    """A column has the type VARIANT, whose binary encoding Arrow does not decode."""

    def __init__(self) -> None:
        super().__init__("it has the type VARIANT, which is not supported; cast it to JSON")


def unwrap_column(
    field: pa.Field,
    array: pa.Array,
    target: FieldSchema | None = None,
    note: Callable[[str], None] = lambda text: None,
) -> pa.Array:
    """Return a column in a plain type. `target` is its field, if that is known; `note` is told if values change.

    Tensors become flat lists, and Spark's vectors lists or sparse vectors. JSON, and a column that has a map at any
    depth, become JSON text (`is_json`). For the rest, see `unwrap_scalars`.

    Raises VariantError, or ValueError if a map repeats a key or holds what JSON cannot.
    """
    name = extension_name(field, array)
    array = _decode(array)
    storage = array.storage if isinstance(array, pa.ExtensionArray) else array
    if "variant" in name or _holds_variants(storage):
        raise VariantError
    if _is_tensor(name):
        if pa.types.is_struct(storage.type) and set(storage.type.names) == _VARIABLE_TENSOR:
            storage = storage.flatten()[storage.type.get_field_index("data")]
        if is_list(storage.type) and not _contains(storage.type, pa.types.is_map):
            return storage
    if holds_spark_vectors(storage):
        return _unwrap_spark_vectors(storage, target)
    is_document = target is not None and target.data_type is DataType.JSON and isinstance(array.type, pa.UuidType)
    if is_document or isinstance(array.type, pa.JsonType) or _contains(array.type, pa.types.is_map):
        return pa.ExtensionArray.from_storage(_JSON, encode_json(array).cast(pa.large_string()))
    return unwrap_scalars(array, note)


def unwrap_scalars(array: pa.Array, note: Callable[[str], None] = lambda text: None) -> pa.Array:
    """Return UUIDs and JSON as text, `bool8` as booleans, and nanosecond times in microseconds."""
    array = _decode(array)
    kind = array.type
    if isinstance(kind, pa.UuidType):
        return pa.array([value and str(value) for value in array.to_pylist()], pa.large_string())
    if isinstance(kind, pa.Bool8Type):
        return array.storage.cast(pa.bool_())
    if isinstance(kind, pa.JsonType):
        return array.storage
    if _is_nanosecond_time(kind):
        if (_ticks(array) % 1000).any():
            note("its times are cut to microseconds")
        return array.cast(pa.timestamp("us", kind.tz), safe=False)
    return array


def convert_decimals(decimals: pa.Array, data_type: DataType) -> pa.Array:
    """Return decimals as int64 for an integer type, float64 for a floating one, and else as their digits.

    Raises ArrowInvalid if one is not an integer that the type needs.
    """
    if data_type.is_integer:
        return decimals.cast(pa.decimal256(76, max(0, decimals.type.scale))).cast(pa.int64())
    digits = decimals.cast(pa.large_string())
    return digits.cast(pa.float64()) if data_type.is_floating else digits  # A direct cast is not correctly rounded.


def is_json(array: pa.Array) -> bool:
    """Return whether `unwrap_column` has made JSON of the column. Its text is then in `array.storage`."""
    return bool(array.type == _JSON)


def is_list(kind: pa.DataType) -> bool:
    return isinstance(kind, _LISTS) and not pa.types.is_map(kind)


def is_binary(kind: pa.DataType) -> bool:
    return kind in _BINARIES or bool(pa.types.is_fixed_size_binary(kind))


def extension_name(field: pa.Field, array: pa.Array) -> str:
    """Return the name of a column's extension type, also if its library is not imported, or ""."""
    unregistered = (field.metadata or {}).get(_EXTENSION_NAME, b"").decode(errors="replace")
    return str(getattr(array.type, "extension_name", unregistered))


def with_elements(lists: pa.Array, elements: pa.Array) -> pa.Array:
    """Return large lists of the same lengths, with `elements` in place of `lists.flatten()`."""
    nulls = lists.is_null() if lists.null_count else None
    return pa.LargeListArray.from_arrays(pa.array(_offsets(lists)), elements, mask=nulls)


def _decode(array: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(array.type):
        # Arrow cannot take from views, which Polars uses for its categories.
        is_view = array.dictionary.type == pa.string_view()
        return (array.dictionary.cast(pa.large_string()) if is_view else array.dictionary).take(array.indices)
    return pc.run_end_decode(array) if pa.types.is_run_end_encoded(array.type) else array


def _unwrap_spark_vectors(vectors: pa.Array, target: FieldSchema | None) -> pa.Array:
    if target is None:
        size_max = SPARK_DENSE_SIZE_MAX
    elif target.data_type is DataType.SPARSE_FLOAT_VECTOR:
        return sparse_vectors(vectors)
    elif target.data_type.is_vector or target.data_type is DataType.ARRAY:
        size_max = target.dimension or target.max_capacity
    else:
        return vectors
    if (size := spark_size(vectors)) <= size_max:
        return dense_vectors(vectors)
    if target is not None:
        raise ValueError(f"it has a vector of {size} numbers, and the field takes {size_max}")
    return sparse_vectors(vectors)


def _is_tensor(name: str) -> bool:
    return "tensor" in name or name == _DAFT


def _is_nanosecond_time(kind: pa.DataType) -> bool:
    return bool(pa.types.is_timestamp(kind) and kind.unit == "ns")


def _has_variant_members(kind: pa.DataType) -> bool:
    return pa.types.is_struct(kind) and set(kind.names) in _VARIANT_MEMBERS and is_binary(kind.field("metadata").type)


def _holds_variants(array: pa.Array) -> bool:
    """Arrow reads Parquet's VARIANT as a plain struct. Its metadata starts with the version 1, and has an offset 0."""
    if not _has_variant_members(array.type):
        return False
    headers = pc.struct_field(array, "metadata").cast(pa.large_binary()).drop_null()
    header = headers[0].as_py() if len(headers) else b""
    return b"\0" in header and header[0] & 0x0F == 1


def _contains(kind: pa.DataType, matches: Callable[[pa.DataType], bool]) -> bool:
    """Return whether the type, or one at any depth within it, matches."""
    if matches(kind):
        return True
    if isinstance(kind, pa.BaseExtensionType):
        return _contains(kind.storage_type, matches)
    if pa.types.is_dictionary(kind):
        return _contains(kind.value_type, matches)
    return any(_contains(kind.field(index).type, matches) for index in range(kind.num_fields))


def _offsets(lists: pa.Array) -> np.ndarray:
    """Return where each list starts and ends in `lists.flatten()`."""
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy()
    return np.concatenate(([0], np.cumsum(lengths, dtype=np.int64)))


def _ticks(times: pa.Array) -> np.ndarray:
    return np.asarray(times.cast(pa.int64()).fill_null(0))


# --- JSON -----------------------------------------------------------------------------------------------------------
def encode_json(array: pa.Array, *, bytes_are_text: bool = True) -> pa.Array:
    """Return the values of `to_json_values` as JSON documents (large_binary).

    Raises the errors of `to_json_values`, and ValueError for any other value that JSON cannot hold.
    """
    try:
        values = to_json_values(array, bytes_are_text=bytes_are_text)
        return pa.array([None if value is None else msgspec.json.encode(value) for value in values], pa.large_binary())
    except (TypeError, OverflowError) as error:
        raise ValueError(str(error)) from None


def to_json_values(array: pa.Array, *, bytes_are_text: bool) -> list[Any]:
    """Return values for msgspec to encode: at any depth, maps as objects, JSON as itself and decimals as numbers.

    Bytes are encoded as base64 unless `bytes_are_text`. Raises UnicodeDecodeError if they are not text, VariantError,
    or ValueError if a map repeats a key.
    """

    def convert(part: pa.Array) -> list[Any]:
        return to_json_values(part, bytes_are_text=bytes_are_text)

    array = _decode(array)
    kind = array.type
    if not _contains(kind, _needs_conversion):
        return list(array.to_pylist())
    if is_json(array) or isinstance(kind, pa.JsonType):
        return list(map(_to_document, array.storage.to_pylist()))
    if isinstance(kind, pa.UuidType | pa.Bool8Type):
        return convert(unwrap_scalars(array))
    if isinstance(kind, pa.BaseExtensionType):
        return convert(array.storage)
    if _holds_variants(array):
        raise VariantError
    if pa.types.is_map(kind):
        return _to_objects(array, convert)
    if is_list(kind):
        elements = convert(array.flatten())
        return _with_nulls(array, [elements[start:stop] for start, stop in pairwise(_offsets(array).tolist())])
    if pa.types.is_struct(kind):
        rows = zip(*map(convert, array.flatten()), strict=True)
        return _with_nulls(array, [dict(zip(kind.names, row, strict=True)) for row in rows])
    if _is_nanosecond_time(kind):
        return _format_nanosecond_times(array)
    values = array.to_pylist()
    if pa.types.is_decimal(kind):
        return [None if value is None else msgspec.Raw(f"{value:f}") for value in values]
    if pa.types.is_duration(kind):  # msgspec refuses the subclass that pandas has for nanoseconds.
        return [value if value is None or type(value) is timedelta else value.isoformat() for value in values]
    return [value.decode() if bytes_are_text and isinstance(value, bytes) else value for value in values]


def _needs_conversion(kind: pa.DataType) -> bool:
    """Return whether msgspec would refuse the Python values of this type, or encode them as something else."""
    if isinstance(kind, pa.BaseExtensionType) or _is_nanosecond_time(kind) or is_binary(kind):
        return True
    return bool(pa.types.is_map(kind) or pa.types.is_decimal(kind) or pa.types.is_duration(kind))


def _to_objects(maps: pa.Array, convert: Callable[[pa.Array], list[Any]]) -> list[Any]:
    entries = pa.ListArray.from_arrays(maps.offsets, maps.values)
    keys, members = map(convert, entries.flatten().flatten())
    keys = [bytes(key).decode() if isinstance(key, msgspec.Raw) else key for key in keys]
    objects = []
    for start, stop in pairwise(_offsets(entries).tolist()):
        objects.append(dict(zip(keys[start:stop], members[start:stop], strict=True)))
        if len(objects[-1]) < stop - start:
            raise ValueError("a map has a duplicate key")
    return _with_nulls(maps, objects)


def _with_nulls(array: pa.Array, values: list[Any]) -> list[Any]:
    if not array.null_count:
        return values
    return [value if is_valid else None for value, is_valid in zip(values, array.is_valid().to_pylist(), strict=True)]


def _format_nanosecond_times(times: pa.Array) -> list[str | None]:
    """Return ISO 8601 texts with all digits, which Python's `datetime` cannot hold."""
    microseconds, remainders = np.divmod(_ticks(times), 1000)
    texts = []
    cut_times = pa.array(microseconds, pa.timestamp("us", times.type.tz)).to_pylist()
    for time, nanoseconds in zip(cut_times, remainders.tolist(), strict=True):
        text = time.isoformat(timespec="microseconds" if nanoseconds else "auto")
        texts.append(f"{text[:_MICROSECONDS_END]}{nanoseconds:03}{text[_MICROSECONDS_END:]}" if nanoseconds else text)
    return _with_nulls(times, texts)


def _to_document(text: str | None) -> msgspec.Raw | None:
    """Arrow does not validate its JSON type. Text that is not JSON becomes a JSON string."""
    if text is None:
        return None
    try:
        return _JSON_TEXT.decode(text)
    except msgspec.DecodeError, RecursionError:
        return msgspec.Raw(msgspec.json.encode(text))
