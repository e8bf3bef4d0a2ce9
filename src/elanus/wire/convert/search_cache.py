"""Cache of decoded search requests that differ only in their query vector.

The cache key is the request's bytes around the vector. Requests built from one entry share all other values, which must
therefore not be modified. A search with several vectors, with texts or by primary keys is always decoded in full.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import count
from typing import Final

import msgspec
import numpy as np

from elanus.model.requests import SearchRequest
from elanus.wire.convert import decode_data
from elanus.wire.proto import reader

CACHED_REQUESTS_MAX: Final = 1024
CACHED_REQUEST_BYTES_MAX: Final = 4096
"""Size limit of a cached request without its vector. Filters with long lists rarely repeat."""
_GROUP, _PLACEHOLDER, _VALUE = 6, 1, 3
"""The protobuf field numbers on the path to the vector."""
_PATTERNS: Final = count(1)


def search(data: bytes, database: str) -> SearchRequest:
    """Decode a search like `decode_data.search`, using the cache if possible."""
    start, stop = _vector(data)
    if 0 < len(data) - (stop - start) <= CACHED_REQUEST_BYTES_MAX:
        around = _decode_template(data[:start], stop - start, data[stop:], database)
        if around is not None:
            vector = np.frombuffer(data[start:stop], around.request.queries.dtype)
            request = msgspec.structs.replace(around.request, queries=vector[None, :], pattern=around.pattern)
            around.pattern = around.pattern or next(_PATTERNS)
            return request
    return decode_data.search(data, database)


@dataclass(slots=True)
class _RequestTemplate:
    """A decoded request without its vector. It gets a pattern id only when it repeats, which most never do."""

    request: SearchRequest
    pattern: int = 0


def _vector(data: bytes) -> tuple[int, int]:
    """Return the byte range of the single query vector, or the whole request's range if there is none."""
    try:
        start, end = reader.field_bounds(data, 0, len(data), _GROUP)
        start, stop = reader.field_bounds(data, start, end, _PLACEHOLDER)
        start, stop = reader.field_bounds(data, start, stop, _VALUE)
    except reader.UnusualError:
        return 0, len(data)
    return (start, stop) if stop == end else (0, len(data))


@lru_cache(maxsize=CACHED_REQUESTS_MAX)
def _decode_template(before: bytes, size_bytes: int, after: bytes, database: str) -> _RequestTemplate | None:
    """Decode the request with a dummy vector of that size. Return None if that vector is not the actual query."""
    vector = b"\1" * size_bytes
    request = decode_data.search(before + vector + after, database)
    # If the placeholder group occurs twice, the last one wins and must not be mistaken for this one.
    is_searched = request.ids is None and request.queries.dtype != object and request.queries.tobytes() == vector
    if not is_searched or vector in after:
        return None
    return _RequestTemplate(msgspec.structs.replace(request, queries=np.empty((0, 0), request.queries.dtype)))
