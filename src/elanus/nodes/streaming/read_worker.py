"""The streaming nodes of a store with mirrors: the owner's, and a mirror's, which follows every channel that it serves
and never owns one."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.model.channel import Position, pchannel_of
from elanus.nodes.protocols.contracts import ShardTarget
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.shard import Shard
from elanus.wal.worker_feed import FedLog

REACH_S_MAX: Final = 1.0
"""So long may whoever wrote wait for a mirror that lags."""


class OriginStreamingNode(StreamingNode):
    """Tells the followers of its log what it has applied."""

    def batch_applied(self, shards: list[Shard]) -> None:
        super().batch_applied(shards)
        assert isinstance(self._log, FedLog)
        for pchannel in {pchannel_of(shard.vchannel) for shard in shards} & self._channels.keys():
            self._log.applied(pchannel, self._channels[pchannel].channel.applied)

    async def assign(self, pchannel: str, term: int) -> None:
        await super().assign(pchannel, term)
        assert isinstance(self._log, FedLog)
        self._log.replayed(pchannel, self._channels[pchannel].channel.applied)


class ReadWorkerStreamingNode(StreamingNode):
    """See the module's head."""

    def is_serving(self, vchannel: str) -> bool:
        """Whether reads of the shard are answered here."""
        owned = self._channels.get(pchannel_of(vchannel))
        shard = None if owned is None else owned.channel.shards.get(vchannel)
        return shard is not None and shard.view is not None and not shard.dropped

    async def reach(self, vchannel: str, position: Position) -> None:
        """Wait a little until everything through `position` is applied, where the shard is served."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is not None and owned.following is not None and self.is_serving(vchannel):
            with suppress(UnavailableError, TimeoutError):
                await self._storage.runtime.tasks.timeout(REACH_S_MAX, owned.following.reach(position))

    async def set_target(self, target: ShardTarget) -> None:
        """A manifest of a shard that is not to be served tells which growing rows are sealed: they are let go."""
        if not target.loaded:
            owned, manifest = self._owned(target.manifest.vchannel), target.manifest
            if owned.following is not None:
                await owned.following.reach(manifest.flushed_through)
            shard = owned.channel.shard(manifest.vchannel)
            if manifest.version > shard.manifest.version:
                shard.install(manifest)
        await super().set_target(target)
