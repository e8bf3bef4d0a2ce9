"""Requests as messages, whole or not at all.

The classes of `messages()` hold only the fields that this server reads. Any other field, of whatever later protocol, is
left over by protobuf as unknown; a request that holds one asks for something that it wouldn't get, and is refused.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from google.protobuf.unknown_fields import UnknownFieldSet

from elanus.model.errors import UnsupportedError
from elanus.wire.proto.messages import messages
from elanus.wire.proto.request_fields import READ, is_harmless

_COMPARED_BYTES_MAX: Final = 64 * 1024
"""Size up to which writing a message anew, to compare lengths, is quicker than looking into each of its parts."""


def parse(name: str, data: bytes) -> Any:
    """The message of that name. UnsupportedError names a field that is not read; DecodeError: no such message."""
    return parse_rows(name, data) if len(data) <= _COMPARED_BYTES_MAX else _looked_through(name, data)


def parse_rows(name: str, data: bytes) -> Any:
    """As `parse`, for messages of many parts, whatever their size."""
    message = getattr(messages(), name).FromString(data)
    message.DiscardUnknownFields()
    return message if message.ByteSize() == len(data) else _looked_through(name, data)


def _looked_through(name: str, data: bytes) -> Any:
    message = getattr(messages(), name).FromString(data)
    _look_through(message)
    return message


def _look_through(message: Any) -> None:
    """Refuse unread fields here and in all parts. One that holds its type's default says nothing."""
    for unknown in UnknownFieldSet(message):
        if unknown.data:
            _refuse_unless_harmless(message.DESCRIPTOR.name, unknown.field_number)
    for field, is_repeated, is_map in _parts(message.DESCRIPTOR):
        if is_map:
            parts = getattr(message, field).values()
        elif is_repeated:
            parts = getattr(message, field)
        else:
            parts = (getattr(message, field),) if message.HasField(field) else ()
        for part in parts:
            _look_through(part)


def _refuse_unless_harmless(message: str, number: int) -> None:
    name = messages().unread.get((message, number), "")
    if not is_harmless(message, name):
        raise UnsupportedError(f"{message}.{name}" if name else f"field {number} of {message}")


@cache
def _parts(descriptor: Any) -> tuple[tuple[str, bool, bool], ...]:
    """The fields that hold messages we read: name, whether repeated, whether a map."""
    found = []
    for field in descriptor.fields:
        kind = field.message_type
        is_map = kind is not None and kind.GetOptions().map_entry
        held = kind.fields_by_name["value"].message_type if is_map else kind
        if held is not None and held.name in READ:
            found.append((field.name, field.is_repeated, is_map))
    return tuple(found)
