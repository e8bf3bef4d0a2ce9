"""Decodes write and read requests: insert, upsert, delete, search and query.

The columns of a large write are sliced out of the raw bytes before protobuf sees the request, so megabytes of
floats are never parsed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from google.protobuf.message import DecodeError

from elanus.base.chunked_numpy import copy_to_list
from elanus.index.columns.vector_arrays import view_queries
from elanus.model.columns import FEW_ROWS, NUMPY_DTYPES, Column
from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.read_limits import check_query_count, check_sub_search_count
from elanus.model.requests import (
    BucketLevel,
    BucketMetric,
    ChainOperation,
    Comparison,
    Consistency,
    DeleteRequest,
    FieldOperation,
    FieldUpdate,
    FunctionChain,
    FunctionScore,
    HybridSearchRequest,
    IncomingField,
    InsertRequest,
    MissingRow,
    NamedOrder,
    QueryRequest,
    SearchRequest,
    WriteCondition,
)
from elanus.model.types import DataType
from elanus.wire.convert.decode import consistency_level
from elanus.wire.convert.decode_fields import data_type_of, decode_fields, decode_parsed
from elanus.wire.convert.schemas import decode_function, pairs
from elanus.wire.proto import reader
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import KEEP_HIDDEN_KEYS, KEEP_KEYS, KEEP_OUTPUTS, ON
from elanus.wire.proto.parse import parse

_FIELDS_DATA: Final = 5
_PLACEHOLDERS, _PLACEHOLDER_TYPE, _PLACEHOLDER_VALUES = 1, 2, 3
PARSED_WRITE_BYTES_MAX: Final = 128 * 1024
"""Up to this size, protobuf parses a write of a few rows faster than Python walks it."""
SCANNED_BYTES_MIN: Final = 16 * 1024
"""Size of a placeholder group from which reading it directly is faster than protobuf, which copies each query."""


# --- writes ---------------------------------------------------------------------------------------------------------
def insert(data: bytes, database: str) -> InsertRequest:
    return _insert("InsertRequest", data, database)


def upsert(data: bytes, database: str) -> InsertRequest:
    return _insert("UpsertRequest", data, database)


def _insert(request_name: str, data: bytes, database: str) -> InsertRequest:
    message = _short_write(request_name, data)
    fields: Iterable[tuple[IncomingField, ...]]
    if message is not None:
        fields = map(decode_parsed, message.fields_data)
    else:
        message, fields = _scan_write(request_name, data)
    is_upsert = request_name == "UpsertRequest"
    options = message.base.properties
    return InsertRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        principal=message.rls_principal,
        skip_rls=message.skip_rls,
        partition=message.partition_name,
        fields=tuple(chain.from_iterable(fields)),
        row_count=message.num_rows,
        schema_timestamp=message.schema_timestamp,
        # The message definitions of older pymilvus releases lack these two.
        partial_update=is_upsert and getattr(message, "partial_update", False),
        updates=_updates(getattr(message, "field_ops", ())) if is_upsert else (),
        condition=_condition(message.write_condition) if is_upsert and message.HasField("write_condition") else None,
        keeps_keys=KEEP_KEYS in options and options[KEEP_KEYS] == ON,
        keeps_outputs=KEEP_OUTPUTS in options and options[KEEP_OUTPUTS] == ON,
        keeps_hidden_keys=KEEP_HIDDEN_KEYS in options and options[KEEP_HIDDEN_KEYS] == ON,
    )


def _short_write(request_name: str, data: bytes) -> Any:
    """Return the parsed message of a write of a few rows, or None if it is longer or has fields that are not read."""
    if len(data) > PARSED_WRITE_BYTES_MAX:
        return None
    message = getattr(messages(), request_name).FromString(data)
    message.DiscardUnknownFields()
    return message if message.num_rows <= FEW_ROWS and message.ByteSize() == len(data) else None


def _scan_write(request_name: str, data: bytes) -> tuple[Any, Iterator[tuple[IncomingField, ...]]]:
    """Return a write's message without its columns, and the columns, which are read in place."""
    try:
        found = reader.entries(data, 0, len(data))
    except reader.NonCanonicalError:
        data = parse(request_name, data).SerializeToString()
        found = _entries(data)
    columns = [entry for entry in found if entry.number == _FIELDS_DATA and entry.wire_type == reader.DELIMITED]
    rest = b"".join([data[entry.begin : entry.stop] for entry in found if entry.number != _FIELDS_DATA])
    return parse(request_name, rest), (decode_fields(data, entry.value, entry.stop) for entry in columns)


