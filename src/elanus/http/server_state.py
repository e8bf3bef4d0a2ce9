"""What all connections of a server share."""

from __future__ import annotations

import asyncio
import resource
import sys
from collections.abc import Callable
from email.utils import formatdate
from typing import Any, Final, Protocol

from elanus.http.application import HttpResponse, Site
from elanus.http.flow_control import Usage
from elanus.http.headers import Headers
from elanus.http.limits import HttpLimits

NO_CONTENT: Final = 204
CONNECTIONS_SHARE: Final = 0.75
"""Of the descriptors that the process may have."""


class Connection(Protocol):
    """What a server asks of each connection, whatever it speaks."""

    def retire(self) -> None:
        """End after what is under way."""
        ...

    def cut(self) -> None:
        """End at once."""
        ...


class Host:
    """Made on the event loop."""

    def __init__(self, site: Site, limits: HttpLimits, report: Callable[[BaseException], None]) -> None:
        """`report` is told of what no function of the site may raise."""
        self.loop = asyncio.get_running_loop()
        self.site = site
        self.limits = limits
        self.report = report
        self.usage = Usage()
        self.connections: dict[Connection, asyncio.TimerHandle | None] = {}
        """With what asks each to end at some age."""
        self.connections_max = limits.connections_max or _room_for_connections()
        self.left: set[asyncio.Task[Any]] = set()
        """Calls that go on without their client."""
        self.age_s_max: Callable[[], float] | None = None
        self.now_s: Callable[[], float] | None = None

    def began(self, connection: Connection) -> None:
        """A connection is there, for as long as it may be."""
        timer = None if self.age_s_max is None else self.loop.call_later(self.age_s_max(), connection.retire)
        self.connections[connection] = timer

    def ended(self, connection: Connection) -> None:
        """It is gone, and nothing keeps it."""
        if timer := self.connections.pop(connection, None):
            timer.cancel()

    def completed(self, response: HttpResponse) -> Headers:
        """The answer's headers, with those that every answer has."""
        date = () if self.now_s is None else ((b"date", formatdate(self.now_s(), usegmt=True).encode()),)
        length = () if response.status == NO_CONTENT else ((b"content-length", b"%d" % len(response.body)),)
        return (*response.headers, *length, *date)


def _room_for_connections() -> int:
    open_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if open_max == resource.RLIM_INFINITY else int(CONNECTIONS_SHARE * open_max)
