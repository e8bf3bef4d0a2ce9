"""The composition root of standalone mode: all roles in one process on one data directory, calling directly.

Components start bottom-up and stop in reverse order. The directory holds `LOCK` (held while the process lives),
`meta.db` (the catalog), `wal/` (WAL files), `objects/` (sealed data), `jobs/` (the crash journal) and `reserve/` (space
for a full disk).

A read-only server shares the lock, copies the catalog into memory, and recovers on `OverlayFiles`. It runs no jobs.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from dataclasses import replace
from functools import partial

from elanus.app.config.local_paths import local_path_fault
from elanus.app.config.settings import Settings, SettingsError
from elanus.app.embedded_endpoint import reader_token
from elanus.app.prefork.primary import PrimaryAddress, ReadWorkerConfig
from elanus.app.server.access import check_new_root_password, check_root_password
from elanus.app.server.bound_files import BoundFiles, StoreBinding
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.app.server.data_directory import META_NAME, lock_directory, lock_for_reading
from elanus.app.server.disk_reserve import HEADROOM_BYTES, REFILL_S, DiskReserve
from elanus.app.server.exposure import is_unauthenticated
from elanus.app.server.high_water_marks import StoreMarks, torn_conditions
from elanus.app.server.listener import open_listener
from elanus.app.server.metrics import merge_pages
from elanus.app.server.process import Host
from elanus.app.server.roles import AllRoles, ProcessContext, Roles
from elanus.app.server.standalone_roles import NODE_ID, StandaloneRoles
from elanus.app.server.start_checks import (
    check_listener_settings,
    check_not_secured,
    check_port_is_free,
    check_role_settings,
    record_secured,
)
from elanus.app.server.telemetry import ProcessIdentity
from elanus.base.errors import CorruptedError
from elanus.base.platform import SYSTEM
from elanus.base.process.directory_lock import DirectoryLock
from elanus.base.runtime.overlay_files import OverlayFiles
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.link.transport import Link, StreamTransport
from elanus.meta.local import LocalMetaStore
from elanus.meta.sqlite import load_sqlite, open_sqlite
from elanus.nodes.cluster.self_checks import SelfChecks
from elanus.nodes.cluster.verdicts import judge_alone
from elanus.objects.posix import PosixObjectStore, open_posix
from elanus.wal.local.log import FileLog


class SingleServer(ABC):
    """What a server with all roles reports, wherever its store is. A subclass opens the store and starts the roles."""

    meta: LocalMetaStore
    roles: AllRoles
    _store: StandaloneRoles

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._host = Host(settings, fault=self.fault, identify=self._identify)
        self.runtime = self._host.runtime
        self.events = self._host.events
        self.address = ""

    @abstractmethod
    def _identify(self) -> ProcessIdentity:
        """Describe this process for the status report."""

    @abstractmethod
    async def stop(self, grace_s: float) -> None:
        """Reject new calls, wait up to `grace_s` for in-flight ones, and close everything."""

    def _create_checks(self) -> SelfChecks:
        """Return a set of checks, still empty, whose failures the status reports."""
        checks, monitor = SelfChecks(self.runtime, self._settings.cluster.lease_s), self._host.telemetry.monitor
        monitor.verdicts = lambda: judge_alone(NODE_ID, checks.list_results())
        monitor.doubt_storage = checks.doubt_storage
        return checks

    def fault(self) -> str:
        """Return why the server cannot serve, or an empty string."""
        if self._host.failure():
            return self._host.failure()
        closed = [name for name in self.roles.coordinator.pchannels if not self.roles.streaming.is_open(name)]
        return f"the WAL is not open for the channels {', '.join(closed)}" if closed else ""

    def metrics(self) -> bytes:
        """Return the metrics as Prometheus text. Those of read workers have a `process` label and lag a little."""
        own, workers = self._host.telemetry.page(), self._store.read_workers
        return own if workers is None else merge_pages(own, workers.metrics())

    async def collect_metrics(self) -> None:
        """Gather the metrics of the whole store for the next call of `metrics`."""
        await self._host.telemetry.collect_store(self.roles.known_coordinator)

    def warnings(self) -> tuple[str, ...]:
        """Return non-fatal warnings for the operator."""
        return self._host.warnings()

    async def degraded(self) -> list[str]:
        """Return one line for each collection that is loading or quarantined, and for refused writes."""
        return await self._host.condition_lines(self.roles.known_coordinator)

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the server, and raise it."""
        await self._host.wait_failed()


