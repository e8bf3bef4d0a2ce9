"""HTTP/2 frames (RFC 9113): types, flags, encoding and errors."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from elanus.http.limits import (
    CONNECTION_WINDOW_BYTES,
    FRAME_BYTES_MAX,
    STREAM_WINDOW_BYTES,
    HttpLimits,
)

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HEAD_BYTES: Final = 9
NUMBER_MAX: Final = 0x7FFF_FFFF
"""The largest stream id and window size."""
FIRST_WINDOW_BYTES: Final = 65_535
FIRST_FRAME_BYTES_MAX: Final = 16_384
LAST_FRAME_BYTES_MAX: Final = 0xFF_FFFF

# frame types, as plain ints because they are compared for every frame
DATA, HEADERS, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY, WINDOW, CONTINUATION = range(10)

END_STREAM: Final = 0x1
ACKNOWLEDGED: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITISED: Final = 0x20

# settings
HEADER_TABLE_SIZE, ENABLE_PUSH, CONCURRENT_STREAMS, WINDOW_SIZE, FRAME_SIZE, HEADER_LIST_SIZE = range(1, 7)


class Code(IntEnum):
    """HTTP/2 error codes."""

    NO_ERROR = 0
    PROTOCOL = 1
    INTERNAL = 2
    FLOW_CONTROL = 3
    STREAM_CLOSED = 5
    FRAME_SIZE = 6
    REFUSED = 7
    CANCEL = 8
    COMPRESSION = 9
    CALM = 11


class ConnectionFault(Exception):
    """A connection error: the peer violated the protocol or exceeded a limit."""

    def __init__(self, code: Code, reason: str) -> None:
        super().__init__(reason)
        self.code = code
        self.reason = reason


class StreamFault(Exception):
    """A stream error: one request is reset, and the connection stays open."""

    def __init__(self, number: int, code: Code) -> None:
        super().__init__(code.name)
        self.number = number
        self.code = code


def frame(kind: int, flags: int, number: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode one frame."""
    return b"".join((len(payload).to_bytes(3, "big"), bytes((kind, flags)), number.to_bytes(4, "big"), payload))


def reset(number: int, code: Code) -> bytes:
    """Encode a RST_STREAM frame."""
    return frame(RESET, 0, number, code.to_bytes(4, "big"))


def goaway_frame(last: int, code: Code, reason: str = "") -> bytes:
    """Encode a GOAWAY frame. Streams up to `last` will still be answered."""
    return frame(GOAWAY, 0, 0, last.to_bytes(4, "big") + code.to_bytes(4, "big") + reason.encode())


def window(number: int, size: int) -> bytes:
    """Encode a WINDOW_UPDATE frame for a stream, or for the connection if `number` is 0."""
    return frame(WINDOW, 0, number, size.to_bytes(4, "big"))


def server_preface(limits: HttpLimits) -> bytes:
    """Encode the server's connection preface: its settings and initial window."""
    requested = (
        (CONCURRENT_STREAMS, limits.requests_max),
        (WINDOW_SIZE, STREAM_WINDOW_BYTES),
        (FRAME_SIZE, FRAME_BYTES_MAX),
        (HEADER_LIST_SIZE, limits.header_bytes_max),
    )
    settings = b"".join(key.to_bytes(2, "big") + value.to_bytes(4, "big") for key, value in requested)
    return frame(SETTINGS, 0, 0, settings) + window(0, CONNECTION_WINDOW_BYTES - FIRST_WINDOW_BYTES)


def settings(payload: bytes) -> list[tuple[int, int]]:
    """Decode the (id, value) pairs of a SETTINGS frame."""
    return [
        (int.from_bytes(payload[at : at + 2], "big"), int.from_bytes(payload[at + 2 : at + 6], "big"))
        for at in range(0, len(payload), 6)
    ]


def strip_padding(payload: bytes) -> bytes:
    """Strip the pad length and padding from a payload."""
    if not payload or payload[0] >= len(payload):
        raise ConnectionFault(Code.PROTOCOL, "a frame's padding exceeds its payload")
    return payload[1 : len(payload) - payload[0]]


def check_priority(number: int, payload: bytes) -> None:
    """Validate a priority field. Priorities are otherwise ignored."""
    if not number:
        raise ConnectionFault(Code.PROTOCOL, "a PRIORITY frame on stream 0")
    if len(payload) != 5:
        raise StreamFault(number, Code.FRAME_SIZE)
    if int.from_bytes(payload[:4], "big") & NUMBER_MAX == number:
        raise StreamFault(number, Code.PROTOCOL)
