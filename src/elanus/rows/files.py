"""Reads rows in chunks from user files: Parquet, Arrow, JSON, JSON Lines, CSV and NumPy.

Files come in groups: one file of rows, or one NumPy array per field, named after the field. Files are passed
memory-mapped, so only the chunk being read takes up memory.
"""

from __future__ import annotations

import csv
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from io import BytesIO, StringIO
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.csv as pa_csv
import pyarrow.ipc

from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.model.errors import ImportFailedError
from elanus.model.requests import IncomingField
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.rows.csv_escapes import BACKSLASH_ADVICE, has_backslash_escapes
from elanus.rows.from_arrow import table_columns
from elanus.rows.from_json import columns_of
from elanus.rows.hive_partitions import DirectoryValues, find_text_columns
from elanus.rows.integer_times import TimeColumns
from elanus.rows.json_reader import CHUNK_BYTES, json_objects_of
from elanus.rows.parquet import open_parquet, parquet_batches

TABLE_CHUNK_BYTES: Final = 16 * MIB
"""Chunk size for columnar formats, whose values take the same space once read."""
TABLE_CHUNK_ROWS_MAX: Final = 65_536
_SCALAR_BYTES: Final = 32
_HEADER_BYTES_MAX: Final = 1 * MIB
_ARROW_MAGIC: Final = b"ARROW1"
"""Starts an Arrow IPC file, but not an IPC stream."""
_ROW_BYTES_MIN: Final = 4
"""A lower bound on the size of a row in a text format, since every row has a vector."""


class FileKind(StrEnum):
    """File formats, by file name extension."""

    PARQUET = "parquet"
    ARROW = "arrow"
    JSON = "json"
    JSON_LINES = "jsonl"
    CSV = "csv"
    NUMPY = "npy"


ZERO_COPY_KINDS: Final = frozenset((FileKind.ARROW, FileKind.NUMPY))
"""Formats whose columns may be zero-copy views, which need the file for as long as they are referenced."""
_ENDINGS: Final = {kind.value: kind for kind in FileKind} | {"ndjson": FileKind.JSON_LINES, "feather": FileKind.ARROW}
_ONE_ONLY: Final = {
    FileKind.PARQUET: "for Parquet import, accepts only one file",
    FileKind.ARROW: "for Arrow import, accepts only one file",
    FileKind.JSON: "row-based import, only allow one JSON file each time",
    FileKind.JSON_LINES: "row-based import, only allow one JSON file each time",
    FileKind.CSV: "for CSV import, accepts only one file",
}


class CsvFormat(NamedTuple):
    """A CSV dialect: the delimiter and the text that represents null. Spark's part without rows `may_be_blank`."""

    separator: str = ","
    null: str = ""
    may_be_blank: bool = False


PLAIN: Final = CsvFormat()
type _Rows = pa.RecordBatch | Sequence[Mapping[str, Any]]


class FileChunk(NamedTuple):
    """A chunk of rows, in the form of a request's columns."""

    fields: tuple[IncomingField, ...]
    row_count: int


def find_kind(name: str) -> FileKind | None:
    """Return the format that a file's extension names, if any."""
    _, dot, extension = name.rpartition(".")
    return _ENDINGS.get(extension.lower()) if dot else None


def kind_of(names: Sequence[str]) -> FileKind:
    """Return the format of a file group. Raises ImportFailedError, in Milvus's wording, if it is invalid."""
    kinds = set(map(find_kind, names))
    kind = kinds.pop() if len(kinds) == 1 else None
    if kind is None:
        raise ImportFailedError(f"unexpected file type, files=[{' '.join(names)}]")
    if len(names) > 1 and kind in _ONE_ONLY:
        raise ImportFailedError(_ONE_ONLY[kind])
    return kind


def listed_kind(names: Iterable[str]) -> FileKind:
    """Return the format of a job's file group. A job lists a file of no known extension only if it is Parquet."""
    return find_kind(next(iter(names))) or FileKind.PARQUET


