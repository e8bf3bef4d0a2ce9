"""Finds the rows in a JSON document that is one object, and converts rows of JSON values to columns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec
import pyarrow as pa

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import warning

Row = dict[str, Any]
_CHROMA_COLUMNS: Final = {"ids": "id", "documents": "document", "embeddings": "embedding", "uris": "uri"}
DOCUMENTS_KEY: Final = b"elanus.documents"
"""In a batch's metadata: its large binaries are JSON documents."""
_NAMES_SHOWN: Final = 20


def rows_of_document(path: str, document: Row, note: Callable[[str], None]) -> list[Row]:
    """Return the table in a file's only object, or the object as a row. What is left out is reported to `note`.

    Raises UnreadableError if the object has a list for each column, and their lengths differ.
    """
    rows, used = _find_rows(path, document)
    if left_out := [name for name, value in document.items() if name not in used and value not in (None, [], {})]:
        note(warning(f"left out, because they are not part of the table: {list_names(left_out)}"))
    return rows


def list_names(names: Sequence[str]) -> str:
    """Join the first few names, and count the others."""
    more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(names[:_NAMES_SHOWN]) + more


def _find_rows(path: str, document: Row) -> tuple[list[Row], set[str]]:
    """Return the rows, and the keys of the document from which they come."""
    lists = {name: value for name, value in document.items() if isinstance(value, list) and value}
    if "ids" in lists and lists.keys() & {"embeddings", "documents", "metadatas"}:
        columns = {name: lists[name] for name in (*_CHROMA_COLUMNS, "metadatas") if name in lists}
        _require_one_length(path, columns)
        return chroma_rows(columns), {*columns, "included"}
    if _is_split_frame(lists):
        return [dict(zip(map(str, lists["columns"]), row, strict=True)) for row in lists["data"]], {"columns", "data"}
    if _is_keyed_by_row_number(document):
        return _transpose({name: list(column.values()) for name, column in document.items()}), set(document)
    tables = [name for name, value in lists.items() if all(isinstance(one, dict) for one in value)]
    lengths = Counter(map(len, lists.values()))
    has_only_lists = len(lists) == sum(value is not None for value in document.values())
    matrices = [name for name, value in lists.items() if any(isinstance(one, list) for one in value)]
    for name in (*matrices, *tables):
        if lengths[length := len(lists[name])] > 1:
            columns = {name: value for name, value in lists.items() if len(value) == length}
            return _transpose(columns), set(columns)
    if len(tables) == 1:
        return lists[tables[0]], set(tables)
    if lists and has_only_lists:
        _require_one_length(path, lists)
        return _transpose(lists), set(lists)
    return [document], set(document)


def _is_split_frame(lists: Mapping[str, list[Any]]) -> bool:
    """Return whether this is what pandas writes with `orient="split"`."""
    width = len(lists.get("columns", ()))
    return width > 0 and "data" in lists and all(isinstance(row, list) and len(row) == width for row in lists["data"])


def _is_keyed_by_row_number(document: Row) -> bool:
    """Return whether this is what pandas writes by default: for each column, an object from row number to value."""
    keys = [list(column) if isinstance(column, dict) else [] for column in document.values()]
    return bool(keys and keys[0]) and all(map(str.isdecimal, keys[0])) and all(one == keys[0] for one in keys)


def _require_one_length(path: str, columns: Mapping[str, list[Any]]) -> None:
    if len({len(values) for values in columns.values()}) > 1:
        lengths = list_names([f"{name} has {len(values):,}" for name, values in columns.items()])
        raise UnreadableError(f"{path}: the columns must have the same number of values, but {lengths}")


def _transpose(columns: Mapping[str, Sequence[Any]]) -> list[Row]:
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def chroma_rows(result: Mapping[str, Any]) -> list[Row]:
    """Return the rows of a result of Chroma's `get`, with a column for each metadata key."""
    rows = _transpose({column: result[name] for name, column in _CHROMA_COLUMNS.items() if result.get(name)})
    for row, metadata in zip(rows, result.get("metadatas") or (), strict=False):
        members = metadata if isinstance(metadata, dict) else {} if metadata is None else {"metadata": metadata}
        row |= {f"metadata_{key}" if key in _CHROMA_COLUMNS.values() else key: one for key, one in members.items()}
    return rows


def batch_of(rows: Sequence[Row]) -> pa.RecordBatch:
    """Convert rows to columns, with nulls where a row lacks a key."""
    names = dict.fromkeys(name for row in rows for name in row)
    columns = [_column([row.get(name) for row in rows]) for name in names]
    return pa.RecordBatch.from_arrays(columns, names=list(names), metadata={DOCUMENTS_KEY: b""})


def _column(values: list[Any]) -> pa.Array:
    """Convert JSON values to an Arrow array, or to JSON documents if they are objects or of mixed types."""
    kinds = set(map(type, values))
    if dict not in kinds and not {bool, float} <= kinds:  # Arrow would turn true into 1.0.
        try:
            array = pa.array(values)
            if not _holds_objects(array.type):  # Arrow would give each object the keys of all.
                return array
        except pa.ArrowInvalid, pa.ArrowTypeError, OverflowError:
            pass
    return encode_documents(values)


def _holds_objects(kind: pa.DataType) -> bool:
    while pa.types.is_list(kind):
        kind = kind.value_type
    return bool(pa.types.is_struct(kind))


def encode_documents(values: Sequence[Any]) -> pa.Array:
    """Encode each value as a JSON document."""
    return pa.array([None if value is None else msgspec.json.encode(value) for value in values], pa.large_binary())
