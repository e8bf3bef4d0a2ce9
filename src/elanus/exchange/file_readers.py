"""Reads files as chunks of columns, from text formats, whose types must be inferred, and from typed formats.

Typed columns are normalized to a few types: booleans, numbers, strings, timestamps, lists, sparse vectors
(`SPARSE_TYPE`), and bytes, which hold JSON documents.
"""

from __future__ import annotations

import gzip
import json
import mmap
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.ipc

from elanus.base.errors import ElanusError
from elanus.base.runtime.core_reservation import available_cores
from elanus.exchange.delimited import UnreadableError, blocks_of, find_dialect, find_encoding, open_bytes
from elanus.exchange.lancedb_chroma import stored_table
from elanus.exchange.table_detection import Block, Layout, TableChunk, find_layout, split_chunks
from elanus.exchange.value_parsing import first_rounded
from elanus.exchange.workbooks import read_sheet
from elanus.rows.from_arrow import SPARSE_TYPE
from elanus.rows.from_json import WrittenValueError
from elanus.rows.json_reader import json_objects_of
from elanus.rows.parquet import READERS_MAX, parquet_batches

_BATCH_ROWS: Final = 4096
_HEAD_BYTES: Final = 4096
_OBJECT: Final = msgspec.json.Decoder(dict[str, Any])
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_SHEETS: Final = (".xlsx", ".xlsm", ".xls", ".ods")
_PARQUET: Final = (".parquet", ".pq")
_ARROW: Final = (".arrow", ".feather", ".ipc")
_OBJECTS: Final = (".json", ".geojson", ".jsonl", ".ndjson")


class TextFileOptions(NamedTuple):
    """The user's options for text files. Empty values are detected."""

    encoding: str = ""
    separator: str = ""


class TableSource(NamedTuple):
    """One input file.

    Each call of `read` starts from the beginning. `is_text` means that all values are untyped text. `notes` lists what
    was skipped, and is complete after a full read. `is_json` means that the format distinguishes documents from
    strings, so no string is parsed as JSON.
    """

    path: str
    is_text: bool
    has_commas: bool
    read: Callable[[], Iterator[TableChunk]]
    notes: list[str]
    is_json: bool = False


@contextmanager
def _reading(path: str) -> Iterator[None]:
    """Report whatever a parser raises on a damaged file as UnreadableError."""
    try:
        yield
    except (ElanusError, KeyboardInterrupt, GeneratorExit, MemoryError):
        raise
    except BaseException as error:  # A panic in a Rust library is no Exception.
        if isinstance(error, OSError) and error.filename:
            raise
        raise UnreadableError(f"{path} cannot be read: {error or type(error).__name__}") from error


def open_source(path: str, choices: TextFileOptions) -> TableSource:
    """Open a file in the format that its extension names. Raises UnreadableError or OSError, also while it is read."""
    with _reading(path):
        source = _open(path, choices)

    def read() -> Iterator[TableChunk]:
        with _reading(path):
            yield from source.read()

    return source._replace(read=read)


def _open(path: str, choices: TextFileOptions) -> TableSource:
    notes: list[str] = []
    name = path.lower().removesuffix(".gz")
    if (batches := stored_table(path)) is not None:
        return TableSource(path, False, False, lambda: _read_chunks(batches()), [])
    if not os.path.isfile(path):
        raise UnreadableError(f"{path}: there is no such file")
    if name.endswith(_PARQUET):
        return TableSource(path, False, False, lambda: _read_chunks(_parquet(path)), [])
    if name.endswith(_ARROW):
        return TableSource(path, False, False, lambda: _read_chunks(_arrow(path)), [])
    if name.endswith(_OBJECTS):
        are_lines = name.endswith((".jsonl", ".ndjson"))
        return TableSource(
            path,
            False,
            False,
            lambda: _read_chunks(_objects(path, are_lines, choices.encoding, notes)),
            notes,
            is_json=True,
        )
    if name.endswith(_SHEETS):
        sheet = read_sheet(path, notes)
        return _text_source(path, lambda: iter((sheet,)), notes, has_commas=True)
    dialect = find_dialect(path, choices.encoding, choices.separator)
    notes = (
        []
        if dialect.encoding.startswith("utf-")
        else [f"read as {dialect.encoding}; if that is wrong, specify its --encoding"]
    )
    return _text_source(
        path,
        lambda: blocks_of(path, dialect),
        notes,
        has_commas=dialect.separator == ",",
        is_verbatim=dialect.is_verbatim,
    )


def _text_source(
    path: str, blocks: Callable[[], Iterator[Block]], notes: list[str], *, has_commas: bool, is_verbatim: bool = False
) -> TableSource:
    first = next(blocks(), None)
    if first and is_verbatim:
        layout: Layout | None = Layout(tuple(first.rows[0]), 2, (), is_verbatim=True)
    else:
        layout = find_layout(first) if first else None
    if layout is None or not layout.names:
        raise UnreadableError(f"{path}: no table was found in the file")
    notes += layout.notes
    return TableSource(
        path, True, has_commas, lambda: split_chunks(path, blocks(), layout, partial(_note, notes)), notes
    )


# --- typed formats --------------------------------------------------------------------------------------------------
def _read_chunks(batches: Iterator[pa.RecordBatch]) -> Iterator[TableChunk]:
    """Convert record batches to chunks. Their line numbers are 1-based row numbers."""
    start = 1
    for batch in batches:
        columns = {name: plain_column(column) for name, column in zip(batch.schema.names, batch.columns, strict=True)}
        yield TableChunk(columns, np.arange(start, start + batch.num_rows))
        start += batch.num_rows


