"""The setters and assembly steps of servers, from before their objects were constructed complete.

A function that replaces a method takes `self` first.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeAlias

from elanus.app.config.settings import ServerSettings, Settings
from elanus.app.prefork.primary import PrimaryAddress, ReadWorkerConfig
from elanus.app.server.access import create_gate
from elanus.app.server.listener import create_server
from elanus.app.server.metrics import merge_pages
from elanus.app.server.process import Host
from elanus.app.server.roles import AllRoles, ProcessContext
from elanus.app.server.telemetry import ProcessIdentity, Telemetry
from elanus.base.process.worker_pool import WorkerPool
from elanus.link.transport import Link, StreamTransport
from elanus.meta.manifests import Manifests
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Coordinator, Streaming
from elanus.nodes.proxy.backups import StoredFiles
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.read_workers.primary import ReadWorkers
from elanus.nodes.read_workers.protocol import Primary, PrimaryModels
from elanus.objects.cache import CachedObjectStore
from elanus.objects.store import ObjectStore
from elanus.wal.worker_feed import FeedingLog
from elanus.wire.dispatch import Gate
from elanus.wire.rest.dispatch import RestDispatcher
from elanus.wire.serving.certificates import Certificates
from elanus.wire.serving.http_server import HttpServer
from elanus.wire.telemetry.observer import RequestObserver

ClientServer: TypeAlias = Any
"""An `HttpServer` or a `GrpcServer`."""


# --- the listener -----------------------------------------------------------------------------------------------------
def client_server(proxy: Proxy, host: Host, settings: ServerSettings, *, token: str = "") -> ClientServer:
    """Create the listener without access control, and without starting it."""
    return create_server(proxy, host, settings, gate=None, token=token)


async def control_access(wire: ClientServer, proxy: Proxy, node_id: int, host: Host, settings: Settings) -> None:
    """Require authorization for every call of the listener."""
    wire.control_access(await create_gate(proxy, node_id, host, settings))


async def listen(wire: ClientServer, settings: ServerSettings, *, shares_port: bool = False) -> str:
    """Listen on the configured host and port, and return the address."""
    options = {"shares_port": shares_port} if isinstance(wire, HttpServer) else {}
    ports = await wire.start((f"{settings.host}:{settings.port}",), **options)
    return f"{settings.host}:{ports[0]}"


def set_gate(self: HttpServer, gate: Gate) -> None:
    self.calls.gate = gate


def observe_with(self: HttpServer, observer: RequestObserver) -> None:
    self.calls.observer = observer


def encrypt(self: HttpServer, certificates: Certificates) -> None:
    self.certificates = certificates


def require_token(self: HttpServer, token: str) -> None:
    self.token = token


def offer_backups(self: HttpServer, backups: Backups) -> None:
    self.backups = backups


def offer_console(self: HttpServer) -> None:
    self.has_console = True


def offer_rest_console(self: RestDispatcher) -> None:
    self.console_workers = WorkerPool(self.runtime)


def offer_files(self: Proxy, objects: ObjectStore) -> None:
    self.file_resources.objects = objects
    self.files = StoredFiles(self.runtime, self.access.coordinator, objects)


# --- telemetry --------------------------------------------------------------------------------------------------------
def _set_identity(self: Telemetry, identity: ProcessIdentity) -> None:
    identity = identity._replace(cache=identity.cache or self.identify().cache)
    self.identify = lambda: identity


def _set_cache(self: Telemetry, cache: CachedObjectStore | None) -> None:
    identity = self.identify()._replace(cache=cache)
    self.identify = lambda: identity


identity = property(lambda self: self.identify(), _set_identity)
cache = property(lambda self: self.identify().cache, _set_cache)


# --- read workers -----------------------------------------------------------------------------------------------------
def host_read_workers(
    self: ReadWorkerConfig, host: Host, settings: Settings, context: ProcessContext, cluster_id: str
) -> HostedReadWorkers:
    """Set up worker support. The roles must then be created from the result's `context`."""
    return HostedReadWorkers(self, host, settings, context, cluster_id)


class HostedReadWorkers:
    """A primary's connection to its read workers."""

    def __init__(
        self, worker_config: ReadWorkerConfig, host: Host, settings: Settings, context: ProcessContext, cluster_id: str
    ) -> None:
        log = FeedingLog(context.log)
        self._worker_config = worker_config
        self._settings = settings
        self._cluster_id = cluster_id
        link = Link(f"unix:{worker_config.directory}/owner", cluster_id)
        self._transport = StreamTransport(link, host.runtime, report=host.on_unexpected, observe=host.metrics.observe)
        manifests = Manifests(context.runtime, context.meta, context.objects)
        self.read_workers = ReadWorkers(context.runtime, context.events, manifests, log, self._transport)
        self.context = replace(
            context,
            log=log,
            take_tokens=self.read_workers.take_tokens,
            count_read_workers=self.read_workers.count_workers,
        )

    async def open(self, roles: AllRoles) -> None:
        """Start accepting workers."""
        self.read_workers.start(roles.coordinator.leader.peers, controls_access=self._settings.access.enabled)
        offered: dict[type, object] = {
            Primary: self.read_workers,
            PrimaryModels: roles.proxy.monitoring.process.local_models,
            Coordinator: roles.known_coordinator,
            Streaming: roles.streaming,
        }
        address = await self._transport.serve(offered)
        self._worker_config.notify(PrimaryAddress(address, self._cluster_id, self._worker_config.directory))

    def metrics(self, own: bytes) -> bytes:
        """Return all processes' metrics. The workers' have a `process` label and are a few seconds old."""
        return merge_pages(own, self.read_workers.metrics())

    async def close(self, retry_timeout_s: float) -> None:
        """Wait for the workers, which the parent process stops, and then close the transport."""
        await self.read_workers.until_left(retry_timeout_s)
        await self._transport.close()
