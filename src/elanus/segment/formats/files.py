"""The file formats of a sealed segment.

Scalar columns, `$timestamp` and (if any row is deleted) `$deleted_at` form one Parquet file. Its columns carry the
user's field names and Parquet field ids, so DuckDB, Polars and Spark can read it directly. Each vector column is an
Arrow IPC file with one record batch, so the object, the cached file and the mapped array are the same bytes.
Out-of-line TEXT values (`text_files`) are Arrow IPC files too, compressed in chunks. Every file has
a format version in its metadata.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.parquet as pq

from elanus.base.errors import CorruptedError
from elanus.model.columns import Batch, Column, from_arrow, to_arrow
from elanus.model.schema import CollectionSchema
from elanus.segment.cache.small_file_cache import SMALL_BYTES, cache_small_files
from elanus.segment.deletes import Timestamps
from elanus.segment.formats.text_files import CompressedTexts, chunk_bounds
from elanus.segment.stacked_vectors import StackedVectors

FORMAT_VERSION: Final = "1"
COMPRESSED_TEXT_VERSION: Final = "2"
"""Format version of text files. Version 1 was not compressed."""
TIMESTAMP_COLUMN: Final = "$timestamp"
DELETED_AT_COLUMN: Final = "$deleted_at"
VERSION_KEY: Final = b"elanus.format"
_FIELD_ID_KEY: Final = b"PARQUET:field_id"
_BOUNDS_KEY: Final = b"elanus.pieces"
_DELETED_AT_ID: Final = 2


@dataclass(frozen=True, slots=True)
class SegmentData:
    """Rows of one segment sorted by key. `deleted_at` is None when nothing is deleted."""

    batch: Batch
    timestamps: Timestamps
    deleted_at: Timestamps | None


@dataclass(frozen=True, slots=True)
class SegmentFiles:
    """The encoded files of a segment. Each vector file, by field id, is a sequence of buffers to write in order."""

    scalars: pa.Buffer
    vectors: Mapping[int, Sequence[memoryview]]


def encode_segment(data: SegmentData, schema: CollectionSchema) -> SegmentFiles:
    scalars: dict[str, tuple[int, pa.Array]] = {}
    vectors: dict[int, Sequence[memoryview]] = {}
    for field in schema.fields:
        column = data.batch.columns[field.field_id]
        if field.data_type.is_vector:
            vectors[field.field_id] = _encode_vectors(column)
        else:
            scalars[field.name] = (field.field_id, to_arrow(column))
    scalars[TIMESTAMP_COLUMN] = (1, pa.array(data.timestamps))
    if data.deleted_at is not None:
        scalars[DELETED_AT_COLUMN] = (_DELETED_AT_ID, pa.array(data.deleted_at))
    return SegmentFiles(_encode_scalars(scalars), vectors)


def scalar_bytes(data: SegmentData, schema: CollectionSchema) -> int:
    """Return the decoded size of the scalar file's columns."""
    columns = data.batch.columns
    fields = [columns[field.field_id].nbytes for field in schema.fields if not field.data_type.is_vector]
    return sum(fields) + data.timestamps.nbytes + (0 if data.deleted_at is None else data.deleted_at.nbytes)


def _encode_scalars(columns: Mapping[str, tuple[int, pa.Array]]) -> pa.Buffer:
    fields = [_scalar_field(name, array.type, field_id) for name, (field_id, array) in columns.items()]
    arrow_schema = pa.schema(fields, metadata={VERSION_KEY: FORMAT_VERSION.encode()})
    return _write_parquet(pa.Table.from_arrays([array for _, array in columns.values()], schema=arrow_schema))


def replace_deleted_at(data: bytes | memoryview, deleted_at: Timestamps | None) -> pa.Buffer:
    """Return a copy of a scalar file with its `$deleted_at` column replaced."""
    table = pq.ParquetFile(pa.BufferReader(pa.py_buffer(data))).read(use_threads=False)
    if DELETED_AT_COLUMN in table.column_names:
        table = table.drop_columns([DELETED_AT_COLUMN])
    if deleted_at is not None:
        marks = pa.array(deleted_at)
        table = table.append_column(_scalar_field(DELETED_AT_COLUMN, marks.type, _DELETED_AT_ID), marks)
    return _write_parquet(table)


