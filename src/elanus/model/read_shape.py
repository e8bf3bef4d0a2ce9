"""The shape of a read: all of it except its arguments. Every cache of read plans uses it as its key.

A field belongs to the shape unless `ARGUMENTS` names it, so a new field can cost a cache hit, but cannot get another
read's plan. Arrays and columns (query vectors, keys, terms) are always arguments, and only their length counts.

A plan must not depend on an argument. `check_plan` verifies that on each cache hit in tests and in the simulator.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Final, NewType

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import InvariantError
from elanus.base.limits import KIB
from elanus.model.reads import ShardRead
from elanus.model.requests import QueryRequest, SearchRequest

ReadShape = NewType("ReadShape", bytes)
CACHED_SHAPE_BYTES_MAX: Final = 64 * KIB
"""The plan of a larger shape is not cached."""

_FILTER: Final = ("filter", "templates")
_CALLER: Final = ("principal", "skip_rls", "skip_denied_to", "principal_denied_to")
_TIME: Final = (
    "level",
    "guarantee_timestamp",
    "at_timestamp",
    "expire_before",
    "expiry",
    "living_at_us",
    "retained_from",
    "is_repeatable",
    "precedes_write",
)
_RERANKING: Final = ("function_score", "chains", "highlighter")
"""These may hold the text of the query."""
ARGUMENTS: Final[Mapping[type[msgspec.Struct], tuple[str, ...]]] = {
    SearchRequest: (*_FILTER, *_CALLER, *_RERANKING, "consistency", "queries", "query_count"),
    QueryRequest: (*_FILTER, *_CALLER, "consistency"),
    ShardRead: (*_FILTER, *_TIME, "policy", "profiled", "answer_bytes_max"),
}
_SHAPE_FIELDS: Final = {
    kind: attrgetter(*[name for name in kind.__struct_fields__ if name not in arguments])
    for kind, arguments in ARGUMENTS.items()
}


def _count_values(values: object) -> int:
    # msgspec unpacks a Column itself, as it does every dataclass, so only its arrays get here.
    if not isinstance(values, (np.ndarray, pa.Array, pa.ChunkedArray)):
        raise TypeError(f"a {type(values).__name__} cannot be part of a read's shape")
    return len(values)


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_count_values).encode


def shape_of(read: SearchRequest | QueryRequest | ShardRead) -> ReadShape:
    """Return a value that is equal for reads that differ only in their arguments."""
    return encode_shape(_SHAPE_FIELDS[type(read)](read))


def encode_shape(fields: object) -> ReadShape:
    """Encode parts of a request, with the length of each array in place of its values."""
    try:
        return ReadShape(_encode(fields))
    except OverflowError, UnicodeEncodeError:  # A JSON path may hold a huge index or a lone surrogate.
        return ReadShape(ascii(fields).encode())


def check_plan(cached: object, fresh: object) -> None:
    """Raise InvariantError unless a cached plan equals the one that was just made for the same read."""
    if cached != fresh:
        raise InvariantError(f"a cached read plan is stale: it is {cached}, and should be {fresh}")
