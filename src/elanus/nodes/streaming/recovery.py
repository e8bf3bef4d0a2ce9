"""Rebuilds the shards of a channel from their manifests and the WAL.

Replay flushes as it goes when growing rows exceed their share of the memory budget, so a store opens with less memory
than it was written with. Such a flush is an ordinary one: if the process dies again, the next replay skips what it
committed.

A channel with many shards opens before they are recovered. Its replay only sorts their records by shard, without
decoding the rows, and each shard is recovered when it is first needed. A shard whose records are too large to be kept
for later is recovered during the replay. If the store has more shards than may be open, those that need none of their
records stay dormant.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Final

from elanus.base.errors import CorruptedError, ElanusError, FencedError
from elanus.base.limits import GIB, MIB
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.tasks import run_concurrently
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import fetch, stored
from elanus.meta.integrity import WAY_OUT
from elanus.meta.manifests import Manifests
from elanus.meta.records import (
    COLLECTIONS,
    LOADS,
    SHARDS,
    Collection,
    CollectionState,
    ShardPointer,
    collection_key,
    load_key,
    shard_key,
)
from elanus.model.channel import Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError
from elanus.model.segment import Manifest
from elanus.model.wal_records import ChangeKind, ChangeRecord, DdlRecord, Record
from elanus.nodes.crash_journal import JobCrashedError, StepJournal
from elanus.nodes.streaming.channel import Channel, record_name
from elanus.nodes.streaming.deferred_shard import DeferredShard, DormantShard
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.flush_policy import largest_shards
from elanus.nodes.streaming.limits import GROWING_SHARE_FLUSH
from elanus.nodes.streaming.shard import Shard
from elanus.objects.store import ObjectNotFoundError
from elanus.wal.log import Log
from elanus.wal.records import decode_record, peek_record

DEFERRED_SHARD_BYTES_MAX: Final = MIB
"""The records kept for one deferred shard. Applying them blocks the event loop."""
DEFERRED_SHARD_RECORDS_MAX: Final = 1024
DEFERRED_SHARE_MAX: Final = 0.1
"""Records are kept only from the start of the WAL, up to this share of the memory budget: they pin the buffers that
they were read into, and become growing rows without a flush."""
PROMOTED_SHARDS_AT_ONCE: Final = 32
REPLAY_STEP_RECORDS: Final = 64
REPLAY_STEP_BYTES: Final = 4 * MIB
"""A replay yields to the event loop after this many records or bytes, so that the node keeps its lease."""

Flush = Callable[[Shard], Awaitable[object]]


class ChannelRecovery:
    """Recovers the channels of one node."""

    def __init__(self, storage: Storage, log: Log, events: Events) -> None:
        self._storage = storage
        self._log = log
        self._events = events
        self.crashes = storage.crashes
        self._budget = storage.runtime.memory
        self._replaying: list[Channel] = []
        """Channels that are not open yet, so that their rows are counted nowhere else."""
        self._budget.track(Consumer.REPLAY, lambda: sum(channel.usage.total_bytes for channel in self._replaying))

    # --- manifests --------------------------------------------------------------------------------------------------
    async def list_shards(self, channel: Channel) -> None:
        """Add the channel's shards in the catalog to `channel.deferred`."""
        meta = self._storage.meta
        load_keys = {item.key for item in await meta.range(LOADS)}
        # A record contains its channels' names verbatim, so those of other channels need not be decoded.
        name = channel.pchannel.encode()
        collections = [stored(Collection, item).record for item in await meta.range(COLLECTIONS) if name in item.value]
        channel.deferred = {
            vchannel: DeferredShard(collection, load_key(collection.collection_id) in load_keys)
            for collection in collections
            for vchannel in collection.vchannels
            if collection.state is CollectionState.CREATED and pchannel_of(vchannel) == channel.pchannel
        }

    async def load_shards(self, channel: Channel) -> None:
        """Recover all deferred shards."""
        await run_concurrently([partial(self.load_shard, channel, vchannel) for vchannel in channel.deferred])

    async def load_shard(self, channel: Channel, vchannel: str) -> Shard | None:
        """Recover a deferred shard from its manifest and the records kept for it.

        Return None if another caller was faster, or the channel has closed. Reads of a loaded collection wait for the
        coordinator's target.
        """
        deferred = channel.deferred.get(vchannel)
        if deferred is None:
            return None
        shard = await self._read_shard(deferred.collection, vchannel)
        if vchannel not in channel.deferred or channel.is_closed:
            return None
        records = [(decode_record(data), position, before) for before, position, data in deferred.records]
        _prepare(channel, shard, deferred.collection, deferred.is_loaded)
        with (
            self.crashes.open_step_journal()
            if records
            else nullcontext(StepJournal(self.crashes, None)) as step_journal
        ):
            # Nothing may raise from here on: the shard would be served, and its WAL truncated, without its records.
            del channel.deferred[vchannel]
            channel.add(shard)
            for record, position, before in records:
                assert not isinstance(record, DdlRecord)
                _apply_recorded(
                    step_journal, channel, record, partial(channel.apply_to_shard, record, position, before)
                )
        return shard

    async def has_more_shards(self, shards_max: int) -> bool:
        """Return whether the whole store has over `shards_max` shards."""
        return len(await self._storage.meta.range(SHARDS)) > shards_max

    async def leave_dormant(self, channel: Channel, shards_max: int) -> None:
        """After the replay, make the deferred shards that pin no WAL dormant if the store has over `shards_max`."""
        items = await self._storage.meta.range(SHARDS) if channel.deferred else []
        if len(items) <= shards_max:
            return
        items_by_key = {item.key: item for item in items if channel.pchannel in item.key}
        for vchannel, deferred in list(channel.deferred.items()):
            item = items_by_key.get(shard_key(vchannel))
            if item is None:
                continue
            pointer = stored(ShardPointer, item).record
            if all(position <= _replay_after(pointer) for _, position, _ in deferred.records):
                channel.dormant[vchannel] = DormantShard(pointer.version, pointer.flushed_through)
        channel.deferred = {name: shard for name, shard in channel.deferred.items() if name not in channel.dormant}

    async def wake_shard(self, channel: Channel, vchannel: str) -> Shard | None:
        """Open a dormant shard from the catalog and its manifest. Return None if it is not, or no longer, dormant."""
        while (dormant := channel.dormant.get(vchannel)) is not None and not channel.is_closed:
            shard = await self.read_flushed(channel, vchannel)
            # Meanwhile another caller may have woken the shard, and it may have been written and closed again.
            if channel.dormant.get(vchannel) is dormant and not channel.is_closed:
                shard.advance_to(dormant.last_timestamp)
                del channel.dormant[vchannel]
                return channel.add(shard)
        return None

    async def read_flushed(self, channel: Channel, vchannel: str) -> Shard:
        """Return the shard as the catalog and its manifest have it. Raises ChannelNotAvailableError after a drop."""
        meta = self._storage.meta
        pointer = await fetch(meta, ShardPointer, shard_key(vchannel))
        known = None if pointer is None else await fetch(meta, Collection, collection_key(pointer.record.collection_id))
        if known is None or known.record.state is not CollectionState.CREATED:
            raise ChannelNotAvailableError(vchannel)
        is_loaded = await meta.get(load_key(known.record.collection_id)) is not None
        shard = await self._read_shard(known.record, vchannel)
        _prepare(channel, shard, known.record, is_loaded)
        return shard

    async def _read_shard(self, collection: Collection, vchannel: str) -> Shard:
        """Return the shard as its manifest has it; empty and quarantined if the manifest is damaged."""
        manifests = Manifests(self._storage.runtime, self._storage.meta, self._storage.objects)
        try:
            head = await manifests.read(vchannel)
        except (CorruptedError, ObjectNotFoundError) as error:
            found = await fetch(self._storage.meta, ShardPointer, shard_key(vchannel))
            if found is None:
                raise ChannelNotAvailableError(vchannel) from error
            pointer = found.record
            empty = Manifest(vchannel, collection.collection_id, pointer.version, "", 0, pointer.flushed_through)
            shard = Shard(empty, collection.schema, committed=True, replay_after=_replay_after(pointer))
            shard.enter_quarantine(f"{error.message}; stop the server, then {WAY_OUT}")
            self._events.error("shard.quarantined", shard=vchannel, reason=shard.quarantine)
            return shard
        if head is None:
            raise ChannelNotAvailableError(vchannel)
        return Shard(head.manifest, collection.schema, committed=True, replay_after=_replay_after(head.pointer.record))

    async def take_newest(self, channel: Channel) -> None:
        """Install the manifests that the previous owner committed."""
        manifests = Manifests(self._storage.runtime, self._storage.meta, self._storage.objects)

        def is_newer(version: int, shard: Shard) -> bool:
            return not shard.committed or version > shard.manifest.version

        async def take(shard: Shard) -> None:
            pointer = await fetch(self._storage.meta, ShardPointer, shard_key(shard.vchannel))
            if pointer is None or not is_newer(pointer.record.version, shard):
                return
            try:
                head = await manifests.read(shard.vchannel)
            except (CorruptedError, ObjectNotFoundError) as error:
                shard.enter_quarantine(f"{error.message}; stop the server, then {WAY_OUT}")
                return
            if head is not None and is_newer(head.manifest.version, shard):
                shard.install(head.manifest)

        steps = [partial(take, shard) for shard in channel.shards.values() if not shard.quarantine]
        await run_concurrently(steps, PROMOTED_SHARDS_AT_ONCE)

    # --- replay -----------------------------------------------------------------------------------------------------
    async def _read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        """Read the WAL in bounded steps. A log returns what its opening buffered without ever suspending."""
        step_records = step_bytes = 0
        async for position, data in self._log.read(pchannel, after):
            yield position, data
            step_records += 1
            step_bytes += data.nbytes
            if step_records >= REPLAY_STEP_RECORDS or step_bytes >= REPLAY_STEP_BYTES:
                step_records = step_bytes = 0
                await self._storage.runtime.clock.sleep(0)

    async def catch_up(self, channel: Channel, after: Position) -> None:
        """Apply the WAL above `after` to shards that are already in memory and may be serving reads."""
        channel.applied = after
        async for position, data in self._read(channel.pchannel, after):
            channel.apply(decode_record(data), position, data.nbytes)

    async def replay(self, channel: Channel, after: Position, flush: Flush) -> None:
        """Apply the WAL above `after` to freshly listed shards, within the memory budget.

        Raises FencedError if a flush finds that the channel has a new owner.
        """
        channel.applied = after
        unreleased_bytes = 0
        dropped: set[str] | None = None
        self._replaying.append(channel)
        try:
            with self.crashes.open_step_journal() as step_journal:
                async for position, data in self._read(channel.pchannel, after):
                    if channel.deferred and await self._defer(channel, position, data):
                        continue
                    record = decode_record(data)
                    _apply_recorded(
                        step_journal, channel, record, partial(channel.apply, record, position, data.nbytes)
                    )
                    if not self._is_over_budget(channel.usage.total_bytes - unreleased_bytes):
                        continue
                    for shard in largest_shards(channel.shards.values(), channel.usage.total_bytes // 2):
                        if shard.committed:
                            await self._try_flush(shard, flush)
                            continue
                        # The catalog does not know the shard, so it cannot be flushed. Usually it was dropped later.
                        dropped = await self._dropped_later(channel) if dropped is None else dropped
                        if shard.vchannel in dropped:
                            channel.drop(shard)
                    unreleased_bytes = channel.usage.frozen_bytes
        finally:
            self._replaying.remove(channel)

    async def _defer(self, channel: Channel, position: Position, data: memoryview) -> bool:
        """Apply a record if that needs no shard in memory, and return whether it did."""
        head = peek_record(data)
        deferred = channel.deferred.get(head.vchannel)
        if deferred is not None:
            deferred.size_bytes += data.nbytes
            allowed = DEFERRED_SHARE_MAX * (self._budget.limit_bytes or GIB) / len(self._replaying)
            is_long = len(deferred.records) >= DEFERRED_SHARD_RECORDS_MAX
            if is_long or deferred.size_bytes > DEFERRED_SHARD_BYTES_MAX or channel.log_meter.total_bytes > allowed:
                await self.load_shard(channel, head.vchannel)
                return False
            deferred.records.append((channel.applied, position, data))
        elif not isinstance(head, DdlRecord):
            return False
        channel.apply(head, position, data.nbytes)
        return True

    def _is_over_budget(self, own_bytes: int) -> bool:
        """Return whether growing rows exceed their share, and a channel with `own_bytes` holds enough to matter."""
        budget = self._budget
        allowed = GROWING_SHARE_FLUSH * budget.limit_bytes
        if not allowed or own_bytes < allowed / (2 * len(self._replaying)):
            return False
        return budget.held_bytes(Consumer.REPLAY) + budget.held_bytes(Consumer.GROWING) > allowed

    async def _try_flush(self, shard: Shard, flush: Flush) -> None:
        """Flush the shard, or leave its rows in memory: a store on a full disk must still open."""
        try:
            with isolate_errors(self._storage.runtime.tasks, f"flush of {shard.vchannel}"):
                await flush(shard)
        except FencedError:
            raise
        except ElanusError as error:
            self._events.warning("flush.failed", shard=shard.vchannel, error=error.message)

    async def _dropped_later(self, channel: Channel) -> set[str]:
        """Return the shards that the rest of the WAL drops."""
        records = (decode_record(data) async for _, data in self._read(channel.pchannel, channel.applied))
        return {
            record.vchannel
            async for record in records
            if isinstance(record, ChangeRecord) and record.change.kind == ChangeKind.DROP
        }


def _prepare(channel: Channel, shard: Shard, collection: Collection, is_loaded: bool) -> None:
    """Complete a shard that was read from its manifest."""
    shard.partition_ids.update(partition.partition_id for partition in collection.partitions)
    shard.expect(is_loaded and not shard.quarantine)
    channel.stamps.raise_floor(shard.manifest.timestamp_max)


def _apply_recorded(step_journal: StepJournal, channel: Channel, record: Record, apply: Callable[[], None]) -> None:
    """Call `apply`, but first quarantine the record's shard if the record has killed the process before."""
    if record.vchannel in channel.shards and not channel.skips(record):
        try:
            with step_journal.step(f"the replay of the WAL record {record_name(record)}"):
                apply()
            return
        except JobCrashedError as error:
            channel.quarantine(record, error.message)
    apply()


def _replay_after(pointer: ShardPointer) -> Position:
    """Return the position above which the WAL is kept for a shard: that of its previous manifest."""
    return pointer.flushed_through if pointer.previous is None else pointer.previous_flushed_through