def _updates(message: Iterable[Any]) -> tuple[FieldUpdate, ...]:
    try:
        return tuple(FieldUpdate(one.field_name, FieldOperation(one.op), one.path) for one in message)
    except ValueError:
        raise BadParameterError("FieldPartialUpdateOp.op is not known") from None


def _condition(message: Any) -> WriteCondition:
    try:
        return WriteCondition(message.field, Comparison(message.op), MissingRow(message.on_missing))
    except ValueError:
        raise BadParameterError(
            "write_condition is not known", expected="op GT or GTE; on_missing INSERT, SKIP or ERROR"
        ) from None


def _entries(data: bytes) -> list[reader.Entry]:
    try:
        return reader.entries(data, 0, len(data))
    except reader.NonCanonicalError as unusual:
        raise RequestError(f"the request cannot be read: {unusual}") from unusual


def delete(data: bytes, database: str) -> DeleteRequest:
    message = parse("DeleteRequest", data)
    return DeleteRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        principal=message.rls_principal,
        skip_rls=message.skip_rls,
        partition=message.partition_name,
        filter=message.expr,
        templates=_templates(message.expr_template_values),
        consistency_level=consistency_level(message.consistency_level),
    )


# --- reads ----------------------------------------------------------------------------------------------------------
def search(data: bytes, database: str) -> SearchRequest:
    return _search(parse("SearchRequest", data), database)


def search_without_queries(data: bytes, database: str) -> SearchRequest:
    """Decode a search that is being prepared."""
    return _search(parse("SearchRequest", data), database, has_queries=False)


def _search(message: Any, database: str, *, has_queries: bool = True) -> SearchRequest:
    ids = _searched_ids(message.ids) if message.WhichOneof("search_input") == "ids" else None
    queries, query_type = (np.empty((0, 0), "<f4"), DataType.FLOAT_VECTOR)
    if ids is None and has_queries:
        queries, query_type = placeholders(message.placeholder_group)
    return SearchRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        principal=message.rls_principal,
        skip_rls=message.skip_rls,
        partitions=tuple(message.partition_names),
        filter=message.dsl,
        templates=_templates(message.expr_template_values),
        output_fields=tuple(message.output_fields),
        params=pairs(message.search_params),
        query_count=message.nq,
        queries=queries,
        query_type=query_type,
        ids=ids,
        consistency=_consistency(message),
        function_score=_function_score(message),
        highlighter=_highlighter(message),
        aggregation=tuple(_bucket_levels(message)),
        chains=tuple(map(_chain, message.function_chains)),
    )


def _searched_ids(message: Any) -> Column:
    check_query_count(len(message.int_id.data) + len(message.str_id.data))
    return decode_ids(message)


def _chain(message: Any) -> FunctionChain:
    return FunctionChain(message.stage, tuple(map(_chain_operation, message.ops)))


def _chain_operation(message: Any) -> ChainOperation:
    return ChainOperation(
        name=message.op,
        params=_chain_params(message.params),
        outputs=tuple(message.outputs),
        function=message.expr.name,
        arguments=tuple(one.column.name for one in message.expr.args if one.HasField("column")),
        constants=tuple(_chain_value(one.literal) for one in message.expr.args if one.HasField("literal")),
        function_params=_chain_params(message.expr.params),
    )


def _chain_params(values: Any) -> dict[str, Any]:
    return {name: _chain_value(value) for name, value in values.items()}


def _chain_value(value: Any) -> Any:
    """Convert a `FunctionParamValue` to a plain Python value."""
    member = value.WhichOneof("value")
    if member == "array_value":
        return [_chain_value(one) for one in value.array_value.values]
    if member == "object_value":
        return _chain_params(value.object_value.fields)
    return None if member is None else getattr(value, member)


