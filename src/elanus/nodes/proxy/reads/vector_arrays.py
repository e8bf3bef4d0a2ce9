"""Prepares the queries of a MAX_SIM search for the shards, which take one float32 matrix that is padded with NaN.

That matrix can be thousands of times the request: each query grows to the longest, and each bit to four bytes. So a
request holds its queries as they came (`view_queries`), and so does its read unless they are small. Such an *unpadded*
read is padded and searched a chunk of queries at a time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import Compute
from elanus.index.columns.vector_arrays import count_query_values, pad_queries
from elanus.model.elements import vector_bytes
from elanus.model.errors import RequestError
from elanus.model.reads import Hits, ShardRead
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.shards import ShardFanOut
from elanus.rows.validate_column import check_finite
from elanus.search.sizing import check_response_size, of_all_chunks

SMALL_PADDED_BYTES: Final = 256 * KIB
CHUNK_PADDED_BYTES: Final = 8 * MIB
"""A chunk is larger only if it is a single query."""
PADDED_COPIES: Final = 4
"""The copies of a chunk that exist at once while it is checked, or unpacked and normalized."""
_VALUE_BYTES: Final = 4


def pad_if_small(field: FieldSchema, queries: np.ndarray) -> np.ndarray:
    """Return the queries padded and checked if that is cheap, and otherwise as they are."""
    if _count_padded_bytes(queries) > SMALL_PADDED_BYTES:
        return queries
    return check_padded(field, pad_queries(queries))


def check_padded(field: FieldSchema, queries: np.ndarray) -> np.ndarray:
    """Return padded queries. Raises RequestError unless each consists of whole, finite vectors of the field's kind."""
    is_non_null = ~np.isnan(queries)
    dimensions = np.count_nonzero(is_non_null, axis=1)
    broken = np.flatnonzero(dimensions % field.dimension)
    if len(broken):
        size = vector_bytes(field)
        raise RequestError(
            f"vector dimension mismatch, expected vector size(byte) {size}, "
            f"actual {dimensions[broken[0]] * size // field.dimension}."
        )
    values = queries[is_non_null]
    check_finite(values)
    if field.vector_type is DataType.BINARY_VECTOR and not ((values == 0) | (values == 1)).all():
        raise RequestError(f"vector type must be the same, field {field.name} - type {field.vector_type.label}")
    return queries


def is_unpadded(read: ShardRead) -> bool:
    """Return whether the read is a MAX_SIM search that must go through `search_in_chunks`."""
    return read.vector is not None and read.vector.queries.dtype.hasobject


def count_padding_bytes(reads: Sequence[ShardRead]) -> int:
    """Return the memory that `search_in_chunks` needs for the largest chunk of these reads; 0 if all are padded."""
    chunks = (chunk for read in reads if is_unpadded(read) for chunk in _split_queries(read))
    return PADDED_COPIES * max(map(_count_padded_bytes, chunks), default=0)


async def search_in_chunks(
    compute: Compute,
    shards: ShardFanOut,
    entry: CollectionEntry,
    reads: Sequence[ShardRead],
    timestamps: Sequence[int],
    one_timestamp: bool,
) -> Sequence[Sequence[Hits]]:
    """Like `ShardFanOut.read`, for searches of which some are unpadded. All chunks read the first one's timestamps."""
    by_read: list[list[Hits]] = []
    for read in reads:
        by_chunk: list[list[Hits]] = []
        size_bytes = 0
        for queries in _split_queries(read):
            chunk = await compute.run(_pad_read, entry, read, queries) if is_unpadded(read) else read
            found = await shards.read(entry.shards, [chunk], Hits, timestamps=timestamps, one_timestamp=one_timestamp)
            by_chunk.append([hits for (hits,) in found])
            timestamps = [hits.read_timestamp for hits in by_chunk[0]]
            size_bytes += max(hits.nbytes for hits in by_chunk[-1])
            check_response_size(read, size_bytes)
        by_read.append([await compute.run(of_all_chunks, chunks) for chunks in zip(*by_chunk, strict=True)])
    return list(zip(*by_read, strict=True))


def _split_queries(read: ShardRead) -> Iterator[np.ndarray]:
    """Yield runs of the read's queries that are no larger than a chunk once they are padded."""
    assert read.vector is not None
    queries = read.vector.queries
    start = longest = 0
    for position, length in enumerate(map(count_query_values, queries) if is_unpadded(read) else ()):
        longest = max(longest, length)
        if position > start and _VALUE_BYTES * longest * (position + 1 - start) > CHUNK_PADDED_BYTES:
            yield queries[start:position]
            start, longest = position, length
    yield queries[start:]


def _count_padded_bytes(queries: np.ndarray) -> int:
    return _VALUE_BYTES * len(queries) * max(map(count_query_values, queries), default=0)


def _pad_read(entry: CollectionEntry, read: ShardRead, queries: np.ndarray) -> ShardRead:
    assert read.vector is not None
    field = entry.schema.field_by_id(read.vector.field_id)
    assert field is not None
    return replace(read, vector=replace(read.vector, queries=check_padded(field, pad_queries(queries))))
