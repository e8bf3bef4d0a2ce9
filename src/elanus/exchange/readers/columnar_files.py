"""Reads Parquet and Arrow files to their last byte, with a pandas index that only their metadata holds."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.ipc

from elanus.base.runtime.core_reservation import available_cores
from elanus.exchange.errors import UnreadableError
from elanus.rows.parquet import READERS_MAX, open_parquet, parquet_batches

_BATCH_ROWS: Final = 4096
_PARQUET_MAGIC, _ARROW_MAGIC = b"PAR1", b"ARROW1"


def read_parquet(path: str) -> Iterator[pa.RecordBatch]:
    """Yield the rows of a Parquet file."""
    with open_parquet(path) as file:
        metadata, schema = file.metadata, file.schema_arrow
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    data_bytes = sum(
        group.column(number).total_compressed_size for group in groups for number in range(group.num_columns)
    )
    # The last footer describes only the last file, so any earlier one ends within the bytes that it does not explain.
    _refuse_concatenation(path, b"\0" + 2 * _PARQUET_MAGIC, os.path.getsize(path) - data_bytes)
    batches = parquet_batches(path, _BATCH_ROWS, min(READERS_MAX, available_cores()))
    yield from _with_range_index(batches, schema, metadata.num_rows)


def read_arrow(path: str) -> Iterator[pa.RecordBatch]:
    """Yield the rows of an Arrow file, or of all the streams that were written into one file."""
    with pa.memory_map(path) as file:
        is_stream = file.read(len(_ARROW_MAGIC)) != _ARROW_MAGIC
        file.seek(0)
        if is_stream:
            yield from pa.ipc.open_stream(file)
            while file.tell() < file.size():
                yield from pa.ipc.open_stream(file)
            return
        _refuse_concatenation(path, b"\0" + 2 * _ARROW_MAGIC, file.size())
        reader = pa.ipc.open_file(file)
        positions = range(reader.num_record_batches)
        row_count = 0
        if _named_ranges(reader.schema):
            row_count = sum(reader.get_batch(position).num_rows for position in positions)
        yield from _with_range_index(map(reader.get_batch, positions), reader.schema, row_count)


def _refuse_concatenation(path: str, seam: bytes, within_bytes: int) -> None:
    """Raise UnreadableError if the end of a footer is followed by the start of another file."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        if data.find(seam, 0, within_bytes) >= 0:
            raise UnreadableError(
                f"{path} consists of several files, appended to each other; save each under its own name, and "
                "import their directory"
            )


def _named_ranges(schema: pa.Schema) -> dict[str, range]:
    """Return a named pandas index of evenly spaced integers, such as the keys 1 to n, which is not a column."""
    indexes = (schema.pandas_metadata or {}).get("index_columns", ())
    return {
        str(index["name"]): range(index["start"], index["stop"], index["step"])
        for index in indexes
        if isinstance(index, dict) and index["name"] is not None and index["name"] not in schema.names
    }


def _with_range_index(batches: Iterable[pa.RecordBatch], schema: pa.Schema, row_count: int) -> Iterator[pa.RecordBatch]:
    # As in pandas, an index of another length is stale: the file has only a part of the frame.
    ranges = {name: values for name, values in _named_ranges(schema).items() if len(values) == row_count}
    start = 0
    for batch in batches:
        for name, values in ranges.items():
            positions = np.arange(start, start + batch.num_rows)
            batch = batch.add_column(0, name, pa.array(values.start + values.step * positions))
        start += batch.num_rows
        yield batch
