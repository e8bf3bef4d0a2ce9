"""Strict parsing of requests: a request is understood completely or rejected.

The classes of `messages()` have only the fields that this server reads. Protobuf keeps any other field, such as one
from a later protocol version, as unknown. A request with such a field asks for something that it would not get, so it
is rejected.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from google.protobuf.unknown_fields import UnknownFieldSet

from elanus.model.errors import UnsupportedError
from elanus.wire.proto.messages import messages
from elanus.wire.proto.request_fields import READ, is_harmless

_COMPARED_BYTES_MAX: Final = 64 * 1024
"""Up to this size, detecting unknown fields by comparing serialized lengths is faster than a recursive walk."""


def parse(name: str, data: bytes) -> Any:
    """Parse a message of this type.

    Raises UnsupportedError, naming the field, if it has one that is not read, and DecodeError if it is malformed.
    """
    return parse_rows(name, data) if len(data) <= _COMPARED_BYTES_MAX else _parse_and_check(name, data)


def parse_rows(name: str, data: bytes) -> Any:
    """Like `parse`, but always compare lengths first, which suits messages with many sub-messages."""
    message = getattr(messages(), name).FromString(data)
    message.DiscardUnknownFields()
    return message if message.ByteSize() == len(data) else _parse_and_check(name, data)


def _parse_and_check(name: str, data: bytes) -> Any:
    message = getattr(messages(), name).FromString(data)
    _reject_unread_fields(message)
    return message


def _reject_unread_fields(message: Any) -> None:
    """Reject unread fields in the message and its sub-messages, unless they hold their default value."""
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
            _reject_unread_fields(part)


def _refuse_unless_harmless(message: str, number: int) -> None:
    name = messages().unread.get((message, number), "")
    if not is_harmless(message, name):
        raise UnsupportedError(f"{message}.{name}" if name else f"field {number} of {message}")


@cache
def _parts(descriptor: Any) -> tuple[tuple[str, bool, bool], ...]:
    """Return (name, is repeated, is map) for each field whose message type is checked."""
    found = []
    for field in descriptor.fields:
        kind = field.message_type
        is_map = kind is not None and kind.GetOptions().map_entry
        held = kind.fields_by_name["value"].message_type if is_map else kind
        if held is not None and held.name in READ:
            found.append((field.name, field.is_repeated, is_map))
    return tuple(found)
