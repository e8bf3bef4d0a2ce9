"""Write ids, by which a channel's owner recognizes a write that a proxy sends again after a lost reply."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from elanus.model.channel import Position


class WriteId(NamedTuple):
    """Identifies one record of a write, in all attempts to send it.

    `session` is unique to a proxy process. `number` increases within it, and is close to its clock in microseconds.
    The session no longer waits for any write to this channel whose number is below `settled_below`.
    """

    session: str
    number: int
    settled_below: int


class AppliedWrite(NamedTuple):
    """The number of a write id, and the timestamp and position of its record."""

    number: int
    timestamp: int
    position: Position


class SavedSession(msgspec.Struct, frozen=True):
    """A session's writes that it may still resend. Those with a number below `settled_below` are forgotten."""

    settled_below: int
    writes: tuple[AppliedWrite, ...]


class SavedWriteIds(msgspec.Struct, frozen=True):
    """The write ids of the WAL's truncated part. Ids with a number below `expired_below` may be forgotten."""

    expired_below: int
    sessions: dict[str, SavedSession]
