"""Captures a backup point: every write acknowledged before it, and none written after it.

1. The backup timestamp is chosen above every timestamp issued so far, and every channel advances past it.
2. Every shard is flushed until its files cover that timestamp.
3. The manifests are read at one meta store revision, so each import or compaction is included whole or not at all.
   An import that may be committing before the timestamp is waited for.

DDL and file deletion are blocked meanwhile; reads and writes continue. If deleted rows are retained only very briefly,
a compaction may purge rows that the backup point still sees, and the capture must be retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from elanus.base.errors import UnavailableError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.tasks import gather_all
from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest
from elanus.meta.catalog import fetch, fetch_all
from elanus.meta.records import (
    ACCESS,
    CLUSTER,
    SHARDS,
    AccessRecord,
    Cluster,
    Collection,
    CollectionState,
    PrincipalTags,
    ShardPointer,
    principals_prefix,
)
from elanus.model.channel import pchannel_of
from elanus.model.segment import Manifest
from elanus.model.snapshots import SnapshotMetadata
from elanus.model.timestamp import TIMESTAMP_MAX, compose, physical_ms
from elanus.nodes.coordinator.backup.row_counts import with_row_counts
from elanus.nodes.coordinator.backup.store_settings import with_resource_groups, with_store_settings
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.backup import PinnedBackupPoint
from elanus.nodes.protocols.contracts import ShardStatus

SHARDS_AT_ONCE: Final = 64
FLUSH_S_MAX: Final = 600.0
"""Timeout of the initial flush, which blocks nothing."""
TAKE_S_MAX: Final = 60.0
"""Timeout of the capture and its final flush, which block DDL."""
POLL_S: Final = 0.02
POLL_S_MAX: Final = 0.5


async def flush_before(leader: Leader, collections: Sequence[Collection]) -> None:
    """Flush most of the data in advance, so that the capture blocks DDL only briefly."""
    await _with_timeout(leader, FLUSH_S_MAX, _flush(leader, collections, await leader.oracle.next()))


async def flush_through_now(leader: Leader, collection: Collection) -> int:
    """Return a timestamp above every past write and below every future one, once the collection's files cover it."""
    timestamp = await _with_timeout(leader, TAKE_S_MAX, _advance_channels(leader, 0))
    await _with_timeout(leader, TAKE_S_MAX, _flush(leader, [collection], timestamp))
    return timestamp


def collections_of(leader: Leader) -> list[Collection]:
    """Return all collections in the CREATED state."""
    records = (one.record for one in leader.catalog.collections.values())
    return [record for record in records if record.state is CollectionState.CREATED]


async def take(
    leader: Leader, collections: Sequence[Collection], snapshot: SnapshotMetadata | None = None
) -> PinnedBackupPoint:
    """Capture a backup point and pin its files. The caller must hold the DDL lock."""
    return await take_as_of(leader, collections, 0, lambda _: snapshot)


async def take_as_of(
    leader: Leader,
    collections: Sequence[Collection],
    timestamp: int,
    describe: Callable[[BackupManifest], SnapshotMetadata | None] = lambda _: None,
) -> PinnedBackupPoint:
    """Like `take`, at a timestamp that has passed (0: now). `describe` returns what makes the point a snapshot."""
    moment_id = (await leader.ids.allocate(1)).first
    with leader.collector.suspended():
        point = await _with_timeout(leader, TAKE_S_MAX, _capture(leader, collections, timestamp))
        return await leader.pins.keep(moment_id, point, describe(point))


async def take_store(leader: Leader) -> PinnedBackupPoint:
    """Like `take`, for all collections and the store's own settings."""
    moment_id = (await leader.ids.allocate(1)).first
    with leader.collector.suspended():
        point = await _with_timeout(leader, TAKE_S_MAX, _capture(leader, collections_of(leader), 0))
        point = await with_row_counts(leader, _as_whole_store(leader, point))
        return await leader.pins.keep(moment_id, await with_store_settings(leader, point))


async def peek_store(leader: Leader, *, with_file_resources: bool) -> BackupManifest | None:
    """Return what `take_store` would capture, or None if that needs a flush. The caller must hold the DDL lock.

    It writes nothing, so no channel advances: the point has every write that got its timestamp before the call, but an
    owner whose clock is behind may still give a later write a timestamp below the point's.
    """
    collections = collections_of(leader)
    timestamp = compose(leader.context.runtime.clock.now_ms()) - 1
    await _pass_timestamp(leader, 0)
    vchannels = [vchannel for collection in collections for vchannel in collection.vchannels]
    for start in range(0, len(vchannels), SHARDS_AT_ONCE):
        some = vchannels[start : start + SHARDS_AT_ONCE]
        statuses = await asyncio.gather(*map(leader.owner_calls.status, some))
        if any(status.flushed_timestamp < status.last_timestamp for status in statuses):
            return None
    point = _as_whole_store(
        leader, await _with_timeout(leader, TAKE_S_MAX, _read_point(leader, collections, timestamp))
    )
    point = await with_store_settings(leader, point) if with_file_resources else with_resource_groups(leader, point)
    await leader.confirm()
    return point


def _as_whole_store(leader: Leader, point: BackupManifest) -> BackupManifest:
    timely_from_ms = max((gap.end_ms + 1 for gap in leader.oracle.clock_gaps()), default=0)
    return msgspec.structs.replace(
        point, complete_from_ms=leader.ddl.last_drop_ms + 1, timely_from_ms=timely_from_ms, records_past=True
    )


