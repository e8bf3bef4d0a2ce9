"""Estimates the memory of a decoded request before it is parsed.

Two bytes of protobuf or three of JSON can become hundreds, in one library call that nothing can stop, and before any
privilege is checked. The estimates count a request's items; its strings and vectors only add a few times their size.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from google.protobuf.descriptor import FieldDescriptor

from elanus.base.chunked_numpy import weigh_marks
from elanus.base.limits import KIB, MIB
from elanus.base.process.memory_budget import SMALL_REQUEST_BYTES, Purpose
from elanus.base.protobuf import NonCanonicalError, read_varint
from elanus.base.runtime.cancellation import check_cancelled, until_cancelled
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import RequestError
from elanus.model.read_limits import wait_and_claim
from elanus.wire.proto import reader
from elanus.wire.proto.messages import messages

type Estimate = Callable[[bytes, int], int]
"""Returns the memory of a decoded request in bytes, and may stop counting above the second argument."""

ITEM_BYTES: Final = 128
"""What a string takes, or any other single field: in protobuf's array, as a Python object, and in later copies."""
_MESSAGE_BYTES: Final = 512
_NUMBER_BYTES: Final = 80
_JSON_BYTES: Final = {b",": 64, b"[": 80, b"{": 200, b'"': 32}
"""What a JSON value takes, by the marks that show it. Those in strings count too, since many strings hold JSON."""
_COLUMN_ITEM_BYTES: Final = 40
"""What a comma stands for in rows and queries. Unlike a filter's values, they are copied only once, into a column."""
_CONTAINER_BYTES: Final = {mark: size_bytes for mark, size_bytes in _JSON_BYTES.items() if mark != b","}
_SHORT_ITEM_EXPANSION: Final = 9
"""Items of fewer than five bytes take about this multiple of their size, since small integers are shared."""
_TEXT_COPIES: Final = 3
"""A written string is a Python object, a column's value and a part of the WAL's record."""
_SCANNED_BYTES: Final = 256 * KIB
_EXPANSION_MAX: Final = _MESSAGE_BYTES // 2
"""No estimate exceeds this multiple of a request's size."""
_HELD_MESSAGES: Final = {"placeholder_group": "PlaceholderGroup"}
"""The fields of type `bytes` that hold a message."""
_JSON_FIELDS: Final = frozenset((("JSONArray", "data"), ("GetMetricsRequest", "request")))
"""The fields whose JSON has no limit of its own."""
_WIDTHS: Final = {FieldDescriptor.TYPE_FLOAT: 4, FieldDescriptor.TYPE_DOUBLE: 8}
_FIXED_BYTES: Final = {reader.FIXED64: 8, reader.FIXED32: 4}


async def claim_decoding(runtime: Runtime, data: bytes, estimate: Estimate) -> AbstractContextManager[None]:
    """Return the claim on the memory of a decoded request. Raises as `wait_and_claim` does.

    It is measured only if its size alone does not show that it is harmless.
    """
    memory = runtime.memory
    if _EXPANSION_MAX * len(data) <= memory.request_bytes_max // 4:
        return nullcontext()
    with memory.count_body(len(data)):
        size_bytes = await runtime.compute.run(estimate, data, memory.request_bytes_max)
        return await wait_and_claim(memory, size_bytes, "send fewer values at once", len(data))


async def claim_write(runtime: Runtime, data: bytes, purpose: Purpose, waited_s: float) -> AbstractContextManager[None]:
    """Return the claim on the memory of a write in JSON, whose body was held up for `waited_s`.

    Raises RequestError if it could never fit, and otherwise as `MemoryBudget.prepare_write` does.
    """
    memory = runtime.memory
    if _EXPANSION_MAX * len(data) <= memory.step_bytes_max:
        return nullcontext()
    with memory.count_body(len(data)):
        size_bytes = await runtime.compute.run(estimate_written_bytes, data)
        if size_bytes <= SMALL_REQUEST_BYTES:
            return nullcontext()
        if size_bytes > memory.write_bytes_max:
            raise RequestError(
                f"the request needs more than the {memory.limit_bytes // MIB} MiB of memory that this server has: "
                "write fewer rows or values at once, or raise memory.limit (--memory)"
            )
        return await memory.prepare_write(size_bytes, purpose, len(data), waited_s)


