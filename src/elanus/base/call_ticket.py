"""Whose call the current task works for, and until when. Queues and the transport between nodes read it."""

from __future__ import annotations

from contextvars import ContextVar
from math import inf
from typing import Final

import msgspec

Account = tuple[str, str]
"""A user and a database."""
ConnectionKey = tuple[str, int]
"""A client's address, and a number that tells apart the connections of one Unix socket."""


class Ticket(msgspec.Struct, gc=False):
    """One client's call in one process. `deadline_s` is on the monotonic clock; a write has none."""

    account: Account
    connection: ConnectionKey
    deadline_s: float = inf
    size_bytes: int = 0
    waited_s: float = 0.0
    used_s: float = 0.0
    """Time on the event loop, which is measured only if the call had to wait, and on threads."""
    has_company: bool = False
    """Whether other calls of its account started in the same turn."""
    has_had_thread: bool = False
    is_refused: bool = False
    """A call can have several parts that wait for threads. These two say what has become of its first."""
    has_ended: bool = False
    is_write: bool = False
    shared_s: float = 0.0
    """Its part of the time of a read that it shared with other calls. `used_s` does not include it."""


CURRENT_TICKET: Final[ContextVar[Ticket | None]] = ContextVar("ticket", default=None)


def current_ticket() -> Ticket | None:
    """Return the ticket of the current call. A task that outlives the call which started it has none."""
    ticket = CURRENT_TICKET.get()
    return None if ticket is None or ticket.has_ended else ticket
