"""How long a peer may keep a server waiting: for the rest of a request, or to read an answer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from elanus.http.limits import HttpLimits


class Patience:
    """Looks at a connection now and then while it is used, and cuts it off when it was found waiting twice and next to
    nothing has moved between. So nobody is cut off earlier than `silence_s_max`, nor much later than twice that."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        limits: HttpLimits,
        waits: Callable[[], bool],
        moved: Callable[[], tuple[int, int]],
        cut: Callable[[], None],
    ) -> None:
        """`waits`: whether it is the peer's turn. `moved`: bytes moved and requests completed so far."""
        self._loop = loop
        self._limits = limits
        self._waits = waits
        self._moved = moved
        self._cut = cut
        self._timer: asyncio.TimerHandle | None = None
        self._before: tuple[int, int] | None = None
        """What had moved when the peer was last found to keep us waiting."""

    def look_later(self) -> None:
        """The connection is used."""
        if self._timer is None:
            self._timer = self._loop.call_later(self._limits.silence_s_max, self._look)

    def end(self) -> None:
        """The connection is gone."""
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        self._timer = None
        if not self._waits():
            self._before = None
            return
        now, before = self._moved(), self._before
        if before and now[1] == before[1] and now[0] - before[0] < self._limits.moved_bytes_min:
            self._cut()
            return
        self._before = now
        self.look_later()