def estimate_written_bytes(data: bytes) -> int:
    """Estimate the memory of a write in JSON. Its strings are data, so only their length counts."""
    size_bytes, is_in_string, escape = 0, False, b""
    for start in until_cancelled(range(0, len(data), _SCANNED_BYTES)):
        chunk = (escape + data[start : start + _SCANNED_BYTES]).replace(b"\\\\", b"_").replace(b'\\"', b"_")
        escape = b"\\" if chunk.endswith(b"\\") else b""
        pieces = chunk.split(b'"')
        outside = b"".join(pieces[is_in_string::2])
        quote_count = len(pieces) - 1
        size_bytes += _weigh_columns(outside) + _JSON_BYTES[b'"'] * quote_count
        size_bytes += _TEXT_COPIES * (len(chunk) - len(outside) - quote_count)
        is_in_string ^= quote_count % 2 == 1
    return size_bytes


class _Queries(msgspec.Struct):
    """The text of a search's queries, without the rest of its body."""

    data: msgspec.Raw = msgspec.Raw()


def estimate_json_bytes(data: bytes, bytes_max: int) -> int:
    """Estimate the memory of a JSON body as Python objects, and of their later copies."""
    if (least_bytes := _weigh_columns(data)) > bytes_max:
        return least_bytes
    queries = b""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):  # Decoding reports that, or repairs it.
        queries = bytes(msgspec.json.decode(data, type=_Queries).data)
    return weigh_marks(data, _JSON_BYTES) - weigh_marks(queries, _JSON_BYTES) + _weigh_columns(queries)


def _weigh_columns(text: bytes) -> int:
    """Estimate the memory of rows or queries in JSON, which become columns."""
    item_bytes = min(weigh_marks(text, {b",": _COLUMN_ITEM_BYTES}), _SHORT_ITEM_EXPANSION * len(text))
    return item_bytes + weigh_marks(text, _CONTAINER_BYTES)


def message_estimator(method: str) -> Estimate:
    """Return the estimate for the protobuf requests of a gRPC method."""
    return partial(_estimate_message_bytes, messages().methods[method].request.DESCRIPTOR)


def _estimate_message_bytes(descriptor: Any, data: bytes, bytes_max: int) -> int:
    size_bytes, unread = 0, [(descriptor, 0, len(data))]
    while unread and size_bytes <= bytes_max:
        descriptor, position, stop = unread.pop()
        fields = _describe_fields(descriptor)
        with suppress(NonCanonicalError):  # Protobuf fails at the same place.
            while position < stop and size_bytes <= bytes_max:
                check_cancelled()
                tag, position = read_varint(data, position, stop)
                size_bytes += ITEM_BYTES
                if tag & 7 == reader.VARINT:
                    _, position = read_varint(data, position, stop)
                elif tag & 7 != reader.DELIMITED:
                    position += _FIXED_BYTES.get(tag & 7, 0)
                else:
                    length, start = read_varint(data, position, stop)
                    position = min(start + length, stop)
                    field = fields.get(tag >> 3)
                    if field is None:
                        continue
                    if field.is_json:
                        size_bytes += weigh_marks(data[start:position], _JSON_BYTES)
                    elif field.message is None:
                        size_bytes += _NUMBER_BYTES * _count_packed(data, start, position, field.width)
                    else:
                        size_bytes += _MESSAGE_BYTES - ITEM_BYTES
                        unread.append((field.message, start, position))
    return size_bytes


class _Field(NamedTuple):
    """A field that holds a `message`, JSON, or else packed numbers of `width` bytes (0: varints)."""

    message: Any = None
    is_json: bool = False
    width: int = 0


@cache
def _describe_fields(descriptor: Any) -> Mapping[int, _Field]:
    """Return a message's fields that hold several items, by their numbers."""
    fields = {}
    for field in descriptor.fields:
        if field.name in _HELD_MESSAGES:
            fields[field.number] = _Field(getattr(messages(), _HELD_MESSAGES[field.name]).DESCRIPTOR)
        elif (descriptor.name, field.name) in _JSON_FIELDS:
            fields[field.number] = _Field(is_json=True)
        elif field.message_type is not None:
            fields[field.number] = _Field(field.message_type)
        elif field.type not in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
            fields[field.number] = _Field(width=_WIDTHS.get(field.type, 0))
    return fields


def _count_packed(data: bytes, start: int, stop: int, width: int) -> int:
    if width:
        return (stop - start) // width
    return int(np.count_nonzero(np.frombuffer(data, np.uint8)[start:stop] < 0x80))
