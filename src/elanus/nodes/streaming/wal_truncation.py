"""Truncates the WAL of a channel below the records that a shard or the catalog checkpoint still needs."""

from __future__ import annotations

import msgspec

from elanus.base.errors import ElanusError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import advance_replay, fetch, fetch_channel, replace, run
from elanus.meta.records import SAVED_DEFINITION, SavedDefinition
from elanus.model.channel import ORIGIN, Position
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Storage, replay_position
from elanus.nodes.streaming.open_channel import OpenChannel
from elanus.wal.log import BucketLog, Log, RestartableLog, TruncationNote
from elanus.wal.mq.truncations import BrokerTruncation, write_truncation
from elanus.wal.worker_feed import FeedingLog


class WalTruncator:
    """Truncates the channels that one node owns."""

    def __init__(self, storage: Storage, log: Log, events: Events) -> None:
        self._storage = storage
        self._log = log
        self._bucket_log = log if isinstance(log, BucketLog) else None
        self._is_on_broker = isinstance(log, RestartableLog)
        self._events = events

    def replay_horizon(self, pchannel: str) -> Position:
        """See `BucketLog`. Other logs have none."""
        return ORIGIN if self._bucket_log is None else self._bucket_log.replay_horizon(pchannel)

    async def truncate(self, owned: OpenChannel) -> None:
        """Advance the start of replay over what committed manifests cover, then truncate the WAL below it."""
        channel, meta = owned.channel, self._storage.meta
        if channel.deferred:
            return
        async with owned.truncating:
            position = replay_position(list(channel.shards.values()), channel.applied)
            flushed = {} if self._bucket_log is None else _flushed_positions(channel)
            if channel.retained_ddl_records:
                position = min(position, channel.ddl_records_after(await self._checkpointed_ddl_number()))
            record = await fetch_channel(meta, channel.pchannel)
            if record is None or owned.owner is None or position <= record.replay_from.record.position:
                return
            if self._bucket_log is not None:
                note = TruncationNote(flushed_through=flushed, ddl_number=await self._checkpointed_ddl_number())
                self._bucket_log.annotate_truncation(channel.pchannel, note)
            await self._record(owned, position)
            write_ids = channel.applied_writes.save(position)
            advance = advance_replay(record, position, channel.stamps.last, write_ids, channel.write_ages.oldest)
            await run(meta, advance, (owned.guard,))
            channel.log_meter.truncate(position)
            position = self.needed_from(channel.pchannel, position)
            await self._log.truncate(channel.pchannel, position)
            owned.truncated_before = max(owned.truncated_before, position)

    async def record_start(self, owned: OpenChannel) -> None:
        """Record where a WAL on a broker starts, once in each term, so that even one that is never cut has a record."""
        channel = owned.channel
        if owned.recorded_term == channel.term or channel.deferred or not self._is_on_broker:
            return
        async with owned.truncating:
            record = await fetch_channel(self._storage.meta, channel.pchannel)
            if record is not None and record.owner.record.term == channel.term:
                await self._record(owned, record.replay_from.record.position)

    async def _record(self, owned: OpenChannel, position: Position) -> None:
        """Record in the object store that a broker may delete the records before `position`."""
        if not self._is_on_broker:
            return
        channel, storage = owned.channel, self._storage
        term = channel.term
        flushed = _flushed_positions(channel)
        note = TruncationNote(flushed_through=flushed, ddl_number=await self._checkpointed_ddl_number())
        truncation = BrokerTruncation(position=position, owner_term=term, note=note)
        await write_truncation(storage.runtime, storage.objects, channel.pchannel, truncation)
        owned.recorded_term = term

    def needed_from(self, pchannel: str, position: Position) -> Position:
        """Return `position`, or the lower one that a read worker has reached."""
        return self._log.needed_from(pchannel, position) if isinstance(self._log, FeedingLog) else position

    async def save_write_ages(self, owned: OpenChannel) -> None:
        """Record for the next owner how old the writes in the WAL are."""
        channel, meta = owned.channel, self._storage.meta
        async with owned.truncating:
            record = await fetch_channel(meta, channel.pchannel)
            if record is not None:
                changed = msgspec.structs.replace(record.replay_from.record, oldest_write=channel.write_ages.oldest)
                await run(meta, replace(record.replay_from, changed), (owned.guard,))

    async def _checkpointed_ddl_number(self) -> int:
        saved = await fetch(self._storage.meta, SavedDefinition, SAVED_DEFINITION)
        return 0 if saved is None else saved.record.number

    def start(self, owned: OpenChannel) -> None:
        """Truncate in the background, unless a truncation is running. A failure is logged and not retried."""
        if owned.channel.is_owned and not owned.truncating.locked():
            self._storage.runtime.tasks.spawn(self._try(owned), name=f"truncate {owned.channel.pchannel}")

    def skip_earlier_terms(self, owned: OpenChannel) -> None:
        """After an open, start to move the replay of an idle channel into the new term.

        An open in an object store follows the fence of every term since the start of the replay, and only a record can
        move that start. One no-op suffices, and leaves the last slot of the earlier terms for followers to resume at.
        """
        channel = owned.channel
        is_needed = owned.earlier_terms > 0 and channel.applied.term < channel.term
        is_idle = not any(shard.pins_log for shard in channel.shards.values())
        if is_needed and is_idle:
            self._storage.runtime.tasks.spawn(self._try(owned, after_noop=True), name=f"truncate {channel.pchannel}")

    async def _try(self, owned: OpenChannel, *, after_noop: bool = False) -> None:
        try:
            with isolate_errors(self._storage.runtime.tasks, f"truncation of {owned.channel.pchannel}"):
                if after_noop:
                    await owned.channel.append_noop()
                await self.truncate(owned)
        except ElanusError as error:
            self._events.info("log.not_released", pchannel=owned.channel.pchannel, error=error.message)


def _flushed_positions(channel: Channel) -> dict[str, Position]:
    """Return what each shard's manifest covers. Without a dormant shard's entry, a rebuild could miss its manifest."""
    positions = {vchannel: dormant.flushed_through for vchannel, dormant in channel.dormant.items()}
    return positions | {vchannel: shard.manifest.flushed_through for vchannel, shard in channel.shards.items()}
