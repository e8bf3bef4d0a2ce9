"""The calls by which a channel's followers follow its owner. A cluster's streaming nodes serve them."""

from __future__ import annotations

from typing import Protocol

import msgspec

from elanus.model.channel import Position
from elanus.nodes.protocols.call_traits import reads


class TailRecords(msgspec.Struct, frozen=True, kw_only=True):
    """WAL records from an owner that has applied everything through `applied`.

    `is_behind`: the owner no longer has the records that were asked for, so they must be read from the WAL.
    """

    applied: Position
    positions: tuple[Position, ...] = ()
    records: tuple[bytes, ...] = ()
    is_behind: bool = False


class Replication(Protocol):
    """Both calls raise ChannelNotAvailableError unless the node has opened the channel as its owner."""

    @reads
    async def read_tail(self, pchannel: str, after: Position, wait_s: float) -> TailRecords:
        """Return the applied records after `after`, waiting up to `wait_s` for the first."""
        ...

    @reads
    async def read_index(self, pchannel: str) -> Position:
        """Check the term, and return a position that covers every write acknowledged before this call."""
        ...
