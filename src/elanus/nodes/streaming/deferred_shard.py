"""A shard that its channel carries but has not recovered yet."""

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
