"""Saves a channel's rows when its broker loses records: a deleted topic, a lowered retention, an unclean election.

The owner has every unflushed row in memory, so it can do without those records for as long as it lives:

1. It asks the broker for the topic's bounds every few seconds. If records seem to be missing, it refuses writes,
   flushes every shard, and requests a new term. A broker that does not answer is no loss.
2. The open of that term decides, as does any open after a failed append. If the topic lacks records that a replay needs
   or that were applied, the open flushes and fails. Otherwise the suspicion has only cost a flush.
3. The next open restarts the WAL with a no-op record, and moves the start of replay there. Manifests cover all that was
   acknowledged before, and the term is above every earlier one, so no later replay misses or skips a record.

Any other node cannot know what the lost records held, and does not open the channel. A follower first flushes the rows
that it has. `elanus rebuild` then accepts the loss. There are two exceptions:

- If nothing can need the lost records (`channel_use`), the open fails, and the next one restarts the WAL.
- Records that are missing only from the end of a term look like appends that failed, so the channel opens. It gets a
  warning if later messages prove the loss (`wal.mq.holes`).

Release 0.6.0 went on without notice after a topic had lost only its newest, flushed records. A channel without a
truncation record may come from there, so such a topic is opened, and a no-op record moves its end past the manifests.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from elanus.base.errors import CorruptedError, ElanusError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.tasks import run_concurrently
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import ChannelRecords, advance_replay, fetch_channel, owns, run, stored
from elanus.meta.records import SHARDS, ShardPointer
from elanus.meta.store import Compare
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.status import StatusWarning
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.channel_use import is_unused
from elanus.nodes.streaming.flush import Flusher, Storage
from elanus.nodes.streaming.flush_scheduler import FLUSHES_AT_ONCE
from elanus.nodes.streaming.open_channel import OpenChannel
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.wal.log import Confirm, LogWriter, RecordsLostError, RestartableLog
from elanus.wal.mq.client import UnsafeTopicError
from elanus.wal.mq.truncations import read_truncation
from elanus.wal.records import encode_record, noop_record

WATCH_S: Final = 3.0
"""The time between two requests for a topic's bounds. An owner that dies within it of a loss takes the rows along."""
RETENTION_CHECK_S: Final = 10.0
"""The time between two requests for a topic's settings."""
LOSS_WARNING_S: Final = 24 * 3600.0
"""How long the status mentions a loss after which the channel has opened."""