def describe_snapshot(leader: Leader, record: Collection, name: str, description: str) -> SnapshotMetadata:
    """Return the metadata of a new snapshot."""
    return SnapshotMetadata(
        name=name,
        description=description,
        database=leader.catalog.database_name(record.database_id),
        collection=record.name,
        collection_id=record.collection_id,
        partitions=tuple(partition.name for partition in record.partitions),
        created_ms=leader.context.runtime.clock.now_ms(),
    )


async def flush_briefly(leader: Leader, collection: Collection, seconds: float) -> int:
    """Try to flush for at most `seconds`. Return the timestamp that all shards' files cover; 0 if that is all."""
    with suppress(UnavailableError):
        await _with_timeout(leader, seconds, _flush(leader, [collection], TIMESTAMP_MAX))
    statuses = [await leader.owner_calls.status(vchannel) for vchannel in collection.vchannels]
    behind = (one.flushed_timestamp for one in statuses if one.flushed_timestamp < one.last_timestamp)
    return min((max(1, timestamp) for timestamp in behind), default=0)


async def _with_timeout[T](leader: Leader, seconds: float, steps: Coroutine[Any, Any, T]) -> T:
    try:
        return await leader.context.runtime.tasks.timeout(seconds, steps)
    except TimeoutError:
        raise UnavailableError(
            f"the flush did not finish within {seconds:.0f} s; check whether the disk is full, and try again"
        ) from None


async def _capture(leader: Leader, collections: Sequence[Collection], as_of: int) -> BackupManifest:
    now = await _advance_channels(leader, as_of)
    timestamp = as_of or now
    await _flush(leader, collections, timestamp)
    return await _read_point(leader, collections, timestamp)


async def _read_point(leader: Leader, collections: Sequence[Collection], timestamp: int) -> BackupManifest:
    captured = await _capture_collections(leader, collections, timestamp)
    cluster = await fetch(leader.context.meta, Cluster, CLUSTER)
    access = await fetch(leader.context.meta, AccessRecord, ACCESS)
    return BackupManifest(
        cluster_id="" if cluster is None else cluster.record.cluster_id,
        timestamp=timestamp,
        databases=tuple(one.record for one in leader.catalog.databases.values()),
        collections=captured,
        access=None if access is None else access.record,
    )


async def _capture_collections(
    leader: Leader, collections: Sequence[Collection], timestamp: int
) -> tuple[CollectionBackupManifest, ...]:
    context = leader.context
    backoff = Backoff(None, POLL_S, POLL_S_MAX)
    while True:
        pointers = {stored.record.vchannel: stored for stored in await fetch_all(context.meta, ShardPointer, SHARDS)}
        manifests = {
            vchannel: await context.manifests.named(pointers[vchannel])
            for collection in collections
            for vchannel in collection.vchannels
        }
        if not any(manifest.may_gain_rows(timestamp) for manifest in manifests.values()):
            return tuple([await _collection(leader, collection, manifests, timestamp) for collection in collections])
        await context.runtime.clock.sleep(backoff.next_s())


async def _advance_channels(leader: Leader, at_least: int) -> int:
    """Return a timestamp of `at_least` or more, above every past write and below every future write.

    It is the last timestamp of its millisecond, because channels count independently within a millisecond.
    """
    highest = max(at_least, await leader.oracle.next(), *await _pass_timestamp(leader, 0))
    timestamp = compose(physical_ms(highest) + 1) - 1
    await _pass_timestamp(leader, timestamp)
    return timestamp


async def _pass_timestamp(leader: Leader, timestamp: int) -> list[int]:
    """Make every channel pass a timestamp, and return the highest of each once its records are applied."""

    def passed(pchannel: str) -> Awaitable[int]:
        return leader.channels.call_owner(pchannel, lambda node: node.pass_timestamp(pchannel, timestamp))

    return list(await asyncio.gather(*map(passed, leader.pchannels)))


async def _flush(leader: Leader, collections: Sequence[Collection], timestamp: int) -> None:
    """Flush until every shard's files cover the timestamp."""
    vchannels = [vchannel for one in collections for vchannel in one.vchannels]
    for start in range(0, len(vchannels), SHARDS_AT_ONCE):
        await gather_all([_flush_shard(leader, one, timestamp) for one in vchannels[start : start + SHARDS_AT_ONCE]])


async def _flush_shard(leader: Leader, vchannel: str, timestamp: int) -> None:
    call_owner, pchannel, backoff = leader.channels.call_owner, pchannel_of(vchannel), Backoff(None, POLL_S, POLL_S_MAX)
    while True:
        status: ShardStatus = await call_owner(pchannel, lambda node: node.status(vchannel))
        if status.flushed_timestamp >= min(timestamp, status.last_timestamp):
            return
        await call_owner(pchannel, lambda node: node.flush(vchannel))
        await leader.context.runtime.clock.sleep(backoff.next_s())


async def _collection(
    leader: Leader, collection: Collection, by_vchannel: Mapping[str, Manifest], timestamp: int
) -> CollectionBackupManifest:
    load = leader.catalog.loads.get(collection.collection_id)
    manifests = [by_vchannel[vchannel] for vchannel in collection.vchannels]
    if any(manifest.readable_from > timestamp for manifest in manifests):
        raise UnavailableError(f"{collection.name}: a compaction purged rows that the backup point needs; try again")
    principals = await fetch_all(leader.context.meta, PrincipalTags, principals_prefix(collection.collection_id))
    return CollectionBackupManifest(
        database=leader.catalog.database_name(collection.database_id),
        collection=collection,
        manifests=tuple(msgspec.structs.replace(manifest, imports=()) for manifest in manifests),
        aliases=leader.catalog.aliases_of(collection.collection_id),
        load=None if load is None else load.record,
        principals={one.record.name: one.record.tags for one in principals},
        key_bound=leader.keys.bound if collection.has_short_keys else 0,
    )
