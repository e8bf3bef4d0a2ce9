"""The streaming node: owns pchannels, serves their shards and seals growing segments.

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
then dropped and reloaded. An owner that learns that a higher term has opened drops them immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

import msgspec

from elanus.base.errors import (
    ElanusError,
    FencedError,
    QuarantinedError,
    UnavailableError,
)
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.events import Events
from elanus.base.telemetry.profile import Span, record_apart
from elanus.meta.catalog import fetch, fetch_channel, owns, run
from elanus.meta.records import (
    Collection,
    Pchannel,
    collection_key,
    owner_key,
)
from elanus.meta.store import Transaction
from elanus.model.channel import Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError, PartitionNotFoundError, UnsupportedError
from elanus.model.health import Condition, ConditionKind
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.segment import Manifest
from elanus.model.wal_records import DdlOperation, ShardChange
from elanus.nodes.cluster.term_fence import HighestTerm
from elanus.nodes.prepared_search.contract import PreparedShardRead
from elanus.nodes.prepared_search.shard import Searchers, prepare_shard_read
from elanus.nodes.protocols.contracts import (
    Coordinator,
    FlushReply,
    Query,
    ShardStatus,
    ShardTarget,
    ShardWrite,
    WriteReply,
)
from elanus.nodes.protocols.monitoring import WalUsage
from elanus.nodes.protocols.profiling import shard_read, with_profile
from elanus.nodes.protocols.reads import ReadOutcome, ShardReads, gather_outcomes
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.nodes.streaming.channel import RETAINED_DDL_RECORDS_MAX, Channel
from elanus.nodes.streaming.delegator import Delegator, TermCheck
from elanus.nodes.streaming.dropped_shards import DroppedShards
from elanus.nodes.streaming.flush import Flusher, Storage
from elanus.nodes.streaming.flush_policy import FlushPolicy
from elanus.nodes.streaming.flush_scheduler import FlushScheduler
from elanus.nodes.streaming.follower import ChannelFollower
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.nodes.streaming.query_batching import BatchingCaller, QueryNodeCaller
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.usage_report import wal_usage
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.search.execute import SegmentExecutor
from elanus.wal.log import Log, SharedLog

RECOVERY_RETRY_S: Final = 5.0


class StreamingNode:
    """Implements `contracts.Streaming`."""

    recovery_kind = ChannelRecovery

    def __init__(
        self,
        node_id: int,
        storage: Storage,
        log: Log,
        execution: SegmentExecutor,
        limits: StreamingLimits,
        events: Events,
    ) -> None:
        self.node_id = node_id
        self._storage = storage
        self._log = log
        self._execution = execution
        self._limits = limits
        self._events = events
        self._channels = OpenChannels()
        self._opening: dict[str, asyncio.Lock] = {}
        self.backpressure = Backpressure(storage, limits, self._channels)
        self.recovery = self.recovery_kind(storage, log, events)
        self._truncator = WalTruncator(storage, log, events)
        self._dropped = DroppedShards(storage, self._channels, self._truncator)
        self._terms = HighestTerm()
        self.host_conditions: Callable[[], Iterable[Condition]] = tuple
        """What the process knows about the node's local storage; reported with the node's own conditions."""
        self._interims = InterimBuilds(storage.runtime, events, enabled=limits.interim_indexes)

    def connect(self, coordinator: Coordinator, nodes: Mapping[int, Query]) -> None:
        """Set the node's peers. Must be called before any channel is assigned."""
        self._coordinator = coordinator
        self._nodes = nodes
        self._flusher = Flusher(self._storage, coordinator, self._limits.retention_ms)
        runtime, channels = self._storage.runtime, self._channels
        self._scheduler = FlushScheduler(runtime, channels, self._flusher, self._truncator, self._events)
        self._policy = FlushPolicy(runtime, self._limits, channels, self._scheduler, self._truncator)
        runtime.memory.track(Consumer.GROWING, channels.growing_bytes, self._policy.reclaim)

    # --- ownership --------------------------------------------------------------------------------------------------
    async def assign(self, pchannel: str, term: int) -> None:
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
            self._policy.written(owned, list(owned.channel.shards.values()))
            if owned.channel.deferred:
                self._storage.runtime.tasks.spawn(self._recover_in_background(owned), name=f"recover {pchannel}")

    async def _recover(self, vchannel: str) -> None:
        """Recover the shard if it is deferred. Every contract call that names a shard starts with this."""
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is not None and owned.channel.deferred:
            shard = await self.recovery.load_shard(owned.channel, vchannel)
            if shard is not None:
                self._policy.written(owned, [shard])

    async def _recover_in_background(self, owned: OpenChannel) -> None:
        """Recover a channel's deferred shards one by one, retrying those that fail, and then truncate its WAL."""
        channel, runtime = owned.channel, self._storage.runtime
        while True:
            for vchannel in list(channel.deferred):
                if channel.is_closed:
                    return
                try:
                    with isolate_errors(runtime.tasks, f"recovery of {vchannel}"):
                        await self._recover(vchannel)
                except ElanusError as error:
                    self._events.warning("shard.recovery_failed", shard=vchannel, error=error.message)
            if not channel.deferred:
                self._truncator.start(owned)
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

    async def follow(self, pchannel: str, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        async with self._opening.setdefault(pchannel, asyncio.Lock()):
            owned = self._channels.get(pchannel)
            following = None if owned is None else owned.following
            await (following or await self._begin_to_follow(pchannel)).prove()

    async def _begin_to_follow(self, pchannel: str) -> ChannelFollower:
        """Start following from scratch, dropping any state from owning the channel: the node may have missed its
        resignation.
        """
        if not isinstance(self._log, SharedLog):
            raise UnsupportedError("following a channel whose log is not shared")
        record = await fetch_channel(self._storage.meta, pchannel)
        if record is None:
            raise UnavailableError(f"{pchannel} has no log yet")
        if record.owner.record.owner == self.node_id:
            raise UnavailableError(f"{pchannel} is this node's own")
        await self._forget(pchannel)
        owned = self._new_channel(pchannel)
        channel = owned.channel
        await self.recovery.list_shards(channel)
        await self.recovery.load_shards(channel)
        channel.applied = record.replay_from.record.position
        follower = self._log.follow(pchannel, channel.applied)
        owned.following = ChannelFollower(self._storage.runtime, channel, follower, partial(self._lose, channel))
        owned.following.start()
        self._channels[pchannel] = owned
        return owned.following

    async def unfollow(self, pchannel: str, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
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

    def _new_channel(self, pchannel: str) -> OpenChannel:
        runtime = self._storage.runtime
        channel = Channel(runtime, pchannel, self._coordinator, self, log_is_shared=isinstance(self._log, SharedLog))
        channel.skipped_records = self._limits.skipped_records
        term_check = TermCheck(runtime.clock, lambda: self._current_term(channel))
        delegator = Delegator(runtime, channel, term_check, self._nodes, self._execution, self._interims)
        delegator.segment_ratio = self._limits.segment_ratio
        return OpenChannel(channel, delegator, term_check)

    async def _current_term(self, channel: Channel) -> int:
        """Return the highest term in which a write can have been acknowledged.

        A higher term assigned to this node is still opening here and has acknowledged nothing, so reads continue.
        Opening can take long, for example on a full disk.
        """
        pchannel = channel.pchannel
        if channel.follows:
            await self._prove(channel)
            return channel.term
        stored = await fetch(self._storage.meta, Pchannel, owner_key(pchannel))
        owned = self._channels.get(pchannel)
        if owned is not None and not owned.channel.term:
            owned = None
        mine = stored is not None and stored.record.owner == self.node_id
        if stored is not None and owned is not None and mine and owned.continues(stored.record.term):
            return owned.channel.term
        return 0 if stored is None else stored.record.term

    async def _prove(self, channel: Channel) -> None:
        """Wait until a followed channel has applied every acknowledged write.

        Raises UnavailableError if it is no longer followed, even if that happened during the wait: it then stopped
        applying records, and a newer channel of the same name does not count.
        """
        await self._following(channel).prove()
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
        writer = await self._log.open(channel.pchannel, term, replay_from, confirm)
        if followed and replay_from > channel.applied:
            raise UnavailableError(f"{channel.pchannel}: this follower was overtaken")
        if owned.owner is None and not followed:
            await self.recovery.list_shards(channel)
            if len(channel.deferred) <= self._limits.eager_shards_max:
                await self.recovery.load_shards(channel)
            await self.recovery.replay(channel, replay_from, lambda shard: self._flusher.flush(shard, guard, term))
        else:
            await self.recovery.catch_up(channel, max(replay_from, channel.applied))
        if followed:
            await self.recovery.take_newest(channel)
        channel.stamps.raise_floor(record.replay_from.record.timestamp)
        for shard in channel.shards.values():
            channel.stamps.raise_floor(max(shard.last_timestamp, shard.manifest.timestamp_max))
        owned.owner = record.owner
        channel.own(term, writer)

    def new_shard(self, change: ShardChange, before: Position) -> Shard:
        """Create the shard for a creation record that directly follows `before`."""
        assert change.schema is not None
        manifest = Manifest(vchannel=change.vchannel, collection_id=change.collection_id, version=0, token="", term=0)
        return Shard(manifest, change.schema, committed=False, replay_after=before)

    async def resign(self, pchannel: str, term: int) -> None:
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

    async def prepare_handover(self) -> None:
        """Flush what would take the next owner long to replay, since a channel is unavailable during its replay."""
        await self._policy.shorten_replay()

    async def close(self) -> None:
        """Finish the pending appends and close every WAL."""
        for pchannel in sorted(self._channels):
            await self._forget(pchannel)

    def is_open(self, pchannel: str) -> bool:
        """Return whether this node accepts writes for the channel now."""
        owned = self._channels.get(pchannel)
        return owned is not None and owned.channel.is_owned

    def is_following(self, pchannel: str) -> bool:
        """Return whether this node serves the channel as a follower."""
        owned = self._channels.get(pchannel)
        return owned is not None and owned.following is not None

    @property
    def owned(self) -> list[str]:
        """The sorted channels for which this node accepts writes."""
        return sorted(pchannel for pchannel in self._channels if self.is_open(pchannel))

    # --- writes and reads -------------------------------------------------------------------------------------------
    async def apply_change(self, change: ShardChange, coordinator_term: int) -> Position:
        await self._recover(change.vchannel)
        self._terms.accept(coordinator_term)
        reply = await self._channels.of_shard(change.vchannel).channel.change(change)
        return reply.position

    async def log_definition(self, definition: DdlOperation, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        owned = self._channels.of_shard(definition.vchannel)
        await owned.channel.change(definition)
        if owned.channel.retained_ddl_records == RETAINED_DDL_RECORDS_MAX:
            self._truncator.start(owned)

    async def write(self, write: ShardWrite) -> WriteReply:
        await self.backpressure.wait_for_memory()
        await self._prepare_shard(write.vchannel, write.schema_version)
        try:
            return await self._channels.of_shard(write.vchannel).channel.write(write)
        except PartitionNotFoundError:
            await self._adopt_partitions(write.vchannel)
        return await self._channels.of_shard(write.vchannel).channel.write(write)

    async def _adopt_partitions(self, vchannel: str) -> None:
        """Add the catalog's partitions that the shard lacks.

        An owner that took over while a partition was being created skips its record if that is already flushed, and
        may have read the catalog before it had the partition.
        """
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        stored = await fetch(self._storage.meta, Collection, collection_key(shard.manifest.collection_id))
        if stored is not None:
            shard.partition_ids |= {one.partition_id for one in stored.record.partitions} - shard.dropped_partitions

    async def _prepare_shard(self, vchannel: str, version: int) -> None:
        """Recover the shard, and fetch a newer schema from the catalog if the WAL has not delivered it.

        A follower may be lagging. An owner that took over during a DDL operation skips its record, which is already
        flushed, and the catalog gets the schema only later.
        """
        await self._recover(vchannel)
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        if version > shard.schema.version:
            stored = await fetch(self._storage.meta, Collection, collection_key(shard.manifest.collection_id))
            if stored is not None:
                shard.adopt_schema(stored.record.schema)

    async def search(self, read: ShardRead) -> Hits:
        if read.profiled:
            return await with_profile(self._profile(read), self.search(shard_read(read, profiled=False)))
        await self._prepare_shard(read.vchannel, read.schema_version)
        return await self._channels.of_shard(read.vchannel).delegator.search(read)

    def repeat(self, read: ShardRead) -> PreparedShardRead | None:
        """Prepare a read of a shard (`prepared_search.contract`)."""
        return prepare_shard_read(Searchers(self._channels, self._nodes, self._execution, self._interims), read)

    async def query(self, read: ShardRead) -> QueryResult:
        if read.profiled:
            return await with_profile(self._profile(read), self.query(shard_read(read, profiled=False)))
        await self._prepare_shard(read.vchannel, read.schema_version)
        return await self._channels.of_shard(read.vchannel).delegator.query(read)

    async def read_shards(self, reads: ShardReads) -> tuple[ReadOutcome, ...]:
        caller = BatchingCaller(self._storage.runtime.clock)
        return await gather_outcomes(self._read(one, caller) for one in reads.each)

    def _profile(self, read: ShardRead) -> Span:
        now_s = self._storage.runtime.clock.monotonic_s
        return record_apart("shard", now_s, f"streaming node {self.node_id}", shard=read.vchannel)

    async def _read(self, read: ShardRead, caller: QueryNodeCaller) -> Hits | QueryResult:
        if read.profiled:
            return await with_profile(self._profile(read), self._read(shard_read(read, profiled=False), caller))
        await self._prepare_shard(read.vchannel, read.schema_version)
        delegator = self._channels.of_shard(read.vchannel).delegator
        if read.vector is None:
            return await delegator.query(read, caller)
        return await delegator.search(read, caller)

    async def set_target(self, target: ShardTarget) -> None:
        await self._recover(target.manifest.vchannel)
        self._terms.accept(target.coordinator_term)
        owned = self._channels.of_shard(target.manifest.vchannel)
        if owned.following is not None:
            # The view can be served only once this follower has applied everything that the manifest covers.
            await owned.following.reach(target.manifest.flushed_through)
        try:
            shard = self._channels.of_shard(target.manifest.vchannel).channel.shard(target.manifest.vchannel)
        except QuarantinedError:
            return  # The collection's other shards are placed all the same.
        shard.unloaded_reason = target.quarantine
        if target.manifest.version >= shard.manifest.version and not shard.committed:
            shard.install(target.manifest)
        shard.expect(target.loaded)
        if not target.loaded or target.ready:
            shard.serve(target)

    async def status(self, vchannel: str) -> ShardStatus:
        await self._recover(vchannel)
        status = self._channels.of_shard(vchannel).channel.shard(vchannel).status()
        return msgspec.structs.replace(status, is_sealing=self._scheduler.is_flushing(vchannel))

    async def pass_timestamp(self, pchannel: str, timestamp: int) -> int:
        owned = self._channels.get(pchannel)
        if owned is None or owned.following is not None:
            raise ChannelNotAvailableError(pchannel)
        for vchannel in list(owned.channel.deferred):
            await self._recover(vchannel)
        for vchannel, shard in owned.channel.shards.items():
            if not shard.dropped:
                self._flusher.keep_moment(vchannel, timestamp)
        return await owned.channel.pass_timestamp(timestamp)

    async def shortage(self) -> str:
        found = self.backpressure.shortage()
        return "" if found is None else found.message

    def shards(self) -> list[Shard]:
        """Return the shards that this node owns or follows, except dropped ones."""
        return [one for owned in self._channels.values() for one in owned.channel.shards.values() if not one.dropped]

    async def conditions(self) -> tuple[Condition, ...]:
        found = [
            Condition(ConditionKind.QUARANTINED, f"shard {one.vchannel}: {one.quarantine}", one.manifest.collection_id)
            for one in self.shards()
            if one.quarantine
        ]
        found += self.host_conditions()
        shortage = await self.shortage()
        return (*found, Condition(ConditionKind.WRITES_REFUSED, shortage)) if shortage else tuple(found)

    async def wal_usage(self) -> WalUsage:
        return wal_usage(one.channel for one in self._channels.values() if one.following is None)

    async def ping(self) -> tuple[str, ...]:
        return tuple(sorted(pchannel for pchannel, owned in self._channels.items() if owned.following is None))

    # --- sealing ----------------------------------------------------------------------------------------------------
    async def flush(self, vchannel: str) -> FlushReply:
        await self._recover(vchannel)
        if self._channels.of_shard(vchannel).following is not None:
            raise ChannelNotAvailableError(vchannel)
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        self._scheduler.flush(shard)
        return FlushReply(shard.last_timestamp, shard.last_position, is_sealing=shard.has_unflushed)

    def batch_applied(self, shards: list[Shard]) -> None:
        """Start the flushes that are due after these shards of one channel were written."""
        if shards and (owned := self._channels.get(pchannel_of(shards[0].vchannel))) is not None:
            self._policy.written(owned, shards)

    def shard_dropped(self, channel: Channel, shard: Shard) -> None:
        """Release what the node still holds for a shard that has applied its drop."""
        self._policy.forget([shard])
        self._flusher.forget(shard.vchannel)
        self._dropped.add(channel, shard)
