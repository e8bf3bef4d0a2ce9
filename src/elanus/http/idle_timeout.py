"""The stall timeout: how long a peer may keep the server waiting for a request's rest, or for a response to be read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from elanus.http.limits import HttpLimits


class StallTimeout:
    """Periodically checks an active connection, and aborts it if two checks find it waiting with almost no progress.

    So a connection is never aborted before `silence_s_max`, nor much later than twice that.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: HttpLimits,
        waits: Callable[[], bool],
        moved: Callable[[], tuple[int, int]],
        cut: Callable[[], None],
    ) -> None:
        """`waits` tells whether the server is waiting for the peer; `moved` returns total bytes and requests."""
        self._loop = loop
        self._limits = limits
        self._waits = waits
        self._moved = moved
        self._cut = cut
        self._timer: asyncio.TimerHandle | None = None
        self._before: tuple[int, int] | None = None
        """The progress at the last check that found the server waiting."""

    def schedule_check(self) -> None:
        """Schedule a check, because the connection is active."""
        if self._timer is None:
            self._timer = self._loop.call_later(self._limits.silence_s_max, self._check)

    def end(self) -> None:
        """Cancel the check, because the connection is closed."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = None
        if not self._waits():
            self._before = None
            return
        now, before = self._moved(), self._before
        if before and now[1] == before[1] and now[0] - before[0] < self._limits.moved_bytes_min:
            self._cut()
            return
        self._before = now
        self.schedule_check()
