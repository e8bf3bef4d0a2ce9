"""Carries a client's ticket with a call to another node, which queues the call under the same name and deadline."""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from typing import Final

import msgspec

from elanus.base.call_ticket import Account, ConnectionKey, Ticket
from elanus.link.frames import Body

_HEAD: Final = Struct("<Id")
"""The size of the names that follow, and the seconds until the deadline, since clocks differ."""
_NAMES: Final = msgspec.msgpack.Decoder(tuple[Account, ConnectionKey])
_ALIGNMENT: Final = 16
"""The call's arrays are used in place, so the prefix must not shift their alignment."""


def prepend_ticket(ticket: Ticket, now_s: float, data: bytes) -> bytes:
    """Return the body of a `CLIENT_CALL`."""
    names = msgspec.msgpack.encode((ticket.account, ticket.connection))
    padding = bytes(-(_HEAD.size + len(names)) % _ALIGNMENT)
    return b"".join((_HEAD.pack(len(names), ticket.deadline_s - now_s), names, padding, data))


def split_ticket(body: Body, now_s: float) -> tuple[Ticket, Body] | None:
    """Return the ticket and the call in the body of a `CLIENT_CALL`, or None if it is malformed."""
    try:
        size, remaining_s = _HEAD.unpack_from(body)
        end = _HEAD.size + size
        account, connection = _NAMES.decode(body[_HEAD.size : end])
    except StructError, msgspec.MsgspecError, UnicodeDecodeError:
        return None
    return Ticket(account, connection, now_s + remaining_s, len(body)), body[end + -end % _ALIGNMENT :]
