"""Reads Parquet row groups on several threads, since decoding is most of an import's CPU time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import pyarrow as pa
import pyarrow.parquet as pq

from elanus.base.limits import MIB
from elanus.base.runtime.thread_pools import gather_in_threads

READERS_MAX: Final = 4
"""The maximum number of threads that read one file."""
GROUP_STEPS_MAX: Final = 4
"""Row groups of up to this many times the batch size are read whole and concurrently.

A file with larger groups is read sequentially.
"""
STEP_BYTES: Final = 2 * MIB
"""Bytes decoded at a time.

The allocator reuses buffers of this size. Larger ones come fresh from the OS each time, which takes longer than
decoding them.
"""


def open_parquet(file: str | memoryview, metadata: pq.FileMetaData | None = None) -> pq.ParquetFile:
    """Open a file from a path or from bytes, reusing `metadata` if it was already read."""
    source = file if isinstance(file, str) else pa.BufferReader(pa.py_buffer(file))
    # In nanoseconds, the default, Spark's times wrap around outside the years 1677 to 2262.
    return pq.ParquetFile(source, metadata=metadata, coerce_int96_timestamp_unit="us", page_checksum_verification=True)


def parquet_batches(file: str | memoryview, rows: int, threads: int) -> Iterator[pa.RecordBatch]:
    """Yield all rows in order, in batches of at most `rows`."""
    with open_parquet(file) as whole:
        metadata = whole.metadata
        every = range(metadata.num_row_groups)
        row_counts = [metadata.row_group(number).num_rows for number in every]
        if threads == 1 or max(row_counts, default=0) > GROUP_STEPS_MAX * rows:
            yield from _in_steps(whole, rows, every)
            return

    def read(span: range) -> list[pa.RecordBatch]:
        with open_parquet(file, metadata) as own:  # ParquetFile is not documented as thread-safe
            return list(_in_steps(own, rows, span))

    spans = _spans(row_counts, rows)
    for start in range(0, len(spans), threads):
        for batches in gather_in_threads([partial(read, span) for span in spans[start : start + threads]]):
            if isinstance(batches, BaseException):
                raise batches
            yield from batches


def _in_steps(file: pq.ParquetFile, rows: int, span: range) -> Iterator[pa.RecordBatch]:
    """Decode these row groups in small steps and yield them as batches of up to `rows`."""
    groups = [file.metadata.row_group(number) for number in span]
    byte_count, row_count = (sum(getattr(one, name) for one in groups) for name in ("total_byte_size", "num_rows"))
    step = max(1, min(rows, STEP_BYTES * row_count // max(1, byte_count)))
    held: list[pa.RecordBatch] = []
    for batch in file.iter_batches(step, row_groups=list(span), use_threads=False):
        if sum(one.num_rows for one in held) + batch.num_rows > rows:
            yield pa.concat_batches(held)
            held = []
        held.append(batch)
    if held:
        yield pa.concat_batches(held)


def _spans(row_counts: Sequence[int], rows: int) -> list[range]:
    """Combine consecutive row groups into spans of at most `rows` rows."""
    spans: list[range] = []
    held = 0
    for number, count in enumerate(row_counts):
        if spans and held + count <= rows:
            spans[-1] = range(spans[-1].start, number + 1)
            held += count
        else:
            spans.append(range(number, number + 1))
            held = count
    return spans