def _scalar_field(name: str, kind: pa.DataType, field_id: int) -> pa.Field:
    return pa.field(name, kind, metadata={_FIELD_ID_KEY: str(field_id).encode()})


def _write_parquet(table: pa.Table) -> pa.Buffer:
    sink = pa.BufferOutputStream()
    pq.write_table(table, sink, compression="zstd", compression_level=1, write_statistics=True)
    return sink.getvalue()


class _Parts:
    """An Arrow output sink that collects buffers by reference, so that vectors are not copied."""

    closed = False

    def __init__(self) -> None:
        self.parts: list[memoryview] = []

    def write(self, data: bytes | pa.Buffer) -> None:
        self.parts.append(memoryview(data))

    def flush(self) -> None:
        """Do nothing: writes are not buffered."""


def encode_texts(texts: pa.Array) -> Sequence[memoryview]:
    """Encode a file of out-of-line TEXT values."""
    bounds = chunk_bounds(texts).tolist()
    metadata = {VERSION_KEY: COMPRESSED_TEXT_VERSION.encode(), _BOUNDS_KEY: " ".join(map(str, bounds)).encode()}
    arrow_schema = pa.schema([pa.field("text", texts.type)], metadata=metadata)
    file = _Parts()
    options = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False)
    with pa.ipc.new_file(file, arrow_schema, options=options) as writer:
        for start, stop in pairwise(bounds):
            writer.write_batch(pa.RecordBatch.from_arrays([texts[start:stop]], schema=arrow_schema))
    return file.parts


def _encode_vectors(column: Column) -> Sequence[memoryview]:
    """Encode a vector file without copying the vectors."""
    if isinstance(column, StackedVectors):
        # Arrow needs one array. Write an uninitialized placeholder, then substitute the real parts for it.
        blank = np.empty((len(column), *column.parts[0].shape[1:]), column.parts[0].dtype)
        file = _encode_single_column("vector", to_arrow(Column(blank)))
        for position, part in enumerate(file):
            if pa.py_buffer(part).address == blank.ctypes.data:
                return [*file[:position], *map(_bytes_of, column.parts), *file[position + 1 :]]
        column = Column(column.values)  # this Arrow version copies what it writes
    return _encode_single_column("vector", to_arrow(column))


def _bytes_of(array: npt.NDArray[Any]) -> memoryview:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data


def _encode_single_column(name: str, array: pa.Array) -> Sequence[memoryview]:
    arrow_schema = pa.schema([pa.field(name, array.type)], metadata={VERSION_KEY: FORMAT_VERSION.encode()})
    file = _Parts()
    with pa.ipc.new_file(file, arrow_schema) as writer:
        writer.write_batch(pa.RecordBatch.from_arrays([array], schema=arrow_schema))
    return file.parts


def open_vectors(data: memoryview | bytes, name: str) -> Column:
    """Return the column of a vector file as a view of `data`."""
    return from_arrow(_open_single_column(data, name, "vector"))


def open_texts(data: memoryview | bytes, name: str) -> pa.Array | CompressedTexts:
    """Return the values of a text file as a view of `data`."""
    try:
        with pa.ipc.open_file(pa.py_buffer(data)) as reader:
            metadata = reader.schema.metadata
    except pa.ArrowInvalid as error:
        raise CorruptedError(f"{name}: not a text file: {error}") from error
    if _version_of(metadata) != COMPRESSED_TEXT_VERSION:
        return _open_single_column(data, name, "text")
    return CompressedTexts(data, np.array([*map(int, metadata[_BOUNDS_KEY].split())], np.int64))


