"""The shards that a channel carries without having them in memory."""

from __future__ import annotations

from dataclasses import dataclass, field

from elanus.meta.records import Collection
from elanus.model.channel import Position


@dataclass(slots=True)
class DeferredShard:
    """What `recovery.ChannelRecovery` needs besides the manifest. `collection` is as of the channel's opening."""

    collection: Collection
    is_loaded: bool
    records: list[tuple[Position, Position, memoryview]] = field(default_factory=list)
    """The shard's WAL records: the position of the channel's preceding record, the record's own, and its bytes."""
    size_bytes: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class DormantShard:
    """A shard whose manifest covers all its records, so that it pins no WAL (`dormancy`).

    `last_timestamp` is that of its last reads on this node, or 0.
    """

    manifest_version: int
    flushed_through: Position
    last_timestamp: int = 0
