"""Encodes errors as Milvus's `Status` message, inside the response type of the failed call."""

from __future__ import annotations

from typing import Any, Final

from elanus.base.errors import MESSAGE_CHARACTERS_MAX, Action, ElanusError, abbreviate
from elanus.model.errors import CollectionNotFoundError
from elanus.model.requests import CollectionRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.wire.proto import writer
from elanus.wire.proto.messages import STATUS, messages

INTERNAL_CODE: Final = 5
INTERNAL_TEXT: Final = "service internal error"
_UNEXPECTED_ERROR: Final = 1
_LEGACY_CODES: Final = {
    0: 0,
    1: 56,
    3: 52,
    7: 54,
    8: 49,
    9: 48,
    11: 55,
    100: 4,
    109: 62,
    200: 15,
    400: 15,
    401: 46,
    501: 15,
    503: 46,
    505: 55,
    506: 46,
    600: 47,
    700: 25,
    904: 50,
    905: 46,
    1100: 5,
}
"""The deprecated `error_code` for each code. All others map to UnexpectedError."""


def legacy_code(code: int) -> int:
    """Return the deprecated `error_code` for a Milvus error code."""
    return _LEGACY_CODES.get(code, _UNEXPECTED_ERROR)


def status_of(error: ElanusError) -> Any:
    """Return the `Status` for an error."""
    message = abbreviate(error.message, MESSAGE_CHARACTERS_MAX)
    status = messages().Status(
        code=error.code,
        error_code=legacy_code(error.code),
        reason=message,
        detail=message,
        retriable=error.action is Action.RETRY,
    )
    if error.action is Action.FIX_REQUEST:
        status.extra_info["is_input_error"] = "true"
    return status


def internal_status() -> Any:
    """Return the generic `Status` for an internal error. The exception itself goes to the supervisor."""
    return messages().Status(
        code=INTERNAL_CODE, error_code=_UNEXPECTED_ERROR, reason=INTERNAL_TEXT, detail=INTERNAL_TEXT
    )


def missing_collection_text(request: CollectionRequest) -> str:
    """Return Milvus's message for a DescribeCollection of a collection that does not exist."""
    name = abbreviate(request.collection) or request.collection_id
    return f"can't find collection[database={abbreviate(request.database) or DEFAULT_DATABASE}][collection={name}]"


def describe_status_of(request: CollectionRequest | None, error: ElanusError) -> Any:
    """Return DescribeCollection's `Status`. Clients' `has_collection` matches its text for a missing collection."""
    status = status_of(error)
    if isinstance(error, CollectionNotFoundError) and request is not None:
        text = missing_collection_text(request)
        status.error_code, status.reason, status.detail = _UNEXPECTED_ERROR, text, text
    return status


def status_field(response: Any) -> int | None:
    """Return the number of a response's `Status` field; 0 if the response is a `Status`, None if it has none."""
    descriptor = response.DESCRIPTOR
    if descriptor.full_name == STATUS:
        return 0
    for field in descriptor.fields:
        if field.message_type is not None and field.message_type.full_name == STATUS:
            return int(field.number)
    return None


def in_response(number: int, status: Any) -> bytes:
    """Serialize a response that contains only this status."""
    serialized: bytes = status.SerializeToString()
    return writer.chunk(number, serialized) if number else serialized