def _open_single_column(data: memoryview | bytes, name: str, kind: str) -> pa.Array:
    try:
        with pa.ipc.open_file(pa.py_buffer(data)) as reader:
            check_version(reader.schema.metadata, name)
            return reader.get_batch(0).column(0)
    except pa.ArrowInvalid as error:
        raise CorruptedError(f"{name}: not a {kind} file: {error}") from error


def _version_of(metadata: Mapping[bytes, bytes] | None) -> str:
    return (metadata or {}).get(VERSION_KEY, b"none").decode()


def check_version(metadata: Mapping[bytes, bytes] | None, name: str, expected: str = FORMAT_VERSION) -> None:
    """Raise CorruptedError unless a file's metadata has the expected format version."""
    version = _version_of(metadata)
    if version != expected:
        raise CorruptedError(f"{name}: format version {version}, this program reads {expected}")


@dataclass(frozen=True, slots=True)
class _Scalars:
    """An open scalar file: its metadata, its column names by field id, and the columns decoded so far."""

    file: pq.ParquetFile
    metadata: Mapping[bytes, bytes] | None
    names: Mapping[int, str]
    columns: dict[int, Column]

    def read(self, field_ids: Sequence[int]) -> Column:
        """Decode and cache these columns. Return the last one."""
        requested = None if len(field_ids) == len(self.names) else [self.names[one] for one in field_ids]
        table = self.file.read(columns=requested, use_threads=False)
        for field_id in field_ids:
            self.columns[field_id] = column = from_arrow(table.column(self.names[field_id]))
        return column


@cache_small_files
def _scalars_of(data: memoryview | bytes) -> _Scalars:
    """Open a scalar file. A small file is decoded in full, so that the shared result is never modified."""
    file = pq.ParquetFile(pa.BufferReader(pa.py_buffer(data)))
    arrow_schema = file.schema_arrow
    if _version_of(arrow_schema.metadata) != FORMAT_VERSION:
        return _Scalars(file, arrow_schema.metadata, {}, {})
    names = {int(f.metadata[_FIELD_ID_KEY]): f.name for f in arrow_schema}
    scalars = _Scalars(file, arrow_schema.metadata, names, {})
    if len(data) <= SMALL_BYTES:
        scalars.read(list(names))
    return scalars


class ScalarFile:
    """The columns of a scalar Parquet file, each decoded on first use and cached until `forget`."""

    def __init__(self, data: memoryview | bytes, name: str) -> None:
        try:
            self._scalars = _scalars_of(data)
        except (pa.ArrowInvalid, OSError) as error:
            raise CorruptedError(f"{name}: not a scalar file: {error}") from error
        self._name = name
        self._is_small = len(data) <= SMALL_BYTES
        self.decoded_bytes = 0
        """Size of the lazily decoded columns."""
        check_version(self._scalars.metadata, name)

    @property
    def row_count(self) -> int:
        return int(self._scalars.file.metadata.num_rows)

    def has(self, field_id: int) -> bool:
        """Return whether the file was written with this field."""
        return field_id in self._scalars.names

    def column(self, field_id: int) -> Column:
        """Return the column with this field id; 1 is `$timestamp` and 2 is `$deleted_at`."""
        column = self._scalars.columns.get(field_id)
        if column is None:
            try:
                column = self._scalars.read([field_id])
            except (pa.ArrowInvalid, OSError) as error:
                raise CorruptedError(f"{self._name}: {error}") from error
            self.decoded_bytes += column.nbytes
        return column

    def forget(self) -> None:
        """Drop the decoded columns. Readers that hold a reference are unaffected."""
        if not self._is_small:
            self._scalars.columns.clear()
            self.decoded_bytes = 0

    def timestamps(self) -> Timestamps:
        """Return the `$timestamp` column."""
        return np.asarray(self.column(1).values, np.uint64)

    def deleted_at(self) -> Timestamps | None:
        """Return a writable copy of `$deleted_at`, or None if no row is deleted."""
        return np.array(self.column(2).values, np.uint64) if self.has(2) else None
