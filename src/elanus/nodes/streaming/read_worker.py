"""The streaming nodes of a store with read workers: the primary's, and a worker's, which only follows channels."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.model.channel import Position, pchannel_of
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.shard import Shard
from elanus.wal.worker_feed import FeedingLog

REACH_S_MAX: Final = 1.0
"""How long a write waits for a lagging worker to apply it."""


class PrimaryStreamingNode(StreamingNode):
    """The primary's streaming node, which tells its WAL's followers what it has applied."""

    def batch_applied(self, shards: list[Shard]) -> None:
        super().batch_applied(shards)
        assert isinstance(self._log, FeedingLog)
        # A batch without a shard is sent too, or the workers would hold back a truncation at its position.
        pchannels = {pchannel_of(shard.vchannel) for shard in shards} or set(self.owned)
        for pchannel in pchannels & self._channels.keys():
            self._log.applied(pchannel, self._channels[pchannel].channel.applied)

    async def assign(self, pchannel: str, term: int) -> None:
        await super().assign(pchannel, term)
        assert isinstance(self._log, FeedingLog)
        self._log.replayed(pchannel, self._channels[pchannel].channel.applied)


class ReadWorkerStreamingNode(StreamingNode):
    """A read worker's streaming node, which follows the channels that it serves."""

    def is_serving(self, vchannel: str) -> bool:
        """Return whether this worker serves reads of the shard."""
        owned = self._channels.get(pchannel_of(vchannel))
        shard = None if owned is None else owned.channel.shards.get(vchannel)
        return shard is not None and shard.view is not None and not shard.dropped

    async def reach(self, vchannel: str, position: Position) -> None:
        """If the shard is served here, wait briefly until everything through `position` is applied."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is not None and owned.following is not None and self.is_serving(vchannel):
            with suppress(UnavailableError, TimeoutError):
                await self._storage.runtime.tasks.timeout(REACH_S_MAX, owned.following.reach(position))

    async def _wait_view(self, shard: Shard) -> None:
        """Wake nothing: a read that finds no view here is forwarded to the primary."""
        await shard.wait_view()
