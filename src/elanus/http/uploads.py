"""Pauses the large bodies of HTTP/1.1 requests while the application has no memory for them.

The clients' own buffers then hold them. Bodies that began earlier go first, so that some always become complete. Only
received bytes count: a client that merely announces a body holds up no other.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final

from elanus.http.limits import KIB

UNPAUSED_BYTES_MAX: Final = 256 * KIB
"""So much of any body is read at once."""
PAUSE_S: Final = 0.05


class Uploads:
    """The large incomplete bodies of one server. For `may_receive`, see `Site`."""

    def __init__(self, may_receive: Callable[[int], bool]) -> None:
        self._may_receive = may_receive
        self._received_bytes: dict[object, int] = {}
        """By connection, oldest first."""

    def may_continue(self, connection: object, received_bytes: int) -> bool:
        """Record how much of a connection's body has arrived, and return whether more may be read now."""
        if received_bytes <= UNPAUSED_BYTES_MAX:
            return True
        self._received_bytes[connection] = received_bytes
        earlier = takewhile(lambda other: other is not connection, self._received_bytes)
        return self._may_receive(sum(map(self._received_bytes.__getitem__, earlier)))

    def end(self, connection: object) -> None:
        """Forget a body that is complete or abandoned."""
        self._received_bytes.pop(connection, None)
