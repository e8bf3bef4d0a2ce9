"""`elanus promote s3://…`: gives the store of a server on a bucket to a cluster. It takes over from a running server.

If the cluster's object store is the same prefix, only the metadata moves:

1. Mark the source as moved, with a new cluster id. No standalone server starts on it from then on.
2. Write the metadata to the cluster's store, and the new id to both (`store_migration.write_catalog`).

Otherwise the store is flushed and copied, as a data directory is. If interrupted, the same command resumes.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AsyncExitStack

from elanus.app.admin.promote import flush_store
from elanus.app.admin.store_migration import (
    PrintLine,
    Stores,
    TransferError,
    TransferReport,
    channel_names,
    take_term,
    transfer,
    write_catalog,
)
from elanus.app.bucket.inspection import check_store_exists
from elanus.app.bucket.journal import load_metadata
from elanus.app.bucket.server import BucketServer
from elanus.app.bucket.stores import take_over
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects
from elanus.app.server.cluster_id import read_cluster_id, settle_cluster_id
from elanus.app.server.process import Host
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import create, fetch, run
from elanus.meta.records import CLUSTER, ELECTION, LOG, PROMOTED, Cluster, LogRecord, PromotionRecord, encode
from elanus.meta.store import MetaStore
from elanus.objects import paths
from elanus.objects.overlay import OverlayObjectStore
from elanus.wal.object_store.log import ObjectLog


async def promote_bucket(settings: Settings, environment: Mapping[str, str], print_line: PrintLine) -> TransferReport:
    """Move `storage.data` to `cluster.meta` and `cluster.store`. Raises TransferError, among others."""
    url, cluster, host = settings.storage.data, settings.cluster, Host(settings)
    runtime = host.runtime
    async with AsyncExitStack() as stack:
        stack.push_async_callback(host.close)
        bucket = await open_objects(runtime, url, environment)
        await check_store_exists(bucket)
        objects = await open_objects(runtime, cluster.store, environment)
        meta = await open_meta(runtime, cluster.meta, environment)
        stack.push_async_callback(meta.close)
        target = Stores(
            cluster.store,
            meta,
            objects,
            open_log(runtime, cluster.wal, objects, environment, merges_slots=False),
            cluster.wal,
        )
        is_in_place = url.rstrip("/") == cluster.store.rstrip("/")

        source_meta = await load_metadata(runtime, bucket)
        moved = await fetch(source_meta, PromotionRecord, PROMOTED)
        if moved is None:
            await settle_cluster_id(runtime, source_meta, OverlayObjectStore(bucket), meta_name=url)
            await _check_unused(target, is_in_place=is_in_place)
        elif moved.record.target.rstrip("/") != cluster.store.rstrip("/"):
            raise TransferError(f"{url} was moved to {moved.record.target}")
        if is_in_place:
            return await promote_in_place(runtime, target)
        if moved is None:
            print_line("flushing")
            await flush_store(settings, BucketServer.start)
        source = await take_over(runtime, bucket)
        stack.push_async_callback(source.meta.close)
        return await transfer(runtime, Stores(url, source.meta, source.objects, source.log), target, print_line)


async def _check_unused(target: Stores, *, is_in_place: bool) -> None:
    """Raise TransferError now, while a running server still has the store."""
    if await target.meta.range(""):
        raise TransferError("the cluster's metadata store is not empty: choose an unused prefix")
    if not is_in_place and await target.objects.stat(paths.TRANSFER) is None and await target.objects.list(""):
        raise TransferError(f"{target.name} is not empty")


async def promote_in_place(runtime: Runtime, target: Stores) -> TransferReport:
    """Move the metadata from `target.objects` to `target.meta`. The cluster replays the WAL as it is."""
    if not isinstance(target.log, ObjectLog):
        raise TransferError("in the same prefix the WAL stays where it is: omit --wal, and run `elanus move-log` later")
    source = (await take_over(runtime, target.objects)).meta
    try:
        cluster_id = await _mark_moved(runtime, source, target.name)
        for pchannel in await channel_names(source):
            await take_term(source, pchannel)
        items = await source.range("")
        old = await fetch(source, Cluster, CLUSTER)
    finally:
        await source.close()
    if await fetch(target.meta, Cluster, CLUSTER) is not None:
        raise TransferError("the cluster's metadata store is complete already: the cluster can be started")
    stored_id = await read_cluster_id(target.objects)
    if old is not None and stored_id == old.record.cluster_id:
        await target.objects.delete(paths.CLUSTER)
    elif stored_id and (stored_id != cluster_id or await target.meta.get(LOG) is None):
        # The bucket gets the new id only after `LOG` is written, so that happened in another metadata store.
        raise TransferError(f"{target.name} belongs to a cluster already; if its etcd is lost, run `elanus rebuild`")
    records = {item.key: item.value for item in items if item.key not in (CLUSTER, PROMOTED, ELECTION)}
    records[LOG] = encode(LogRecord(url=target.log_url, known=(target.log_url,)))
    await write_catalog(target.meta, target.objects, records, cluster_id)
    return TransferReport(cluster_id, files=0, copied=0, bytes=0)


async def _mark_moved(runtime: Runtime, source: MetaStore, url: str) -> str:
    """Return the cluster's id, which an interrupted attempt may have chosen."""
    moved = await fetch(source, PromotionRecord, PROMOTED)
    if moved is not None:
        return moved.record.cluster_id
    record = PromotionRecord(target=url, cluster_id=runtime.random.token())
    await run(source, create(record))
    return record.cluster_id
