"""A port on which several processes listen, kept for them while they come and go.

Linux spreads connections over all sockets that listen on a port if the same user opened each with SO_REUSEPORT. In that
way two servers could share a port by mistake. So it is first taken as a server takes it that shares nothing, and then
kept by sockets that never listen: processes may join them, another server may not.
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
    """The port of these settings (0: a free one), on every address that the host stands for. InUseError."""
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
    """A socket that does not listen, on the port of one that does."""
    alone.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made = socket.socket(alone.family)
    if alone.family == socket.AF_INET6:
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    # Connections of an earlier server may linger on the port; afterwards, this would let others in.
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made.bind(alone.getsockname())
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    return made
