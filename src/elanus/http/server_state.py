"""The state shared by all connections of a server."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from email.utils import formatdate
from typing import Any, Final, Protocol

from elanus.http.application import HttpResponse, Site
from elanus.http.flow_control import Usage
from elanus.http.headers import Headers
from elanus.http.limits import HttpLimits
from elanus.http.uploads import Uploads

NO_CONTENT: Final = 204


class Connection(Protocol):
    """A connection of any protocol, as the server sees it."""

    def has_request(self) -> bool:
        """Return whether a request is being received, run or answered."""
        ...

    def retire(self) -> None:
        """Close after the requests in flight."""
        ...

    def cut(self) -> None:
        """Abort the connection."""
        ...


class ServerState:
    """The shared state of a server. Create it on the event loop."""

    def __init__(self, site: Site, limits: HttpLimits, report: Callable[[BaseException], None]) -> None:
        """`report` receives unexpected exceptions from the application's handlers."""
        self.loop = asyncio.get_running_loop()
        self.site = site
        self.limits = limits
        self.report = report
        self.usage = Usage()
        self.uploads = Uploads(site.may_receive)
        self.connections: dict[Connection, asyncio.TimerHandle | None] = {}
        """Open connections, each with the timer that retires it at its maximum age."""
        self.connections_max = limits.connections_max or sys.maxsize
        self.left: set[asyncio.Task[Any]] = set()
        """Calls that keep running after their client has gone."""
        self.age_s_max: Callable[[], float] | None = None
        self.now_s: Callable[[], float] | None = None

    def begin_handshake(self, connection: Connection) -> None:
        """Register a connection that has no protocol yet. It does not age, since it cannot be retired gracefully."""
        self.connections[connection] = None

    def began(self, connection: Connection) -> None:
        """Register a connection and schedule its retirement."""
        timer = None if self.age_s_max is None else self.loop.call_later(self.age_s_max(), connection.retire)
        self.connections[connection] = timer

    def ended(self, connection: Connection) -> None:
        """Unregister a connection, dropping all references to it."""
        if timer := self.connections.pop(connection, None):
            timer.cancel()

    def completed(self, response: HttpResponse) -> Headers:
        """Return the response's headers plus `content-length` and `date`."""
        date = () if self.now_s is None else ((b"date", formatdate(self.now_s(), usegmt=True).encode()),)
        length = () if response.status == NO_CONTENT else ((b"content-length", b"%d" % len(response.body)),)
        return (*response.headers, *length, *date)
