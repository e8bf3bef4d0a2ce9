"""Bounds the memory of a read's results, which are sized before their fields are copied out of the segments.

Four rules keep the working set within a small multiple of the answer:

- An answer above the read's limit is refused before it is built (`check_response_size`).
- A search of many queries runs in chunks of queries (`query_chunks`).
- The results of many segments are merged as they arrive, not all at the end (`plan.filtering`).
- A step that takes a multiple of its rows, such as a sort by many keys, is charged (`read_limits.claim_memory`).

Reads of at most `SMALL_ROWS` rows skip the sizing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
import numpy as np

from elanus.base.limits import MIB, OUTPUT_BYTES_MAX
from elanus.model.columns import Rows
from elanus.model.errors import RequestError
from elanus.model.reads import Hits, ShardRead
from elanus.search.merging.reduce import concatenate_hits
from elanus.segment.reader import SegmentReader

_OVERSIZED_ADVICE: Final = "ask for fewer rows, queries or output fields at once"
SMALL_ROWS: Final = 64
"""The most rows of a result whose size is not checked."""
CHUNK_BYTES: Final = 16 * MIB
"""The target size of the results that are built or merged at once, in bytes."""
HIT_BYTES: Final = 24
"""The size of a hit's key, score and position, without its fields, in bytes."""
SORTING_BYTES: Final = 128
"""The temporary memory that each hit needs while hits are merged, in bytes."""


def check_response_size(read: ShardRead, size_bytes: float) -> None:
    """Raise RequestError if an answer of this size exceeds the read's limit."""
    if not read.answer_bytes_max or size_bytes <= read.answer_bytes_max:
        return
    if read.vector is None and read.answer_bytes_max == OUTPUT_BYTES_MAX:
        raise RequestError(f"query results exceed the maxOutputSize Limit {OUTPUT_BYTES_MAX}")
    raise RequestError(
        f"the answer would have about {size_bytes / MIB:.0f} MiB, and the limit for this request is "
        f"{read.answer_bytes_max // MIB} MiB: {_OVERSIZED_ADVICE}"
    )


def is_oversized_answer(error: RequestError) -> bool:
    """Return whether the error refuses a response as too large, and advises a smaller request.

    It may be another node's.
    """
    return error.message.endswith(_OVERSIZED_ADVICE)


def taken_bytes(reader: SegmentReader, field_ids: Sequence[int], rows: Rows) -> float:
    """Return the size, in bytes, of these fields in `rows`. It is exact for strings and JSON, whose lengths vary."""
    total = 0.0
    for field_id in field_ids:
        size_bytes = reader.field_reader(field_id).count_bytes(rows)
        total += len(rows) * reader.value_bytes(field_id) if size_bytes is None else size_bytes
    return total


def query_chunks(queries: np.ndarray, query_bytes: float) -> list[np.ndarray]:
    """Split the queries into chunks whose hits, of `query_bytes` for each query, take about `CHUNK_BYTES`."""
    step = max(1, int(CHUNK_BYTES // max(1.0, query_bytes)))
    return [queries[start : start + step] for start in range(0, len(queries), step)]


def of_all_chunks(chunks: Sequence[Hits]) -> Hits:
    """Return the hits of consecutive chunks of queries as the hits of one search."""
    counts = np.concatenate([chunk.counts for chunk in chunks])
    filled = [chunk for chunk in chunks if len(chunk.scores)] or chunks[:1]  # An empty one may lack fields.
    stacked = concatenate_hits([msgspec.structs.replace(chunk, counts=counts[:0]) for chunk in filled])
    return msgspec.structs.replace(
        stacked,
        counts=counts,
        searched_row_count=chunks[0].searched_row_count,
        may_miss_nearer=any(chunk.may_miss_nearer for chunk in chunks),
    )
