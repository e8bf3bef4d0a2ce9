"""`elanus serve --data s3://…`: a standalone server whose only local directory is a cache."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

from elanus.app.bucket.claim import TermClaim, find_newest_term
from elanus.app.bucket.journal import load_metadata
from elanus.app.bucket.stores import raise_if_replaced, take_over
from elanus.app.config.object_store_urls import open_objects
from elanus.app.config.settings import ClusterSettings, Settings, SettingsError
from elanus.app.distributed.process import NO_LIMIT, use_cache
from elanus.app.server.access import check_root_password
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.app.server.exposure import is_unauthenticated
from elanus.app.server.health import bind
from elanus.app.server.listener import open_listener
from elanus.app.server.roles import ProcessContext, Roles
from elanus.app.server.standalone import SingleServer
from elanus.app.server.standalone_roles import NODE_ID, StandaloneRoles
from elanus.app.server.start_checks import (
    check_listener_settings,
    check_named_resources,
    check_not_secured,
    check_role_settings,
    record_secured,
)
from elanus.app.server.telemetry import ProcessIdentity
from elanus.base.errors import InUseError, UnavailableError
from elanus.base.platform import SYSTEM
from elanus.base.process.directory_lock import DirectoryLock
from elanus.base.process.private_directory import private_cache_directory, private_temporary_directory
from elanus.base.runtime.interfaces import Files, Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.store import MetaStore
from elanus.nodes.coordinator.balance.channel_count import resolve_channel_count
from elanus.nodes.protocols.spill import collect_expired
from elanus.objects.cache import CachedObjectStore, CacheLimits, open_cache
from elanus.objects.store import ObjectStore

SERVERS_PER_CACHE_MAX: Final = 64
CLEANUP_S: Final = 3600.0


class BucketServer(SingleServer):
    """A running server on a bucket, created by `start` and shut down by `stop`."""

    def __init__(self, settings: Settings) -> None:
        self._directory, self._lock = _lock_cache(settings.cluster.cache)
        super().__init__(settings)
        self._claim: TermClaim | None = None
        self._cache: CachedObjectStore | None = None

    @classmethod
    async def start(cls, settings: Settings) -> BucketServer:
        """Take over the store at `storage.data`, recover and serve. Raises ForeignStoreError or ReplacedError."""
        _check_settings(settings)
        server = cls(settings)
        await server._start()
        return server

    async def _start(self) -> None:
        is_open = False
        try:
            await self._host.unless_failed(self._open())
            is_open = True
        except Exception:
            await self._raise_if_replaced()
            raise
        finally:
            if not is_open:
                await self._close()

    async def _open(self) -> None:
        host, runtime, settings = self._host, self.runtime, self._settings
        check_listener_settings(runtime, settings)
        if settings.cluster.cache:
            use_cache(settings.cluster.cache)
        host.prepare_libraries()
        bucket = await open_objects(runtime, settings.storage.data, os.environ)
        await check_not_secured(bucket, settings)
        with suppress(UnavailableError):  # Its server is too busy for a copy. The start makes the same checks.
            await _check_against_metadata(runtime, bucket, settings)
        stores = await take_over(runtime, bucket, host.fail, self.events)
        self._claim, self.meta = stores.claim, stores.meta
        await check_root_password(settings, bucket, self._get_meta)
        cluster_id = await settle_cluster_id(runtime, self.meta, bucket, meta_name="the metadata in the bucket")
        limits = CacheLimits(disk_bytes_max=settings.cluster.cache_bytes_max)
        self._cache = await open_cache(runtime, stores.objects, f"{self._directory}/objects", limits, self.events)
        context = ProcessContext(
            runtime,
            self.meta,
            self._cache,
            stores.log,
            self.events,
            settings,
            lambda: NO_LIMIT,
            serving_threads=host.serving_threads,
            building_threads=host.building_threads,
            crash_directory=f"{self._directory}/jobs/{cluster_id}",
            monitor=host.telemetry.monitor,
        )
        self._store = StandaloneRoles(Roles(context))
        self.roles = self._store.roles
        self._leadership = await self._store.start()
        checks = self._create_checks()
        checks.add_store(bucket, writes=True)  # It needs no idle probe, since the claim is confirmed every second.
        checks.add_disk(self._cache.directory, checks.period_s)
        clean_up = partial(self._clean_up, stores.objects)
        Loop(runtime, "leftovers", clean_up, LoopSchedule(CLEANUP_S), self.events).start(at_once=True)
        self._wire, self.address = await open_listener(self.roles.proxy, host, settings, node_id=NODE_ID)
        await record_secured(bucket, settings)

    async def _get_meta(self) -> MetaStore:
        return self.meta

    async def _clean_up(self, objects: ObjectStore) -> None:
        await self.runtime.compute.run_io(_empty_unused_caches, self.runtime.files, self._directory)
        await collect_expired(self.runtime, objects)

    def fault(self) -> str:
        """Return why the server cannot serve. It stays alive meanwhile, since a restart could undo a takeover."""
        if self._claim is not None and self._claim.is_in_doubt and not self._host.failure():
            return "the bucket does not confirm that this server owns the store; the log has the reason"
        return super().fault()

    def _identify(self) -> ProcessIdentity:
        is_open = bool(self.address) and is_unauthenticated(self._settings)
        return ProcessIdentity("standalone", NODE_ID, (), self._directory, self.address, is_open, self._cache)

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the server, and raise it; ReplacedError if there is a successor."""
        try:
            await super().wait_failed()
        except Exception:
            await self._raise_if_replaced()
            raise

    async def _raise_if_replaced(self) -> None:
        if self._claim is not None:
            await raise_if_replaced(self._claim)

    async def stop(self, grace_s: float) -> None:
        """Reject new calls and finish in-flight ones. Nothing is written: every acknowledged write is in the bucket."""
        await self._wire.stop(0.0 if self._host.failure() else grace_s)
        if not self._host.failure():
            await self._leadership.leave()
        await self._close()

    async def _close(self) -> None:
        await self._host.close()
        self._lock.release()


