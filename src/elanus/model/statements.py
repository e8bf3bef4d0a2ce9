"""What a client and a server exchange for a prepared statement (`http.direct_frames`), as MessagePack arrays.

A statement is a search, query or delete without the values below. Its response is the method's usual protobuf message,
which starts with the byte of its status field, or else `PlainRows`.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from elanus.model.types import DataType

STATEMENT_BYTES_MAX: Final = 4096
PLAIN_TYPES: Final = frozenset(
    {
        *(DataType.BOOL, DataType.INT8, DataType.INT16, DataType.INT32, DataType.INT64),
        *(DataType.FLOAT, DataType.DOUBLE, DataType.VARCHAR),
    }
)
"""The field types of `PlainRows`."""

Scalar = bool | int | float | str


class Arguments(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The values of one call. A search has `texts`, or else `vector_count` float32 `vectors`."""

    filter: str
    guarantee_timestamp: int
    timeout_s: float | None
    templates: dict[str, Scalar | list[Scalar]]
    principal: str = ""
    vectors: bytes = b""
    vector_count: int = 0
    texts: tuple[str, ...] = ()


class PlainRows(msgspec.Struct, array_like=True, frozen=True):
    """The rows of a query, or the hits of one query vector. A row has a value or None for each of `names`.

    `rows` is None if there are no rows or no names.
    """

    session_timestamp: int
    names: Any
    rows: Any
    key_name: str = ""
    keys: Any = ()
    scores: Any = ()
