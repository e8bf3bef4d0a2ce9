"""A cluster process as `elanus run` starts it: the shared stores, the transport, and one role.

It keeps no durable state on local disk. The only directory that it writes to, `cluster.cache`, holds disposable data,
so the root file system may be read-only. Without that setting, a query node uses a `default_cache` if it can.

On shutdown, a proxy stops accepting connections and lets its calls finish. Any other role first drains, handing over
its work, and gives up after `server.stop_grace_s` without progress. A killed process is noticed when its lease expires.

A proxy that is evicted as unfit is not ready, and keeps closing its connections gracefully, so that clients move to
another. No other role's readiness depends on its fitness: a restart would not mend it, and would stall a rollout.
"""

from __future__ import annotations

import os
import socket
import ssl
from functools import partial
from typing import cast

import elanus
from elanus.app.config.settings import ClusterSettings, Settings, SettingsError
from elanus.app.config.store_urls import etcd_options, is_etcd, open_log, open_meta, open_objects
from elanus.app.distributed.default_cache import DefaultCache
from elanus.app.distributed.member import ClusterProcess
from elanus.app.distributed.start_wait import StartWait
from elanus.app.prefork.shared_metrics import PUBLISH_INTERVAL_S, MetricsSlot
from elanus.app.server.access import check_root_password
from elanus.app.server.cluster_id import check_not_standalone, settle_cluster_id, settle_log
from elanus.app.server.exposure import is_unauthenticated
from elanus.app.server.listener import open_listener
from elanus.app.server.metrics import cpu_seconds, merge_pages, resident_bytes
from elanus.app.server.process import Host
from elanus.app.server.roles import ProcessContext, Roles
from elanus.app.server.start_checks import (
    check_listener_settings,
    check_not_secured,
    check_role_settings,
    record_secured,
)
from elanus.app.server.telemetry import ProcessIdentity
from elanus.base.addresses import split_login
from elanus.base.errors import DiskFullError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.link.transport import Link, StreamTransport, Tls
from elanus.meta.etcd_maintenance import EtcdMaintenanceClient, compact_history_periodically, unsafe_version_message
from elanus.meta.store import MetaStore
from elanus.model.status import StatusWarning
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.protocols.contracts import Coordinator, Process, ProcessStatus
from elanus.objects.cache import CachedObjectStore, CacheLimits, open_cache
from elanus.objects.store import ObjectStore
from elanus.wire.serving.certificates import ends_ms
from elanus.wire.serving.http_server import HttpServer

KEEP_ALIVE_S_MIN = 0.25
SHEDDING_S = 2.0
"""How often an evicted proxy closes its connections. A load balancer sends new ones until it has noticed."""
NO_LIMIT = 1 << 62
CACHING_ROLES = ("query", "data")


