"""The kernel's buffers of a Unix socket. macOS gives it 8 KiB, which doubles the CPU time of bulk transfers."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

BUFFER_BYTES_MIN: Final = 128 * 1024
"""Linux's default is above this, and is kept."""
BUFFER_BYTES: Final = 512 * 1024


def enlarge_buffers(connection: socket.socket) -> None:
    """Enlarge the small buffers of one end of a connection. If the system refuses, transfers are only slower."""
    for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
        with suppress(OSError):
            if connection.getsockopt(socket.SOL_SOCKET, option) < BUFFER_BYTES_MIN:
                connection.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
