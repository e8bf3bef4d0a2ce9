"""Binds a prepared statement's request to the arguments of a call, and encodes the reply (`model.statements`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.model.requests import (
    Consistency,
    DeleteRequest,
    QueryReply,
    QueryRequest,
    SearchReply,
    SearchRequest,
)
from elanus.model.statements import Arguments, PlainRows
from elanus.model.types import DataType
from elanus.wire.convert import decode_data, encode_data

decode_arguments: Final = msgspec.msgpack.Decoder(Arguments).decode
BAD_ARGUMENTS: Final = (msgspec.DecodeError, ValueError)
"""What decoding and binding arguments may raise."""
_encode: Final = msgspec.msgpack.Encoder().encode
_FLOAT32: Final = np.dtype("<f4")
_FLOAT_VECTOR: Final = DataType.FLOAT_VECTOR


class StatementCodec(NamedTuple):
    """Decodes a request without its arguments, and binds it to some. `encode` takes the replies of inline reads."""

    decode: Callable[[bytes, str], Any]
    bind: Callable[[Any, Arguments], Any]
    encode: Callable[[Any], bytes] | None = None


def _bind_search(request: SearchRequest, arguments: Arguments) -> SearchRequest:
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


def _bind_query(request: QueryRequest, arguments: Arguments) -> QueryRequest:
    return replace(
        request,
        filter=arguments.filter,
        templates=arguments.templates,
        principal=arguments.principal,
        consistency=_consistency(request.consistency, arguments.guarantee_timestamp),
    )


def _bind_delete(request: DeleteRequest, arguments: Arguments) -> DeleteRequest:
    return replace(request, filter=arguments.filter, templates=arguments.templates, principal=arguments.principal)


def _consistency(prepared: Consistency, timestamp: int) -> Consistency:
    return prepared if timestamp == prepared.guarantee_timestamp else replace(prepared, guarantee_timestamp=timestamp)


def _encode_search(reply: SearchReply | PlainRows) -> bytes:
    return _encode(reply) if isinstance(reply, PlainRows) else encode_data.search(reply)


def _encode_query(reply: QueryReply | PlainRows) -> bytes:
    return _encode(reply) if isinstance(reply, PlainRows) else encode_data.query(reply)


CODECS: Final[Mapping[str, StatementCodec]] = {
    "Search": StatementCodec(decode_data.search_without_queries, _bind_search, _encode_search),
    "Query": StatementCodec(decode_data.query, _bind_query, _encode_query),
    "Delete": StatementCodec(decode_data.delete, _bind_delete),
}
"""The calls that can be prepared."""
