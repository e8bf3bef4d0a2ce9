"""The streaming node: owns pchannels, serves their shards and seals growing segments.

`assign` opens a channel. These steps, in this order, prevent two nodes from acknowledging writes concurrently:

1. Read the channel's record, which must have the assigned term. Its `replay_from` is read after the term was written,
   so it is current, and WAL truncated by an earlier owner is not mistaken for data loss.
2. Open the WAL, which fences appends from all lower terms. Before the first append, a meta store transaction confirms
   the term, because this node may have been so slow that it already has a successor.
3. Read the shards' manifests and replay the WAL above each one's `flushed_through`. New timestamps are above all that
   were seen. Only then accept writes.

If an append fails so that the WAL must be reopened, the coordinator writes a higher term and assigns the channel again.
If this node has held every term since it loaded the shards, they stay in memory: they hold exactly what was applied,
and the replay adds whatever a batch with unknown outcome left in the WAL. If another node owned the channel in between,
it may have acknowledged writes, sealed them and truncated the WAL, so that a replay would miss them; the shards are
then dropped and reloaded. An owner that learns that a higher term has opened drops them immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec
import numpy as np

from elanus.base.errors import (
    PASSING,
    Action,
    CorruptedError,
    ElanusError,
    FencedError,
    OverloadedError,
    QuarantinedError,
    UnavailableError,
)
from elanus.base.limits import MIB
from elanus.base.process.malloc_tuning import release_memory
from elanus.base.runtime.error_isolation import contained
from elanus.base.runtime.offload import LoopTime
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import Stored, advance_replay, fetch, fetch_all, fetch_channel, owns, run
from elanus.meta.integrity import WAY_OUT
from elanus.meta.manifests import Manifests
from elanus.meta.records import (
    COLLECTIONS,
    LOADS,
    SAVED_DEFINITION,
    Collection,
    CollectionState,
    LoadRecord,
    Pchannel,
    SavedDefinition,
    ShardPointer,
    collection_key,
    owner_key,
    shard_key,
)
from elanus.meta.store import Compare, Transaction
from elanus.model.channel import Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError, UnsupportedError
from elanus.model.health import Condition, ConditionKind
from elanus.model.reads import Found, Hits, ShardRead
from elanus.model.segment import Manifest
from elanus.model.wal_records import Definition, ShardChange
from elanus.nodes.cluster.term_fence import HighestTerm
from elanus.nodes.protocols.contracts import (
    Coordinator,
    FlushReply,
    Query,
    ShardStatus,
    ShardTarget,
    ShardWrite,
    WriteReply,
)
from elanus.nodes.protocols.prepared_search import Refusal, ShardRepeat
from elanus.nodes.protocols.reads import ReadAnswer, ShardReads, answers
from elanus.nodes.streaming.backpressure import Room
from elanus.nodes.streaming.channel import DEFINITIONS_KEPT_MAX, Channel
from elanus.nodes.streaming.delegator import Delegator, Evidence
from elanus.nodes.streaming.flush import Flusher, Storage, replay_position
from elanus.nodes.streaming.follower import Following
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.prepared_search import Searchers, shard_again
from elanus.nodes.streaming.query_batching import Asking, Together
from elanus.nodes.streaming.shard import Shard
from elanus.objects.store import ObjectNotFoundError
from elanus.search.execute import Execution
from elanus.search.prepared import Ready
from elanus.wal.log import Log, SharedLog
from elanus.wal.records import decode_record

FLUSH_RETRY_S: Final = 1.0
RELEASE_BYTES_MIN: Final = 16 * MIB


class StreamingLimits(msgspec.Struct, frozen=True):
    """Settings of a streaming node.

    `growing_bytes_max`: a growing segment is sealed at this size. Writes get a retriable error while a shard has
    `growing_bytes_stop` of growing data, the disk has less than `free_bytes_min` free, or the process uses more than
    `memory_share_max` of its memory; they are throttled from `memory_share_slow`. `growing_idle_s`: growing rows are
    sealed after this long without writes. `retention_ms`: how long deleted rows stay visible to reads at older
    timestamps. `interim_indexes`: whether large growing segments get them. `segment_ratio`: see
    `search.vector_pruning`.
    """

    growing_bytes_max: int
    growing_bytes_stop: int
    growing_idle_s: float
    free_bytes_min: int
    retention_ms: int
    deletes_max: int = 1_000_000
    interim_indexes: bool = True
    segment_ratio: float = 0.0
    memory_share_slow: float = 1.0
    memory_share_max: float = 1.0


class _Owned:
    """A channel on this node, with its delegator and ownership state."""

    def __init__(self, channel: Channel, delegator: Delegator, evidence: Evidence) -> None:
        self.channel = channel
        self.delegator = delegator
        self.evidence = evidence
        self.owner: Stored[Pchannel] | None = None
        self.own_through = 0
        """This node was assigned every term from the channel's current one through this one."""
        self.following: Following | None = None
        self.releasing = asyncio.Lock()
        """Held while advancing the replay position, which each of the channel's shards does after a flush."""

    def continues(self, term: int) -> bool:
        """Return whether no other node can have owned the channel between the in-memory state's term and `term`."""
        return self.channel.term == 0 or term <= self.own_through + 1

    @property
    def guard(self) -> Compare:
        """The compare that guards every commit of this owner."""
        if self.owner is None:
            raise UnavailableError(f"{self.channel.pchannel} is not open")
        return owns(self.owner)


