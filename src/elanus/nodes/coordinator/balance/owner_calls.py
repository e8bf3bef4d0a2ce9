"""The coordinator's calls to the streaming node that owns a shard."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Set
from typing import Any, Protocol

from elanus.model.channel import pchannel_of
from elanus.nodes.protocols.contracts import ShardStatus, ShardWrite, Streaming, WriteReply


class Owners(Protocol):
    """The streaming nodes that serve channels."""

    def delegators(self, pchannel: str) -> tuple[int, ...]:
        """Return the nodes that serve the channel's shards, owner first. Empty if it has no owner."""
        ...

    def lost_follower(self, pchannel: str, node_id: int) -> None:
        """Record that a follower has stopped serving the channel."""
        ...

    async def call_node[T](self, node_id: int, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Like `call_owner`, but call the streaming node with this id."""
        ...

    async def call_owner[T](self, pchannel: str, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Call a channel's owner. Raises UnavailableError if it has none, ReplyLostError if the owner leaves."""
        ...


class OwnerCalls:
    """Calls each shard's current owner, and raises as `Owners.call_owner` does."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners

    async def growing_partitions(self, vchannel: str) -> Set[int]:
        """Ask the shard's owner which partitions have growing rows."""
        return set((await self.status(vchannel)).row_counts)

    async def status(self, vchannel: str) -> ShardStatus:
        """Ask the shard's owner for its state."""
        status: ShardStatus = await self._owners.call_owner(pchannel_of(vchannel), lambda node: node.status(vchannel))
        return status

    async def mark_log(
        self,
        vchannel: str,
        schema_version: int,
        *,
        awaited_version: int = 0,
        precedes_swap: bool = False,
        after_timestamp: int = 0,
    ) -> int:
        """Append an empty record to the shard's WAL and return its timestamp. All later writes have higher ones.

        For the keyword arguments, see `ShardWrite`.
        """
        empty = ShardWrite(
            vchannel=vchannel,
            schema_version=schema_version,
            is_authorized=True,
            awaited_version=awaited_version,
            precedes_swap=precedes_swap,
            after_timestamp=after_timestamp,
        )
        reply: WriteReply = await self._owners.call_owner(pchannel_of(vchannel), lambda owner: owner.write(empty))
        return reply.timestamp

    async def flush_deletes(self, vchannel: str, timestamp: int, *, with_rows: bool) -> bool:
        """Return whether the shard's manifest has all deletes up to `timestamp`. If not, start a flush."""
        status = await self.status(vchannel)
        if not (with_rows or status.has_unflushed_deletes) or status.flushed_timestamp >= timestamp:
            return True
        await self._owners.call_owner(pchannel_of(vchannel), lambda owner: owner.flush(vchannel))
        return False
