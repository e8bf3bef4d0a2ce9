"""Reserves a port for several processes that start and stop independently.

Linux distributes connections over all sockets that the same user has bound to a port with SO_REUSEPORT, so two servers
could share a port by accident. The port is therefore first bound exclusively, and then held by sockets that never
listen. This server's processes can join them, but another server cannot.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from elanus.app.config.settings import ServerSettings
from elanus.wire.serving.addresses import taken


@contextmanager
def shared_port(server: ServerSettings) -> Iterator[int]:
    """Reserve and yield the configured port (0: a free one) on all of the host's addresses. Raises InUseError."""
    host, port = server.host.strip("[]"), server.port
    with ExitStack() as stack:
        try:
            found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            for family, address in dict.fromkeys((one[0], one[4]) for one in found):
                try:
                    alone = socket.create_server((address[0], port, *address[2:]), family=family)
                except OSError as error:
                    if error.errno == errno.EAFNOSUPPORT:
                        continue  # This system has no IPv6.
                    raise
                with alone:
                    port = alone.getsockname()[1]
                    stack.enter_context(_kept(alone))
        except OSError as error:
            raise taken(f"{server.host}:{server.port}") from error
        yield port


def _kept(alone: socket.socket) -> socket.socket:
    """Return a non-listening socket bound to the same port as the listening socket `alone`."""
    alone.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made = socket.socket(alone.family)
    if alone.family == socket.AF_INET6:
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    # SO_REUSEADDR is needed for an earlier server's lingering connections, but left on it would admit other servers.
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made.bind(alone.getsockname())
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    return made
