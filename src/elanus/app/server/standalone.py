"""The composition root of standalone mode: all roles in one process on one data directory, calling directly.

Components start bottom-up and stop in reverse order. The directory holds `LOCK` (held while the process lives),
`meta.db` (the catalog), `wal/` (WAL files), `objects/` (sealed data), `jobs/` (the crash journal) and `reserve/` (space
for a full disk).
"""

from __future__ import annotations

import asyncio
from functools import partial

from elanus.app.config.settings import Settings
from elanus.app.prefork.primary import HostedReadWorkers, ReadWorkerConfig
from elanus.app.server.access import control_access, is_unauthenticated
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.app.server.data_directory import lock_directory
from elanus.app.server.disk_reserve import HEADROOM_BYTES, REFILL_S, DiskReserve
from elanus.app.server.listener import client_server, listen
from elanus.app.server.process import Host
from elanus.app.server.roles import ProcessContext, Roles, no_boundary
from elanus.app.server.store_marks import StoreMarks, torn_conditions
from elanus.app.server.telemetry import ProcessIdentity
from elanus.base.errors import CorruptedError
from elanus.base.platform import SYSTEM
from elanus.base.process.directory_lock import DirectoryLock
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.local import LocalMetaStore
from elanus.meta.sqlite import open_sqlite
from elanus.model.channel import pchannel_name
from elanus.nodes.streaming.read_worker import PrimaryStreamingNode
from elanus.objects.posix import PosixObjectStore, open_posix
from elanus.wal.local.log import FileLog

NODE_ID = 1


class Standalone:
    """A running standalone server, created by `start` and shut down by `stop`."""

    def __init__(self, settings: Settings, lock: DirectoryLock, worker_config: ReadWorkerConfig | None = None) -> None:
        self._settings = settings
        self._worker_config = worker_config
        self._hosted: HostedReadWorkers | None = None
        self._lock = lock
        self._token = ""
        self._mode = "standalone"
        self._host = Host(settings)
        self._host.fault = self.fault
        self.runtime = self._host.runtime
        self.events = self._host.events
        self.address = ""

    @classmethod
    async def start(
        cls,
        settings: Settings,
        worker_config: ReadWorkerConfig | None = None,
        token: str = "",
        mode: str = "standalone",
    ) -> Standalone:
        """Open the data directory, recover and serve. `worker_config` enables read workers.

        If `token` is set, every request must carry it. `mode` appears in the status report.
        Raises InUseError, DiskFullError, or CorruptedError naming the file.
        """
        directory = SYSTEM.absolute_path(settings.storage.data)
        DiskReserve(directory).free_space()
        lock = lock_directory(directory)
        try:
            server = cls(settings, lock, worker_config)
            server._token, server._mode = token, mode
            await server._host.unless_failed(server._open(directory))
        except BaseException as error:
            lock.release()
            if isinstance(error, CorruptedError):
                raise error.with_message(f"{error.message}; run `elanus repair {directory}`") from error
            raise
        return server

    # --- startup ----------------------------------------------------------------------------------------------------
    async def _open(self, directory: str) -> None:
        self._directory = directory
        self._reserve = DiskReserve(directory)
        self.meta: LocalMetaStore = await open_sqlite(
            self.runtime, f"{directory}/meta.db", free_space=self._reserve.free_space
        )
        self.objects: PosixObjectStore = await open_posix(
            self.runtime,
            f"{directory}/objects",
            partial(self._host.on_failure, "object store"),
            headroom_bytes=HEADROOM_BYTES,
        )
        cluster_id = await settle_cluster_id(self.runtime, self.meta, self.objects, meta_name="meta.db")
        await self.runtime.compute.run_io((await self._marks()).check)
        self._host.prepare_libraries()
        context, boundary = self._context(directory), no_boundary
        if self._worker_config is not None:
            self._hosted = self._worker_config.host(self._host, self._settings, context, cluster_id)
            context, boundary = self._hosted.context, self._hosted.read_workers.boundary
        roles = Roles(context)
        if self._hosted is not None:
            roles.streaming_kind = PrimaryStreamingNode
        self.roles = roles.build_all(NODE_ID, boundary=boundary)
        self.roles.streaming.host_conditions = partial(torn_conditions, self.runtime.files, directory)
        for condition in self.roles.streaming.host_conditions():
            self.events.warning("wal.torn_write", note=condition.reason)
        self._leadership = await roles.elect_sole_coordinator(NODE_ID, self.roles.coordinator)
        # These block on purpose: if they yielded, collections would start to load and delay the first request.
        (await self._marks()).record(is_synced=False)
        self._reserve.refill()
        Loop(self.runtime, "disk reserve", self._refill_reserve, LoopSchedule(REFILL_S)).start()
        await self._listen()

    async def _marks(self) -> StoreMarks:
        return StoreMarks(self.runtime.files, self._directory, await self.meta.snapshot(""))

    async def _refill_reserve(self) -> None:
        await self.runtime.compute.run_io(self._reserve.refill)

    def _before_log_write(self) -> None:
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
            crash_directory=f"{directory}/jobs",
            monitor=self._host.telemetry.monitor,
        )

    async def _listen(self) -> None:
        server, proxy = self._settings.server, self.roles.proxy
        proxy.offer_files(self.objects)
        self._wire = client_server(proxy, self._host, server, token=self._token)
        if self._settings.access.enabled:
            await control_access(self._wire, proxy, NODE_ID, self._host, self._settings)
            self.runtime.tasks.spawn(proxy.access.refresh_forever(NODE_ID), name="refresh RBAC policy")
        if server.unix_path:
            self.address = f"unix:{server.unix_path}"
            await self._wire.start((self.address,))
        else:
            self.address = await listen(self._wire, server, shares_port=self._hosted is not None)
        self._host.telemetry.identity = ProcessIdentity(
            self._mode, NODE_ID, (), self._directory, self.address, is_unauthenticated(self._settings)
        )
        if self._hosted is not None:
            await self._hosted.open(self.roles)

    # --- running ----------------------------------------------------------------------------------------------------
    def fault(self) -> str:
        """Return why the server cannot serve, or an empty string."""
        if self._host.failure():
            return self._host.failure()
        names = map(pchannel_name, range(self._settings.log.pchannel_count))
        closed = [name for name in names if not self.roles.streaming.is_open(name)]
        return f"channels without a log: {', '.join(closed)}" if closed else ""

    def metrics(self) -> bytes:
        """Return the metrics as Prometheus text."""
        own = self._host.telemetry.page()
        return own if self._hosted is None else self._hosted.metrics(own)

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

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, finish in-flight ones and close every file. All acknowledged writes are in the WAL."""
        if self._hosted is None:
            await self._wire.stop(grace_s)
        else:
            await asyncio.gather(self._wire.stop(grace_s), self._hosted.close(grace_s))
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
