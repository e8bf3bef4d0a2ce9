"""The streaming nodes of a store with read workers: the primary's, and a worker's.

A worker follows a shard from its first target on, and passes over the records of the channel's other shards. To add a
shard, its manifest suffices if that covers all those records. Otherwise the worker replays the channel's WAL, and
forwards the channel's reads to the primary meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError
from elanus.nodes.protocols.contracts import ShardTarget
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard
from elanus.wal.worker_feed import FeedingLog

REACH_S_MAX: Final = 1.0
"""How long a write waits for a lagging worker to apply it."""
REPLAY_PAUSE_SHARE: Final = 10
"""The pause after a worker's replay, as a multiple of its duration. Shards that are added meanwhile share the next."""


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

    def note_reads(self, vchannels: Iterable[str]) -> None:
        """Count a worker's reads as uses of these shards, which keeps them open, and as searches."""
        for shard in filter(None, map(self._channels.find_shard, vchannels)):
            self._cache.note_use(shard)
            shard.searched_s = self._storage.runtime.clock.monotonic_s()


class ReadWorkerRecovery(ChannelRecovery):
    """Recovers only the shards that a worker follows."""

    @cached_property
    def vchannels(self) -> set[str]:
        """The shards to follow."""
        return set()

    async def list_shards(self, channel: Channel) -> None:
        channel.missed = {}
        for vchannel in sorted(self.vchannels):
            if pchannel_of(vchannel) == channel.pchannel:
                try:
                    channel.add(await self.read_flushed(channel, vchannel))
                except ChannelNotAvailableError:
                    self.vchannels.discard(vchannel)  # It was dropped.


class ReadWorkerStreamingNode(StreamingNode):
    """A read worker's streaming node. The primary sets its targets one at a time."""

    recovery_kind = ReadWorkerRecovery
    recovery: ReadWorkerRecovery
    _next_replay_s = 0.0
    _reported_use_count = 0

    def is_serving(self, vchannel: str) -> bool:
        """Return whether this worker serves reads of the shard."""
        owned = self._channels.get(pchannel_of(vchannel))
        shard = None if owned is None else owned.channel.shards.get(vchannel)
        return shard is not None and shard.view is not None and not shard.dropped

    def take_used_shards(self) -> tuple[str, ...]:
        """Return the shards that were read here since the last call."""
        since, self._reported_use_count = self._reported_use_count, self._cache.use_count
        if since == self._cache.use_count:
            return ()
        return tuple(shard.vchannel for shard in self.shards() if shard.last_use > since)

    async def reach(self, vchannel: str, position: Position) -> None:
        """If the shard is followed here, wait briefly until everything through `position` is applied."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is not None and owned.following is not None and vchannel in owned.channel.shards:
            with suppress(UnavailableError, TimeoutError):
                await self._storage.runtime.tasks.timeout(REACH_S_MAX, owned.following.reach(position))

    async def set_target(self, target: ShardTarget) -> None:
        """Follow and serve the shard, or let it go. If a replay has to wait, the shard's next read asks again."""
        vchannel = target.manifest.vchannel
        if not target.loaded:
            self._remove_shard(vchannel)
        elif self.is_serving(vchannel) or await self._add_shard(vchannel):
            await super().set_target(target)

    async def _add_shard(self, vchannel: str) -> bool:
        """Follow the shard up to every acknowledged write. Return False if that needs a replay, and it is too soon."""
        pchannel, clock = pchannel_of(vchannel), self._storage.runtime.clock
        self.recovery.vchannels.add(vchannel)
        owned = self._channels.get(pchannel)
        if owned is None or vchannel in owned.channel.shards or await self._add_flushed(owned.channel, vchannel):
            await self._ownership.follow(pchannel)
            return True
        begun_s = clock.monotonic_s()
        if begun_s < self._next_replay_s:
            return False
        await self._ownership.unfollow(pchannel)
        await self._ownership.follow(pchannel)
        self._next_replay_s = clock.monotonic_s() + REPLAY_PAUSE_SHARE * (clock.monotonic_s() - begun_s)
        return True

    async def _add_flushed(self, channel: Channel, vchannel: str) -> bool:
        """Add the shard if its manifest covers all records that the channel has passed over, and return whether."""
        shard = await self.recovery.read_flushed(channel, vchannel)
        assert channel.missed is not None
        if channel.missed.get(vchannel, ORIGIN) > shard.manifest.flushed_through:
            return False
        channel.add(shard)
        return True

    def _remove_shard(self, vchannel: str) -> None:
        self.recovery.vchannels.discard(vchannel)
        shard = self._channels.find_shard(vchannel)
        if shard is not None and not shard.dropped:
            channel = self._channels.of_shard(vchannel).channel
            assert channel.missed is not None
            channel.missed[vchannel] = shard.last_position
            shard.discard()
            channel.remove(shard)

    def shard_dropped(self, channel: Channel, shard: Shard) -> None:
        super().shard_dropped(channel, shard)
        self.recovery.vchannels.discard(shard.vchannel)

    async def _wait_view(self, shard: Shard) -> None:
        """Neither wake nor wait: a read that finds no view here is forwarded to the primary."""
