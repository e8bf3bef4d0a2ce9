"""The part of a search request that clients spliced into templates before there were statements."""

from __future__ import annotations

from typing import Any

from elanus.base.protobuf import chunk, integer
from elanus.client.vectors import search_inputs

_GROUP, _PLACEHOLDER, _TAG, _TYPE, _VALUE = 6, 1, 1, 2, 3
_FLOAT_VECTOR, _TEXT = 101, 21


def placeholder_group(data: Any) -> bytes:
    """Return the `placeholder_group` field for float vectors or texts. Raises one of BAD_VALUE for other data."""
    vectors, count, *texts = search_inputs(data)
    if texts:
        kind, values = _TEXT, [text.encode() for text in texts[0]]
    else:
        size = len(vectors) // count
        kind, values = _FLOAT_VECTOR, [vectors[start : start + size] for start in range(0, len(vectors), size)]
    placeholder = chunk(_TAG, b"$0") + integer(_TYPE, kind) + b"".join([chunk(_VALUE, one) for one in values])
    return chunk(_GROUP, chunk(_PLACEHOLDER, placeholder))
