"""Reads the Arrow types in which engines hand over vectors and dictionaries: tensors and maps.

`elanus import`, `elanus.write` and bulk imports all use `unwrap_column`, so they agree.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, Final

import msgspec
import pyarrow as pa

_EXTENSION_NAME: Final = b"ARROW:extension:name"
_DAFT: Final = "daft.super_extension"
"""Daft's one name for embeddings, tensors, images and more."""
_LISTS: Final = (pa.ListType, pa.LargeListType, pa.FixedSizeListType)
_JSON: Final = pa.opaque(pa.large_string(), "json", "elanus")
_VARIABLE_TENSOR: Final = frozenset({"data", "shape"})


def unwrap_column(field: pa.Field, array: pa.Array) -> pa.Array:
    """Return tensors as flat lists, and a column that has a map at any depth as JSON text (`is_json`), else `array`.

    Raises ValueError if a map repeats a key, or holds what JSON cannot.
    """
    if _is_tensor(extension_name(field, array)):
        storage = array.storage if isinstance(array, pa.ExtensionArray) else array
        if pa.types.is_struct(storage.type) and set(storage.type.names) == _VARIABLE_TENSOR:
            storage = storage.flatten()[storage.type.get_field_index("data")]
        if isinstance(storage.type, _LISTS) and not _has_map(storage.type):
            return storage
    if _has_map(array.type):
        return pa.ExtensionArray.from_storage(_JSON, encode_json(array).cast(pa.large_string()))
    return array


def is_json(array: pa.Array) -> bool:
    """Return whether `unwrap_column` has made JSON of the column. Its text is then in `array.storage`."""
    return bool(array.type == _JSON)


def extension_name(field: pa.Field, array: pa.Array) -> str:
    """Return the name of a column's extension type, also if its library is not imported, or ""."""
    unregistered = (field.metadata or {}).get(_EXTENSION_NAME, b"").decode(errors="replace")
    return str(getattr(array.type, "extension_name", unregistered))


def encode_json(array: pa.Array) -> pa.Array:
    """Return nested values as JSON documents (large_binary), with maps as objects and bytes as text.

    Raises UnicodeDecodeError for other bytes, and ValueError for any other value that JSON cannot hold.
    """
    try:
        values = _to_json_value(array.to_pylist(maps_as_pydicts="strict"))
        return pa.array([None if value is None else msgspec.json.encode(value) for value in values], pa.large_binary())
    except (KeyError, TypeError, OverflowError) as error:  # KeyError: a map repeats a key
        raise ValueError(str(error)) from None


def _is_tensor(name: str) -> bool:
    return "tensor" in name or name == _DAFT


def _has_map(kind: pa.DataType) -> bool:
    if isinstance(kind, pa.BaseExtensionType):
        return _has_map(kind.storage_type)
    return pa.types.is_map(kind) or any(_has_map(kind.field(index).type) for index in range(kind.num_fields))


def _to_json_value(value: Any) -> Any:
    """Replace what msgspec would refuse, or would encode as base64."""
    if isinstance(value, dict):
        return {_to_json_value(key): _to_json_value(member) for key, member in value.items()}
    if isinstance(value, list):
        return list(map(_to_json_value, value))
    if isinstance(value, bytes):
        return value.decode()
    is_of_pandas = isinstance(value, (datetime, timedelta)) and type(value) not in (datetime, timedelta)
    return value.isoformat() if is_of_pandas else value