def _bucket_levels(message: Any) -> Iterator[BucketLevel]:
    """Yield the levels of a search aggregation, outermost first."""
    level = message.search_aggregation if message.HasField("search_aggregation") else None
    while level is not None:
        has_hits = level.HasField("top_hits")
        yield BucketLevel(
            fields=tuple(level.fields),
            size=level.size,
            search_size=level.search_size,
            metrics=tuple(BucketMetric(alias, one.op, one.field_name) for alias, one in sorted(level.metrics.items())),
            order=tuple(NamedOrder(one.key, one.direction, one.null_first) for one in level.order),
            top_hits=level.top_hits.size if has_hits else None,
            sort=tuple(NamedOrder(one.field_name, one.direction, one.null_first) for one in level.top_hits.sort),
        )
        level = level.sub_aggregation if level.HasField("sub_aggregation") else None


def _highlighter(message: Any) -> dict[str, str] | None:
    if not message.HasField("highlighter"):
        return None
    if message.highlighter.type != _LEXICAL:
        raise UnsupportedError("a semantic highlighter")
    return pairs(message.highlighter.params)


def hybrid_search(data: bytes, database: str) -> HybridSearchRequest:
    message = parse("HybridSearchRequest", data)
    check_sub_search_count(len(message.requests))
    return HybridSearchRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        principal=message.rls_principal,
        skip_rls=message.skip_rls,
        partitions=tuple(message.partition_names),
        requests=tuple(_search(one, database) for one in message.requests),
        rank_params=pairs(message.rank_params),
        function_score=_function_score(message),
        chains=tuple(map(_chain, message.function_chains)),
        output_fields=tuple(message.output_fields),
        consistency=_consistency(message),
    )


def decode_ids(message: Any) -> Column:
    """Convert an `IDs` message to a column of primary keys."""
    if message.WhichOneof("id_field") == "str_id":
        return Column(pa.array(list(message.str_id.data), pa.large_string()))
    return Column(np.array(message.int_id.data, np.int64))


def _function_score(message: Any) -> FunctionScore | None:
    if not message.HasField("function_score"):
        return None
    score = message.function_score
    return FunctionScore(tuple(decode_function(function) for function in score.functions), pairs(score.params))


def query(data: bytes, database: str) -> QueryRequest:
    message = parse("QueryRequest", data)
    return QueryRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        principal=message.rls_principal,
        skip_rls=message.skip_rls,
        partitions=tuple(message.partition_names),
        filter=message.expr,
        templates=_templates(message.expr_template_values),
        output_fields=tuple(message.output_fields),
        params=pairs(message.query_params),
        consistency=_consistency(message),
    )


def _consistency(message: Any) -> Consistency:
    if message.travel_timestamp:
        raise BadParameterError(
            "travel_timestamp would have no effect, so nothing was read: remove it, or read an earlier state with "
            "as_of, as `elanus export --as-of` does"
        )
    return Consistency(
        level=consistency_level(message.consistency_level),
        guarantee_timestamp=message.guarantee_timestamp,
        use_default=message.use_default_consistency,
    )


# --- filter templates -----------------------------------------------------------------------------------------------
def _templates(values: Any) -> dict[str, Any]:
    """Convert filter template values to plain Python values and lists."""
    return {name: _template(value) for name, value in values.items()} if values else {}


def _template(value: Any) -> Any:
    member = value.WhichOneof("val")
    if member is None:
        raise BadParameterError("a filter template value is empty")
    return _template_array(value.array_val) if member == "array_val" else getattr(value, member)


def _template_array(array: Any) -> list[Any]:
    member = array.WhichOneof("data")
    if member is None:
        return []
    values = getattr(array, member).data
    if member == "array_data":
        return [_template_array(value) for value in values]
    if member == "json_data":
        return list(map(_document, values))
    return copy_to_list(values)


def _document(value: bytes) -> Any:
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        raise BadParameterError(f"a filter template value is not JSON: {error}") from error


# --- query vectors --------------------------------------------------------------------------------------------------
def placeholders(group: bytes, walked_bytes_min: int = SCANNED_BYTES_MIN) -> tuple[npt.NDArray[Any], DataType]:
    """Return the queries of a serialized `PlaceholderGroup` and their type.

    Dense vectors have shape (n, width) in the type's storage dtype. Sparse rows (bytes), texts (str) and embedding
    lists (flat arrays) are object arrays of shape (n,).
    """
    kind, raw = (len(group) >= walked_bytes_min and _uniform(group)) or (None, None)
    if kind is None or raw is None:
        message = _placeholder_group(group)
        if len(message.placeholders) != 1:
            raise BadParameterError("a search takes exactly one placeholder")
        placeholder = message.placeholders[0]
        if not placeholder.type and not placeholder.values:  # The proxy refuses it, and names the count.
            return np.empty((0, 0), np.float32), DataType.FLOAT_VECTOR
        check_query_count(len(placeholder.values))
        if placeholder.type not in _DENSE_TYPES:
            return _objects(placeholder)
        kind, raw = placeholder.type, _concatenate(list(placeholder.values))
    data_type = data_type_of(kind)
    if raw.shape[1] % np.dtype(NUMPY_DTYPES[data_type]).itemsize:
        raise RequestError(f"a query of {raw.shape[1]} bytes is not a valid {data_type.label}")
    return raw.view(NUMPY_DTYPES[data_type]), data_type


