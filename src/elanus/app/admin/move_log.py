"""`elanus move-log`: migrates a stopped cluster's WAL to another backend or other brokers.

The meta store records where the cluster's WAL is, and which channels have already been moved (`LogRecord`). Channels
move one at a time, so each has exactly one live WAL at any time:

1. Check that nothing is running, no DDL is unfinished, and the new WAL is unused or known to be this cluster's.
2. Open the old WAL under a new term, which fences any remaining writer. Append the records that committed manifests do
   not cover to the new WAL, in the same batches, and read them back.
3. Commit one transaction that moves the channel's replay position to the new WAL, unless the channel was assigned
   meanwhile.

From then on the old WAL refuses to open, because replay starts in a term that it does not know. Records get new
positions, above all earlier ones, and keep their timestamps.

If interrupted, the same command resumes and skips the channels already moved. No cluster process starts while the
channels are split between two WALs. Swapping the two URLs moves them back.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

import msgspec

from elanus.app.admin.store_migration import (
    PrintLine,
    TransferError,
    channel_names,
    check_free,
    check_stopped,
    covered_positions,
    take_term,
)
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects, same_log
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import StoredRecord, advance_replay, create_or_replace, fetch, run, write_catalog_checkpoint
from elanus.meta.records import ID_BOUND, LOG, IdBound, LogRecord
from elanus.meta.store import MetaStore
from elanus.model.channel import Position
from elanus.objects.store import ObjectStore
from elanus.wal.log import LogWriter, SharedLog
from elanus.wal.records import decode_record

IN_FLIGHT_BYTES: Final = 16 * MIB
IN_FLIGHT_BATCHES: Final = 256
"""Appends are pipelined up to these limits before their results are awaited."""


@dataclass(frozen=True)
class LogLocation:
    """A WAL and its URL."""

    url: str
    log: SharedLog


@dataclass
class CopyDigest:
    """Counts and a digest of the records copied from a channel's WAL, or read back."""

    records: int = 0
    bytes: int = 0
    timestamp_max: int = 0
    """The highest timestamp of all records read, whether or not they were copied."""
    _digest: hashlib.blake2b = field(default_factory=hashlib.blake2b)

    def add(self, data: memoryview) -> None:
        self.records += 1
        self.bytes += len(data)
        self._digest.update(len(data).to_bytes(8, "little"))
        self._digest.update(data)

    def is_same(self, other: CopyDigest) -> bool:
        """Return whether both saw the same records in the same order."""
        return self._digest.digest() == other._digest.digest()


@dataclass(frozen=True)
class LogMoveReport:
    """What this run moved; all zero if everything had been moved before."""

    channels: int
    records: int
    bytes: int


async def move_log(
    settings: Settings, environment: Mapping[str, str], target_url: str, print_line: PrintLine
) -> LogMoveReport:
    """Move the WAL from `cluster.wal` to `target_url`. Raises TransferError or StoreUrlError, among others."""
    host, cluster = Host(settings), settings.cluster
    try:
        objects = await open_objects(host.runtime, cluster.store, environment)
        source, target = (
            LogLocation(url, open_log(host.runtime, url, objects, environment, merges_slots=False))
            for url in (cluster.wal, target_url)
        )
        meta = await open_meta(host.runtime, cluster.meta, environment)
        try:
            return await move_channels(host.runtime, meta, objects, (source, target), print_line)
        finally:
            await meta.close()
    finally:
        await host.close()


async def move_channels(
    runtime: Runtime,
    meta: MetaStore,
    objects: ObjectStore,
    locations: tuple[LogLocation, LogLocation],
    print_line: PrintLine,
) -> LogMoveReport:
    """Move every channel's WAL from the first location to the second."""
    source, target = locations
    if source.url == target.url:
        raise TransferError(f"{source.url} is named twice")
    await check_stopped(meta, "the cluster")
    names = await channel_names(meta)
    if not names:
        raise TransferError("the cluster has no log yet: start it with the one that you want")
    await _write_snapshot(runtime, meta, objects)  # DDL records are not copied to the new WAL.
    moving = _LogMigration(meta, source, target, names)
    await moving.agree()
    moved = [await moving.move(name, print_line) for name in names if moving.is_due(name)]
    await _write_snapshot(runtime, meta, objects)
    return LogMoveReport(len(moved), sum(one.records for one in moved), sum(one.bytes for one in moved))


