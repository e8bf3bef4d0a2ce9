"""Searches that applications send again and again with another vector: all else in them is decoded once.

What stands around the vector is kept by its bytes. The requests made from it share their other values, so nobody may
change these in place. A search of several vectors, of texts, or by keys is decoded as a whole.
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

KEPT_MAX: Final = 1024
KEPT_BYTES_MAX: Final = 4096
"""Of what stands around a vector; long lists in filters seldom come twice."""
_GROUP, _PLACEHOLDER, _VALUE = 6, 1, 3
"""The way to the vector, by the numbers of the fields."""
_PATTERNS: Final = count(1)


def search(data: bytes, database: str) -> SearchRequest:
    """As `decode_data.search`."""
    start, stop = _vector(data)
    if 0 < len(data) - (stop - start) <= KEPT_BYTES_MAX:
        around = _around(data[:start], stop - start, data[stop:], database)
        if around is not None:
            vector = np.frombuffer(data[start:stop], around.request.queries.dtype)
            request = msgspec.structs.replace(around.request, queries=vector[None, :], pattern=around.pattern)
            around.pattern = around.pattern or next(_PATTERNS)
            return request
    return decode_data.search(data, database)


@dataclass(slots=True)
class _Around:
    """What stands around a vector, decoded. Its pattern has a number once it has come again: most never do."""

    request: SearchRequest
    pattern: int = 0


def _vector(data: bytes) -> tuple[int, int]:
    """Bounds of the only value that is searched; of all where there is no such one."""
    try:
        start, end = reader.place(data, 0, len(data), _GROUP)
        start, stop = reader.place(data, start, end, _PLACEHOLDER)
        start, stop = reader.place(data, start, stop, _VALUE)
    except reader.UnusualError:
        return 0, len(data)
    return (start, stop) if stop == end else (0, len(data))


@lru_cache(maxsize=KEPT_MAX)
def _around(before: bytes, size_bytes: int, after: bytes, database: str) -> _Around | None:
    """The request without its vector, which has that size. None where something else than this vector is searched."""
    vector = b"\1" * size_bytes
    request = decode_data.search(before + vector + after, database)
    # Of several groups the last one counts, which must not pass for this one.
    is_searched = request.ids is None and request.queries.dtype != object and request.queries.tobytes() == vector
    if not is_searched or vector in after:
        return None
    return _Around(msgspec.structs.replace(request, queries=np.empty((0, 0), request.queries.dtype)))
