"""The guarantees (internals/safety-rules.md) as checks on a running `World`.

The ground truth is the log history: every record that was ever durable, decoded row by row using none of the code under
test except the record codec. It is compared with the committed manifests (the latest two of each shard) and their
files, with the remaining log, and with the answers of the shard owner, the query nodes and the proxy's peers.

Call `check_all` at the end of a test, when no client is writing; background work may still be running. A broken
invariant raises `Violation` with a message that starts with its number. These are naive reference implementations that
loop over rows, so they only suit small data sets.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.meta.catalog import fetch, fetch_all
from elanus.meta.manifests import Head, Manifests
from elanus.meta.records import (
    BACKUP_POINTS,
    COLLECTIONS,
    DDL_PREFIXES,
    IMPORTS,
    INTENTS,
    LAST_DEFINITION,
    LOADS,
    CatalogCheckpoint,
    Collection,
    CollectionState,
    LastDefinition,
    LoadRecord,
    ReplayFrom,
    collection_key,
    decode,
    principals_prefix,
    replay_key,
    schemas_prefix,
)
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.columns import Column
from elanus.model.reads import ShardRead
from elanus.model.row_policies import EVERY_ROW
from elanus.model.schema import CollectionSchema
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX, physical_ms
from elanus.model.ttl import Expiry, expiry_of_rows
from elanus.model.types import ConsistencyLevel
from elanus.model.wal_records import ChangeKind, ChangeRecord, Record, ShardChange, WriteRecord
from elanus.nodes.protocols.contracts import ShardStatus
from elanus.objects import paths
from elanus.objects.checksums import map_verified, read_verified
from elanus.objects.store import ObjectNotFoundError
from elanus.segment.deletes import decode_deletes
from elanus.segment.formats.deletion_vectors import read_deletion_vector
from elanus.segment.formats.storage import open_segment
from elanus.testing.client import python_values
from elanus.testing.harness.standalone import World
from elanus.testing.history import GuaranteeViolation, LogHistory
from elanus.wal.records import decode_record

TIMESTAMPS_TRIED_MAX: Final = 10
_ATTEMPTS_MAX: Final = 20
_HEARS_WITHIN_S: Final = 2.0


class Violation(GuaranteeViolation):
    """An invariant does not hold."""


class RowVersion(NamedTuple):
    """A version of a row, as written by one record."""

    key: Any
    timestamp: int
    partition_id: int


class Delete(NamedTuple):
    """A delete of one key, in one partition or in all partitions (0). One by a filter has a `read_timestamp`."""

    key: Any
    timestamp: int
    partition_id: int
    read_timestamp: int = 0

    @property
    def spares_from(self) -> int:
        """The lowest timestamp of a row that it does not hide."""
        return self.read_timestamp + 1 if self.read_timestamp else self.timestamp

    def hides(self, row: RowVersion, at: int) -> bool:
        """Return whether this delete hides `row` from a read at timestamp `at`."""
        covers = self.partition_id in (0, row.partition_id)
        return covers and self.key == row.key and row.timestamp < self.spares_from and self.timestamp <= at


@dataclass(slots=True)
class ShardTruth:
    """The full history of a shard's log, in log order."""

    rows: list[tuple[Position, RowVersion]] = field(default_factory=list)
    deletes: list[tuple[Position, Delete]] = field(default_factory=list)
    partitions: set[int] = field(default_factory=set)
    dropped_partitions: set[int] = field(default_factory=set)
    positions: list[Position] = field(default_factory=list)
    timestamps: list[int] = field(default_factory=list)
    ends_us: dict[RowVersion, int] = field(default_factory=dict)
    """The expiry times of rows that have a per-row TTL."""
    _alive: dict[tuple[int, tuple[int, ...] | None], Counter[RowVersion]] = field(default_factory=dict)

    def change(self, change: ShardChange) -> None:
        """Apply the partition changes of a DDL record."""
        named = set(change.partition_ids)
        match change.kind:
            case ChangeKind.CREATE | ChangeKind.CREATE_PARTITION:
                self.partitions |= named
            case ChangeKind.DROP_PARTITION:
                self.dropped_partitions |= named
                self.partitions -= named
            case ChangeKind.REPLACE_PARTITIONS:
                self.dropped_partitions |= self.partitions - named
                self.partitions = named

    def after(self, position: Position) -> tuple[list[RowVersion], list[Delete]]:
        """Return the rows and deletes that a replay after `position` yields."""
        rows = [row for at, row in self.rows if at > position]
        return rows, [delete for at, delete in self.deletes if at > position]

    def alive(self, at: int, partition_ids: tuple[int, ...] | None = None) -> Counter[RowVersion]:
        """Return the rows that a read at `at` must see.

        Results are cached, so call it only once the history is complete.
        """
        known = self._alive.get((at, partition_ids))
        if known is None:
            known = self._alive[at, partition_ids] = self._alive_at(at, partition_ids)
        return known

    def _alive_at(self, at: int, partition_ids: tuple[int, ...] | None) -> Counter[RowVersion]:
        rows = [row for _, row in self.rows if row.partition_id not in self.dropped_partitions]
        if partition_ids is not None:
            rows = [row for row in rows if row.partition_id in partition_ids]
        return visible(rows, [delete for _, delete in self.deletes], at)

    def living(self, rows: Counter[RowVersion], at_us: int) -> Counter[RowVersion]:
        """Return the rows that have not expired at `at_us`."""
        if not self.ends_us:
            return rows
        return Counter({row: count for row, count in rows.items() if self.ends_us.get(row, at_us + 1) > at_us})

    def moments(self, from_: int) -> list[int]:
        """Return sample read timestamps from `from_` on, next to records and spread over the history."""
        around = sorted({at for one in self.timestamps for at in (one - 1, one) if at >= from_})
        step = max(1, len(around) // TIMESTAMPS_TRIED_MAX)
        return [*around[::step], *around[-1:]]


def visible(rows: Iterable[RowVersion], deletes: Iterable[Delete], at: int) -> Counter[RowVersion]:
    """Return the rows visible at `at`. For each key and scope, only the delete that reaches furthest matters."""
    newest: dict[tuple[Any, int], int] = {}
    for delete in deletes:
        scope = delete.key, delete.partition_id
        if delete.timestamp <= at:
            newest[scope] = max(newest.get(scope, 0), delete.spares_from)
    deleted_keys = {key for key, _ in newest}

    def is_hidden(row: RowVersion) -> bool:
        return row.timestamp < max(newest.get((row.key, 0), 0), newest.get((row.key, row.partition_id), 0))

    return Counter([row for row in rows if row.timestamp <= at and not (row.key in deleted_keys and is_hidden(row))])


def _values(column: Column) -> list[Any]:
    values: list[Any] = column.values.tolist() if isinstance(column.values, np.ndarray) else column.values.to_pylist()
    return values


def shard_histories(history: LogHistory, collections: Iterable[Collection] = ()) -> dict[str, ShardTruth]:
    """Return the history of every shard, checking T2. `collections` determine which rows have a per-row TTL."""
    found: dict[str, ShardTruth] = {}
    primaries: dict[str, int] = {}
    expiring = {
        vchannel: expiry_of_rows(one.properties, one.schema, 0) for one in collections for vchannel in one.vchannels
    }
    for pchannel in history.records:
        last = 0
        for position in history.positions(pchannel):
            record = decode_record(history.records[pchannel][position])
            if record.timestamp <= last:
                raise Violation(f"T2: {pchannel} {position} has timestamp {record.timestamp} after {last}")
            last = record.timestamp
            truth = found.setdefault(record.vchannel, ShardTruth())
            truth.positions.append(position)
            truth.timestamps.append(record.timestamp)
            if isinstance(record, ChangeRecord):
                if record.change.schema is not None:
                    primaries[record.vchannel] = record.change.schema.primary.field_id
                truth.change(record.change)
            elif isinstance(record, WriteRecord):
                _add_write(truth, position, record, primaries[record.vchannel], expiring.get(record.vchannel))
    return found


def _add_write(truth: ShardTruth, position: Position, record: WriteRecord, primary: int, expiry: Expiry | None) -> None:
    at = record.timestamp
    if record.delete_keys is not None:
        for key, scope in zip(_values(record.delete_keys), record.delete_scopes.tolist(), strict=True):
            truth.deletes.append((position, Delete(key, at, scope, record.read_timestamp)))
    if record.batch is not None and record.partition_ids is not None:
        keys = _values(record.batch.columns[primary])
        rows = [RowVersion(key, at, one) for key, one in zip(keys, record.partition_ids.tolist(), strict=True)]
        truth.rows += [(position, row) for row in rows]
        times = None if expiry is None else record.batch.columns.get(expiry.field_id)
        if times is not None:
            ends_us = zip(rows, python_values(times), strict=True)
            truth.ends_us |= {row: end_us for row, end_us in ends_us if end_us is not None}


# --- file contents --------------------------------------------------------------------------------------------------
class SealedRow(NamedTuple):
    """A row in a segment file with its delete timestamp (`TIMESTAMP_MAX` if not deleted)."""

    row: RowVersion
    deleted_at: int


async def _sealed_rows(world: World, entry: SegmentEntry, schema: CollectionSchema) -> list[SealedRow]:
    process = world.process
    segment = await open_segment(process.runtime, process.objects, entry, schema)
    for vector in entry.deletion_vectors:
        segment.delete_rows(await read_deletion_vector(process.runtime, process.objects, vector, entry.row_count))
    if segment.deleted_count != entry.deleted_total:
        raise Violation(
            f"segment {entry.segment_id} has {segment.deleted_count} deleted rows, not {entry.deleted_total}"
        )
    marks = [TIMESTAMP_MAX] * segment.row_count if segment.deleted_at is None else segment.deleted_at.tolist()
    keys = _values(Column(segment.keys))
    stamps = segment.timestamps.tolist()
    if keys != sorted(keys, key=lambda key: key.encode() if isinstance(key, str) else key):
        raise Violation(f"segment {entry.segment_id} is not sorted by key")
    if (min(stamps), max(stamps)) != (entry.timestamp_min, entry.timestamp_max):
        raise Violation(f"segment {entry.segment_id}: the timestamp range in the manifest does not match the file")
    for file in entry.indexes:
        await map_verified(process.runtime, process.objects, file.file)
    return [
        SealedRow(RowVersion(key, stamp, entry.partition_id), mark)
        for key, stamp, mark in zip(keys, stamps, marks, strict=True)
    ]


async def _file_deletes(world: World, manifest: Manifest, after: Position) -> list[Delete]:
    """Return the manifest's deletes that still apply to a segment whose deletes are merged through `after`."""
    found = []
    for file in manifest.deletes:
        if file.through > after:
            data = await read_verified(world.process.runtime, world.process.objects, file.file)
            deletes = decode_deletes(data, file.file.key)
            stamps, scopes = deletes.timestamps.tolist(), deletes.partition_ids.tolist()
            read_at = [0] * len(deletes) if deletes.read_timestamps is None else deletes.read_timestamps.tolist()
            found += [Delete(*one) for one in zip(_values(deletes.keys), stamps, scopes, read_at, strict=True)]
    return found


class Contents(NamedTuple):
    """A manifest with its file contents: each segment's rows and pending deletes."""

    manifest: Manifest
    segments: list[tuple[SegmentEntry, list[SealedRow], list[Delete]]]


async def _contents(world: World, manifest: Manifest, schema: CollectionSchema) -> Contents:
    segments = []
    for entry in manifest.segments:
        deletes = await _file_deletes(world, manifest, entry.deletes_through)
        segments.append((entry, await _sealed_rows(world, entry, schema), deletes))
    return Contents(manifest, segments)


def _replayed(contents: Contents, truth: ShardTruth, at: int) -> Counter[RowVersion]:
    """Return the rows at `at` for an owner that recovers from this manifest and the log after it."""
    rows, deletes = truth.after(contents.manifest.flushed_through)
    result = visible((row for row in rows if row.partition_id not in truth.dropped_partitions), deletes, at)
    for _, sealed, pending in contents.segments:
        unmarked = [one.row for one in sealed if one.deleted_at > at]
        result += visible(unmarked, [*pending, *deletes], at)
    dropped = set(contents.manifest.dropped_partitions) | truth.dropped_partitions
    return Counter({row: count for row, count in result.items() if row.partition_id not in dropped})


# --- checks ---------------------------------------------------------------------------------------------------------
async def check_all(world: World, *, comes_to_rest: bool = True) -> None:
    """Check every invariant on every shard, if the server is running. With `comes_to_rest`, no work may be pending."""
    if not world.running:
        return
    collections = [stored.record for stored in await fetch_all(world.meta, Collection, COLLECTIONS)]
    known = shard_histories(world.log_history, collections)
    if comes_to_rest:
        await check_quiet(world)
    loads = {one.record.collection_id: one.record for one in await fetch_all(world.meta, LoadRecord, LOADS)}
    for collection in collections:
        if collection.state is not CollectionState.CREATED:
            continue
        for vchannel in collection.vchannels:
            truth = known.get(vchannel, ShardTruth())
            await check_shard(world, collection, vchannel, truth)
            if collection.collection_id in loads:
                await check_results(world, collection, vchannel, truth, loads[collection.collection_id])
    records = [record for one in world.process.leader.pchannels for record in await check_log(world, one)]
    await check_catalog(world, records)


async def check_quiet(world: World) -> None:
    """Check T8: no intent is left unfinished."""
    intents = await world.meta.range(INTENTS)
    if intents:
        raise Violation(f"T8: intents are left: {[item.key for item in intents]}")


async def check_shard(world: World, collection: Collection, vchannel: str, truth: ShardTruth) -> None:
    """Check T4, T5, T7 and T9 on the committed manifests of one shard."""
    process = world.process
    manifests = Manifests(process.runtime, process.meta, process.objects)
    for _ in range(_ATTEMPTS_MAX):
        # Read this first: it may advance with a manifest that is committed after the next line.
        replay_from = await fetch(world.meta, ReplayFrom, replay_key(pchannel_of(vchannel)))
        head = await manifests.read(vchannel)
        if head is None:
            raise Violation(f"{vchannel}: the catalog has no manifest for this shard")
        try:
            committed = [head.manifest, *await _previous(world, head)]
            contents = [await _contents(world, manifest, collection.schema) for manifest in committed]
        except ObjectNotFoundError as error:
            again = await manifests.read(vchannel)
            if again is not None and again.pointer.mod_revision != head.pointer.mod_revision:
                continue
            raise Violation(f"T9: {vchannel}: a file referenced by the manifest is gone: {error.message}") from error
        for one in contents:
            check_counted_once(one, truth)
            check_replay(one, truth)
        await check_covered(world, head, truth, ORIGIN if replay_from is None else replay_from.record.position)
        return
    raise Violation(f"{vchannel}: the manifest keeps changing")


async def _previous(world: World, head: Head) -> list[Manifest]:
    ref: FileRef | None = head.pointer.record.previous
    if ref is None:
        return []
    data = await read_verified(world.process.runtime, world.process.objects, ref)
    return [decode(Manifest, data, ref.key)]


def check_counted_once(contents: Contents, truth: ShardTruth) -> None:
    """Check T4: each written row version is in exactly one segment or in the growing data, and no others exist."""
    manifest = contents.manifest
    dropped = truth.dropped_partitions
    have = Counter(one.row for _, sealed, _ in contents.segments for one in sealed)
    have.update(row for row in truth.after(manifest.flushed_through)[0])
    wrote = Counter(row for _, row in truth.rows)
    extra = have - wrote
    if extra:
        raise Violation(f"T4: {manifest.vchannel} v{manifest.version} holds rows twice: {list(extra)[:3]}")
    deletes = [delete for _, delete in truth.deletes]
    for row in wrote - have:
        purged = any(delete.hides(row, manifest.readable_from) for delete in deletes)
        purged = purged or not truth.living(Counter((row,)), manifest.expired_us)
        if row.partition_id not in dropped and not purged:
            raise Violation(f"T4: {manifest.vchannel} v{manifest.version} lost {row}")


def check_replay(contents: Contents, truth: ShardTruth) -> None:
    """Check T7: the manifest plus the log after it equals the whole log, at every readable timestamp."""
    manifest = contents.manifest
    for at in truth.moments(manifest.readable_from):
        requested_us = max(1000 * physical_ms(at), manifest.expired_us)
        found, expected = (
            truth.living(rows, requested_us) for rows in (_replayed(contents, truth, at), truth.alive(at))
        )
        _same(f"T7: {manifest.vchannel} v{manifest.version}", at, found, expected)


async def check_covered(world: World, head: Head, truth: ShardTruth, replay_from: Position | None = None) -> None:
    """Check T5: the latest two manifests both cover every record of the shard at or below `replay_from`.

    If `replay_from` is None, the current value is read, which is only safe while nothing changes.
    """
    pointer = head.pointer.record
    if replay_from is None:
        stored = await fetch(world.meta, ReplayFrom, replay_key(pchannel_of(pointer.vchannel)))
        replay_from = ORIGIN if stored is None else stored.record.position
    covered = pointer.flushed_through if pointer.previous is None else pointer.previous_flushed_through
    lost = [position for position in truth.positions if covered < position <= replay_from]
    if lost:
        raise Violation(f"T5: {pointer.vchannel}: {lost[:3]} lie below replay_from {replay_from}, covered to {covered}")


async def check_log(world: World, pchannel: str) -> list[Record]:
    """Check T3 and T5: acknowledged records after `replay_from` are still in place (`RecordingLog` verifies this)."""
    stored = await fetch(world.meta, ReplayFrom, replay_key(pchannel))
    if stored is None:
        return []
    return [decode_record(data) async for _, data in world.process.log.read(pchannel, stored.record.position)]


async def check_catalog(world: World, records: Iterable[Record]) -> None:
    """Check T10: the latest catalog checkpoint plus the log after it reproduces the catalog."""
    objects = world.process.objects
    name = max(await objects.list(paths.CATALOG_PREFIX), default="")
    last = await fetch(world.meta, LastDefinition, LAST_DEFINITION)
    if last is None:
        return
    if not name:
        raise Violation("T10: there are definitions, and no snapshot of the catalog")
    draft = CatalogDraft(dict(decode(CatalogCheckpoint, await objects.get(name), name).values), name)
    for record in records:
        draft.saw(record)
    draft.take_changes(last.record.number)
    live = defined({item.key: item.value for item in await world.meta.range("")})
    made = defined(draft.values)
    if live != made or draft.lost:
        wrong = sorted(key for key in {*live, *made} if live.get(key) != made.get(key))
        raise Violation(f"T10: {name} and the log after it differ from the catalog in {wrong}, lost {draft.lost}")


def defined(values: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the catalog entries that users created and have not dropped.

    Imports and snapshots are excluded, because manifests and snapshot files hold part of their state.
    """
    dropping = {
        value.collection_id
        for key, data in values.items()
        if key.startswith(COLLECTIONS) and (value := decode(Collection, data, key)).state is CollectionState.DROPPING
    }
    gone = (
        *map(collection_key, dropping),
        *map(schemas_prefix, dropping),
        *map(principals_prefix, dropping),
        IMPORTS,
        BACKUP_POINTS,
    )
    return {key: value for key, value in values.items() if key.startswith(DDL_PREFIXES) and not key.startswith(gone)}


async def check_results(
    world: World, collection: Collection, vchannel: str, truth: ShardTruth, load: LoadRecord
) -> None:
    """Check T1, T4 and T6: reads now and at every readable timestamp return each expected row exactly once."""
    head = await Manifests(world.process.runtime, world.process.meta, world.process.objects).read(vchannel)
    readable_from = 0 if head is None else head.manifest.readable_from
    for at in (0, *truth.moments(readable_from)):
        now_ms = world.process.runtime.clock.now_ms()
        expiry = expiry_of_rows(collection.properties, collection.schema, now_ms)
        read = ShardRead(
            vchannel=vchannel, level=ConsistencyLevel.STRONG, at_timestamp=at, expiry=expiry, policy=EVERY_ROW.encode()
        )
        expected = truth.living(truth.alive(at or TIMESTAMP_MAX, load.partition_ids), 1000 * now_ms)
        found = await world.process.streaming.query(read)
        keys = set() if found.keys is None else set(_values(found.keys))
        if keys != {row.key for row in expected}:
            wrong = keys ^ {row.key for row in expected}
            raise Violation(f"T1: {vchannel} at {at}: read and log differ in {sorted(wrong)[:5]}")
        count = (await world.process.streaming.query(msgspec.structs.replace(read, count_only=True))).row_count
        if count != expected.total():
            raise Violation(f"T4: {vchannel} at {at}: counted {count} rows instead of {expected.total()}")
    status = await _status_of_newest(world, head, vchannel)
    growing = Counter(row.partition_id for row in truth.after(status.flushed_through)[0])
    growing = Counter({one: count for one, count in growing.items() if one not in truth.dropped_partitions})
    if +Counter(status.row_counts) != growing:
        raise Violation(f"T4: {vchannel}: growing {status.row_counts} instead of {dict(growing)}")


async def _status_of_newest(world: World, head: Head | None, vchannel: str) -> ShardStatus:
    """Return the shard's status once its owner has seen the latest committed flush. Violates T7 if it never does."""
    through = ORIGIN if head is None else head.manifest.flushed_through
    for _ in range(_ATTEMPTS_MAX):
        status = await world.process.streaming.status(vchannel)
        if status.flushed_through >= through:
            return status
        await world.process.runtime.clock.sleep(_HEARS_WITHIN_S / _ATTEMPTS_MAX)
    raise Violation(f"T7: {vchannel} is flushed through {through}, but its owner is at {status.flushed_through}")


def _same(what: str, at: int, found: Counter[RowVersion], expected: Counter[RowVersion]) -> None:
    if found != expected:
        raise Violation(f"{what} at {at}: too many {list(found - expected)[:3]}, missing {list(expected - found)[:3]}")