class _LogMigration:
    """The state of a running WAL migration."""

    def __init__(self, meta: MetaStore, source: LogLocation, target: LogLocation, names: list[str]) -> None:
        self._meta = meta
        self._source = source
        self._target = target
        self._names = names
        self._stored: StoredRecord[LogRecord] | None = None

    @property
    def _record(self) -> LogRecord:
        """The stored record. If the cluster has none, the source is assumed, and `agree` verifies it."""
        url = self._source.url
        return LogRecord(url=url, known=(url,)) if self._stored is None else self._stored.record

    def _location(self, name: str) -> str:
        return self._record.elsewhere.get(name, self._record.url)

    def is_due(self, name: str) -> bool:
        """Return whether the channel's WAL still has to be moved."""
        return self._location(name) != self._target.url

    async def agree(self) -> None:
        """Verify the source and the target, and record the target as this cluster's. Raises TransferError."""
        self._stored = await fetch(self._meta, LogRecord, LOG)
        for name in filter(self.is_due, self._names):
            if not same_log(self._location(name), self._source.url):
                raise TransferError(f"the log of {name} is on {self._location(name)}, not on {self._source.url}")
            if self._stored is None and not (await self._source.log.extent(name)).term:
                raise TransferError(f"{self._source.url} holds no log of {name}")
        if self._target.url in self._record.known:
            return
        await check_free(self._target.log, self._target.url, self._names)
        known = (*self._record.known, self._target.url)
        await self._store(msgspec.structs.replace(self._record, known=known))

    async def _store(self, record: LogRecord) -> None:
        await run(self._meta, create_or_replace(self._stored, record))
        self._stored = await fetch(self._meta, LogRecord, LOG)

    async def move(self, name: str, print_line: PrintLine) -> CopyDigest:
        """Move one channel's WAL. Raises FencedError if the cluster was started meanwhile."""
        meta, source, target = self._meta, self._source.log, self._target.log
        channel, confirm = await take_term(meta, name)
        replay_from = channel.replay_from.record
        old = await source.open(name, channel.owner.record.term, replay_from.position, confirm)
        extent = await target.extent(name)
        # Open an empty term below the records, so that replay can start in the new WAL before all of them.
        channel, confirm = await take_term(meta, name, above=extent.term)
        begins = Position(channel.owner.record.term, 0)
        await (await target.open(name, begins.term, extent.begins, confirm)).close()
        channel, confirm = await take_term(meta, name)
        new = await target.open(name, channel.owner.record.term, begins, confirm)
        copied = await _copy(source.read(name, replay_from.position), await covered_positions(meta), new)
        read = CopyDigest()
        async for _, data in target.read(name, begins):
            read.add(data)
        if not read.is_same(copied):
            raise CorruptedError(f"{self._target.url}: the log of {name} does not read back as it was written")
        await old.close()
        await new.close()
        record = self._record_after(name)
        timestamp = max(copied.timestamp_max, replay_from.timestamp)
        await run(meta, advance_replay(channel, begins, timestamp) + create_or_replace(self._stored, record))
        self._stored = await fetch(meta, LogRecord, LOG)
        print_line(f"{name}: {copied.records} records, {copied.bytes} bytes")
        return copied

    def _record_after(self, name: str) -> LogRecord:
        """Return the record with this channel moved to the target."""
        locations = {one: self._location(one) for one in self._names} | {name: self._target.url}
        url = self._target.url if set(locations.values()) == {self._target.url} else self._record.url
        elsewhere = {one: location for one, location in locations.items() if location != url}
        return msgspec.structs.replace(self._record, url=url, elsewhere=elsewhere)


async def _copy(
    records: AsyncIterator[tuple[Position, memoryview]], covered: Mapping[str, Position], writer: LogWriter
) -> CopyDigest:
    """Append the records that no manifest covers, batch by batch."""
    copied = CopyDigest()
    waiting: list[list[memoryview]] = []
    waiting_bytes = 0
    async with aclosing(_batches(records, covered, copied)) as batches:
        async for batch in batches:
            waiting.append(batch)
            waiting_bytes += sum(map(len, batch))
            if waiting_bytes >= IN_FLIGHT_BYTES or len(waiting) == IN_FLIGHT_BATCHES:
                await asyncio.gather(*map(writer.append, waiting))
                waiting, waiting_bytes = [], 0
    await asyncio.gather(*map(writer.append, waiting))
    return copied


async def _batches(
    records: AsyncIterator[tuple[Position, memoryview]], covered: Mapping[str, Position], copied: CopyDigest
) -> AsyncGenerator[list[memoryview]]:
    """Yield the records that their shard's manifest does not cover, in their original batches.

    Records of shards unknown to the catalog are skipped, which is safe because no DDL is unfinished.
    """
    batch: list[memoryview] = []
    number = (0, 0)
    async for position, data in records:
        record = decode_record(data)
        copied.timestamp_max = max(copied.timestamp_max, record.timestamp)
        through = covered.get(record.vchannel)
        if through is None or position <= through:
            continue
        if position[:2] != number and batch:
            yield batch
            batch = []
        number = position[:2]
        batch.append(data)
        copied.add(data)
    if batch:
        yield batch


async def _write_snapshot(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
    """Write a catalog checkpoint, so that `elanus rebuild` starts from one that reflects the move."""
    stored = await fetch(meta, IdBound, ID_BOUND)
    number = 0 if stored is None else stored.record.value
    await run(meta, create_or_replace(stored, IdBound(value=number + 1)))
    await write_catalog_checkpoint(runtime, meta, objects, number)
