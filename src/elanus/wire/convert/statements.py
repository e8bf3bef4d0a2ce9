"""Fills a prepared statement's request with the arguments of a call, and encodes the reply (`model.statements`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter, is_
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.model.columns import Column, FewStrings
from elanus.model.requests import (
    Consistency,
    DeleteRequest,
    OutgoingField,
    QueryReply,
    QueryRequest,
    SearchReply,
    SearchRequest,
)
from elanus.model.statements import PLAIN_TYPES, Arguments, PlainRows
from elanus.model.types import DataType
from elanus.wire.convert import decode_data, encode_data

decode_arguments: Final = msgspec.msgpack.Decoder(Arguments).decode
BAD_ARGUMENTS: Final = (msgspec.DecodeError, ValueError)
"""What decoding and filling in arguments may raise."""
_encode: Final = msgspec.msgpack.Encoder().encode
_FLOAT32: Final = np.dtype("<f4")
_FLOAT_VECTOR: Final = DataType.FLOAT_VECTOR
PLAIN_ROWS_MAX: Final = 64
"""A longer reply is encoded by columns."""
_PLAIN_PARTS: Final = frozenset(
    (
        "collection",
        "primary_field",
        "counts",
        "keys",
        "scores",
        "fields",
        "output_fields",
        "session_timestamp",
        "searched_row_count",
    )
)
"""What `PlainRows` carries or its client does without. A reply that has anything else is sent as protobuf."""
_OTHER_PARTS: Final = {
    kind: attrgetter("__class__", *[name for name in kind.__struct_fields__ if name not in _PLAIN_PARTS])
    for kind in (SearchReply, QueryReply)
}
_DEFAULTS: Final = {
    kind: (kind, *[field.default for field in msgspec.structs.fields(kind) if field.name not in _PLAIN_PARTS])
    for kind in (SearchReply, QueryReply)
}


class StatementCodec(NamedTuple):
    """Decodes a request without its arguments, and fills some in. `encode` replaces the call's own encoding."""

    decode: Callable[[bytes, str], Any]
    fill: Callable[[Any, Arguments], Any]
    encode: Callable[[Any], bytes] | None = None


def _fill_search(request: SearchRequest, arguments: Arguments) -> SearchRequest:
    count, vectors = arguments.vector_count, arguments.vectors
    if arguments.texts:
        count, queries, kind = len(arguments.texts), np.array(arguments.texts, object), DataType.VARCHAR
    elif count > 0 and vectors and not len(vectors) % (4 * count):
        queries, kind = np.ndarray((count, len(vectors) // (4 * count)), _FLOAT32, vectors), _FLOAT_VECTOR
    else:
        raise ValueError(f"{len(vectors)} bytes are not {count} float vectors")
    return replace(
        request,
        queries=queries,
        query_type=kind,
        query_count=count,
        filter=arguments.filter,
        templates=arguments.templates,
        principal=arguments.principal,
        consistency=_consistency(request.consistency, arguments.guarantee_timestamp),
    )


def _fill_query(request: QueryRequest, arguments: Arguments) -> QueryRequest:
    return replace(
        request,
        filter=arguments.filter,
        templates=arguments.templates,
        principal=arguments.principal,
        consistency=_consistency(request.consistency, arguments.guarantee_timestamp),
    )


def _fill_delete(request: DeleteRequest, arguments: Arguments) -> DeleteRequest:
    return replace(request, filter=arguments.filter, templates=arguments.templates, principal=arguments.principal)


def _consistency(prepared: Consistency, timestamp: int) -> Consistency:
    return prepared if timestamp == prepared.guarantee_timestamp else replace(prepared, guarantee_timestamp=timestamp)


def _encode_search(reply: SearchReply) -> bytes:
    if len(reply.counts) != 1 or not _is_plain(reply, len(reply.scores)):
        return encode_data.search(reply)
    names, rows = _transpose(reply.fields)
    keys = _list_values(reply.keys)
    return _encode(PlainRows(reply.session_timestamp, names, rows, reply.primary_field, keys, reply.scores.tolist()))


def _encode_query(reply: QueryReply) -> bytes:
    if not reply.fields or not _is_plain(reply, len(reply.fields[0].column)):
        return encode_data.query(reply)
    names, rows = _transpose(reply.fields)
    return _encode(PlainRows(reply.session_timestamp, names, rows))


def _is_plain(reply: SearchReply | QueryReply, row_count: int) -> bool:
    """Return whether the reply is nothing but a few rows of numbers and strings."""
    for output in reply.fields:
        if output.field.data_type not in PLAIN_TYPES:
            return False
    kind = type(reply)
    return row_count <= PLAIN_ROWS_MAX and all(map(is_, _OTHER_PARTS[kind](reply), _DEFAULTS[kind]))


def _transpose(fields: Sequence[OutgoingField]) -> tuple[list[str], list[tuple[object, ...]] | None]:
    """Return the fields' names, and their values by row or None."""
    names = []
    columns = []
    for output in fields:
        names.append(output.field.name)
        columns.append(_list_values(output.column))
    return names, list(zip(*columns, strict=True)) or None


def _list_values(column: Column) -> Sequence[object]:
    values: Sequence[object] = (
        list(map(bytes.decode, column.items)) if isinstance(column, FewStrings) else column.values.tolist()
    )
    if column.valid is None:
        return values
    return [value if is_valid else None for value, is_valid in zip(values, column.valid.tolist(), strict=True)]


CODECS: Final[Mapping[str, StatementCodec]] = {
    "Search": StatementCodec(decode_data.search_without_queries, _fill_search, _encode_search),
    "Query": StatementCodec(decode_data.query, _fill_query, _encode_query),
    "Delete": StatementCodec(decode_data.delete, _fill_delete),
}
"""The calls that can be prepared."""
