"""The history of collections: which times can be restored, and the snapshots that are taken before data is removed.

Rows and deletes have timestamps, so a collection's own files hold every state since their last purge. Dropped
partitions and fields have none. Such a change therefore starts a new range (`Collection.history_from`), and an
automatic snapshot retains the files of the range that it ends.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from elanus.base.errors import Action, DiskFullError, ElanusError, UnavailableError, is_transient
from elanus.meta.backup_manifest import BackupManifest
from elanus.meta.definitions import readable_from
from elanus.meta.records import Collection
from elanus.model.channel import pchannel_of
from elanus.model.errors import RequestError
from elanus.model.history import HISTORY_PROPERTY, HistoryRange, format_time
from elanus.model.segment import Manifest
from elanus.model.snapshots import SnapshotMetadata
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.backup import capture
from elanus.nodes.coordinator.leader import Leader

AUTOMATIC_SNAPSHOTS_MAX: Final = 1024
"""Total across all collections. Beyond it, the database that has the most loses its oldest."""
FULL_DISK_FLUSH_S: Final = 5.0
"""How long a drop waits for its flush while the disk is nearly full."""
_DISK_SHORTAGE: Final = "disk limit exceeded"
"""Milvus's wording, with which `Streaming.shortage` starts."""


async def live_range(leader: Leader, record: Collection) -> HistoryRange | None:
    """Return the times that the collection's own files hold, or None if there are none."""
    if leader.quarantine.reason(record.collection_id):
        return None
    async with leader.quarantine.reading_manifests(record.collection_id):
        states = [await leader.shards.read_cached(vchannel) for vchannel in record.vchannels]
    manifests = tuple(state.manifest for state in states if state is not None)
    earliest_ms = max(_earliest_ms(record, manifests), leader.background.retained_from_ms(record))
    now_ms = leader.context.runtime.clock.now_ms()
    found = HistoryRange(collection=record.name, earliest_ms=earliest_ms, latest_ms=max(now_ms, earliest_ms))
    return found if earliest_ms <= now_ms + 1 else None


def snapshot_range(leader: Leader, snapshot: SnapshotMetadata) -> HistoryRange | None:
    """Return the times within the history period that a snapshot holds, or None if it is not automatic."""
    if not snapshot.expires_ms:
        return None
    period_ms = snapshot.expires_ms - snapshot.created_ms
    now_ms = leader.context.runtime.clock.now_ms()
    period_end_ms = snapshot.created_ms if snapshot.is_pinned(now_ms) else now_ms
    earliest_ms = max(snapshot.earliest_ms, period_end_ms - period_ms)
    known = leader.catalog.collections.get(snapshot.collection_id)
    is_dropped = not leader.catalog.database_of(snapshot.collection_id)
    return HistoryRange(
        collection=snapshot.collection if known is None or is_dropped else known.record.name,
        earliest_ms=min(earliest_ms, snapshot.latest_ms),
        latest_ms=snapshot.latest_ms,
        snapshot=snapshot.name,
        description=snapshot.description,
        expires_ms=snapshot.expires_ms,
        is_dropped=is_dropped,
    )


def _earliest_ms(record: Collection, manifests: tuple[Manifest, ...]) -> int:
    return physical_ms(max(record.created_timestamp, readable_from(record, manifests))) + 1


async def snapshot_before(leader: Leader, record: Collection, change: str) -> None:
    """Take the automatic snapshot before a change, if the collection has a history. The caller holds the DDL lock.

    A drop is the way out of a full disk, so then the snapshot has only what can be flushed quickly, or is skipped.
    Any other failure refuses the change.
    """
    if not leader.catalog.history_ms(record):
        return
    is_full = False
    try:
        is_full = await _is_disk_full(leader, record)
        await _take(leader, record, change, is_full)
    except ElanusError as error:
        if error.action is Action.FENCED:
            raise
        if is_full or isinstance(error, DiskFullError):
            leader.context.events.warning("history.snapshot_skipped", collection=record.name, error=error.message)
            return
        kind = UnavailableError if is_transient(error) else RequestError
        raise kind(
            f"nothing was changed, because the snapshot before {change} failed: {error.message}; to go on without "
            f"one, set the collection's property {HISTORY_PROPERTY} to 0"
        ) from error
    await _evict_surplus(leader)


async def _is_disk_full(leader: Leader, record: Collection) -> bool:
    for pchannel in sorted({pchannel_of(vchannel) for vchannel in record.vchannels}):
        shortage: str = await leader.channels.call_owner(pchannel, lambda node: node.shortage())
        if shortage.startswith(_DISK_SHORTAGE):
            return True
    return False


async def _take(leader: Leader, record: Collection, change: str, is_full: bool) -> None:
    def describe(point: BackupManifest) -> SnapshotMetadata:
        (one,), latest_ms = point.collections, physical_ms(point.timestamp + 1)
        name = f"before-drop-{format_time(latest_ms)}"
        described = capture.describe_snapshot(leader, record, name, f"before {change}")
        return msgspec.structs.replace(
            described,
            expires_ms=described.created_ms + leader.catalog.history_ms(record),
            earliest_ms=_earliest_ms(record, one.manifests),
            latest_ms=latest_ms,
        )

    timestamp = await capture.flush_briefly(leader, record, FULL_DISK_FLUSH_S) if is_full else 0
    if timestamp:
        if timestamp <= max(record.created_timestamp, record.history_from):
            raise DiskFullError("the disk is too full to flush the collection")
        leader.context.events.warning(
            "history.snapshot_incomplete", collection=record.name, as_of=format_time(physical_ms(timestamp))
        )
    await capture.take_as_of(leader, [record], timestamp, describe)


async def _evict_surplus(leader: Leader) -> None:
    automatic = [
        (stored.record.moment_id, snapshot)
        for stored in await leader.pins.snapshots()
        if (snapshot := stored.record.snapshot) is not None and snapshot.expires_ms
    ]
    if len(automatic) <= AUTOMATIC_SNAPSHOTS_MAX:
        return
    counts = Counter(snapshot.database for _, snapshot in automatic)
    restoring, now_ms = await leader.pins.being_restored(), leader.context.runtime.clock.now_ms()
    unused = [(number, one) for number, one in automatic if number not in restoring and not one.is_pinned(now_ms)]
    unused.sort(key=lambda pair: -counts[pair[1].database])
    for number, snapshot in unused[: len(automatic) - AUTOMATIC_SNAPSHOTS_MAX]:
        leader.context.events.warning(
            "history.snapshot_evicted", collection=snapshot.collection, snapshot=snapshot.name
        )
        await leader.pins.end_moment(number)
