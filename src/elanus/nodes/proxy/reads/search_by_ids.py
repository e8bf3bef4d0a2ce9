"""Search by primary keys: the stored rows' vectors, or their texts in a full-text search, become the queries.

Query i belongs to the i-th key of the request. A row without a vector yields a query without hits.
"""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from elanus.model.columns import Column, Rows
from elanus.model.errors import RequestError
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.requests import Consistency, SearchRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.consistency import Freshness
from elanus.nodes.proxy.reads.search_plan import SearchPlan
from elanus.search.merging.reduce import empty_hits, key_ranks

_LISTED_MAX = 64
"""Maximum number of missing keys listed in an error."""


def query_source_field(entry: CollectionEntry, plan: SearchPlan) -> FieldSchema:
    """Return the field that supplies the queries: the searched field, or its main input for BM25."""
    function = entry.schema.function_of(plan.field.name) if plan.field.holds_terms else None
    return plan.field if function is None else entry.fields[function.input_field_names[0]]


def read_of_ids(
    entry: CollectionEntry, ids: Column, field: FieldSchema, plan: SearchPlan, fresh: Freshness
) -> ShardRead:
    """Build the query for these rows' values of `field`. Rejects duplicate keys and keys of the wrong type."""
    is_number = isinstance(ids.values, np.ndarray)
    if is_number is entry.primary.data_type.is_string:
        expected = "varchar" if entry.primary.data_type.is_string else "int64"
        raise RequestError(f"primary key is {expected}, but IDs type mismatch")
    if len(np.unique(key_ranks(ids.values))) != len(ids):
        raise RequestError("duplicate IDs found in search request")
    listed = ids.values.tolist() if isinstance(ids.values, np.ndarray) else ids.values.to_pylist()
    return ShardRead(
        vchannel=entry.shards[0].vchannel,
        level=fresh.level,
        schema_version=entry.schema.version,
        guarantee_timestamp=fresh.guarantee_timestamp,
        at_timestamp=fresh.at_timestamp,
        partition_ids=plan.read.partition_ids,
        filter=f"{entry.primary.name} in {{ids}}",
        templates={"ids": listed},
        output_field_ids=(field.field_id,),
        ignore_growing=plan.read.ignore_growing,
    )


def with_vectors(request: SearchRequest, field: FieldSchema, found: QueryResult) -> tuple[SearchRequest, Rows]:
    """Return the request with the rows' values as its queries, and the positions of the keys that have a value.

    Its consistency is set to the timestamp at which the values were read: iterators search exactly there, other
    searches there or later.
    """
    assert request.ids is not None
    if found.row_count != len(request.ids):
        raise RequestError(
            "some of the provided primary key IDs do not exist: missing IDs = " + _missing(request.ids, found.keys)
        )
    row_of_key = np.argsort(np.argsort(key_ranks(request.ids.values)))
    column = found.fields[field.field_id].take(row_of_key)
    positions = np.arange(len(column)) if column.valid is None else np.flatnonzero(column.valid)
    vectors: Any = column.take(positions).values
    if not isinstance(vectors, np.ndarray):
        rows = vectors.to_pylist()
        vectors = np.empty(len(rows), object)
        vectors[:] = rows
    timestamp = Consistency(ConsistencyLevel.CUSTOMIZED, found.read_timestamp)
    return msgspec.structs.replace(
        request, queries=vectors, query_type=field.data_type, consistency=timestamp
    ), positions


def _missing(ids: Column, keys: Column | None) -> str:
    missing = pa.array(ids.values)
    if keys is not None and len(keys):  # No keys may have any type.
        missing = missing.filter(pa.compute.invert(pa.compute.is_in(missing, pa.array(keys.values))))
    return "[" + " ".join(map(str, missing[:_LISTED_MAX].to_pylist())) + "]"


def spread(hits: Hits, positions: Rows, query_count: int) -> Hits:
    """Expand the hits of the queries at `positions` to all queries; the others get none."""
    if len(positions) == query_count:
        return hits
    counts = np.zeros(query_count, np.int64)
    counts[positions] = hits.counts
    return msgspec.structs.replace(hits, counts=counts)


def no_hits(entry: CollectionEntry, query_count: int) -> Hits:
    """Return the empty result for a search in which no query has a vector."""
    text = entry.primary.data_type.is_string
    return empty_hits(query_count, pa.array([], pa.large_string()) if text else None)
