"""gRPC over HTTP/2: the five-byte message prefix, deadlines, compression, and the status in the trailers."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from elanus.http.headers import Headers, encode_headers

CONTENT_TYPE: Final = b"application/grpc"
MESSAGE_HEAD_BYTES: Final = 5
"""The compressed flag and the message length."""
_UNITS_S: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_WINDOW_BITS: Final = {b"gzip": 16 + zlib.MAX_WBITS, b"deflate": zlib.MAX_WBITS}
_PLAIN: Final = frozenset(range(0x20, 0x7F)) - {0x25}
"""The bytes of a status message that need no percent-encoding."""


class Status(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


_HEAD: Final[Headers] = ((b":status", b"200"), (b"content-type", CONTENT_TYPE))
HEAD: Final = encode_headers(_HEAD)
"""The headers of every response that has a message."""
DONE: Final = encode_headers(((b"grpc-status", b"0"),))
"""The trailers of a successful call."""


def split(parts: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Split a request body into the message prefix and content, copying a multi-part body only once."""
    if len(parts) > 1 and len(parts[0]) >= MESSAGE_HEAD_BYTES:
        first = memoryview(parts[0])
        return parts[0][:MESSAGE_HEAD_BYTES], b"".join((first[MESSAGE_HEAD_BYTES:], *parts[1:]))
    body = b"".join(parts)
    return body[:MESSAGE_HEAD_BYTES], body[MESSAGE_HEAD_BYTES:]


def error_trailers(status: Status, message: str) -> Headers:
    """Return the trailers of a failed call."""
    return ((b"grpc-status", b"%d" % status), (b"grpc-message", _escape(message.encode())))


def trailers_only_response(status: Status, message: str) -> Headers:
    """Return the trailers-only response of a call that failed before sending any message."""
    accepted = ((b"grpc-accept-encoding", b"identity,gzip,deflate"),) if status is Status.UNIMPLEMENTED else ()
    return (*_HEAD, *accepted, *error_trailers(status, message))


def _escape(text: bytes) -> bytes:
    return b"".join(bytes((byte,)) if byte in _PLAIN else b"%%%02X" % byte for byte in text)


def seconds_of(timeout: bytes) -> float | None:
    """Parse a `grpc-timeout` (up to eight digits and a unit) to seconds; return None if it is malformed."""
    digits, unit = timeout[:-1], _UNITS_S.get(timeout[-1:])
    return int(digits) * unit if unit and digits.isdigit() and len(digits) <= 8 else None


def decompress(message: bytes, encoding: bytes, bytes_max: int) -> bytes | None:
    """Decompress a message; return None if the encoding is unknown.

    Raises ValueError if the message is corrupt or expands beyond `bytes_max`.
    """
    bits = _WINDOW_BITS.get(encoding)
    if bits is None:
        return None
    reader = zlib.decompressobj(bits)
    try:
        plain = reader.decompress(message, bytes_max + 1)
    except zlib.error as error:
        raise ValueError(f"the message is not {encoding.decode()}: {error}") from error
    if len(plain) > bytes_max:
        raise ValueError(f"message larger than max (more than {bytes_max} bytes when decompressed)")
    if not reader.eof:
        raise ValueError("the compressed message ends too early")
    return plain
