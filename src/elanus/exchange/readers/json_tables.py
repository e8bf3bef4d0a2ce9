"""Finds the rows in a JSON document that is one object, and converts rows of JSON values to columns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec
import pyarrow as pa

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Note, Option, warning
from elanus.exchange.values.vector_inference import VECTOR_NAME, VECTOR_NUMBERS_MIN

Row = dict[str, Any]
UNNAMED: Final = "column_"
"""Prefix of the generated name of an unnamed column, followed by its number."""
_CHROMA_COLUMNS: Final = {"ids": "id", "documents": "document", "embeddings": "embedding", "uris": "uri"}
DOCUMENTS_KEY: Final = b"elanus.documents"
"""In a batch's metadata: its large binaries are JSON documents."""
_NAMES_SHOWN: Final = 20


def rows_of_document(path: str, document: Row, sheet: str, note: Callable[[str], None]) -> list[Row]:
    """Return the table in a file's only object, or the object as a row. What is left out is reported to `note`.

    `sheet` names the list with the rows. Raises UnreadableError if several lists may be tables, or if the object has a
    list for each column, and their lengths differ.
    """
    rows, used = (_take_list(path, document, sheet), {sheet}) if sheet else _find_rows(path, document)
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
    nested = {name: lists[name] for name in (*matrices, *tables)}
    _refuse_splits(path, lists, [name for name, value in nested.items() if _holds_records(name, value)])
    if lengths[length := max(map(len, nested.values()), default=0)] > 1:
        columns = {name: value for name, value in lists.items() if len(value) == length}
        return _transpose(columns), set(columns)
    if any(lengths[len(value)] > 1 for value in nested.values()):  # Pairing these would leave out a longer list.
        raise _ask_for_list(path, list(nested))
    if len(tables) == 1:
        return lists[tables[0]], set(tables)
    if lists and has_only_lists:
        _require_one_length(path, lists)
        return _transpose(lists), set(lists)
    return [document], set(document)


def _holds_records(name: str, values: Sequence[Any]) -> bool:
    """Return whether a list holds objects, or lists of one length that are no vectors, such as a text and a label."""
    if not all(isinstance(one, list) for one in values):
        return all(isinstance(one, dict) for one in values)
    are_numbers = all(isinstance(one, int | float) for one in values[0])
    are_vectors = are_numbers and (len(values[0]) >= VECTOR_NUMBERS_MIN or VECTOR_NAME.search(name))
    return len(set(map(len, values))) == 1 and len(values[0]) > 1 and not are_vectors


def _refuse_splits(path: str, lists: Mapping[str, list[Any]], records: Sequence[str]) -> None:
    """Raise UnreadableError for several lists of `records`, unless they are columns beside other columns."""
    are_columns = len(records) < len(lists) and len(set(map(len, lists.values()))) == 1
    if len(records) > 1 and not are_columns:
        raise _ask_for_list(path, records)


def _ask_for_list(path: str, names: Sequence[str]) -> UnreadableError:
    problem = f"{path} has several lists that may be tables: {list_names(names)}. Name one, as in "
    return UnreadableError(Note(problem, Option("sheet", names[0])))


def _take_list(path: str, document: Row, name: str) -> list[Row]:
    values = document.get(name)
    if not isinstance(values, list):
        names = list_names([key for key, value in document.items() if isinstance(value, list)])
        raise UnreadableError(f"{path} has no list {name}; its lists are {names or 'none'}")
    if not values or not _holds_records(name, values):
        return _transpose({name: values})
    if isinstance(values[0], dict):
        return values
    return [{f"{UNNAMED}{number}": value for number, value in enumerate(row, 1)} for row in values]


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
