"""Migrates a stopped store by copying its files and metadata: promotion to a cluster, and demotion.

The order ensures that at most one store is live and that an interruption loses nothing:

1. Open every source WAL under a new term, which fences any remaining writer, and read it. Each record must be covered
   by its shard's committed manifest; otherwise the source is not flushed and nothing is moved.
2. Check that the target is empty, or holds an unfinished transfer from this source (the `transfer` object records that,
   with the new cluster id). Copy every file that a manifest references, and read it back against the manifest's
   checksum.
3. Start the target's WALs under a higher term, above every position of the source.
4. Mark the source as moved, so that it can no longer start.
5. Write the catalog, with the cluster record last, because nothing starts on the target without it. Terms, ids and
   timestamps continue above the source's.

If interrupted, the same command resumes and skips files that are already complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from elanus.base.errors import Action, CorruptedError, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import decode_backup_manifest
from elanus.meta.catalog import ChannelRecords, assign, fetch, fetch_all, fetch_channel, owns, run
from elanus.meta.records import (
    BACKUP_POINTS,
    CLUSTER,
    ELECTION,
    ID_BOUND,
    INTENTS,
    LOG,
    NODES,
    PCHANNELS,
    PROMOTED,
    SAVED_DEFINITION,
    SHARDS,
    TIMESTAMP_BOUND,
    BackupPointRecord,
    CatalogRecord,
    Cluster,
    IdBound,
    Intent,
    LogRecord,
    Pchannel,
    PromotionRecord,
    ReplayFrom,
    ShardPointer,
    TimestampBound,
    decode,
    encode,
    owner_key,
    replay_key,
)
from elanus.meta.store import NO_LEASE, Delete, Item, MetaStore, Operation, Put, Transaction, absent
from elanus.model.channel import ORIGIN, Position
from elanus.model.segment import FileRef, Manifest
from elanus.model.timestamp import compose
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.file_copy import ensure_copy
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.objects.transfers import TransferWindow
from elanus.wal.log import Confirm, Log, SharedLog
from elanus.wal.records import decode_record

PROGRESS_EVERY_FILES: Final = 4
RECORDS_PER_TRANSACTION: Final = 16
"""Catalog records are small, but a schema may take up to 64 KiB."""
TERMS_AHEAD: Final = 1
IDS_AHEAD: Final = 1_000_000
TIMESTAMPS_AHEAD_MS: Final = 60_000

PrintLine = Callable[[str], object]


class TransferError(ElanusError):
    """The source or the target is in the wrong state for a move; the message says what to do. Nothing is lost."""

    code = 5
    action = Action.FIX_REQUEST


@dataclass(frozen=True)
class Stores:
    """The stores on one side of a transfer. `name` is for display; `log_url` is a cluster's WAL URL."""

    name: str
    meta: MetaStore
    objects: ObjectStore
    log: Log
    log_url: str = ""


class TransferMark(msgspec.Struct, frozen=True):
    """The contents of the `transfer` object in an unfinished target."""

    source_id: str
    cluster_id: str


@dataclass(frozen=True)
class TransferReport:
    """The result of a transfer. `copied` counts the `files` that were not already at the target."""

    cluster_id: str
    files: int
    copied: int
    bytes: int


async def transfer(runtime: Runtime, source: Stores, target: Stores, print_line: PrintLine) -> TransferReport:
    """Move the source to the target. Raises TransferError, or CorruptedError naming a file."""
    cluster = await fetch(source.meta, Cluster, CLUSTER)
    if cluster is None:
        raise TransferError(f"{source.name} holds no store")
    await check_stopped(source.meta, source.name)
    covered = await covered_positions(source.meta)
    terms = {name: await _take_over(source, name, covered) for name in await channel_names(source.meta)}
    mark = await _begin(runtime, source, target, cluster.record.cluster_id, list(terms))
    files = await _named_files(runtime, source)
    print_line(f"{len(files)} files, {sum(file.size_bytes for file in files)} bytes")
    if await source.objects.list(paths.FILE_RESOURCES_PREFIX):
        print_line("File resources are not moved. Existing fields have their copies; add them again for new ones.")
    copied = await _copy_all(runtime, source, target, files, print_line)
    for name, term in terms.items():
        await target.log.open(name, term + TERMS_AHEAD, ORIGIN, _confirm_term)
    await _close_source(source, target.name, mark.cluster_id)
    await _write_catalog(source, target, mark.cluster_id, terms)
    return TransferReport(mark.cluster_id, len(files), copied, sum(file.size_bytes for file in files))


