"""`elanus rebuild`: reconstructs a cluster's lost meta store from its object store.

The inputs are the newest catalog checkpoint (`nodes.coordinator.metadata.catalog_checkpoints`), the WAL with all DDL
since then (`nodes.coordinator.metadata.ddl_log`), and every shard's manifests. The checkpoint's counters and manifest
pointers are stale. The steps are:

1. Check that nothing is running and that the meta store has no complete catalog.
2. Read every WAL (`rebuild_channel`, `rebuild_topic`), replay its DDL onto the catalog (`catalog_replay`), and choose
   each shard's manifest (`rebuild_plan`). If anything is missing, stop here unless the operator accepts the loss.
3. Open every WAL under a term above all that it contains, which fences any remaining writer, and point each shard at
   its manifest.
4. Raise ids and timestamps above the clock, from which they were first derived and which they never outrun, and above
   every file name and record.
5. Give the cluster a new id, so that nothing starts on the old meta store if it comes back.

From an intact bucket, all rows and DDL are recovered; an unacknowledged operation may or may not be.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild_channel import ChannelHistory
from elanus.app.admin.rebuild_plan import RebuildPlanner, ShardPlan
from elanus.app.admin.rebuild_snapshots import find_lost_snapshots
from elanus.app.admin.rebuild_topic import TopicHistory
from elanus.app.admin.store_migration import PrintLine, TransferError, write_catalog
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects, same_log
from elanus.app.server.process import Host
from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import decode_snapshot, fetch
from elanus.meta.records import (
    CLUSTER,
    ELECTION,
    LOG,
    NODES,
    Cluster,
    LogRecord,
    ShardPointer,
    decode,
    encode,
)
from elanus.meta.store import MetaStore
from elanus.model.channel import Position, pchannel_of
from elanus.model.history import format_time
from elanus.model.timestamp import compose, physical_ms
from elanus.nodes.coordinator.metadata.catalog_checkpoints import checkpoint_keys
from elanus.objects import paths
from elanus.objects.checksums import write_file
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.objects.transfers import TransferWindow
from elanus.wal.log import SharedLog
from elanus.wal.mq.log import BrokerLog

CHANNELS_AT_ONCE: Final = 8
"""Each channel has its own read-ahead (`wal.object_store.reader`)."""


class DataLossError(CorruptedError):
    """A rebuild would lose acknowledged data. Nothing was rebuilt."""


@dataclass(frozen=True)
class RebuildReport:
    """The result of a rebuild. `lost` describes what is known to be missing, for display."""

    cluster_id: str
    snapshot: str
    shards: int
    records: int
    lost: tuple[str, ...]
    recovery_points: Mapping[str, tuple[int | None, ...]] = field(default_factory=dict)
    """By `database/name`, the timestamp through which each shard has exactly its writes; None if it lacks some."""
    lost_snapshots: tuple[str, ...] = ()


async def rebuild(
    settings: Settings, environment: Mapping[str, str], print_line: PrintLine, *, allow_data_loss: bool = False
) -> RebuildReport:
    """Rebuild `cluster.meta` from `cluster.store`. Raises TransferError, or CorruptedError naming what is damaged."""
    host, cluster = Host(settings), settings.cluster
    try:
        objects = await open_objects(host.runtime, cluster.store, environment)
        meta = await open_meta(host.runtime, cluster.meta, environment)
        try:
            log = open_log(host.runtime, cluster.wal, objects, environment, merges_slots=False)
            return await rebuild_meta(
                host.runtime, meta, objects, log, print_line, log_url=cluster.wal, allow_data_loss=allow_data_loss
            )
        finally:
            await meta.close()
    finally:
        await host.close()


async def rebuild_meta(
    runtime: Runtime,
    meta: MetaStore,
    objects: ObjectStore,
    log: SharedLog,
    print_line: PrintLine,
    *,
    log_url: str = "",
    allow_data_loss: bool = False,
) -> RebuildReport:
    """Rebuild `meta` from the object store and the WAL. `log_url` is checked against the checkpoint.

    Raises DataLossError if anything is known to be missing, unless `allow_data_loss` is set.
    """
    await _check_lost(meta)
    name, values = await newest_snapshot(objects)
    print_line(f"catalog as of {name}")
    old = Cluster(cluster_id="") if CLUSTER not in values else decode(Cluster, values[CLUSTER], name)
    draft = CatalogDraft({key: value for key, value in values.items() if key not in (CLUSTER, ELECTION)}, name)
    stored = draft.get(LogRecord, LOG)
    if stored is not None and log_url and not same_log(stored.url, log_url):
        raise TransferError(f"the cluster's log was on {stored.url}, not on {log_url}: pass it with --wal")
    names = await objects.list("")
    channels: dict[str, ChannelHistory] = {}
    for pchannel in draft.pchannels():
        if isinstance(log, BrokerLog):
            channels[pchannel] = TopicHistory(log, pchannel, draft, objects, names)
        else:
            channels[pchannel] = ChannelHistory(log, pchannel, draft)

    async def read(channel: ChannelHistory) -> None:
        await channel.read()
        caveat = f"; {channel.caveat}" if channel.caveat else ""
        print_line(f"{channel.name}: {draft.records} records read so far{caveat}")

    await TransferWindow(CHANNELS_AT_ONCE).map(read, list(channels.values()))
    shards = await RebuildPlanner(objects, names, draft, channels).plan()
    recovery_points = _recovery_points(shards, channels)
    for collection, timestamps in recovery_points.items():
        print_line(f"{collection}: {_describe_recovery_point(timestamps)}")
    lost_snapshots = await find_lost_snapshots(objects, names, draft)
    for description in lost_snapshots:
        print_line(f"snapshot not brought back: {description}")
    if draft.lost and not allow_data_loss:
        losses = "".join(f"\n  {loss}" for loss in draft.lost)
        raise DataLossError(
            f"nothing was rebuilt, because this would be lost:{losses}\n"
            "Put the missing objects back, restore a backup instead, or accept the loss with --allow-data-loss"
        )

    async def add_pointer(shard: ShardPlan) -> None:
        await _add_pointer(runtime, objects, shard, channels[pchannel_of(shard.manifest.vchannel)], draft)

    await TransferWindow(CHANNELS_AT_ONCE).map(lambda channel: channel.fence(), list(channels.values()))
    await TransferWindow().map(add_pointer, shards)
    draft.raise_bounds(compose(runtime.clock.now_ms()), names)
    cluster_id = await _new_id(runtime, objects, old.cluster_id)
    await write_catalog(meta, objects, draft.values, cluster_id)
    return RebuildReport(
        cluster_id, name, len(shards), draft.records, tuple(draft.lost), recovery_points, tuple(lost_snapshots)
    )


async def _check_lost(meta: MetaStore) -> None:
    alive = await meta.range(NODES)
    if alive:
        raise TransferError(f"{len(alive)} processes are running on this metadata store: stop them first")
    if await fetch(meta, Cluster, CLUSTER) is not None:
        raise TransferError("the metadata store is complete: there is nothing to rebuild")


async def newest_snapshot(objects: ObjectStore) -> tuple[str, dict[str, bytes]]:
    """Return the name and contents of the newest readable checkpoint."""
    damaged = ""
    for name in reversed(await checkpoint_keys(objects)):
        try:
            return name, dict(decode_snapshot(await objects.get(name), name).values)
        except CorruptedError as error:
            damaged = error.message
    raise TransferError(damaged or "the object store holds no snapshot of a catalog: no cluster was ever defined there")


async def _new_id(runtime: Runtime, objects: ObjectStore, old_id: str) -> str:
    """Return a new cluster id, or the one from an earlier attempt. The old id's object is deleted."""
    try:
        stored = (await objects.get(paths.CLUSTER)).decode()
    except ObjectNotFoundError:
        return runtime.random.token()
    if stored != old_id:
        return stored
    await objects.delete(paths.CLUSTER)
    return runtime.random.token()