class Standalone(SingleServer):
    """A running standalone server, created by `start` and shut down by `stop`."""

    def __init__(
        self,
        settings: Settings,
        lock: DirectoryLock,
        worker_config: ReadWorkerConfig | None = None,
        *,
        token: str = "",
        mode: str = "standalone",
        binding: StoreBinding | None = None,
    ) -> None:
        super().__init__(settings)
        self._worker_config = worker_config
        self._worker_transport: StreamTransport | None = None
        self._lock = lock
        self._token = token
        self._mode = mode
        self._binding = binding
        self._directory = SYSTEM.absolute_path(settings.storage.data)
        self._is_read_only = settings.storage.read_only
        if self._is_read_only:
            self.runtime = replace(self.runtime, files=OverlayFiles(self.runtime.files))
        elif binding is not None:
            self.runtime = replace(self.runtime, files=BoundFiles(self.runtime.files, binding))

    @classmethod
    async def start(
        cls,
        settings: Settings,
        worker_config: ReadWorkerConfig | None = None,
        token: str = "",
        mode: str = "standalone",
        binding: StoreBinding | None = None,
    ) -> Standalone:
        """Open the data directory, recover and serve. `worker_config` enables read workers.

        If `token` is set, every request must carry it. `mode` appears in the status report.
        Raises InUseError, DiskFullError, or CorruptedError naming the file.
        """
        if fault := local_path_fault(settings.storage.data):
            raise SettingsError(f"storage.data: {fault}")
        directory = SYSTEM.absolute_path(settings.storage.data)
        if settings.storage.read_only:
            lock = lock_for_reading(directory)
        else:
            if not _has_store(directory):  # Taking the lock would create the directory.
                check_new_root_password(settings)
            DiskReserve(directory).free_space()
            lock = lock_directory(directory)
        try:
            server = cls(settings, lock, worker_config, token=token, mode=mode, binding=binding)
            await server._host.unless_failed(server._open(directory))
        except BaseException as error:
            lock.release()
            if isinstance(error, CorruptedError):
                raise error.with_message(f"{error.message}; run `elanus repair {directory}`") from error
            raise
        return server

    def has_calls(self) -> bool:
        """Return whether a client's call is in flight in this process."""
        return self._wire.has_calls()

    # --- startup ----------------------------------------------------------------------------------------------------
    async def _open(self, directory: str) -> None:
        if self._mode != "embedded":  # Its helper has no listener to configure, and must open quickly.
            check_role_settings(self._settings)
            check_listener_settings(self.runtime, self._settings)
            if self._worker_config is None:  # Otherwise the parent process has reserved it.
                check_port_is_free(self._settings.server)
            objects = PosixObjectStore(self.runtime, f"{directory}/objects")
            await check_not_secured(objects, self._settings)
            await check_root_password(self._settings, objects, self._copy_meta)
        if self._settings.access.enabled and not SYSTEM.is_private_directory(SYSTEM.canonical_path(directory)):
            note = "other users of this machine may be able to read the rows and password hashes; run chmod 700 on it"
            self.events.warning("directory.not_private", directory=directory, note=note)
        self._reserve = DiskReserve(directory)
        self.meta = await self._open_meta(f"{directory}/meta.db")
        self.objects: PosixObjectStore = await open_posix(
            self.runtime,
            f"{directory}/objects",
            partial(self._host.on_failure, "object store"),
            headroom_bytes=HEADROOM_BYTES,
        )
        if self._binding is not None:
            self._binding.bind(is_read_only=self._is_read_only)
        cluster_id = await settle_cluster_id(self.runtime, self.meta, self.objects, meta_name="meta.db")
        await self.runtime.compute.run_io((await self._marks()).check)
        self._host.prepare_libraries()
        host, workers = self._host, self._worker_config
        if workers is not None:
            link = Link(f"unix:{workers.directory}/owner", cluster_id)
            self._worker_transport = StreamTransport(
                link, self.runtime, report=host.on_unexpected, observe=host.metrics.observe
            )
        self._store = StandaloneRoles(Roles(self._context(directory)), transport=self._worker_transport)
        self.roles = self._store.roles
        for condition in self.roles.streaming.host_conditions():
            self.events.warning("wal.torn_write", note=condition.reason)
        self._leadership = await self._store.start()
        # These block on purpose: if they yielded, collections would start to load and delay the first request.
        (await self._marks()).record(is_synced=False)
        if not self._is_read_only:
            self._reserve.refill()
            Loop(self.runtime, "disk reserve", self._refill_reserve, LoopSchedule(REFILL_S)).start()
            self._create_checks().add_disk(directory, syncs=True)
        self._wire, self.address = await open_listener(
            self.roles.proxy,
            host,
            self._settings,
            node_id=NODE_ID,
            token=self._token,
            reader_token=reader_token(self._token) if self._mode == "embedded" else "",
            shares_port=workers is not None,
        )
        await record_secured(self.objects, self._settings)
        if workers is not None:
            workers.notify(PrimaryAddress(self._store.worker_address, cluster_id, workers.directory))

    async def _copy_meta(self) -> LocalMetaStore | None:
        """Return a copy of the catalog without changing a file, or None for a new store."""
        path = f"{self._directory}/{META_NAME}"
        return await load_sqlite(self.runtime, path) if self.runtime.files.exists(path) else None

    async def _open_meta(self, path: str) -> LocalMetaStore:
        if not self._is_read_only:
            return await open_sqlite(self.runtime, path, free_space=self._before_meta_write)
        if not self._lock.held():
            note = "its file system has no locks, so nothing keeps a writer out; do not start one"
            self.events.warning("directory.not_locked", directory=self._directory, note=note)
        return await load_sqlite(self.runtime, path)

    async def _marks(self) -> StoreMarks:
        return StoreMarks(self.runtime.files, self._directory, await self.meta.snapshot(""))

    async def _refill_reserve(self) -> None:
        await self.runtime.compute.run_io(self._reserve.refill)

    def _before_meta_write(self) -> bool:
        if self._binding is not None:
            self._binding.check()
        return self._reserve.free_space()

    def _before_log_write(self) -> None:
        if not self._is_read_only:
            self._lock.check()
            self._reserve.free_space()

    def _context(self, directory: str) -> ProcessContext:
        settings, runtime = self._settings, self.runtime
        log = FileLog(
            runtime,
            f"{directory}/wal",
            file_bytes_max=settings.log.file_bytes_max,
            guard=self._before_log_write,
            events=self.events,
        )
        return ProcessContext(
            runtime,
            self.meta,
            self.objects,
            log,
            self.events,
            settings,
            lambda: runtime.files.free_bytes(directory) + self._reserve.held_bytes,
            serving_threads=self._host.serving_threads,
            building_threads=self._host.building_threads,
            crash_directory="" if self._is_read_only else f"{directory}/jobs",
            monitor=self._host.telemetry.monitor,
            storage_conditions=partial(torn_conditions, runtime.files, directory),
        )

    # --- running ----------------------------------------------------------------------------------------------------
    def _identify(self) -> ProcessIdentity:
        is_open = bool(self.address) and is_unauthenticated(self._settings)
        directory = "" if self._is_read_only else self._directory  # Its free space does not matter then.
        return ProcessIdentity(self._mode, NODE_ID, (), directory, self.address, is_open)

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, finish in-flight ones and close every file. All acknowledged writes are in the WAL."""
        await asyncio.gather(self._wire.stop(grace_s), self._wait_for_workers(grace_s))
        if not self._host.failure():
            await self._leadership.leave()
        is_clean = not self.fault()
        await self.roles.streaming.close()
        # Read first: cancelling a commit in flight leaves the metadata store unusable.
        marks = await self._marks() if is_clean and not self._host.failure() else None
        await self.runtime.stop_tasks()
        if marks is not None and not self._host.failure():
            marks.record(is_synced=True)
        await self.meta.close()
        await self._host.close()
        self._lock.release()

    async def _wait_for_workers(self, grace_s: float) -> None:
        """Wait for the read workers, which the parent process stops, and close their transport."""
        if self._store.read_workers is not None and self._worker_transport is not None:
            await self._store.read_workers.until_left(grace_s)
            await self._worker_transport.close()


def _has_store(directory: str) -> bool:
    """Return whether the directory has a store, or what is left of one."""
    return any(os.path.exists(SYSTEM.native_path(f"{directory}/{name}")) for name in (META_NAME, "objects"))
