"""Counts the live rows of a backup point, so that a list of backups shows which one precedes a delete."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest
from elanus.model.channel import pchannel_of
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.row_policies import EVERY_ROW
from elanus.model.segment import Manifest
from elanus.model.timestamp import physical_ms
from elanus.model.ttl import expire_before, expiry_of_rows, has_ttl, ttl_ms
from elanus.model.types import ConsistencyLevel
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.contracts import Streaming

COUNT_S_MAX: Final = 2.0
"""For all collections together, since DDL waits meanwhile. The others keep their estimate."""


async def with_row_counts(leader: Leader, point: BackupManifest) -> BackupManifest:
    """Return the point with the count of each loaded collection whose manifests do not tell it."""
    collections = list(point.collections)

    async def count_all() -> None:
        for position, entry in enumerate(collections):
            if _needs_count(entry, point.timestamp):
                with suppress(ElanusError):  # The count is for display, so a backup does not depend on it.
                    collections[position] = replace(entry, counted_rows=await _count(leader, entry, point.timestamp))

    with suppress(TimeoutError):
        await leader.tasks.timeout(COUNT_S_MAX, count_all())
    return replace(point, collections=tuple(collections))


def _needs_count(entry: CollectionBackupManifest, timestamp: int) -> bool:
    if entry.load is None or entry.load.partition_ids is not None:
        return False
    return has_ttl(entry.collection.properties) or not all(_is_exact(shard, timestamp) for shard in entry.manifests)


def _is_exact(manifest: Manifest, timestamp: int) -> bool:
    """Return whether all of the manifest's deletes are resolved, and it has nothing newer than `timestamp`."""
    newest = max((entry.timestamp_max for entry in manifest.segments), default=0)
    return not manifest.deletes and max(newest, manifest.timestamp_max) <= timestamp


async def _count(leader: Leader, entry: CollectionBackupManifest, timestamp: int) -> int:
    record = entry.collection
    time_ms = physical_ms(timestamp)
    row_count = 0
    for vchannel in record.vchannels:
        read = ShardRead(
            vchannel=vchannel,
            level=ConsistencyLevel.CUSTOMIZED,
            at_timestamp=timestamp,
            count_only=True,
            expire_before=expire_before(ttl_ms(record.properties), time_ms),
            expiry=expiry_of_rows(record.properties, record.schema, time_ms),
            policy=EVERY_ROW.encode() if record.schema.is_protected else b"",
            is_repeatable=True,
        )
        row_count += (await leader.channels.call_owner(pchannel_of(vchannel), partial(_query, read))).row_count
    return row_count


async def _query(read: ShardRead, owner: Streaming) -> QueryResult:
    return await owner.query(read)