def _recovery_points(
    shards: Sequence[ShardPlan], channels: Mapping[str, ChannelHistory]
) -> dict[str, tuple[int | None, ...]]:
    points: dict[str, tuple[int | None, ...]] = {}
    for shard in shards:
        channel = channels[pchannel_of(shard.manifest.vchannel)]
        timestamp = max(shard.manifest.timestamp_max, channel.last_timestamp)
        is_whole = shard.is_whole and not channel.lacks_records_after(shard.manifest.flushed_through)
        points[shard.collection] = (*points.get(shard.collection, ()), timestamp if is_whole else None)
    return points


def _describe_recovery_point(timestamps: Sequence[int | None]) -> str:
    if None in timestamps:
        return "no recovery point, since older data is missing"
    times = [format_time(physical_ms(timestamp)) if timestamp else "its creation" for timestamp in timestamps]
    if len(set(times)) == 1:
        return f"recovery point {times[0]}"
    return "recovery point " + ", ".join(f"{time} in shard {number}" for number, time in enumerate(times))


async def _add_pointer(
    runtime: Runtime, objects: ObjectStore, shard: ShardPlan, channel: ChannelHistory, draft: CatalogDraft
) -> None:
    """Point the shard at its manifest, after writing that if the plan has changed it."""
    manifest, file = shard.manifest, shard.file
    if file is None:
        token = paths.owner_of_term(channel.term).token(runtime.random.token())
        manifest = msgspec.structs.replace(manifest, version=shard.version_max + 1, token=token)
        if not channel.holds(manifest.flushed_through):  # No replay may ever start in the part that was cut off.
            manifest = msgspec.structs.replace(manifest, flushed_through=Position(channel.term, 0, 0))
        key = paths.manifest(manifest.collection_id, manifest.vchannel, manifest.version, token)
        file = await write_file(runtime, objects, key, encode(manifest))
    draft.timestamp_max = max(draft.timestamp_max, manifest.timestamp_max)
    draft.id_max = max([draft.id_max, *(entry.segment_id for entry in manifest.segments)])
    pointer = ShardPointer(
        vchannel=manifest.vchannel,
        collection_id=manifest.collection_id,
        version=manifest.version,
        token=manifest.token,
        file=file,
        flushed_through=manifest.flushed_through,
    )
    draft.put(pointer)