class Node:
    """The server of a cluster process. Implements `serve.Server`."""

    def __init__(self, role_name: str, settings: Settings, metrics_slot: MetricsSlot | None = None) -> None:
        self.role_name = role_name
        self.address = ""
        self.metrics_port = -1
        self._settings = settings
        self._metrics_slot = metrics_slot
        self._host = Host(settings, fault=self._serving_fault, identify=self._identify)
        self._started_s = self._host.runtime.clock.monotonic_s()
        self._wait = StartWait(self._host.runtime, self._host.events, settings.cluster.start_wait_s)
        self._leaving = False
        self._node_id = 0
        self._cache: CachedObjectStore | None = None
        self._default_cache: DefaultCache | None = None
        self._wire: HttpServer | None = None

    @classmethod
    async def start(cls, role_name: str, settings: Settings, metrics_slot: MetricsSlot | None = None) -> Node:
        """Connect to the stores, join the cluster and serve. `metrics_slot` is for a proxy that shares its port.

        Raises UnavailableError or StorageError if a store does not respond within `cluster.start_wait_s`.
        """
        for name in ("meta", "store"):
            if not getattr(settings.cluster, name):
                raise SettingsError(f"cluster.{name} (--{name}) is needed: it names a store that all processes share")
        if settings.storage.read_only:
            raise SettingsError(
                "storage.read_only is for a standalone server; in a cluster, grant read privileges only"
            )
        node = cls(role_name, settings, metrics_slot)
        try:
            await node._host.unless_failed(node._open())
        except BaseException:
            await node._host.close()
            raise
        return node

    # --- startup ----------------------------------------------------------------------------------------------------
    async def _open(self) -> None:
        host, settings = self._host, self._settings
        tls_of(settings.cluster)
        if self.role_name == "proxy":
            check_role_settings(settings)
            check_listener_settings(host.runtime, settings)
        if settings.cluster.cache:
            use_cache(settings.cluster.cache)
        host.prepare_libraries()
        protocol = ClusterProtocol()
        objects, cluster_id = await self._open_stores()
        await self._join(objects, cluster_id, protocol)
        if self.process.proxy is not None:
            self._wire, self.address = await open_listener(
                self.process.proxy,
                host,
                settings,
                node_id=self._node_id,
                shares_port=self._metrics_slot is not None,
                run_step=partial(self._wait.until_available, "coordinator"),
            )
            await self._wait.until_available("object store", partial(record_secured, objects, settings))
            Loop(host.runtime, "eviction of the proxy", self._shed_clients, LoopSchedule(SHEDDING_S)).start()
        if self._metrics_slot is not None:
            publish = partial(self._publish_metrics, self._metrics_slot)
            Loop(host.runtime, "metrics for other processes", publish, LoopSchedule(PUBLISH_INTERVAL_S)).start(
                at_once=True
            )

    async def _open_stores(self) -> tuple[ObjectStore, str]:
        """Open both stores and check that they belong together. Return the object store and the cluster's id."""
        host, settings, cluster = self._host, self._settings, self._settings.cluster
        wait = self._wait.until_available
        self._meta: MetaStore = await wait("etcd", partial(open_meta, host.runtime, cluster.meta, os.environ))
        if is_etcd(cluster.meta):
            await wait("etcd", self._check_etcd_version)
        objects = await wait("object store", partial(open_objects, host.runtime, cluster.store, os.environ))
        if self.role_name in ("proxy", "coordinator"):
            await wait("object store", partial(check_not_secured, objects, settings))
        await wait("etcd and object store", partial(check_not_standalone, self._meta, objects))
        if self.role_name == "proxy":
            await wait("etcd and object store", partial(check_root_password, settings, objects, self._get_meta))
        cluster_id = await wait(
            "etcd and object store",
            partial(settle_cluster_id, host.runtime, self._meta, objects, meta_name=split_login(cluster.meta)[0]),
        )
        await wait("etcd", partial(settle_log, self._meta, split_login(cluster.wal)[0]))
        return objects, cluster_id

    async def _get_meta(self) -> MetaStore:
        return self._meta

    async def _join(self, objects: ObjectStore, cluster_id: str, protocol: ClusterProtocol) -> None:
        """Start the role, and register it with the cluster."""
        host, settings, cluster = self._host, self._settings, self._settings.cluster
        log = open_log(
            host.runtime,
            cluster.wal,
            objects,
            merges_slots=True,
            events=host.events,
            backlog_bytes=settings.log.bytes_max,
        )
        context = ProcessContext(
            host.runtime,
            self._meta,
            await self._add_cache(objects, cluster_id),
            log,
            host.events,
            settings,
            lambda: NO_LIMIT,
            serving_threads=host.serving_threads,
            building_threads=host.building_threads,
            crash_directory=cluster.cache and f"{absolute(cluster.cache)}/jobs",
            monitor=host.telemetry.monitor,
            while_leading=self._keep_history if is_etcd(cluster.meta) and cluster.meta_history_s else None,
            protocol=protocol,
        )
        self._transport = transport = StreamTransport(
            link_of(cluster, cluster_id, settings.server.stop_grace_s),
            host.runtime,
            report=host.on_unexpected,
            observe=host.metrics.observe,
        )
        if cluster.tls_certificate:
            ends_at_ms = ends_ms(host.runtime.files.read(absolute(cluster.tls_certificate)))
            host.certificate_ends("cluster.tls_certificate", ends_at_ms)
        transport.offer(Process, self)
        # The processes that share a port are the children of one supervisor.
        port_group = "" if self._metrics_slot is None else f"{socket.gethostname()}/{os.getppid()}"
        self.process: ClusterProcess = await ClusterProcess.start(Roles(context), transport, self.role_name, port_group)
        self._node_id, self.address = self.process.node_id, self.process.address.partition("#")[0]

    async def _check_etcd_version(self) -> None:
        """Warn if this etcd version can lose acknowledged writes.

        It is only a warning, because the operator may have several members or reliable machines.
        """
        host = self._host
        options = await etcd_options(host.runtime, self._settings.cluster.meta, os.environ)
        async with EtcdMaintenanceClient(host.runtime, options) as upkeep:
            if message := unsafe_version_message((await upkeep.status()).version):
                host.events.warning("etcd.unsafe", note=message)

    async def _add_cache(self, objects: ObjectStore, cluster_id: str) -> ObjectStore:
        """Wrap the object store in the disk cache, for roles that read whole files. The WAL never uses the cache."""
        cluster = self._settings.cluster
        if self.role_name not in CACHING_ROLES or cluster.store.startswith("file:"):
            return objects
        if cluster.cache:
            limits = CacheLimits(disk_bytes_max=cluster.cache_bytes_max)
            root = f"{absolute(cluster.cache)}/objects"
            self._cache = await open_cache(self._host.runtime, objects, root, limits, self._host.events)
        elif self.role_name == "query":
            try:
                self._cache = await self._open_default_cache(objects, cluster_id)
            except (StorageError, DiskFullError) as error:
                self._warn_of_missing_cache(error.message)
        return objects if self._cache is None else self._cache

    async def _open_default_cache(self, objects: ObjectStore, cluster_id: str) -> CachedObjectStore:
        """Open a cache that holds at least what the node could hold in memory without one."""
        runtime = self._host.runtime
        default = await runtime.compute.run_io(DefaultCache, runtime.files, cluster_id)
        limits = CacheLimits.for_pinned(runtime.memory.limit_bytes, self._settings.cluster.cache_bytes_max)
        try:
            cache = await open_cache(
                runtime, objects, default.objects_directory, limits, self._host.events, default.list_abandoned
            )
            if cache.lent_bytes_max < runtime.memory.limit_bytes - MIB:
                raise StorageError(f"the volume of {default.directory} has less room than the memory budget")
        except BaseException:
            default.release()
            raise
        self._default_cache = default
        return cache

    def _warn_of_missing_cache(self, reason: str) -> None:
        warning = StatusWarning(
            kind="cache_missing",
            message=f"it has no disk cache, so it holds all its segments in memory: {reason}",
            advice="Name a writable directory with cluster.cache (--cache).",
        )
        self._host.events.warning("cache.missing", note=warning.message, advice=warning.advice)
        self._host.telemetry.monitor.warners.append(lambda: [warning])

    async def _keep_history(self) -> None:
        host, cluster = self._host, self._settings.cluster
        async with EtcdMaintenanceClient(
            host.runtime, await etcd_options(host.runtime, cluster.meta, os.environ)
        ) as upkeep:
            await compact_history_periodically(host.runtime, host.events, upkeep, cluster.meta_history_s)

    # --- running ----------------------------------------------------------------------------------------------------
    def _identify(self) -> ProcessIdentity:
        address = "" if self._wire is None else self.address
        is_open = bool(address) and is_unauthenticated(self._settings)
        directory = self._settings.cluster.cache if self._default_cache is None else self._default_cache.directory
        return ProcessIdentity("cluster", self._node_id, (self.role_name,), directory, address, is_open, self._cache)

    def fault(self) -> str:
        """Return why the process is not ready, or an empty string."""
        if self._node_id and self.process.awaits_handover:
            return self._serving_fault() or f"waiting until a draining {self.role_name} node has handed over"
        return self._serving_fault()

    def _serving_fault(self) -> str:
        """Return why the process cannot serve, or an empty string."""
        return self._host.failure() or ("leaving" if self._leaving else "") or self._describe_eviction()

    def _describe_eviction(self) -> str:
        """Return why a proxy is evicted, or an empty string. The health port is public, so it gets no details."""
        verdict = None if self._wire is None else self.process.eviction
        return "" if verdict is None else f"evicted as unfit (check: {verdict.kind}); `elanus status` has the cause"

    async def _shed_clients(self) -> None:
        if self._wire is not None:
            self._wire.set_shedding(self.process.eviction is not None)

    def metrics(self) -> bytes:
        """Return Prometheus text, including slightly older metrics of other processes on the same port."""
        own = self._host.telemetry.page()
        if self._metrics_slot is None:
            return own
        return merge_pages(own, self._metrics_slot.others(self._host.runtime.clock.monotonic_s()))

    async def collect_metrics(self) -> None:
        """Gather the metrics of the whole cluster for the next call of `metrics`, if this is the active coordinator."""
        coordinator = self.process.coordinator
        if coordinator is not None and coordinator.is_started:
            await self._host.telemetry.collect_store(cast("Coordinator", coordinator))

    async def _publish_metrics(self, metrics_slot: MetricsSlot) -> None:
        metrics_slot.write(self._host.telemetry.page(), self._host.runtime.clock.monotonic_s())

    def warnings(self) -> tuple[str, ...]:
        """Return non-fatal warnings for the operator."""
        return self._host.warnings()

    async def degraded(self) -> list[str]:
        """Return the cluster's conditions at a proxy or the active coordinator, and a streaming node's own."""
        process = self.process
        if process.proxy is not None:
            return await self._host.condition_lines(process.proxy.files)
        if process.coordinator is not None and process.coordinator.is_started:
            return await self._host.condition_lines(cast("Coordinator", process.coordinator))
        return [] if process.streaming is None else await self._host.condition_lines(process.streaming)

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the process, and raise it."""
        await self._host.wait_failed()

    async def process_status(self) -> ProcessStatus:
        identity = self._identify()
        return ProcessStatus(
            role=self.role_name,
            version=elanus.__version__,
            process_id=os.getpid(),
            up_s=self._host.runtime.clock.monotonic_s() - self._started_s,
            resident_bytes=int(resident_bytes()),
            cpu_s=cpu_seconds(),
            client_address=identity.client_address,
            metrics_port=self.metrics_port,
            fault=self._serving_fault(),
            certificates=self._host.certificates,
            lets_everybody_in=identity.is_open,
        )

    def handover_steps(self) -> int:
        """Return a number that rises while `stop` sees other nodes take this one's work."""
        return self.process.handover_steps

    async def stop(self, grace_s: float) -> None:
        """Shut down gracefully, draining until `grace_s` have passed without progress."""
        self._leaving = True
        if self._wire is not None:
            await self._wire.stop(grace_s)
        elif not await self.process.drain(grace_s, self._transport.is_busy):
            self._host.events.warning("node.drain_cut", role=self.role_name, grace_s=grace_s)
        await self.process.stop()
        await self._host.runtime.stop_tasks()
        await self._meta.close()
        await self._host.close()
        if self._default_cache is not None:
            self._default_cache.release()


