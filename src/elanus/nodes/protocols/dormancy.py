"""The calls by which loaded collections become dormant and are woken (`nodes.coordinator.balance.dormancy`)."""

from __future__ import annotations

from typing import Protocol

from elanus.nodes.protocols.call_traits import idempotent, reads


class CollectionWaking(Protocol):
    """The coordinator's part."""

    @idempotent
    async def wake_collection(self, collection_id: int, is_overdue: bool) -> bool:
        """Start to serve the collection if it is dormant, and return whether it is loaded.

        A delegator calls this for a read that finds no view. `is_overdue`: an earlier call brought none, so the
        coordinator sends its targets again.
        """
        ...


class ShardUseSource(Protocol):
    """A streaming node's part."""

    @reads
    async def list_served_shards(self) -> tuple[str, ...]:
        """Return the shards that have a view on this node, least recently used first."""
        ...