async def _confirm_term() -> None:
    """Confirm a term trivially: the target's meta store has no channel owners yet."""


# --- the source -----------------------------------------------------------------------------------------------------
async def check_stopped(meta: MetaStore, name: str) -> None:
    """Raise TransferError if a process is running or a DDL operation is unfinished."""
    alive = [item.key for item in await meta.range(NODES)] + [
        item.key for item in await meta.range(ELECTION) if item.lease != NO_LEASE
    ]
    if alive:
        raise TransferError(f"{name} is running ({len(alive)} processes hold leases): stop it first")
    if await fetch_all(meta, Intent, INTENTS):
        raise TransferError(f"{name} has unfinished DDL operations: start it once, then stop it")


async def covered_positions(meta: MetaStore) -> dict[str, Position]:
    """Return the WAL position that each live shard's committed manifest covers."""
    return {
        stored.record.vchannel: stored.record.flushed_through
        for stored in await fetch_all(meta, ShardPointer, SHARDS)
        if not stored.record.dropped
    }


async def channel_names(meta: MetaStore) -> list[str]:
    """Return the sorted names of all pchannels."""
    return sorted({item.key.removeprefix(PCHANNELS).partition("/")[0] for item in await meta.range(PCHANNELS)})


async def check_free(log: SharedLog, url: str, channels: Iterable[str]) -> None:
    """Raise TransferError if the WAL was ever used, by any cluster."""
    for name in channels:
        if (await log.extent(name)).term:
            raise TransferError(f"{url} holds a log already ({name}): choose an unused location")


async def take_term(meta: MetaStore, name: str, above: int = 0) -> tuple[ChannelRecords, Confirm]:
    """Unassign the channel under a new term above `above`. Return its records and a callback that confirms the term."""
    while True:
        record = await fetch_channel(meta, name)
        assert record is not None
        transaction, term = assign(record, name, owner=0)
        await run(meta, transaction)
        if term > above:
            break
    channel = await fetch_channel(meta, name)
    assert channel is not None

    async def confirm() -> None:
        await run(meta, Transaction(), (owns(channel.owner),))

    return channel, confirm


async def _take_over(source: Stores, name: str, covered: Mapping[str, Position]) -> int:
    """Fence the channel's WAL and return the new term. Raises TransferError if it has unflushed records."""
    channel, confirm = await take_term(source.meta, name)
    term, replay_from = channel.owner.record.term, channel.replay_from.record.position
    writer = await source.log.open(name, term, replay_from, confirm)
    behind = 0
    async for position, data in source.log.read(name, replay_from):
        through = covered.get(decode_record(data).vchannel)
        behind += through is not None and position > through
    await writer.close()
    if behind:
        raise TransferError(f"{source.name}: {behind} records of {name} are not flushed: flush all, then stop it")
    return term


async def _named_files(runtime: Runtime, source: Stores) -> list[FileRef]:
    """Return the committed manifests, their predecessors, those of snapshots, and every file that they reference."""
    found: dict[str, FileRef] = {}
    for stored in await fetch_all(source.meta, ShardPointer, SHARDS):
        for file in (stored.record.file, stored.record.previous):
            if file is None or stored.record.dropped:
                continue
            manifest = decode(Manifest, await read_verified(runtime, source.objects, file), file.key)
            found.update((one.key, one) for one in (file, *manifest.files))
    for point in await fetch_all(source.meta, BackupPointRecord, BACKUP_POINTS):
        if (snapshot := point.record.snapshot) is None:
            continue
        file = point.record.file
        try:
            data = await read_verified(runtime, source.objects, file)
        except ObjectNotFoundError:
            raise TransferError(
                f"the snapshot {snapshot.name} lacks {file.key}: put it back, or start {source.name} once to drop it"
            ) from None
        found[file.key] = file
        found.update(decode_backup_manifest(data, file.key).files)
    return [found[key] for key in sorted(found)]


async def _close_source(source: Stores, target: str, cluster_id: str) -> None:
    """Mark the source as moved, so that it can never start again."""
    record = PromotionRecord(target=target, cluster_id=cluster_id)
    await source.meta.transact((), (Put(record.key, encode(record)),))