def _parquet(path: str) -> Iterator[pa.RecordBatch]:
    try:
        yield from parquet_batches(path, _BATCH_ROWS, min(READERS_MAX, available_cores()))
    except pa.ArrowInvalid as error:
        raise UnreadableError(f"{path}: {error}") from None


def _arrow(path: str) -> Iterator[pa.RecordBatch]:
    with pa.memory_map(path) as file:
        try:
            reader = pa.ipc.open_file(file)
            for position in range(reader.num_record_batches):
                yield reader.get_batch(position)
        except pa.ArrowInvalid:
            file.seek(0)
            try:
                yield from pa.ipc.open_stream(file)
            except pa.ArrowInvalid as error:
                raise UnreadableError(f"{path}: {error}") from None


def _objects(path: str, are_lines: bool, encoding: str, notes: list[str]) -> Iterator[pa.RecordBatch]:
    data = _contents(path, encoding or find_encoding(path))
    is_list = bytes(data[:_HEAD_BYTES]).lstrip().startswith(b"[")
    try:
        found = json_objects_of(data, are_lines=are_lines and not is_list, decode=partial(_object, notes))
        first, second = next(found, []), next(found, None)
        if len(first) == 1 and second is None and not are_lines and not is_list:
            first = _rows_within(first[0]) or first
        for rows in chain([first, second or []], found):
            for start in range(0, len(rows), _BATCH_ROWS):
                yield _batch(rows[start : start + _BATCH_ROWS])
    except WrittenValueError as error:
        raise UnreadableError(f"{path}: {error.message} (the first row is 0)") from None


def _contents(path: str, encoding: str) -> memoryview:
    """Return the file's content in UTF-8. A plain UTF-8 file is memory-mapped, so it may exceed memory."""
    with open_bytes(path) as file:
        if encoding == "utf-8" and not isinstance(file, gzip.GzipFile) and os.path.getsize(path):
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        data = file.read()
    return memoryview(data if encoding == "utf-8" else data.decode(encoding).encode())


def _object(notes: list[str], text: memoryview) -> dict[str, Any]:
    """Decode one object, accepting Python's NaN (as null) and JavaScript's halves of surrogate pairs (as U+FFFD)."""
    try:
        return _OBJECT.decode(text)
    except msgspec.DecodeError:
        found = json.loads(bytes(text), parse_constant=lambda name: _note(notes, f"{name} is read as null"))
        if not isinstance(found, dict):
            raise
    repaired, count = _SURROGATE.subn("\ufffd", json.dumps(found, ensure_ascii=False))
    if not count:
        return found
    _note(notes, "a string has half of a surrogate pair, such as a cut emoji, which is read as U+FFFD")
    return dict(json.loads(repaired))


def _note(notes: list[str], text: str) -> None:
    if text not in notes:
        notes.append(text)


def _rows_within(found: dict[str, Any]) -> list[dict[str, Any]] | None:
    """Return the rows inside a file's single top-level object, if it has exactly one list of objects."""
    lists = [value for value in found.values() if isinstance(value, list) and value and isinstance(value[0], dict)]
    return lists[0] if len(lists) == 1 and all(isinstance(one, dict) for one in lists[0]) else None


def _batch(rows: Sequence[dict[str, Any]]) -> pa.RecordBatch:
    names = dict.fromkeys(name for row in rows for name in row)
    return pa.RecordBatch.from_arrays([_values([row.get(name) for row in rows]) for name in names], names=list(names))


def _values(values: list[Any]) -> pa.Array:
    """Convert JSON values to an Arrow array, or to JSON documents if they are objects or of mixed types."""
    kinds = set(map(type, values))
    if dict not in kinds and not {bool, float} <= kinds:  # Arrow would turn true into 1.0.
        try:
            return pa.array(values)
        except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError):
            pass
    return _encode(values)


def _encode(values: list[Any]) -> pa.Array:
    return pa.array([None if value is None else msgspec.json.encode(value) for value in values], pa.large_binary())


def plain_column(array: pa.Array) -> pa.Array:
    """Normalize a column to one of the types listed in the module docstring."""
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    kind = array.type
    if pa.types.is_struct(kind) and {part.name for part in kind} == {part.name for part in SPARSE_TYPE}:
        return array
    if pa.types.is_struct(kind) or pa.types.is_map(kind):
        return _encode([dict(one) if isinstance(one, list) else one for one in array.to_pylist()])
    if pa.types.is_decimal(kind):
        texts = array.cast(pa.large_string())
        values = texts.cast(pa.float64())
        return values if first_rounded(texts, values) is None else texts
    if pa.types.is_date(kind) or pa.types.is_timestamp(kind):
        times = array.cast(pa.timestamp("us", getattr(kind, "tz", None)), safe=False)
        return times if times.type.tz else times.cast(pa.timestamp(times.type.unit, "UTC"))
    if (
        pa.types.is_string(kind)
        or pa.types.is_string_view(kind)
        or pa.types.is_time(kind)
        or pa.types.is_duration(kind)
    ):
        return array.cast(pa.large_string())
    if pa.types.is_binary(kind):
        try:
            return array.cast(pa.large_string())
        except pa.ArrowInvalid:
            raise UnreadableError("a column holds bytes that are not UTF-8 text") from None
    if pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        return array.cast(pa.large_list(kind.value_type))
    return array
