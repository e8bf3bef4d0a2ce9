"""Pauses the large bodies of HTTP/1.1 requests while the application has no memory for them.

The clients' own buffers then hold them. Bodies that began earlier go first, so that some always become complete. Only
received bytes count: a client that merely announces a body holds up no other, and a slow one only briefly.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final, NamedTuple

from elanus.http.limits import KIB

UNPAUSED_BYTES_MAX: Final = 256 * KIB
"""So much of any body is read at once."""
PAUSE_S: Final = 0.05
PRECEDENCE_S_MAX: Final = 2.0
"""A body that has been read for so long without a pause no longer goes before later ones."""


class _Upload(NamedTuple):
    received_bytes: int
    unpaused_since_s: float


class Uploads:
    """The large incomplete bodies of one server. For `may_receive`, see `Site`."""

    def __init__(self, may_receive: Callable[[int], bool]) -> None:
        self._may_receive = may_receive
        self._uploads: dict[object, _Upload] = {}
        """By connection, oldest first."""

    def may_continue(self, connection: object, received_bytes: int, now_s: float) -> bool:
        """Record how much of a connection's body has arrived, and return whether more may be read now."""
        if received_bytes <= UNPAUSED_BYTES_MAX:
            return True
        earlier = map(self._uploads.__getitem__, takewhile(lambda other: other is not connection, self._uploads))
        earlier_bytes = sum(one.received_bytes for one in earlier if now_s - one.unpaused_since_s < PRECEDENCE_S_MAX)
        may_continue, known = self._may_receive(earlier_bytes), self._uploads.get(connection)
        self._uploads[connection] = _Upload(received_bytes, known.unpaused_since_s if known and may_continue else now_s)
        return may_continue

    def end(self, connection: object) -> None:
        """Forget a body that is complete or abandoned."""
        self._uploads.pop(connection, None)