# --- the target -----------------------------------------------------------------------------------------------------
async def _begin(
    runtime: Runtime, source: Stores, target: Stores, source_id: str, channels: Sequence[str]
) -> TransferMark:
    """Create or resume this transfer's marker. Raises TransferError if the target holds anything else."""
    try:
        mark = msgspec.json.decode(await target.objects.get(paths.TRANSFER), type=TransferMark)
    except ObjectNotFoundError:
        if await target.objects.list("") or await target.meta.range(""):
            raise TransferError(f"{target.name} is not empty") from None
        if isinstance(target.log, SharedLog):
            await check_free(target.log, target.log_url, channels)
        mark = TransferMark(source_id, runtime.random.token())
        await target.objects.put(paths.TRANSFER, msgspec.json.encode(mark))
    if mark.source_id != source_id:
        raise TransferError(f"{target.name} holds an unfinished transfer of another store than {source.name}")
    if await fetch(target.meta, Cluster, CLUSTER) is not None:
        raise TransferError(f"{target.name} is complete already: it can be started")
    return mark


async def _copy_all(
    runtime: Runtime, source: Stores, target: Stores, files: Sequence[FileRef], print_line: PrintLine
) -> int:
    """Copy the missing files and return how many were copied."""
    done_count = 0

    async def copy(file: FileRef) -> bool:
        nonlocal done_count
        is_copied = await ensure_copy(runtime, source.objects, file, target.objects, file.key)
        done_count += 1
        if done_count % PROGRESS_EVERY_FILES == 0 or done_count == len(files):
            print_line(f"{done_count} of {len(files)} files")
        return is_copied

    return sum(await TransferWindow().map(copy, files, lambda file: file.size_bytes))


async def _write_catalog(source: Stores, target: Stores, cluster_id: str, terms: dict[str, int]) -> None:
    """Write the source's catalog to the target, with the cluster record last."""
    records = {
        item.key: _adapt_value(item, terms)
        for item in await source.meta.range("")
        if item.lease == NO_LEASE and item.key not in (CLUSTER, PROMOTED, ELECTION, LOG, SAVED_DEFINITION)
    }
    if target.log_url:
        records[LOG] = encode(LogRecord(url=target.log_url, known=(target.log_url,)))
    with suppress(ObjectNotFoundError):
        await target.objects.put(paths.SECURED, await source.objects.get(paths.SECURED))
    await write_catalog(target.meta, target.objects, records, cluster_id)


async def write_catalog(meta: MetaStore, objects: ObjectStore, records: Mapping[str, bytes], cluster_id: str) -> None:
    """Make an incomplete meta store hold exactly `records`, then complete it. Idempotent.

    Completing writes the cluster id to both stores; nothing starts without it.
    """
    stale = [item.key for item in await meta.range("") if item.key not in records]
    operations: list[Operation] = [Delete(key) for key in stale]
    operations += [Put(key, value) for key, value in records.items()]
    for start in range(0, len(operations), RECORDS_PER_TRANSACTION):
        some = tuple(operations[start : start + RECORDS_PER_TRANSACTION])
        await run(meta, Transaction((absent(CLUSTER),), some))
    await objects.put(paths.CLUSTER, cluster_id.encode())
    record = Cluster(cluster_id=cluster_id)
    await run(meta, Transaction((absent(CLUSTER),), (Put(record.key, encode(record)),)))


def _adapt_value(item: Item, terms: dict[str, int]) -> bytes:
    """Adapt a catalog value for the target: bounds and terms above the source's, and positions in the new WAL."""
    where = f"meta key {item.key}"
    record: CatalogRecord
    if item.key == TIMESTAMP_BOUND:
        record = TimestampBound(value=decode(TimestampBound, item.value, where).value + compose(TIMESTAMPS_AHEAD_MS))
    elif item.key == ID_BOUND:
        record = IdBound(value=decode(IdBound, item.value, where).value + IDS_AHEAD)
    elif item.key.startswith(PCHANNELS):
        name = item.key.removeprefix(PCHANNELS).partition("/")[0]
        term = terms[name] + TERMS_AHEAD
        if item.key == owner_key(name):
            record = Pchannel(name=name, term=term)
        elif item.key == replay_key(name):
            record = ReplayFrom(name=name, position=Position(term, 0, 0))
        else:
            raise CorruptedError(f"{where}: not a key of a pchannel")
    else:
        return item.value
    return encode(record)
