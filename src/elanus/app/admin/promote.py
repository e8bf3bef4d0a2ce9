"""`elanus promote` and `elanus demote`: migrate a data directory to a cluster, and a stopped cluster to a directory.

A data directory is first served privately by this process, to flush its WAL. A cluster must be flushed and stopped by
its operator; unflushed records are counted and the move is refused. See `store_migration` for the move itself.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from elanus.app.admin.store_migration import PrintLine, Stores, TransferError, TransferReport, transfer
from elanus.app.config.local_paths import local_path_fault
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_log, open_meta, open_objects
from elanus.app.server.data_directory import META_NAME, check_directory, lock_directory, take_lock
from elanus.app.server.process import Host
from elanus.app.server.standalone import SingleServer, Standalone
from elanus.base.platform import SYSTEM
from elanus.base.process.directory_lock import DirectoryLock
from elanus.meta.catalog import fetch, fetch_all
from elanus.meta.records import PROMOTED, SHARDS, PromotionRecord, ShardPointer
from elanus.meta.sqlite import open_sqlite
from elanus.objects.posix import open_posix
from elanus.wal.local.log import FileLog

POLL_S: Final = 0.05


async def promote(settings: Settings, environment: Mapping[str, str], print_line: PrintLine) -> TransferReport:
    """Move `storage.data` to `cluster.meta` and `cluster.store`. Raises InUseError or TransferError, among others."""
    directory = SYSTEM.absolute_path(settings.storage.data)
    check_directory(directory)
    if not os.path.exists(f"{directory}/{META_NAME}"):  # noqa: ASYNC240
        raise TransferError(f"{directory} holds no store")
    if not await _was_moved(settings, directory):
        print_line("flushing")
        await flush_store(settings, Standalone.start)
    return await _move(settings, directory, environment, print_line, up=True)


async def demote(settings: Settings, environment: Mapping[str, str], print_line: PrintLine) -> TransferReport:
    """Move the stopped cluster at `cluster.meta` and `cluster.store` to the directory `storage.data`."""
    if fault := local_path_fault(settings.storage.data):
        raise TransferError(fault)
    directory = SYSTEM.absolute_path(settings.storage.data)
    return await _move(settings, directory, environment, print_line, up=False)


async def _move(
    settings: Settings, directory: str, environment: Mapping[str, str], print_line: PrintLine, *, up: bool
) -> TransferReport:
    cluster, host = settings.cluster, Host(settings)
    lock = lock_directory(directory)
    try:
        objects = await open_objects(host.runtime, cluster.store, environment)
        log = open_log(host.runtime, cluster.wal, objects, environment, merges_slots=False)
        meta = await open_meta(host.runtime, cluster.meta, environment)
        shared = Stores(cluster.store, meta, objects, log, cluster.wal)
        local = await _local(host, directory, lock)
        try:
            return await transfer(host.runtime, *((local, shared) if up else (shared, local)), print_line)
        finally:
            await local.meta.close()
            await shared.meta.close()
    finally:
        await host.close()
        lock.release()


async def _local(host: Host, directory: str, lock: DirectoryLock) -> Stores:
    runtime = host.runtime
    meta = await open_sqlite(runtime, f"{directory}/{META_NAME}")
    objects = await open_posix(runtime, f"{directory}/objects", partial(host.on_failure, "object store"))
    return Stores(directory, meta, objects, FileLog(runtime, f"{directory}/wal", guard=lock.check, events=host.events))


async def _was_moved(settings: Settings, directory: str) -> bool:
    """Return whether an earlier promotion has already marked the directory as moved."""
    host = Host(settings)
    lock = take_lock(directory)
    try:
        meta = await open_sqlite(host.runtime, f"{directory}/{META_NAME}")
        moved = await fetch(meta, PromotionRecord, PROMOTED)
        await meta.close()
        return moved is not None
    finally:
        await host.close()
        lock.release()


async def flush_store(settings: Settings, start: Callable[[Settings], Awaitable[SingleServer]]) -> None:
    """Run a private server on the store until every shard is flushed."""
    server_settings = msgspec.structs.replace(settings.server, host="127.0.0.1", port=0, unix_path="")
    access = msgspec.structs.replace(settings.access, may_be_off=True)
    server = await start(msgspec.structs.replace(settings, server=server_settings, access=access))
    try:
        for stored in await fetch_all(server.meta, ShardPointer, SHARDS):
            if not stored.record.dropped:
                await _flush_shard(server, stored.record.vchannel)
    finally:
        await server.stop(0.0)


async def _flush_shard(server: SingleServer, vchannel: str) -> None:
    await server.roles.streaming.flush(vchannel)
    while True:
        status = await server.roles.streaming.status(vchannel)
        if status.flushed_timestamp >= status.last_timestamp:
            return
        if server.fault():
            raise TransferError(f"the store could not be flushed: {server.fault()}")
        await server.runtime.clock.sleep(POLL_S)
