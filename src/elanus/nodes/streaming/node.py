"""The streaming node: owns pchannels, serves their shards and seals growing segments."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from math import isfinite
from typing import Final, NamedTuple

import msgspec

from elanus.base.errors import (
    ElanusError,
    InvariantError,
    QuarantinedError,
)
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.offload import LoopBudget
from elanus.base.telemetry.events import Events
from elanus.base.telemetry.profile import record_apart
from elanus.meta.catalog import fetch
from elanus.meta.records import (
    Collection,
    collection_key,
)
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError, PartitionNotFoundError, WriteConflictError
from elanus.model.health import Condition, ConditionKind
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.segment import Manifest
from elanus.model.status import StatusWarning
from elanus.model.wal_records import DdlOperation, ShardChange
from elanus.nodes.cluster.replica_choice import IsRemote, ReplicaChooser
from elanus.nodes.cluster.term_fence import HighestTerm
from elanus.nodes.protocols.contracts import (
    Coordinator,
    FlushReply,
    Query,
    ShardStatus,
    ShardTarget,
    ShardWrite,
    TargetChange,
    WriteReply,
)
from elanus.nodes.protocols.monitoring import WalUsage
from elanus.nodes.protocols.profiling import shard_read, with_profile
from elanus.nodes.protocols.reads import ReadOutcome, ShardReads, gather_outcomes, outcome_of
from elanus.nodes.protocols.target_changes import apply_target_change
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.nodes.streaming.channel import RETAINED_DDL_RECORDS_MAX, Channel
from elanus.nodes.streaming.delegator import Delegator
from elanus.nodes.streaming.dormancy import ShardCache, ShardServices
from elanus.nodes.streaming.dropped_shards import DroppedShards
from elanus.nodes.streaming.flush import Flusher, Storage
from elanus.nodes.streaming.flush_policy import FlushPolicy
from elanus.nodes.streaming.flush_scheduler import FlushScheduler
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.key_filters import KeyFilterLoader
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.linking import GraphLinker
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.nodes.streaming.ownership import ChannelOwnership, ChannelServices
from elanus.nodes.streaming.query_batching import UNBATCHED, BatchingCaller, QueryNodeCaller
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.replication import ReplicationPeers, ReplicationService
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.term_check import TermCheck
from elanus.nodes.streaming.usage_report import wal_usage
from elanus.nodes.streaming.wal_loss import WalLossGuard
from elanus.nodes.streaming.wal_rolling import WalRoller
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.search.execute import SegmentExecutor
from elanus.search.pending import PendingRead, ReadResult, StartedRead, WaitReason, defer, finish, finish_all
from elanus.wal.log import Log, RestartableLog, SharedLog

SEARCH_PAUSE_S_MAX: Final = 60.0
"""A shard counts as being searched for this long after a search."""


class StreamingPeers(NamedTuple):
    """Whom a streaming node calls. With `replication`, followers get records from a channel's owner, not the WAL."""

    coordinator: Coordinator
    query: Mapping[int, Query]
    replication: ReplicationPeers | None
    is_remote: IsRemote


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
        peers: StreamingPeers,
    ) -> None:
        coordinator, nodes, replication, is_remote = peers
        runtime, channels = storage.runtime, OpenChannels()
        self.node_id = node_id
        self._storage = storage
        self._log = log
        self._execution = execution
        self._limits = limits
        self._events = events
        self._channels = channels
        self.backpressure = Backpressure(storage, limits, self._channels)
        self.recovery = self.recovery_kind(storage, log, events)
        self._truncator = WalTruncator(storage, log, events)
        self._dropped = DroppedShards(storage, self._channels, self._truncator)
        self._loss_guard: WalLossGuard | None = None
        self._terms = HighestTerm()
        self.replication_service = ReplicationService(runtime.tasks, self._channels)
        self.host_conditions = storage.conditions
        linker = GraphLinker(runtime, events, execution.graphs, execution.threads)
        self._interims = InterimBuilds(runtime, events, enabled=limits.interim_indexes, linker=linker)
        self._replication = replication
        self._coordinator = coordinator
        self._nodes = nodes
        self._replicas = ReplicaChooser(runtime.clock, runtime.tasks, nodes, is_remote)
        self._key_filters = KeyFilterLoader(runtime, storage.objects, nodes)
        self._flusher = Flusher(storage, coordinator, limits.retention_ms)
        self._scheduler = FlushScheduler(runtime, channels, self._flusher, self._truncator, events)
        self._roller = WalRoller(storage, limits, self._scheduler, self._truncator, events)
        self._policy = FlushPolicy(runtime, limits, channels, self._scheduler, self._truncator, self._roller)
        runtime.memory.track(Consumer.GROWING, channels.growing_bytes, self._policy.reclaim)
        if isinstance(log, RestartableLog):
            self._loss_guard = WalLossGuard(
                storage,
                log,
                events,
                recovery=self.recovery,
                flusher=self._flusher,
                truncator=self._truncator,
            )
        services = ChannelServices(
            self._new_channel,
            self.recovery,
            self._flusher,
            self._policy,
            self._truncator,
            limits,
            replication,
            self._loss_guard,
        )
        self._ownership = ChannelOwnership(node_id, storage, log, events, channels, services)
        shard_services = ShardServices(coordinator, self.recovery, self._flusher, self._scheduler, self._policy)
        self._cache = ShardCache(storage, events, channels, shard_services, limits.open_shards_max)

    # --- ownership --------------------------------------------------------------------------------------------------
    async def assign(self, pchannel: str, term: int) -> None:
        await self._ownership.assign(pchannel, term)
        self._cache.enforce_limit()

    async def resign(self, pchannel: str, term: int) -> None:
        await self._ownership.resign(pchannel, term)

    async def follow(self, pchannel: str, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        await self._ownership.follow(pchannel)

    async def unfollow(self, pchannel: str, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        await self._ownership.unfollow(pchannel)

    def fenced(self, channel: Channel) -> None:
        """Handle the channel's WAL having been opened under a higher term."""
        self._ownership.fenced(channel)

    def _new_channel(self, pchannel: str) -> OpenChannel:
        runtime = self._storage.runtime
        channel = Channel(
            runtime,
            pchannel,
            self._coordinator,
            self,
            log_is_shared=isinstance(self._log, SharedLog),
            skipped_records=self._limits.skipped_records,
            append_interval_s=self._limits.append_interval_s,
        )
        term_check = TermCheck(runtime.clock, lambda: self._ownership.current_term(channel))
        if self._replication is not None:
            term_check.add_fallback(runtime.tasks, lambda: self._ownership.term_from_wal(channel))
        delegator = Delegator(
            runtime,
            channel,
            term_check,
            self._nodes,
            self._execution,
            self._interims,
            replicas=self._replicas,
            segment_ratio=self._limits.segment_ratio,
            followers_confirm=self._replication is not None,
            wait_view=self._wait_view,
            key_filters=self._key_filters,
        )
        return OpenChannel(channel, delegator, term_check)

    async def _wait_view(self, shard: Shard) -> None:
        await self._cache.wait_view(shard)

    def new_shard(self, change: ShardChange, before: Position) -> Shard:
        """Create the shard for a creation record that directly follows `before`."""
        assert change.schema is not None
        manifest = Manifest(vchannel=change.vchannel, collection_id=change.collection_id, version=0, token="", term=0)
        return Shard(manifest, change.schema, committed=False, replay_after=before)

    async def prepare_handover(self) -> None:
        """Flush what would take the next owner long to replay, since a channel is unavailable during its replay."""
        await self._policy.shorten_replay()

    async def close(self) -> None:
        """Finish the pending appends and close every WAL."""
        await self._ownership.close()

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
    async def _open_shard(self, vchannel: str) -> None:
        """Bring a deferred or dormant shard into memory. Every call that reads or changes a shard starts with this."""
        await self._ownership.recover(vchannel)
        await self._cache.wake(vchannel)

    async def apply_change(self, change: ShardChange, coordinator_term: int) -> Position:
        await self._open_shard(change.vchannel)
        self._terms.accept(coordinator_term)
        channel = self._channels.of_shard(change.vchannel).channel
        if (shard := channel.shards.get(change.vchannel)) is not None:
            self._cache.note_use(shard)
        reply = await channel.change(change)
        self._cache.enforce_limit()
        return reply.position

    async def log_definition(self, definition: DdlOperation, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        owned = self._channels.of_shard(definition.vchannel)
        await owned.channel.change(definition)
        if owned.channel.retained_ddl_records == RETAINED_DDL_RECORDS_MAX:
            self._truncator.start(owned)

    async def write(self, write: ShardWrite) -> WriteReply:
        if not write.precedes_swap:
            await self.backpressure.wait_for_memory(write)
        opened = self._channels.of_shard(write.vchannel)
        channel = opened.channel
        shard = channel.shards.get(write.vchannel)
        if shard is None or write.schema_version > shard.schema.version:
            await self._prepare_shard(write.vchannel, write.schema_version)
            channel = self._channels.of_shard(write.vchannel).channel
        else:
            self._cache.use_count = shard.last_use = self._cache.use_count + 1  # `note_use`, without a call
        if write.after_timestamp:
            await channel.pass_timestamp(write.after_timestamp)
        try:
            reply = await channel.write(write)
        except PartitionNotFoundError:
            await self._adopt_partitions(write.vchannel)
            reply = await self._channels.of_shard(write.vchannel).channel.write(write)
        except WriteConflictError:
            if not write.reports_conflicts or write.guard_timestamp is None:
                raise
            shard = channel.shard(write.vchannel)
            keys = write.touched_keys(shard.schema.primary.field_id)
            return WriteReply(0, ORIGIN, shard.find_conflicts(keys, write.guard_timestamp))
        if shard is not None:
            self._interims.extend_postings(shard.active)
            if write.delete_keys is not None:
                opened.delegator.services.sealed.pass_on_deletes(shard)
            if shard.key_filters.missing:
                self._key_filters.load_soon(shard, shard.manifest)
        return reply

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
        await self._open_shard(vchannel)
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        self._cache.note_use(shard)
        if version > shard.schema.version:
            stored = await fetch(self._storage.meta, Collection, collection_key(shard.manifest.collection_id))
            if stored is not None:
                shard.adopt_schema(stored.record.schema)

    async def search(self, read: ShardRead) -> Hits:
        hits = await self._read(read, LoopBudget(self._execution.inline_us_max), UNBATCHED)
        assert isinstance(hits, Hits)
        return hits

    async def query(self, read: ShardRead) -> QueryResult:
        result = await self._read(read, LoopBudget(self._execution.inline_us_max), UNBATCHED)
        assert isinstance(result, QueryResult)
        return result

    async def read_shards(self, reads: ShardReads) -> tuple[ReadOutcome, ...]:
        budget = LoopBudget(self._execution.inline_us_max)
        caller = BatchingCaller(self._storage.runtime.clock)
        if reads.read.profiled:  # Each shard's profile needs the context of a task.
            return await gather_outcomes(self._read(read, budget, caller) for read in reads.each)
        started: list[ReadOutcome | PendingRead] = []
        for read in reads.each:
            try:
                started.append(self._start_read(read, budget, caller))
            except InvariantError:
                raise  # The node is at fault, not this shard.
            except ElanusError as error:
                started.append(error)
        return tuple(await finish_all(started, lambda pending: outcome_of(finish(pending))))

    async def _read(self, read: ShardRead, budget: LoopBudget, caller: QueryNodeCaller) -> ReadResult:
        if read.profiled:
            now_s = self._storage.runtime.clock.monotonic_s
            span = record_apart("shard", now_s, f"streaming node {self.node_id}", shard=read.vchannel)
            return await with_profile(span, self._read(shard_read(read, profiled=False), budget, caller))
        return await finish(self._start_read(read, budget, caller))

    def _start_read(self, read: ShardRead, budget: LoopBudget, caller: QueryNodeCaller) -> StartedRead:
        owned = self._channels.of_shard(read.vchannel)
        shard = owned.channel.shards.get(read.vchannel)
        if shard is None or read.vchannel in owned.channel.deferred or read.schema_version > shard.schema.version:
            return defer(WaitReason.RECOVERY, partial(self._prepare_and_start, read, budget, caller))
        self._cache.use_count = shard.last_use = self._cache.use_count + 1  # `note_use`, without a call
        if read.vector is not None:
            shard.searched_s = self._storage.runtime.clock.monotonic_s()
        return owned.delegator.start(read, budget, caller)

    async def _prepare_and_start(self, read: ShardRead, budget: LoopBudget, caller: QueryNodeCaller) -> StartedRead:
        await self._prepare_shard(read.vchannel, read.schema_version)
        return self._channels.of_shard(read.vchannel).delegator.start(read, budget, caller)

    async def set_target(self, target: ShardTarget) -> None:
        if not (target.loaded or target.quarantine) and self._cache.dormant_status(target.manifest.vchannel):
            self._terms.accept(target.coordinator_term)
            return  # It has no view to give up.
        await self._open_shard(target.manifest.vchannel)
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
        elif not target.loaded and owned.following is not None and target.manifest.version > shard.manifest.version:
            shard.install(target.manifest)  # This frees the growing rows that the owner has flushed.
        if target.loaded and shard.view is None:
            self._cache.note_use(shard)
        shard.expect(target.loaded)
        if not target.loaded or target.ready:
            shard.serve(target)
        shard.last_target = target if target.loaded else None
        if not target.loaded:
            self._cache.enforce_limit()

    async def change_target(self, change: TargetChange) -> bool:
        vchannel = change.target.manifest.vchannel
        shard = self._channels.of_shard(vchannel).channel.shards.get(vchannel)
        target = None if shard is None else apply_target_change(shard.last_target, change)
        if target is not None:
            await self.set_target(target)
        return target is not None

    async def list_served_shards(self) -> tuple[str, ...]:
        return self._cache.list_served()

    async def status(self, vchannel: str) -> ShardStatus:
        await self._ownership.recover(vchannel)
        if (status := self._cache.dormant_status(vchannel)) is not None:
            return status
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        is_sealing = self._scheduler.is_flushing(vchannel)
        age_s = self._storage.runtime.clock.monotonic_s() - shard.searched_s
        return msgspec.structs.replace(
            shard.status(),
            is_sealing=is_sealing,
            is_searched=age_s < SEARCH_PAUSE_S_MAX,
            search_age_s=age_s if isfinite(age_s) else None,
        )

    async def pass_timestamp(self, pchannel: str, timestamp: int) -> int:
        owned = self._channels.get(pchannel)
        if owned is None or owned.following is not None:
            raise ChannelNotAvailableError(pchannel)
        for vchannel in list(owned.channel.deferred):
            await self._ownership.recover(vchannel)
        owned.backup_timestamp = timestamp
        for vchannel, shard in owned.channel.shards.items():
            if not shard.dropped:
                self._flusher.keep_moment(vchannel, timestamp)
        return await owned.channel.pass_timestamp(timestamp)

    async def shortage(self) -> str:
        found = self.backpressure.shortage()
        return "" if found is None else found.message

    def shards(self) -> list[Shard]:
        """Return the shards that this node owns or follows, except dropped and dormant ones."""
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

    def warn_of_wal(self) -> list[StatusWarning]:
        """Return the status warnings about this node's topics on a broker."""
        return [] if self._loss_guard is None else self._loss_guard.list_warnings()

    async def wal_usage(self) -> WalUsage:
        return wal_usage(one.channel for one in self._channels.values() if one.following is None)

    async def ping(self) -> tuple[str, ...]:
        return tuple(sorted(pchannel for pchannel, owned in self._channels.items() if owned.following is None))

    # --- sealing ----------------------------------------------------------------------------------------------------
    async def flush(self, vchannel: str) -> FlushReply:
        await self._ownership.recover(vchannel)
        if self._channels.of_shard(vchannel).following is not None:
            raise ChannelNotAvailableError(vchannel)
        if (status := self._cache.dormant_status(vchannel)) is not None:
            return FlushReply(status.last_timestamp, status.flushed_through, is_sealing=False)
        shard = self._channels.of_shard(vchannel).channel.shard(vchannel)
        shard.is_filling = False
        self._scheduler.flush(shard)
        return FlushReply(shard.last_timestamp, shard.last_position, is_sealing=shard.has_unflushed)

    async def roll_wal(self, pchannel: str) -> None:
        if not self.is_open(pchannel):
            raise ChannelNotAvailableError(pchannel)
        await self._roller.roll(self._channels[pchannel])

    async def roll_due_wals(self) -> None:
        """Do the rolls that are due now, for a process that is about to exit."""
        for owned in list(self._channels.values()):
            await self._roller.roll_if_due(owned)

    def batch_applied(self, shards: list[Shard]) -> None:
        """Start the flushes that are due after these shards of one channel were written."""
        if shards and (owned := self._channels.get(pchannel_of(shards[0].vchannel))) is not None:
            self._policy.written(owned, shards)

    def shard_dropped(self, channel: Channel, shard: Shard) -> None:
        """Release what the node still holds for a shard that has applied its drop."""
        self._policy.forget([shard])
        self._flusher.forget(shard.vchannel)
        self._dropped.add(channel, shard)