def absolute(path: str) -> str:
    return os.path.abspath(path)


def use_cache(directory: str) -> None:
    """Make libraries write compiled code and temporary files only to this directory."""
    for variable, name in (("TMPDIR", "temporary"), ("XDG_CACHE_HOME", "kept")):
        path = os.path.join(absolute(directory), name)
        os.makedirs(path, mode=0o700, exist_ok=True)
        os.environ[variable] = path


def link_of(cluster: ClusterSettings, cluster_id: str, grace_s: float = 0.0) -> Link:
    """Return the transport configuration for these settings."""
    return Link(
        f"unix:{cluster.unix_path}" if cluster.unix_path else f"{cluster.host}:{cluster.port}",
        cluster_id,
        advertise=cluster.advertise,
        keep_alive_s=max(KEEP_ALIVE_S_MIN, cluster.lease_s / 4),
        grace_s=grace_s,
        tls=tls_of(cluster),
    )


def tls_of(cluster: ClusterSettings) -> Tls | None:
    """Return the TLS configuration between nodes, or None without a certificate. Raises SettingsError."""
    if not cluster.tls_certificate:
        return None
    serving, calling = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    serving.verify_mode = ssl.CERT_REQUIRED
    try:
        for context in (serving, calling):
            context.load_cert_chain(cluster.tls_certificate, cluster.tls_key)
            context.load_verify_locations(cluster.tls_authority)
    except OSError as error:
        raise SettingsError(f"the certificates of cluster.tls_… cannot be used: {error}") from error
    return Tls(serving, calling, cluster.tls_name)