def _placeholder_group(group: bytes) -> Any:
    try:
        return parse("PlaceholderGroup", group)
    except DecodeError as error:
        raise BadParameterError("the placeholder group cannot be parsed") from error


_LEXICAL: Final = 0
"""Enum value of the lexical highlighter."""
_VECTOR_LISTS: Final = {
    300: DataType.BINARY_VECTOR,
    301: DataType.FLOAT_VECTOR,
    302: DataType.FLOAT16_VECTOR,
    303: DataType.BFLOAT16_VECTOR,
    305: DataType.INT8_VECTOR,
}
"""The element type of each embedding list placeholder, in which a list of vectors is one query."""
_DENSE_TYPES: Final = frozenset(
    {
        DataType.BINARY_VECTOR,
        DataType.FLOAT_VECTOR,
        DataType.FLOAT16_VECTOR,
        DataType.BFLOAT16_VECTOR,
        DataType.INT8_VECTOR,
    }
)


def _uniform(group: bytes) -> tuple[int, npt.NDArray[np.uint8]] | None:
    """Return the type and an (n, bytes) array of a canonical group: one placeholder with equal-length dense values.

    Each value then has the same size and header, so all of them can be read as one strided view. Return None for any
    other group.
    """
    try:
        outer = reader.payload(group, 0, len(group))
        head = reader.first(group, *outer, _PLACEHOLDER_VALUES)
    except reader.NonCanonicalError:
        return None
    kinds = [entry.value for entry in head if entry.number == _PLACEHOLDER_TYPE and entry.wire_type == reader.VARINT]
    if not head:
        return None
    value = head[-1]
    stride = value.stop - value.begin
    if len(kinds) != 1 or kinds[0] not in _DENSE_TYPES or value.number != _PLACEHOLDER_VALUES:
        return None
    if value.wire_type != reader.DELIMITED or value.stop == value.value or (outer[1] - value.begin) % stride:
        return None
    table = np.frombuffer(group, np.uint8, outer[1] - value.begin, value.begin).reshape(-1, stride)
    width = value.value - value.begin
    if not (table[:, :width] == table[0, :width]).all():
        return None
    return kinds[0], table[:, width:].copy()


def _concatenate(values: list[bytes]) -> npt.NDArray[np.uint8]:
    if not values:
        return np.empty((0, 0), np.uint8)
    if len(set(map(len, values))) != 1:
        raise RequestError("the query vectors of a search differ in length")
    return np.frombuffer(b"".join(values), np.uint8).reshape(len(values), -1)


def _objects(placeholder: Any) -> tuple[npt.NDArray[Any], DataType]:
    if placeholder.type == DataType.VARCHAR:
        values: list[Any] = list(map(_decode, placeholder.values))
    elif placeholder.type in _VECTOR_LISTS:
        return _embedding_lists(list(placeholder.values), _VECTOR_LISTS[placeholder.type]), DataType.ARRAY_OF_VECTOR
    elif placeholder.type == DataType.SPARSE_FLOAT_VECTOR:
        values = list(placeholder.values)
    else:
        raise UnsupportedError(f"search with placeholder type {placeholder.type}")
    queries = np.empty(len(values), object)
    queries[:] = values
    return queries, data_type_of(placeholder.type)


def _embedding_lists(lists: list[bytes], vector_type: DataType) -> npt.NDArray[Any]:
    if any(len(one) % np.dtype(NUMPY_DTYPES[vector_type]).itemsize for one in lists):
        raise RequestError(f"a query of a search is not a list of {vector_type.label}")
    return view_queries(lists, vector_type)


def _decode(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise RequestError("the text of a search is not UTF-8") from None
