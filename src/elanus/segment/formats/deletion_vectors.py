"""Deletion vectors: immutable Parquet files of a segment's deleted rows, with the timestamp of each delete.

A segment's vectors are disjoint, oldest first, and each has more than twice the rows of the next (the logarithmic
method). So a segment has few of them, and a delete is rewritten only a few times.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.model.columns import from_arrow
from elanus.model.segment import DeletionVector
from elanus.objects.checksums import read_verified
from elanus.objects.store import ObjectStore
from elanus.segment.deletes import RowDeletes
from elanus.segment.formats.files import VERSION_KEY, check_version

FORMAT_VERSION: Final = "3"
_ROW_US: Final = 0.05
"""Cost of decoding one deleted row."""


def encode_deletion_vector(parts: Sequence[RowDeletes]) -> memoryview:
    """Encode disjoint deletes as the columns `row` (ascending) and `timestamp`."""
    rows = np.concatenate([part.rows for part in parts])
    timestamps = np.concatenate([part.timestamps for part in parts])
    order = np.argsort(rows)
    columns = {"row": pa.array(rows[order]), "timestamp": pa.array(timestamps[order])}
    sink = pa.BufferOutputStream()
    pq.write_table(
        pa.table(columns, metadata={VERSION_KEY: FORMAT_VERSION.encode()}),
        sink,
        compression="zstd",
        use_dictionary=["timestamp"],
        column_encoding={"row": "DELTA_BINARY_PACKED"},
    )
    return memoryview(sink.getvalue())


def decode_deletion_vector(data: bytes | memoryview, vector: DeletionVector, row_count: int) -> RowDeletes:
    """Decode a vector of a segment of `row_count` rows. Raises CorruptedError if it is malformed or does not fit."""
    name = vector.file.key
    try:
        file = pq.ParquetFile(pa.BufferReader(pa.py_buffer(data)))
        check_version(file.schema_arrow.metadata, name, FORMAT_VERSION)
        table = file.read(use_threads=False)
    except (pa.ArrowInvalid, OSError) as error:
        raise CorruptedError(f"{name}: not a deletion vector: {error}") from error
    rows, timestamps = (np.asarray(from_arrow(table.column(one)).values) for one in ("row", "timestamp"))
    if len(rows) != vector.row_count or rows.min(initial=0) < 0 or rows.max(initial=0) >= row_count:
        raise CorruptedError(f"{name}: its rows are not the {vector.row_count} of {row_count} that the manifest says")
    return RowDeletes(rows, timestamps)


async def read_deletion_vector(
    runtime: Runtime, objects: ObjectStore, vector: DeletionVector, row_count: int
) -> RowDeletes:
    """Read a vector of a segment of `row_count` rows. Raises CorruptedError or ObjectNotFoundError."""
    data, cost_us = await read_verified(runtime, objects, vector.file), _ROW_US * vector.row_count
    return await run_or_offload(runtime.compute, cost_us, decode_deletion_vector, data, vector, row_count)


def count_retained(vectors: Sequence[DeletionVector], new_count: int) -> int:
    """Return how many of a segment's vectors stay when one of `new_count` rows follows. It absorbs the others."""
    count = len(vectors)
    while count and vectors[count - 1].row_count <= 2 * new_count:
        count -= 1
        new_count += vectors[count].row_count
    return count