def read_file_chunks(
    schema: CollectionSchema,
    files: Mapping[str, memoryview],
    form: CsvFormat = PLAIN,
    threads: int = 1,
    directory_columns: DirectoryValues | None = None,
    *,
    text_columns: Collection[str] = (),
    times: TimeColumns | None = None,
) -> Iterator[FileChunk]:
    """Yield the rows of a file group in order, reading with several threads if the format allows.

    `directory_columns` are the values of all rows, by column, unless the file has such a column itself. Those
    without a field are integers if they can be, except for the `text_columns`. The caller checks `times` at the end.
    Raises ImportFailedError, naming the file and row, if the data is invalid.
    """
    names = ", ".join(files)
    count = 0
    constants = _type_directory_values(schema, directory_columns or {}, text_columns)
    try:
        for rows in _READERS[listed_kind(files)](schema, files, form, threads):
            if not len(rows):
                continue
            if times is not None and isinstance(rows, pa.RecordBatch):
                times.see(rows)
                if not times.are_doubtful:
                    times.check()
            chunk = _convert(schema, rows, constants)
            yield chunk
            count += chunk.row_count
    except ElanusError as error:
        raise ImportFailedError(f"{names}, after {count} rows: {error.message}") from error
    except Exception as error:  # Libraries may raise anything on untrusted input.
        raise ImportFailedError(f"{names}, after {count} rows: {error or type(error).__name__}") from error


def _type_directory_values(
    schema: CollectionSchema, values: DirectoryValues, text_columns: Collection[str]
) -> dict[str, str | int | None]:
    """The value of a declared field stays text, which the field's type then parses."""
    texts = {*text_columns, *find_text_columns([values]), *(field.name for field in schema.fields)}
    return {name: text if text is None or name in texts else int(text) for name, text in values.items()}


def _convert(schema: CollectionSchema, rows: _Rows, constants: Mapping[str, str | int | None]) -> FileChunk:
    if isinstance(rows, pa.RecordBatch):
        for name, value in constants.items():
            if name not in rows.schema.names:
                rows = rows.append_column(name, pa.repeat(value, rows.num_rows))
        return FileChunk(table_columns(schema, rows), rows.num_rows)
    if constants:
        rows = [{**constants, **row} for row in rows]
    return FileChunk(columns_of(schema, rows, takes_meta=True), len(rows))


def row_count_max(files: Mapping[str, memoryview]) -> int:
    """Return an upper bound on the row count of a file group, without reading the rows."""
    kind = listed_kind(files)
    name, data = next(iter(files.items()))
    try:
        if kind is FileKind.PARQUET:
            return int(open_parquet(data).metadata.num_rows)
        if kind is FileKind.ARROW:
            return sum(batch.num_rows for batch in _arrow_batches(data, columns=[0]))
        if kind is FileKind.NUMPY:
            return len(_array(data))
    except Exception as error:  # Libraries may raise anything on untrusted input.
        raise ImportFailedError(f"{name}: {error or type(error).__name__}") from error
    return len(data) // _ROW_BYTES_MIN + 1