class StreamingNode:
    """Implements `contracts.Streaming`."""

    def __init__(
        self,
        node_id: int,
        storage: Storage,
        log: Log,
        execution: Execution,
        limits: StreamingLimits,
        events: Events,
    ) -> None:
        self.node_id = node_id
        self._storage = storage
        self._log = log
        self._execution = execution
        self._limits = limits
        self._events = events
        self._channels: dict[str, _Owned] = {}
        self._opening: dict[str, asyncio.Lock] = {}
        self._flush_through: dict[str, Position] = {}
        self._idling: set[str] = set()
        self._room = Room(storage, limits.memory_share_slow, limits.memory_share_max, limits.free_bytes_min)
        self._terms = HighestTerm()
        self._interims = InterimBuilds(storage.runtime, events, enabled=limits.interim_indexes)

    def connect(self, coordinator: Coordinator, nodes: Mapping[int, Query]) -> None:
        """Set the node's peers. Must be called before any channel is assigned."""
        self._coordinator = coordinator
        self._nodes = nodes
        self._flusher = Flusher(self._storage, coordinator, self._limits.retention_ms)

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

    async def _promote(self, owned: _Owned, term: int) -> None:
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

    async def _begin_to_follow(self, pchannel: str) -> Following:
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
        await self._load_shards(channel)
        channel.applied = record.replay_from.record.position
        follower = self._log.follow(pchannel, channel.applied)
        owned.following = Following(self._storage.runtime, channel, follower, partial(self._lose, channel))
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
        self._let_go(channel, lambda owned: owned.following is not None)

    def fenced(self, channel: Channel) -> None:
        """Drop a fenced channel's stale shards, unless this node itself is opening the higher term."""
        self._let_go(channel, lambda owned: not owned.channel.is_owned and not self._opening[channel.pchannel].locked())

    def _let_go(self, channel: Channel, is_stale: Callable[[_Owned], bool]) -> None:
        """Drop a channel in the background, if `is_stale` still holds then.

        The last append of a channel that was dropped long ago may call this late; a newer channel of the same name is
        kept.
        """

        async def forget() -> None:
            owned = self._channels.get(channel.pchannel)
            if owned is not None and owned.channel is channel and is_stale(owned):
                await self._forget(channel.pchannel)

        self._storage.runtime.tasks.spawn(forget(), name=f"forget {channel.pchannel}")

    def _new_channel(self, pchannel: str) -> _Owned:
        runtime = self._storage.runtime
        channel = Channel(runtime, pchannel, self._coordinator, self, log_is_shared=isinstance(self._log, SharedLog))
        evidence = Evidence(runtime.clock, lambda: self._current_term(channel))
        delegator = Delegator(runtime, channel, evidence, self._nodes, self._execution, self._interims)
        delegator.segment_ratio = self._limits.segment_ratio
        return _Owned(channel, delegator, evidence)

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

    def _following(self, channel: Channel) -> Following:
        owned = self._channels.get(channel.pchannel)
        if owned is None or owned.channel is not channel or owned.following is None:
            raise UnavailableError(f"{channel.pchannel} is no longer followed here")
        return owned.following

    async def _open(self, owned: _Owned, term: int, *, followed: bool = False) -> None:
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
            await self._load_shards(channel)
        await self._replay(channel, max(replay_from, channel.applied))
        if followed:
            await self._take_newest(channel)
        channel.stamps.raise_floor(record.replay_from.record.timestamp)
        for shard in channel.shards.values():
            channel.stamps.raise_floor(max(shard.last_timestamp, shard.manifest.timestamp_max))
        owned.owner = record.owner
        channel.own(term, writer)

    async def _load_shards(self, channel: Channel) -> None:
        """Load the channel's shards from their manifests.

        Reads of loaded collections wait for the coordinator's target.
        """
        manifests = Manifests(self._storage.runtime, self._storage.meta, self._storage.objects)
        loads = {stored.record.collection_id for stored in await fetch_all(self._storage.meta, LoadRecord, LOADS)}
        for stored in await fetch_all(self._storage.meta, Collection, COLLECTIONS):
            collection = stored.record
            if collection.state is not CollectionState.CREATED:
                continue
            for vchannel in collection.vchannels:
                if pchannel_of(vchannel) != channel.pchannel:
                    continue
                shard = await self._read_shard(manifests, collection, vchannel)
                shard.partition_ids.update(partition.partition_id for partition in collection.partitions)
                shard.expect(collection.collection_id in loads and not shard.quarantine)
                channel.shards[vchannel] = shard

    async def _read_shard(self, manifests: Manifests, collection: Collection, vchannel: str) -> Shard:
        """Return the shard as its manifest has it; empty and quarantined if the manifest is damaged."""
        try:
            head = await manifests.read(vchannel)
        except (CorruptedError, ObjectNotFoundError) as error:
            stored = await fetch(self._storage.meta, ShardPointer, shard_key(vchannel))
            if stored is None:
                raise ChannelNotAvailableError(vchannel) from error
            pointer = stored.record
            empty = Manifest(vchannel, collection.collection_id, pointer.version, "", 0, pointer.flushed_through)
            shard = Shard(empty, collection.schema, committed=True, replay_after=_replay_after(pointer))
            shard.enter_quarantine(f"{error.message}; stop the server, then {WAY_OUT}")
            self._events.error("shard.quarantined", shard=vchannel, reason=shard.quarantine)
            return shard
        if head is None:
            raise ChannelNotAvailableError(vchannel)
        return Shard(head.manifest, collection.schema, committed=True, replay_after=_replay_after(head.pointer.record))

    async def _take_newest(self, channel: Channel) -> None:
        """Install the manifests that the previous owner committed."""
        manifests = Manifests(self._storage.runtime, self._storage.meta, self._storage.objects)
        for vchannel, shard in list(channel.shards.items()):
            if shard.quarantine:
                continue
            try:
                head = await manifests.read(vchannel)
            except (CorruptedError, ObjectNotFoundError) as error:
                shard.enter_quarantine(f"{error.message}; stop the server, then {WAY_OUT}")
                continue
            if head is not None and (not shard.committed or head.manifest.version > shard.manifest.version):
                shard.install(head.manifest)

    async def _replay(self, channel: Channel, after: Position) -> None:
        channel.applied = after
        async for position, data in self._log.read(channel.pchannel, after):
            channel.apply(decode_record(data), position)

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

    def _owned(self, vchannel: str) -> _Owned:
        owned = self._channels.get(pchannel_of(vchannel))
        if owned is None:
            raise ChannelNotAvailableError(vchannel)
        return owned

    # --- writes and reads -------------------------------------------------------------------------------------------
    async def apply_change(self, change: ShardChange, coordinator_term: int) -> Position:
        self._terms.accept(coordinator_term)
        reply = await self._owned(change.vchannel).channel.change(change)
        return reply.position

    async def log_definition(self, definition: Definition, coordinator_term: int) -> None:
        self._terms.accept(coordinator_term)
        owned = self._owned(definition.vchannel)
        await owned.channel.change(definition)
        if owned.channel.kept_definitions == DEFINITIONS_KEPT_MAX and not owned.releasing.locked():
            self._storage.runtime.tasks.spawn(self._try_release(owned), name=f"release {owned.channel.pchannel}")

    async def write(self, write: ShardWrite) -> WriteReply:
        await self._know_schema(write.vchannel, write.schema_version)
        return await self._owned(write.vchannel).channel.write(write)

    async def _know_schema(self, vchannel: str, version: int) -> None:
        """Fetch a newer schema from the catalog if the WAL has not delivered it.

        A follower may be lagging. An owner that took over during a DDL operation skips its record, which is already
        flushed, and the catalog gets the schema only later.
        """
        shard = self._owned(vchannel).channel.shard(vchannel)
        if version > shard.schema.version:
            stored = await fetch(self._storage.meta, Collection, collection_key(shard.manifest.collection_id))
            if stored is not None:
                shard.learn_schema(stored.record.schema)

    async def search(self, read: ShardRead) -> Hits:
        await self._know_schema(read.vchannel, read.schema_version)
        return await self._owned(read.vchannel).delegator.search(read)

    def repeat(self, read: ShardRead) -> ShardRepeat | None:
        """Prepare a search of a shard (`protocols.prepared_search`)."""
        vchannel, pchannel = read.vchannel, pchannel_of(read.vchannel)
        owned = self._channels.get(pchannel)
        shard = None if owned is None else owned.channel.shards.get(vchannel)
        searchers = Searchers(self._nodes, self._execution, self._interims)
        again = None if shard is None else shard_again(searchers, shard, read)
        if again is None:
            return None

        def plan(queries: np.ndarray, loop_time: LoopTime) -> Ready | Refusal:
            owned = self._channels.get(pchannel)
            shard = None if owned is None else owned.channel.shards.get(vchannel)
            if owned is None or shard is None:
                return Refusal.OUTDATED
            return again.plan(shard, owned.evidence, queries, loop_time)

        return plan

    async def query(self, read: ShardRead) -> Found:
        await self._know_schema(read.vchannel, read.schema_version)
        return await self._owned(read.vchannel).delegator.query(read)

    async def read_shards(self, reads: ShardReads) -> tuple[ReadAnswer, ...]:
        asking = Together(self._storage.runtime.clock)
        return await answers(self._read(one, asking) for one in reads.each)

    async def _read(self, read: ShardRead, asking: Asking) -> Hits | Found:
        await self._know_schema(read.vchannel, read.schema_version)
        delegator = self._owned(read.vchannel).delegator
        if read.vector is None:
            return await delegator.query(read, asking)
        return await delegator.search(read, asking)

    async def set_target(self, target: ShardTarget) -> None:
        self._terms.accept(target.coordinator_term)
        owned = self._owned(target.manifest.vchannel)
        if owned.following is not None:
            # The view can be served only once this follower has applied everything that the manifest covers.
            await owned.following.reach(target.manifest.flushed_through)
        try:
            shard = self._owned(target.manifest.vchannel).channel.shard(target.manifest.vchannel)
        except QuarantinedError:
            return  # The collection's other shards are placed all the same.
        shard.unloaded_reason = target.quarantine
        if target.manifest.version >= shard.manifest.version and not shard.committed:
            shard.install(target.manifest)
        shard.expect(target.loaded)
        if not target.loaded or target.ready:
            before = shard.growing_bytes
            shard.serve(target)
            if before - shard.growing_bytes > RELEASE_BYTES_MIN:
                await self._storage.runtime.compute.run_io(release_memory)

    async def status(self, vchannel: str) -> ShardStatus:
        status = self._owned(vchannel).channel.shard(vchannel).status()
        return msgspec.structs.replace(status, is_sealing=vchannel in self._flush_through)

    async def pass_timestamp(self, pchannel: str, timestamp: int) -> int:
        owned = self._channels.get(pchannel)
        if owned is None or owned.following is not None:
            raise ChannelNotAvailableError(pchannel)
        for vchannel in owned.channel.shards:
            self._flusher.keep_moment(vchannel, timestamp)
        return await owned.channel.pass_timestamp(timestamp)

    async def shortage(self) -> str:
        found = self._room.shortage()
        return "" if found is None else found.message

    async def conditions(self) -> tuple[Condition, ...]:
        found = [
            Condition(ConditionKind.QUARANTINED, f"shard {vchannel}: {shard.quarantine}", shard.manifest.collection_id)
            for owned in self._channels.values()
            for vchannel, shard in owned.channel.shards.items()
            if shard.quarantine and not shard.dropped
        ]
        shortage = await self.shortage()
        return (*found, Condition(ConditionKind.WRITES_REFUSED, shortage)) if shortage else tuple(found)

    async def ping(self) -> tuple[str, ...]:
        return tuple(sorted(pchannel for pchannel, owned in self._channels.items() if owned.following is None))

    # --- sealing ----------------------------------------------------------------------------------------------------
    async def flush(self, vchannel: str) -> FlushReply:
        if self._owned(vchannel).following is not None:
            raise ChannelNotAvailableError(vchannel)
        shard = self._owned(vchannel).channel.shard(vchannel)
        self._start_flush(shard)
        return FlushReply(shard.last_timestamp, shard.last_position, is_sealing=shard.has_unflushed)

    def check_room(self, shard: Shard) -> None:
        """Reject a write, before it is timestamped, if memory or disk space is short."""
        if shard.growing_bytes > self._limits.growing_bytes_stop:
            raise OverloadedError(f"{shard.vchannel} holds too much growing data; it is being sealed")
        if shortage := self._room.shortage():
            raise shortage

    def pause_s(self, size_bytes: int) -> float:
        """Return the backpressure delay for writes of this size."""
        return self._room.pause_s(size_bytes)

    def batch_applied(self, shards: list[Shard]) -> None:
        """Seal full growing segments, and start an idle timer for the others."""
        for shard in shards:
            if self._is_full(shard) or shard.deletes.count >= self._limits.deletes_max:
                self._start_flush(shard)
            elif shard.vchannel not in self._idling and shard.has_unflushed:
                self._idling.add(shard.vchannel)
                self._storage.runtime.tasks.spawn(self._flush_when_idle(shard), name=f"idle {shard.vchannel}")

    async def _flush_when_idle(self, shard: Shard) -> None:
        seen = None
        while shard.has_unflushed and not shard.dropped and seen != shard.last_position:
            seen = shard.last_position
            await self._storage.runtime.clock.sleep(self._limits.growing_idle_s)
        self._idling.discard(shard.vchannel)
        if shard.has_unflushed and not shard.dropped:
            self._start_flush(shard)

    def _start_flush(self, shard: Shard) -> None:
        """Have the shard's single flush task seal everything applied so far."""
        running = shard.vchannel in self._flush_through
        self._flush_through[shard.vchannel] = shard.last_position
        if not running:
            self._storage.runtime.tasks.spawn(self._flush_all(shard.vchannel), name=f"flush {shard.vchannel}")

    async def _flush_all(self, vchannel: str) -> None:
        """Flush until the requested position is sealed, then truncate the WAL below it."""
        try:
            while not await self._flush_once(vchannel):
                await self._storage.runtime.clock.sleep(FLUSH_RETRY_S)
        finally:
            del self._flush_through[vchannel]

    async def _flush_once(self, vchannel: str) -> bool:
        """Try once to flush, commit and truncate. Return False if it should be retried later."""
        try:
            owned = self._owned(vchannel)
            shard = owned.channel.shard(vchannel)
            if not shard.committed:
                return False
            term = owned.channel.term
            with contained(self._storage.runtime.tasks, f"flush of {vchannel}"):
                while shard.manifest.flushed_through < self._flush_through[vchannel] and not shard.dropped:
                    shard.check_quarantine()
                    await self._flusher.flush(shard, owned.guard, owned.channel.term)
                await self._flusher.settle(shard, owned.guard, owned.channel.term)
                await self._release_log(owned)
        except FencedError as error:
            self._events.warning("flush.failed", shard=vchannel, error=error.message)
            # If this node reopens or has reopened the channel, the rest is flushed under the newer term.
            return owned.channel.is_owned and owned.channel.term == term
        except (CorruptedError, ObjectNotFoundError) as error:
            self._events.error("flush.failed", shard=vchannel, error=error.message)
            return not await self._is_mended(owned.channel, shard, error)
        except ElanusError as error:
            self._events.warning("flush.failed", shard=vchannel, error=error.message)
            return error.action not in (Action.RETRY, Action.UNKNOWN)
        return shard.dropped or shard.manifest.flushed_through >= self._flush_through[vchannel]

    async def _is_mended(self, channel: Channel, shard: Shard, error: ElanusError) -> bool:
        """Report the damage that a flush met. Return whether the flush may succeed if it is repeated."""
        try:
            await channel.report_damage(shard, error)
        except ElanusError as outcome:
            return outcome.action in PASSING
        return False

    def _is_full(self, shard: Shard) -> bool:
        return shard.active.size_bytes >= self._limits.growing_bytes_max

    async def _try_release(self, owned: _Owned) -> None:
        """Truncate the WAL without a flush, since DDL records alone can fill an otherwise idle channel."""
        try:
            with contained(self._storage.runtime.tasks, f"truncation of {owned.channel.pchannel}"):
                await self._release_log(owned)
        except ElanusError as error:
            self._events.info("log.not_released", pchannel=owned.channel.pchannel, error=error.message)

    async def _release_log(self, owned: _Owned) -> None:
        """Advance the replay position past what committed manifests cover, then truncate the WAL below it."""
        channel, meta = owned.channel, self._storage.meta
        async with owned.releasing:
            position = replay_position(list(channel.shards.values()), channel.applied)
            if channel.kept_definitions:
                saved = await fetch(meta, SavedDefinition, SAVED_DEFINITION)
                position = min(position, channel.definitions_after(0 if saved is None else saved.record.number))
            record = await fetch_channel(meta, channel.pchannel)
            if record is None or owned.owner is None or position <= record.replay_from.record.position:
                return
            await run(meta, advance_replay(record, position, channel.stamps.last), (owned.guard,))
            await self._log.truncate(channel.pchannel, position)


def _replay_after(pointer: ShardPointer) -> Position:
    """Return the position above which the WAL is kept for a shard: that of its previous manifest."""
    return pointer.flushed_through if pointer.previous is None else pointer.previous_flushed_through
