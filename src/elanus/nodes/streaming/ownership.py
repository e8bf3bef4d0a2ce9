"""Which channels a streaming node owns or follows, and how it opens, promotes and drops them.

`assign` opens a channel. These steps, in this order, prevent two nodes from acknowledging writes concurrently:

1. Read the channel's record, which must have the assigned term. Its `replay_from` is read after the term was written,
   so it is current, and WAL truncated by an earlier owner is not mistaken for data loss.
2. Open the WAL, which fences appends from all lower terms. Before the first append, a meta store transaction confirms
   the term, because this node may have been so slow that it already has a successor.
3. Read the shards' manifests and replay the WAL above each one's `flushed_through`. New timestamps are above all that
   were seen. Only then accept writes. If the channel has many shards, each is recovered by the first call that needs
   it, or in the background (`recovery`).

If an append fails so that the WAL must be reopened, the coordinator writes a higher term and assigns the channel again.
If this node has held every term since it loaded the shards, they stay in memory: they hold exactly what was applied,
and the replay adds whatever a batch with unknown outcome left in the WAL. If another node owned the channel in between,
it may have acknowledged writes, sealed them and truncated the WAL, so that a replay would miss them; the shards are
then dropped and reloaded. An owner that learns that a higher term has opened drops them immediately. `wal_loss` adds
the steps for a broker that has lost records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple

from elanus.base.errors import (
    ElanusError,
    FencedError,
    UnavailableError,
)
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import fetch, fetch_channel, owns, run
from elanus.meta.records import (
    Pchannel,
    owner_key,
)
from elanus.meta.store import Transaction
from elanus.model.channel import pchannel_of
from elanus.model.errors import UnsupportedError
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Flusher, Storage
from elanus.nodes.streaming.flush_policy import FlushPolicy
from elanus.nodes.streaming.follower import ChannelFollower
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.replication import OwnerFollower, ReplicationPeers
from elanus.nodes.streaming.wal_loss import WalLossGuard
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.wal.log import Log, SharedLog

RECOVERY_RETRY_S: Final = 5.0


class ChannelServices(NamedTuple):
    """The parts of a streaming node that take part in opening a channel."""

    new_channel: Callable[[str], OpenChannel]
    recovery: ChannelRecovery
    flusher: Flusher
    policy: FlushPolicy
    truncator: WalTruncator
    limits: StreamingLimits
    replication: ReplicationPeers | None
    loss_guard: WalLossGuard | None
    """Only for a WAL on a broker."""


class ChannelOwnership:
    """Adds channels to a node's `OpenChannels` and removes them. Nothing else does."""

    def __init__(
        self,
        node_id: int,
        storage: Storage,
        log: Log,
        events: Events,
        channels: OpenChannels,
        services: ChannelServices,
    ) -> None:
        self._node_id = node_id
        self._storage = storage
        self._log = log
        self._events = events
        self._channels = channels
        self._new_channel = services.new_channel
        self._recovery = services.recovery
        self._flusher = services.flusher
        self._policy = services.policy
        self._truncator = services.truncator
        self._limits = services.limits
        self._replication = services.replication
        self._loss_guard = services.loss_guard
        self._opening: dict[str, asyncio.Lock] = {}

    async def assign(self, pchannel: str, term: int) -> None:
        """Open the channel under `term`. Raises FencedError if that is not the current term."""
        async with self._opening.setdefault(pchannel, asyncio.Lock()):
            owned = self._channels.get(pchannel)
            if owned is not None and owned.channel.term < term and not owned.continues(term):
                await self._forget(pchannel)
                owned = None
            if owned is None:
                owned = self._new_channel(pchannel)
            if owned.channel.term >= term:
                if owned.channel.term == term and owned.channel.is_owned:
                    return
                raise FencedError(f"{pchannel}: term {term} is not above {owned.channel.term}")
            owned.own_through = max(owned.own_through, term)
            if owned.following is not None:
                await self._promote(owned, term)
            else:
                await self._open(owned, term)
            self._channels[pchannel] = owned
            if self._loss_guard is not None:
                self._loss_guard.watch(owned)
            self._policy.written(owned, list(owned.channel.shards.values()), replayed=True)
            if owned.channel.deferred:
                self._storage.runtime.tasks.spawn(self._recover_in_background(owned), name=f"recover {pchannel}")
            else:
                self._truncator.skip_earlier_terms(owned)

    async def recover(self, vchannel: str) -> None:
        """Recover the shard if it is deferred."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is not None and owned.channel.deferred:
            shard = await self._recovery.load_shard(owned.channel, vchannel)
            if shard is not None:
                self._policy.written(owned, [shard], replayed=True)

    async def _recover_in_background(self, owned: OpenChannel) -> None:
        """Recover a channel's deferred shards one by one, retrying those that fail, and then truncate its WAL."""
        channel, runtime = owned.channel, self._storage.runtime
        while True:
            for vchannel in list(channel.deferred):
                if channel.is_closed:
                    return
                try:
                    with isolate_errors(runtime.tasks, f"recovery of {vchannel}"):
                        await self.recover(vchannel)
                except ElanusError as error:
                    self._events.warning("shard.recovery_failed", shard=vchannel, error=error.message)
            if not channel.deferred:
                self._truncator.start(owned)
                self._truncator.skip_earlier_terms(owned)
                return
            await runtime.clock.sleep(RECOVERY_RETRY_S)

    async def _promote(self, owned: OpenChannel, term: int) -> None:
        """Promote a follower to owner. On failure, drop the channel's shards."""
        following, owned.following = owned.following, None
        assert following is not None
        await following.stop()
        try:
            await self._open(owned, term, followed=True)
        except BaseException:
            self._channels.pop(owned.channel.pchannel, None)
            raise

    async def follow(self, pchannel: str) -> None:
        """Follow the channel, and return once it has caught up."""
        async with self._opening.setdefault(pchannel, asyncio.Lock()):
            owned = self._channels.get(pchannel)
            if owned is None or owned.following is None:
                owned = await self._begin_to_follow(pchannel)
            await owned.term_check.verify_any(owned.channel.term)

    async def _begin_to_follow(self, pchannel: str) -> OpenChannel:
        """Start following from scratch, dropping any state from owning the channel: the node may have missed its
        resignation.
        """
        if not isinstance(self._log, SharedLog):
            raise UnsupportedError("following a channel whose log is not shared")
        record = await fetch_channel(self._storage.meta, pchannel)
        if record is None:
            raise UnavailableError(f"{pchannel} has no log yet")
        if record.owner.record.owner == self._node_id:
            raise UnavailableError(f"{pchannel} is this node's own")
        await self._forget(pchannel)
        owned = self._new_channel(pchannel)
        channel = owned.channel
        await self._recovery.list_shards(channel)
        await self._recovery.load_shards(channel)
        channel.applied = record.replay_from.record.position
        channel.applied_writes.restore(record.replay_from.record.write_ids)
        runtime, lost = self._storage.runtime, partial(self._lose, channel)
        if self._replication is None:
            owned.following = ChannelFollower(runtime, channel, self._log.follow(pchannel, channel.applied), lost)
        else:
            source = OwnerFollower(self._storage, self._log, channel, self._replication)
            owned.following = ChannelFollower(runtime, channel, source, lost, source.read_index)
        owned.following.start()
        self._channels[pchannel] = owned
        return owned

    async def unfollow(self, pchannel: str) -> None:
        """Drop the channel if it is followed."""
        owned = self._channels.get(pchannel)
        if owned is not None and owned.following is not None:
            await self._forget(pchannel)

    def _lose(self, channel: Channel) -> None:
        """Drop the shards of a follower that cannot resume reading the WAL."""
        self._drop_soon(channel, lambda owned: owned.following is not None)

    def fenced(self, channel: Channel) -> None:
        """Drop a fenced channel's stale shards, unless this node itself is opening the higher term."""
        self._drop_soon(
            channel, lambda owned: not owned.channel.is_owned and not self._opening[channel.pchannel].locked()
        )

    def _drop_soon(self, channel: Channel, is_stale: Callable[[OpenChannel], bool]) -> None:
        """Drop a channel in the background, if `is_stale` still holds then.

        The last append of a channel that was dropped long ago may call this late; a newer channel of the same name is
        kept.
        """

        async def forget() -> None:
            owned = self._channels.get(channel.pchannel)
            if owned is not None and owned.channel is channel and is_stale(owned):
                await self._forget(channel.pchannel)

        self._storage.runtime.tasks.spawn(forget(), name=f"forget {channel.pchannel}")

    async def current_term(self, channel: Channel) -> int:
        """Return the highest term in which a write can have been acknowledged.

        A higher term assigned to this node is still opening here and has acknowledged nothing, so reads continue.
        Opening can take long, for example on a full disk.
        """
        pchannel = channel.pchannel
        if channel.follows:
            await self._prove(channel, ChannelFollower.prove)
            return channel.term
        stored = await fetch(self._storage.meta, Pchannel, owner_key(pchannel))
        owned = self._channels.get(pchannel)
        if owned is not None and not owned.channel.term:
            owned = None
        mine = stored is not None and stored.record.owner == self._node_id
        if stored is not None and owned is not None and mine and owned.continues(stored.record.term):
            return owned.channel.term
        return 0 if stored is None else stored.record.term

    async def term_from_wal(self, channel: Channel) -> int:
        """Like `current_term`, but ask only the WAL."""
        if not channel.follows:
            return await channel.unfenced_term()
        await self._prove(channel, ChannelFollower.prove_from_wal)
        return channel.term

    async def _prove(self, channel: Channel, prove: Callable[[ChannelFollower], Awaitable[None]]) -> None:
        """Wait until a followed channel has applied every acknowledged write.

        Raises UnavailableError if it is no longer followed, even if that happened during the wait: it then stopped
        applying records, and a newer channel of the same name does not count.
        """
        await prove(self._following(channel))
        self._following(channel)

    def _following(self, channel: Channel) -> ChannelFollower:
        owned = self._channels.get(channel.pchannel)
        if owned is None or owned.channel is not channel or owned.following is None:
            raise UnavailableError(f"{channel.pchannel} is no longer followed here")
        return owned.following

    async def _open(self, owned: OpenChannel, term: int, *, followed: bool = False) -> None:
        channel, meta = owned.channel, self._storage.meta
        record = await fetch_channel(meta, channel.pchannel)
        if record is None or record.owner.record.term != term:
            raise FencedError(f"{channel.pchannel}: term {term} is not the current one")
        guard = owns(record.owner)
        await channel.suspend()

        async def confirm() -> None:
            await run(meta, Transaction(), (guard,))

        replay_from = record.replay_from.record.position
        # Opening a WAL in an object store fetches every object from the start that it is given.
        start = max(replay_from, channel.applied) if followed and self._replication is not None else replay_from
        if self._loss_guard is None:
            writer = await self._log.open(channel.pchannel, term, start, confirm)
        else:
            writer, record = await self._loss_guard.open(owned, record, confirm)
            replay_from = record.replay_from.record.position
        if followed and replay_from > channel.applied:
            raise UnavailableError(f"{channel.pchannel}: this follower was overtaken")
        if owned.owner is None and not followed:
            channel.applied_writes.restore(record.replay_from.record.write_ids)
            await self._recovery.list_shards(channel)
            has_few = 0 < len(channel.deferred) <= self._limits.eager_shards_max
            if has_few and not await self._recovery.has_more_shards(self._limits.open_shards_max):
                await self._recovery.load_shards(channel)
            await self._recovery.replay(channel, replay_from, lambda shard: self._flusher.flush(shard, guard, term))
            await self._recovery.leave_dormant(channel, self._limits.open_shards_max)
        else:
            await self._recovery.catch_up(channel, max(replay_from, channel.applied))
        if followed:
            await self._recovery.take_newest(channel)
        channel.stamps.raise_floor(record.replay_from.record.timestamp)
        channel.write_ages.restore(record.replay_from.record)
        for shard in channel.shards.values():
            channel.stamps.raise_floor(max(shard.last_timestamp, shard.manifest.timestamp_max))
        if self._loss_guard is not None:
            await self._loss_guard.finish_open(channel, record, writer)
        owned.owner, owned.earlier_terms = record.owner, writer.report.earlier_terms
        channel.own(term, writer)

    async def resign(self, pchannel: str, term: int) -> None:
        """Drop the channel if it is owned under `term` or a lower one."""
        owned = self._channels.get(pchannel)
        if owned is not None and owned.following is None and owned.channel.term <= term:
            await self._forget(pchannel)

    async def _forget(self, pchannel: str) -> None:
        owned = self._channels.pop(pchannel, None)
        if owned is not None:
            if owned.following is not None:
                await owned.following.stop()
            await owned.channel.close()
            self._policy.forget(owned.channel.shards.values())
            if owned.roll_timer is not None:
                owned.roll_timer.cancel()

    async def close(self) -> None:
        """Drop every channel."""
        for pchannel in sorted(self._channels):
            await self._forget(pchannel)
