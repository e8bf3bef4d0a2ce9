"""Notices another server on a port that can be bound all the same.

macOS and Windows let a server bind 127.0.0.1:PORT while another, such as Docker, listens on 0.0.0.0:PORT, and the
reverse. The more specific address then gets every local client, so applications would write to the wrong database.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from typing import Final

from elanus.base.addresses import is_loopback

ANSWER_S_MAX: Final = 0.1
"""The kernel accepts a loopback connection at once. Windows takes two seconds to refuse one."""
_LOOPBACKS: Final = {
    "0.0.0.0": ("127.0.0.1",),
    "::": ("::1",),
    "": ("127.0.0.1", "::1"),
    "localhost": ("127.0.0.1", "::1"),
}
"""The loopback addresses that a host stands for."""


def check_unanswered(host: str, port: int) -> None:
    """Raise OSError (EADDRINUSE) if something answers at a loopback address on which a server is about to listen.

    Other faults of the address are left to the server's own attempt to bind it. Blocks briefly.
    """
    host = host.strip("[]")
    addresses = _LOOPBACKS.get(host, (host,)) if port else ()
    if any(_is_taken(address, port) for address in addresses if is_loopback(address)):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


def _is_taken(address: str, port: int) -> bool:
    """Try to bind the address, which takes no client away, and only if that succeeds to connect to it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, sys.platform != "win32")
            trial.bind((address, port))
        with socket.socket(family) as probe:
            probe.bind((address, 0))
            probe.settimeout(ANSWER_S_MAX)
            # A socket that was given this very port would connect to itself.
            return probe.getsockname()[1] != port and probe.connect_ex((address, port)) == 0
    except OSError as error:
        return error.errno == errno.EADDRINUSE