def _check_settings(settings: Settings) -> None:
    """Raise SettingsError or InUseError now, while a running server still has the store."""
    if settings.storage.read_only:
        raise SettingsError("storage.read_only is for a data directory; on a bucket, grant read privileges only")
    if settings.cluster.wal != ClusterSettings().wal:
        raise SettingsError("cluster.wal is for a cluster: a standalone server keeps its WAL in the bucket")
    check_role_settings(settings)
    check_named_resources(settings)
    if not settings.server.unix_path:
        bind(settings.server.host.strip("[]"), settings.server.port, "server.port (--port)").close()


async def _check_against_metadata(runtime: Runtime, bucket: ObjectStore, settings: Settings) -> None:
    """Raise now what the start would raise for root's password or the number of channels. Only reads the store."""

    async def copy_meta() -> MetaStore | None:
        return await load_metadata(runtime, bucket) if await find_newest_term(bucket) else None

    await check_root_password(settings, bucket, copy_meta)
    if settings.log.pchannel_count and (meta := await copy_meta()) is not None:
        await resolve_channel_count(meta, settings.log.pchannel_count, is_cluster=False)


def _lock_cache(configured: str) -> tuple[str, DirectoryLock]:
    """Lock the first free subdirectory of the cache, since a server may start beside the one that it replaces."""
    root = configured or private_cache_directory("buckets") or private_temporary_directory("buckets")
    if root is None:
        raise SettingsError("this user has no writable cache directory: name one with cluster.cache (--cache)")
    for number in range(SERVERS_PER_CACHE_MAX):
        directory = SYSTEM.absolute_path(f"{root}/server-{number}")
        with suppress(InUseError):
            return directory, DirectoryLock.acquire(directory, make=True)
    raise InUseError(f"{SERVERS_PER_CACHE_MAX} servers use {root}: choose another cluster.cache (--cache)")


def _empty_unused_caches(files: Files, own_directory: str) -> None:
    """Remove the copies of servers that have exited, which take space and may hold erased rows. Blocking."""
    root = own_directory.rpartition("/")[0]
    for directory in (f"{root}/server-{number}" for number in range(SERVERS_PER_CACHE_MAX)):
        if directory != own_directory and files.exists(f"{directory}/objects"):
            with suppress(InUseError), ExitStack() as stack:
                stack.callback(DirectoryLock.acquire(directory).release)
                for name in files.list(f"{directory}/objects"):
                    files.remove(f"{directory}/objects/{name}")
