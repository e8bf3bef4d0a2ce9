"""Cache of decoded searches and queries, by their shape.

A request's *shape* is all of it except what clients vary from call to call: the filter text, the principal, the
guarantee timestamp, a search's queries and a query's template values. Protobuf takes those out, and the remaining
bytes are the cache key. Requests of one shape share all other values, which must therefore not be modified. A search
by primary keys is not cached.

Most searches differ from a recent one in the vector alone, and most queries in the filter. Comparing the bytes around
it spares them protobuf too.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from elanus.base.lru import LruCache
from elanus.model.requests import Consistency, QueryRequest, SearchRequest
from elanus.wire.convert import decode_data
from elanus.wire.proto import reader
from elanus.wire.proto.messages import messages

CACHED_REQUESTS_MAX: Final = 1024
CACHED_REQUEST_BYTES_MAX: Final = 4096
"""Size limit of a shape."""
RECENT_SEARCHES_MAX: Final = 64
SPLIT_BYTES_MAX: Final = 64 * 1024
"""A larger request is decoded at once, since parsing it twice would cost more than the cache saves."""
_PLACEHOLDER, _VALUE = 1, 3
"""The protobuf field numbers on the path from a placeholder group to its vector."""
_RECENT: Final[LruCache[tuple[int, str], tuple[bytes, bytes, SearchRequest]]] = LruCache(RECENT_SEARCHES_MAX)
"""The last search of each size and database: its bytes before and after the vector, and its request."""
_RECENT_QUERIES: Final[LruCache[tuple[int, str], tuple[bytes, bytes, QueryRequest]]] = LruCache(RECENT_SEARCHES_MAX)
"""The same for queries, around the filter text."""


@dataclass(slots=True)
class _Shape:
    """The first request of a shape, if it can be reused. `head` is a search's placeholder group up to the vector."""

    request: Any = None
    head: bytes = b""
    """Empty unless the search has one dense vector."""
    group_bytes: int = 0


def search(data: bytes, database: str) -> SearchRequest:
    """Decode a search like `decode_data.search`, using the cache if possible."""
    recent = _RECENT.peek((len(data), database))
    if recent is not None:
        before, after, request = recent
        if data.startswith(before) and data.endswith(after):
            vector = data[len(before) : len(data) - len(after)]
            return replace(request, queries=np.ndarray(request.queries.shape, request.queries.dtype, vector))
    return decode_data.search(data, database) if len(data) > SPLIT_BYTES_MAX else _search_by_shape(data, database)


def _search_by_shape(data: bytes, database: str) -> SearchRequest:
    message = messages().SearchRequest.FromString(data)
    group, text, guarantee = message.placeholder_group, message.dsl, message.guarantee_timestamp
    message.ClearField("placeholder_group")
    message.dsl, message.guarantee_timestamp = "", 0
    if principal := message.rls_principal:
        message.rls_principal = ""
    rest = message.SerializeToString()
    if len(rest) > CACHED_REQUEST_BYTES_MAX:
        return decode_data.search(data, database)
    shape = _shape("Search", rest, database)
    known: SearchRequest | None = shape.request
    if known is None or (shape.head and (len(group) != shape.group_bytes or not group.startswith(shape.head))):
        request = decode_data.search(data, database)
        if request.ids is None:
            shape.request = replace(request, queries=np.empty((0, 0), request.queries.dtype), filter="")
            is_one_vector = request.queries.dtype != object and len(request.queries) == 1
            shape.head = group[: _vector_start(group)] if is_one_vector else b""
            shape.group_bytes = len(group)
        return request
    consistency = Consistency(known.consistency.level, guarantee, known.consistency.use_default)
    if not shape.head:
        queries, kind = decode_data.placeholders(group)
        return replace(
            known, filter=text, principal=principal, consistency=consistency, queries=queries, query_type=kind
        )
    vector = np.frombuffer(group[len(shape.head) :], known.queries.dtype)
    request = replace(known, filter=text, principal=principal, consistency=consistency, queries=vector[None])
    # Bytes that occur only once are the field that protobuf has read.
    if len(text) <= CACHED_REQUEST_BYTES_MAX and (start := data.find(group)) == data.rfind(group):
        _RECENT.put((len(data), database), (data[: start + len(shape.head)], data[start + len(group) :], request))
    return request


def query(data: bytes, database: str) -> QueryRequest:
    """Decode a query like `decode_data.query`, using the cache if possible."""
    recent = _RECENT_QUERIES.peek((len(data), database))
    if recent is not None:
        before, after, request = recent
        if (
            data.startswith(before)
            and data.endswith(after)
            and (raw := data[len(before) : len(data) - len(after)]).isascii()
        ):
            return replace(request, filter=raw.decode())
    if len(data) > SPLIT_BYTES_MAX:
        return decode_data.query(data, database)
    message = messages().QueryRequest.FromString(data)
    text, guarantee = message.expr, message.guarantee_timestamp
    message.expr, message.guarantee_timestamp = "", 0
    if principal := message.rls_principal:
        message.rls_principal = ""
    if has_templates := bool(message.expr_template_values):
        message.ClearField("expr_template_values")
    rest = message.SerializeToString()
    if len(rest) > CACHED_REQUEST_BYTES_MAX:
        return decode_data.query(data, database)
    shape = _shape("Query", rest, database)
    known: QueryRequest | None = shape.request
    if known is None:
        request = decode_data.query(data, database)
        shape.request = replace(request, filter="", templates={})
        return request
    if has_templates:
        return decode_data.query(data, database)
    consistency = Consistency(known.consistency.level, guarantee, known.consistency.use_default)
    request = replace(known, filter=text, principal=principal, consistency=consistency)
    if text and len(data) <= CACHED_REQUEST_BYTES_MAX and (start := data.find(raw := text.encode())) == data.rfind(raw):
        _RECENT_QUERIES.put((len(data), database), (data[:start], data[start + len(raw) :], request))
    return request


@lru_cache(maxsize=CACHED_REQUESTS_MAX)
def _shape(call: str, rest: bytes, database: str) -> _Shape:
    """Return the cache entry under this key, which is empty at first."""
    return _Shape()


def _vector_start(group: bytes) -> int:
    """Return the offset of the first vector in a placeholder group if nothing follows that vector, else 0."""
    try:
        start, stop = reader.field_bounds(group, 0, len(group), _PLACEHOLDER)
        start, stop = reader.field_bounds(group, start, stop, _VALUE)
    except reader.NonCanonicalError:
        return 0
    return start if start < stop == len(group) else 0