# --- columnar formats -----------------------------------------------------------------------------------------------
def _rows_at_once(schema: CollectionSchema) -> int:
    """Return the rows per chunk, estimated from the schema."""
    row_bytes = sum(4 * field.dimension if field.data_type.is_vector else _SCALAR_BYTES for field in schema.fields)
    return max(1, min(TABLE_CHUNK_ROWS_MAX, TABLE_CHUNK_BYTES // max(1, row_bytes)))


def _rows_within(byte_count: int, row_count: int) -> int:
    """Return the rows per chunk, estimated from the file's reported size, since strings may be long."""
    return max(1, TABLE_CHUNK_BYTES * row_count // max(1, byte_count))


def _parquet_chunks(
    schema: CollectionSchema, files: Mapping[str, memoryview], form: CsvFormat, threads: int
) -> Iterator[_Rows]:
    (data,) = files.values()
    metadata = open_parquet(data).metadata
    byte_count = sum(metadata.row_group(number).total_byte_size for number in range(metadata.num_row_groups))
    rows = min(_rows_at_once(schema), _rows_within(byte_count, metadata.num_rows))
    yield from parquet_batches(data, rows, threads)


def _arrow_chunks(
    schema: CollectionSchema, files: Mapping[str, memoryview], form: CsvFormat, threads: int
) -> Iterator[_Rows]:
    """Read an Arrow file. Uncompressed columns are not copied."""
    (data,) = files.values()
    for table in _arrow_batches(data):
        rows = min(_rows_at_once(schema), _rows_within(table.nbytes, table.num_rows))
        yield from (table.slice(start, rows) for start in range(0, table.num_rows, rows))


def _arrow_batches(data: memoryview, columns: list[int] | None = None) -> Iterator[pa.RecordBatch]:
    """Yield the batches of an Arrow IPC file or stream, validating their untrusted offsets first."""
    source = pa.BufferReader(pa.py_buffer(data))
    options = pa.ipc.IpcReadOptions(included_fields=columns, use_threads=False)
    batches: Iterable[pa.RecordBatch]
    if bytes(data[: len(_ARROW_MAGIC)]) == _ARROW_MAGIC:
        file = pa.ipc.open_file(source, options=options)
        batches = map(file.get_batch, range(file.num_record_batches))
    else:
        batches = pa.ipc.open_stream(source, options=options)
    for batch in batches:
        batch.validate(full=True)
        yield batch


def _numpy_chunks(
    schema: CollectionSchema, files: Mapping[str, memoryview], form: CsvFormat, threads: int
) -> Iterator[_Rows]:
    arrays = {name.rpartition("/")[2].rpartition(".")[0]: _array(data) for name, data in files.items()}
    lengths = {name: len(array) for name, array in arrays.items()}
    if len(arrays) < len(files) or len(set(lengths.values())) != 1:
        raise ValueError(f"there must be one array for each field, all of the same length: {lengths}")
    row_count = next(iter(lengths.values()))
    step = _rows_at_once(schema)
    for start in range(0, row_count, step):
        columns = [_arrow(array[start : start + step]) for array in arrays.values()]
        yield pa.RecordBatch.from_arrays(columns, names=list(arrays))


def _array(data: memoryview) -> np.ndarray:
    """Return a view of a `numpy.save` file. Object arrays are rejected, since they could contain anything."""
    head = BytesIO(bytes(data[:_HEADER_BYTES_MAX]))
    version = np.lib.format.read_magic(head)
    read = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    shape, is_fortran, dtype = read(head)
    if dtype.hasobject or not shape:
        raise ValueError("the array must contain numbers or strings, not Python objects")
    flat = np.frombuffer(data, dtype, count=int(np.prod(shape)), offset=head.tell())
    return flat.reshape(shape, order="F" if is_fortran else "C")


def _arrow(array: np.ndarray) -> pa.Array:
    if array.ndim == 1:
        return pa.array(array)
    if array.ndim > 2:
        raise ValueError(f"an array must have one dimension, or two for vectors, not {array.ndim}")
    flat = pa.array(np.ascontiguousarray(array).reshape(-1))
    return pa.FixedSizeListArray.from_arrays(flat, array.shape[1])


# --- text formats ---------------------------------------------------------------------------------------------------
def _json_chunks(
    schema: CollectionSchema, files: Mapping[str, memoryview], form: CsvFormat, threads: int
) -> Iterator[_Rows]:
    ((name, data),) = files.items()
    yield from json_objects_of(data, are_lines=kind_of([name]) is FileKind.JSON_LINES)


def _csv_chunks(
    schema: CollectionSchema, files: Mapping[str, memoryview], form: CsvFormat, threads: int
) -> Iterator[_Rows]:
    """Read every CSV value as a string, then convert it by its field's type."""
    (data,) = files.values()
    head = bytes(data[:_HEADER_BYTES_MAX]).decode("utf-8-sig", errors="ignore")
    if form.may_be_blank and len(data) <= _HEADER_BYTES_MAX and not head.strip():
        return
    if has_backslash_escapes(data, form.separator):
        raise ValueError(f"its quotes are escaped with a backslash: {BACKSLASH_ADVICE}")
    names = next(islice(csv.reader(StringIO(head), delimiter=form.separator), 1), [])
    reader = pa_csv.open_csv(
        pa.BufferReader(pa.py_buffer(data)),
        read_options=pa_csv.ReadOptions(block_size=CHUNK_BYTES, use_threads=False),
        parse_options=pa_csv.ParseOptions(delimiter=form.separator, newlines_in_values=True),
        convert_options=pa_csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()),
            null_values=[form.null],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        ),
    )
    texts = [field.name for field in schema.fields if _takes_null_key_as_text(field)]
    for table in reader:
        rows: list[dict[str, Any]] = table.to_pylist()
        for name in texts:
            for row in rows:
                if row.get(name, "") is None:
                    row[name] = form.null
        yield rows


def _takes_null_key_as_text(field: FieldSchema) -> bool:
    """Return whether a cell that equals the null key is a value: a string field with no null and no default for it."""
    return field.data_type.is_string and not field.nullable and field.default is None


_Reader = Callable[[CollectionSchema, Mapping[str, memoryview], CsvFormat, int], Iterator[_Rows]]
_READERS: Final[Mapping[FileKind, _Reader]] = {
    FileKind.PARQUET: _parquet_chunks,
    FileKind.ARROW: _arrow_chunks,
    FileKind.JSON: _json_chunks,
    FileKind.JSON_LINES: _json_chunks,
    FileKind.CSV: _csv_chunks,
    FileKind.NUMPY: _numpy_chunks,
}
