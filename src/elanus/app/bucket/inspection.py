"""Checks and backs up a store in a bucket without taking it over. Nothing is written, and its server may be running."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Final

from elanus.app.admin.check import CheckReport, Problem, ProblemKind, Progress, StoppedStore, check_store
from elanus.app.admin.store_migration import channel_names
from elanus.app.bucket.claim import find_newest_term
from elanus.app.bucket.journal import load_metadata
from elanus.app.config.settings import Settings, SettingsError, StorageSettings
from elanus.app.distributed.process import NO_LIMIT
from elanus.app.server.cluster_id import check_not_moved, settle_cluster_id
from elanus.app.server.roles import ProcessContext, Roles
from elanus.app.server.standalone_roles import StandaloneRoles
from elanus.base.errors import CorruptedError, ElanusError, InUseError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import TaskScope
from elanus.base.telemetry.events import QUIET
from elanus.meta.catalog import fetch_channel
from elanus.meta.records import ID_BOUND, SHARDS, TIMESTAMP_BOUND
from elanus.meta.store import Item, MetaStore
from elanus.nodes.protocols.backup import Backups
from elanus.objects import paths
from elanus.objects.overlay import OverlayObjectStore
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.wal.object_store.log import ObjectLog

ATTEMPTS_MAX: Final = 5
_BUSY: Final = "a server keeps changing this store: name the server's URL instead of the bucket's"


async def check_store_exists(bucket: ObjectStore) -> None:
    """Raise SettingsError if the prefix is unused, and ForeignStoreError if it has another use."""
    if not await find_newest_term(bucket):
        raise SettingsError("this prefix holds no store: check the URL")


async def check_bucket(runtime: Runtime, bucket: ObjectStore, progress: Progress) -> CheckReport:
    """Verify the metadata, the files and the WAL. Raises InUseError if a server keeps deleting what is being read."""
    await check_store_exists(bucket)
    previous_problems: list[Problem] = []
    for _ in range(ATTEMPTS_MAX):
        try:
            meta = await load_metadata(runtime, bucket)
        except CorruptedError as error:
            return await check_store(StoppedStore(runtime, bucket, None, meta_fault=error.message), progress)
        await check_not_moved(meta)
        wal_problems = await _check_wal(runtime, bucket, meta)
        try:
            report = await check_store(StoppedStore(runtime, bucket, meta), progress)
        except ObjectNotFoundError:
            continue
        report.problems += wal_problems
        # An object that a running server has deleted is no longer named by the next attempt's metadata.
        if report.problems in ([], previous_problems) or await _is_current(runtime, bucket, await meta.range("")):
            return report
        previous_problems = report.problems
    raise InUseError(_BUSY)


async def _check_wal(runtime: Runtime, bucket: ObjectStore, meta: MetaStore) -> list[Problem]:
    problems = []
    for pchannel in await channel_names(meta):
        channel = await fetch_channel(meta, pchannel)
        assert channel is not None
        survey = ObjectLog(runtime, bucket, merges_slots=False).survey(pchannel)
        try:
            fault = (await survey.read(channel.replay_from.record.position, lambda *_: None)).fault
        except CorruptedError as error:
            fault = error.message
        if fault:
            problems.append(Problem(ProblemKind.WAL, paths.log_prefix(pchannel), fault, channel=pchannel))
    return problems


@asynccontextmanager
async def open_backup_source(runtime: Runtime, bucket: ObjectStore) -> AsyncIterator[Backups]:
    """Recover a private copy of the store, which has every write acknowledged so far and flushes into memory.

    A running server may delete a file before it is copied, which raises ObjectNotFoundError.
    """
    await check_store_exists(bucket)
    for _ in range(ATTEMPTS_MAX):
        scope = TaskScope(runtime.tasks, lambda: None)
        try:
            if (source := await _recover_copy(replace(runtime, tasks=scope), bucket)) is not None:
                yield source
                return
        except ObjectNotFoundError as error:
            advice = "if the store's server has just compacted it away, back up again, or from the server's URL"
            raise error.with_message(f"{error.message}; {advice}") from error
        finally:
            await scope.end()
    raise InUseError(_BUSY)


async def _recover_copy(runtime: Runtime, bucket: ObjectStore) -> Backups | None:
    """Return None if the WAL that was replayed may not fit the metadata: a server has truncated it, or run DDL."""
    meta, objects = await load_metadata(runtime, bucket), OverlayObjectStore(bucket)
    items = await meta.range("")
    await settle_cluster_id(runtime, meta, objects, meta_name="the metadata in the bucket")
    settings = Settings(storage=StorageSettings(read_only=True, scrub_interval_s=0))
    context = ProcessContext(
        runtime, meta, objects, ObjectLog(runtime, objects, merges_slots=False), QUIET, settings, lambda: NO_LIMIT
    )
    store = StandaloneRoles(Roles(context), query_count=0)  # A query node would download the loaded collections.
    try:
        await store.start()
    except ElanusError:
        if await _is_current(runtime, bucket, items):
            raise
        return None
    return store.roles.proxy.files if await _is_current(runtime, bucket, items, SHARDS) else None


async def _is_current(runtime: Runtime, bucket: ObjectStore, items: list[Item], *ignored_prefixes: str) -> bool:
    """Return whether the stored metadata still consists of these items, apart from the allocators' bounds."""
    stored_items = await (await load_metadata(runtime, bucket)).range("")
    changed = set(items) ^ set(stored_items)
    return all(item.key.startswith((ID_BOUND, TIMESTAMP_BOUND, *ignored_prefixes)) for item in changed)
