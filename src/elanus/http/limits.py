"""Resource limits for each connection and for the whole server.

Each limit counters a known way to exhaust an HTTP/2 server. A peer that exceeds one is refused, or disconnected if
refusing costs as much as serving.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

GREETING_S_MAX: Final = 10.0
"""How long a new connection has to reveal its protocol."""
ROUND_TRIP_S_MAX: Final = 1.0
"""How long a graceful shutdown waits for the peer to acknowledge the GOAWAY, and then to close the connection."""
UNREAD_REPLY_BYTES_MAX: Final = 4 * MIB
"""The unsent responses of one bidirectional call, beyond which further request messages end the call."""
HEADER_TABLE_BYTES: Final = 4096
"""The size of a connection's HPACK dynamic table (the protocol's default)."""
CONTINUATIONS_MAX: Final = 16
"""The number of frames that one header block may span."""
FRAME_BYTES_MAX: Final = 1 * MIB
STREAM_WINDOW_BYTES: Final = 16 * MIB
CONNECTION_WINDOW_BYTES: Final = 32 * MIB
FORGOTTEN_STREAMS_MAX: Final = 256
"""The number of streams remembered as reset while their body was still arriving, so that their frames are ignored."""


def _too_large(size_bytes: int) -> str:
    return f"message larger than max ({size_bytes} bytes): split it into several requests"


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits that the server's owner can configure."""

    request_bytes_max: int = 64 * MIB
    """The size of a request body, and of a gRPC message after decompression."""
    too_large: Callable[[int], str] = _too_large
    """Formats the error message for an oversized request of the given size."""
    header_bytes_max: int = 64 * KIB
    """The size of a request's header names and values, plus 32 bytes per header as RFC 9113 counts them."""
    connections_max: int = 0
    """Concurrent connections; further ones are closed at once. 0 means no limit."""
    requests_max: int = 1000
    """Concurrent requests per connection.

    A cancelled request counts until its work ends, so opening and resetting streams gains nothing.
    """
    buffered_bytes_max: int = 1024 * MIB
    """The total size of incomplete request bodies and unsent responses, over all connections."""
    idle_frames_max: int = 10_000
    """Frames per connection that advance no request: pings, settings, priorities, empty data, window updates, resets.

    Each response and each response frame earns credit against the count, as does time (`idle_frames_per_s`).
    """
    idle_frames_per_s: int = 1000
    silence_s_max: float = 60.0
    """While a request is incomplete or a response is unread, the peer must make progress within this time."""
    moved_bytes_min: int = 16 * KIB
    """The bytes that count as progress, unless a request or response completes."""
    end_s_max: float = 600.0
    """How long calls may continue after their connection starts a graceful shutdown."""
