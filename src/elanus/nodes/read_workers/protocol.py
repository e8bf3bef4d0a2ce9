"""What the process that owns a store offers to its mirrors: processes of the same machine that serve what it serves.

A mirror has the mapped files and the growing rows of every loaded collection, so that it answers reads by itself. What
it knows of the log and of the definitions it has from here, and writes it passes on. Beside this protocol the owner
offers `Coordinator` and `Streaming`. A mirror offers `Teller`, `ProxyCache` and, for the owner to tell it what to
serve, `Streaming` and `Query`.
"""

from __future__ import annotations

from typing import Protocol

import msgspec
import numpy as np

from elanus.meta.store import Item
from elanus.model.channel import Position
from elanus.nodes.protocols.call_traits import Effect, call, reads, repeatable
from elanus.wal.worker_feed import StoredRecord


class Records(msgspec.Struct, frozen=True):
    """Records of a channel's log in their order: the position of each, and its bytes or where they are stored."""

    positions: tuple[Position, ...]
    data: tuple[np.ndarray | StoredRecord, ...]


class Teller(Protocol):
    """What a mirror tells of itself."""

    @reads
    async def metrics(self) -> bytes:
        """Prometheus text."""
        ...


class Origin(Protocol):
    """See the module's head. A mirror is known by a name that no other one ever has."""

    @call(Effect.SAME, lasts=True)
    async def join(self, mirror: str, address: str) -> int:
        """Serve what the owner serves from now on. Returns when the mirror, which answers at `address`, has loaded all
        of it; with the number of its proxy."""
        ...

    @repeatable
    async def leave(self, mirror: str) -> None:
        """The mirror serves nobody any more."""
        ...

    @call(Effect.NOTHING, lasts=True)
    async def records(self, mirror: str, pchannel: str, after: Position) -> Records:
        """The next records of the log above `after`, at least one; waits for them. FencedError for a mirror that was
        given up. TruncatedError."""
        ...

    @reads
    async def log_end(self, mirror: str, pchannel: str) -> Position:
        """No record above this one was acknowledged before the call. FencedError as `records`."""
        ...

    @reads
    async def item(self, key: str) -> Item | None:
        """What the meta store holds under a key."""
        ...

    @reads
    async def items(self, prefix: str) -> tuple[Item, ...]:
        """What it holds under all keys that begin so."""
        ...