class WalLossGuard:
    """Opens and watches the channels that one node owns on a broker."""

    def __init__(
        self,
        storage: Storage,
        log: RestartableLog,
        events: Events,
        *,
        recovery: ChannelRecovery,
        flusher: Flusher,
        truncator: WalTruncator,
    ) -> None:
        self._storage = storage
        self._clock = storage.runtime.clock
        self._log = log
        self._events = events
        self._recovery = recovery
        self._flusher = flusher
        self._truncator = truncator
        self._losses: dict[tuple[str, str], tuple[StatusWarning, float]] = {}
        """By pchannel and kind, the warning about the last loss, and when it was found."""
        self._unused_losses: dict[str, tuple[int, str]] = {}
        """By pchannel, the term whose open has failed for records that nothing needs, and its error."""
        self._unsafe_retentions: dict[Channel, str] = {}
        self._short_topics: set[str] = set()
        """The pchannels that are being opened although their topic ends before a manifest."""

    def list_warnings(self) -> list[StatusWarning]:
        """Return the warnings about recent losses, and about settings that will cause one or stop a channel."""
        since_s = self._clock.monotonic_s() - LOSS_WARNING_S
        warnings = [warning for warning, at_s in self._losses.values() if at_s > since_s]
        warnings += [
            StatusWarning(
                kind="wal_retention_unsafe",
                message=reason,
                advice="Change the setting. Until then, writes may stop, or be lost if a streaming node crashes.",
            )
            for channel, reason in self._unsafe_retentions.items()
            if reason and not channel.is_closed
        ]
        return warnings

    def _note_loss(self, pchannel: str, *, kind: str, message: str, advice: str) -> None:
        warning = StatusWarning(kind=kind, message=message, advice=advice)
        self._losses[pchannel, kind] = warning, self._clock.monotonic_s()

    # --- watching ---------------------------------------------------------------------------------------------------
    def watch(self, owned: OpenChannel) -> None:
        """Watch the topic of a channel that has just opened, until its term ends."""
        channel, tasks = owned.channel, self._storage.runtime.tasks
        tasks.spawn(self._watch_records(owned, channel.term), name=f"watch the records of {channel.pchannel}")
        # Apart from the records, whose check must not wait for the object store.
        tasks.spawn(self._watch_settings(owned, channel.term), name=f"watch the settings of {channel.pchannel}")

    async def _watch_records(self, owned: OpenChannel, term: int) -> None:
        channel, guard = owned.channel, owned.guard
        loss = ""
        while not loss:
            await self._clock.sleep(WATCH_S)
            if not _is_open_in(channel, term):
                return
            with self._tolerate_failure(channel):
                loss = await self._log.find_loss(channel.pchannel)
        if not _is_open_in(channel, term):
            return
        self._events.warning("wal.loss_suspected", pchannel=channel.pchannel, reason=loss)
        owned.suspected_loss = loss
        channel.refuse_writes(loss)
        # A new term would fence this flush, and its open waits for the appends in flight, which may take a minute.
        with self._tolerate_failure(channel):
            await self._flush_all(channel, guard, term)
        if channel.term == term:
            channel.request_term()

    async def _watch_settings(self, owned: OpenChannel, term: int) -> None:
        channel = owned.channel
        while channel.term == term and not channel.is_closed:
            with self._tolerate_failure(channel):
                await self._truncator.record_start(owned)
            with self._tolerate_failure(channel):
                self._unsafe_retentions[channel] = await self._log.find_unsafe_retention(channel.pchannel)
            await self._clock.sleep(RETENTION_CHECK_S)
        if channel.is_closed:
            self._unsafe_retentions.pop(channel, None)

    @contextmanager
    def _tolerate_failure(self, channel: Channel) -> Iterator[None]:
        """Log the failure of a step that is repeated later. The node's own checks report a store that is down."""
        try:
            with isolate_errors(self._storage.runtime.tasks, f"watch of {channel.pchannel}"):
                yield
        except ElanusError as error:
            self._events.info("wal.watch_failed", pchannel=channel.pchannel, error=error.message)

    # --- opening ----------------------------------------------------------------------------------------------------
    async def open(
        self, owned: OpenChannel, record: ChannelRecords, confirm: Confirm
    ) -> tuple[LogWriter, ChannelRecords]:
        """Open the WAL under the record's term. Return its writer, and the record with the start of the replay.

        Raises RecordsLostError if records are missing. If this node is the previous owner, or nothing needs them, its
        next call succeeds.
        """
        channel, term, guard = owned.channel, record.owner.record.term, owns(record.owner)
        failed_term, unused_loss = self._unused_losses.pop(channel.pchannel, (0, ""))
        if unused_loss and term == failed_term + 1:  # No other node has opened the channel in between.
            channel.stamps.raise_floor(record.replay_from.record.timestamp)
            channel.write_ages.restore(record.replay_from.record)
            return await self._restart(owned, record, confirm, f"which had no shard: {unused_loss}")
        if owned.suspected_loss or owned.confirmed_loss:
            await self._flush_all(channel, guard, term)
        if owned.confirmed_loss:
            outcome = f"whose rows were flushed from memory: {owned.confirmed_loss}"
            return await self._restart(owned, record, confirm, outcome)
        try:
            writer = await self._open_whole(channel, record, confirm)
        except (CorruptedError, UnsafeTopicError) as error:
            if isinstance(error, RecordsLostError) and owned.owner is not None:
                self._events.error("wal.records_lost", pchannel=channel.pchannel, error=error.message)
                owned.confirmed_loss = owned.suspected_loss or error.message
            elif isinstance(error, RecordsLostError):
                await self._plan_restart_if_unused(record, error)
            await self._flush_all(channel, guard, term)
            raise
        owned.suspected_loss = ""
        if writer.report.hole:
            self._warn_of_hole(channel.pchannel, f"{self._log.topic_name(channel.pchannel)} {writer.report.hole}")
        return writer, record

    async def _plan_restart_if_unused(self, record: ChannelRecords, error: RecordsLostError) -> None:
        """Have the next term restart the WAL if nothing needs it. The failed open has used up this term."""
        if await is_unused(self._storage.meta, self._storage.objects, record):
            owner = record.owner.record
            self._unused_losses[owner.name] = owner.term, error.message

    def _warn_of_hole(self, pchannel: str, hole: str) -> None:
        self._events.error("wal.writes_lost", pchannel=pchannel, error=hole)
        self._note_loss(
            pchannel,
            kind="wal_writes_lost",
            message=f"the broker lost acknowledged records of {pchannel}, whose owner has stopped too: {hole}",
            advice="Repeat that owner's last writes, from the loss until it stopped. Find out what deleted them.",
        )

    async def _open_whole(self, channel: Channel, record: ChannelRecords, confirm: Confirm) -> LogWriter:
        """Open the WAL, and check that it has its start of replay, and all that this node applied or owners flushed."""
        pchannel, start = channel.pchannel, record.replay_from.record.position
        items = await self._storage.meta.range(SHARDS)
        pointers = [stored(ShardPointer, item).record for item in items if pchannel in item.key]
        flushed = [pointer.flushed_through for pointer in pointers if pchannel_of(pointer.vchannel) == pchannel]
        known_end = max([start, channel.applied, *flushed])
        writer = await self._log.open(pchannel, record.owner.record.term, start, confirm)
        if writer.report.lacks_open and channel.applied > start:  # A failed append has put the end past the loss.
            await writer.close()
            raise RecordsLostError(f"{self._log.topic_name(pchannel)}: lacks the beginning of a term")
        # A replay starts at a record, or at the beginning of a term, which may have none.
        end = writer.end if start.sequence else max(writer.end, start)
        lacks_only_flushed = end < known_end and channel.applied <= max(end, start)
        if lacks_only_flushed and await read_truncation(self._storage.objects, pchannel) is None:
            self._events.warning("wal.ends_before_flush", pchannel=pchannel)
            self._short_topics.add(pchannel)
        elif known_end > end:
            await writer.close()
            batch = f"batch {known_end.term}.{known_end.sequence}"
            raise RecordsLostError(f"{self._log.topic_name(pchannel)}: ends before {batch}, which it had acknowledged")
        return writer

    async def _restart(
        self, owned: OpenChannel, record: ChannelRecords, confirm: Confirm, outcome: str
    ) -> tuple[LogWriter, ChannelRecords]:
        """Give up the WAL's records, which manifests must cover. Raises QuarantinedError if a shard still needs one.

        `outcome` is what the warning says of the channel.
        """
        channel = owned.channel
        for shard in channel.shards.values():
            if shard.has_unflushed and not shard.dropped:
                shard.check_quarantine()
        writer = await self._log.restart(channel.pchannel, record.owner.record.term, confirm)
        record = await self._start_replay_at_noop(channel, record, writer)
        self._note_loss(
            channel.pchannel,
            kind="wal_records_lost",
            message=f"the broker lost records of {channel.pchannel}, {outcome}",
            advice="No row was lost, but a crash with unflushed rows would have lost some. Find out what deleted them.",
        )
        owned.suspected_loss = owned.confirmed_loss = ""
        self._events.warning("wal.restarted", pchannel=channel.pchannel, term=writer.term)
        return writer, record

    async def finish_open(self, channel: Channel, record: ChannelRecords, writer: LogWriter) -> None:
        """Append the no-op record that the channel may need, once it has been replayed.

        An unused channel gets a start of replay that only its own topic has, since any empty one has the origin.
        """
        is_empty = not (channel.shards or channel.deferred or channel.dormant or channel.retained_ddl_records)
        if is_empty and record.replay_from.record.position == ORIGIN:
            await self._start_replay_at_noop(channel, record, writer)
        elif channel.pchannel in self._short_topics:
            await _append_noop(channel, writer)
        self._short_topics.discard(channel.pchannel)

    async def _start_replay_at_noop(
        self, channel: Channel, record: ChannelRecords, writer: LogWriter
    ) -> ChannelRecords:
        """Append and apply a no-op record, commit it as the start of replay, and return the channel's new records."""
        meta = self._storage.meta
        position, timestamp = await _append_noop(channel, writer)
        write_ids = channel.applied_writes.save(position)
        await run(meta, advance_replay(record, position, timestamp, write_ids, channel.write_ages.oldest))
        channel.log_meter.truncate(position)
        advanced = await fetch_channel(meta, channel.pchannel)
        assert advanced is not None
        return ChannelRecords(record.owner, advanced.replay_from)

    async def _flush_all(self, channel: Channel, guard: Compare, term: int) -> None:
        """Have the two newest manifests of every shard cover all that the channel has applied."""

        async def flush(shard: Shard) -> None:
            while shard.has_unflushed and await self._flusher.flush(shard, guard, term) is not None:
                self._events.info("shard.flushed", shard=shard.vchannel, manifest=shard.manifest.version)
            await self._flusher.settle(shard, guard, term)

        await self._recovery.load_shards(channel)
        await self._recovery.take_newest(channel)  # The coordinator may not have said yet that a new shard exists.
        shards = [shard for shard in channel.shards.values() if shard.committed and shard.pins_log]
        steps = [partial(flush, shard) for shard in shards if not shard.quarantine]
        await run_concurrently(steps, FLUSHES_AT_ONCE)


async def _append_noop(channel: Channel, writer: LogWriter) -> tuple[Position, int]:
    """Append and apply a record that changes nothing. Return its position and its timestamp."""
    noop = noop_record(channel.pchannel, channel.stamps.last + 1)
    payload = encode_record(noop)
    position = await writer.append([payload])
    channel.apply(noop, position, memoryview(payload).nbytes)
    return position, noop.timestamp


def _is_open_in(channel: Channel, term: int) -> bool:
    return channel.is_owned and channel.term == term
