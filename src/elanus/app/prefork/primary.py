"""The parts of a standalone server that let read workers serve its store."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import msgspec

from elanus.app.config.settings import Settings
from elanus.app.server.metrics import merge_pages
from elanus.app.server.process import Host
from elanus.app.server.roles import AllRoles, ProcessContext
from elanus.link.transport import Link, StreamTransport
from elanus.meta.manifests import Manifests
from elanus.nodes.protocols.contracts import Coordinator, Streaming
from elanus.nodes.read_workers.primary import ReadWorkers
from elanus.nodes.read_workers.protocol import Primary
from elanus.wal.worker_feed import FeedingLog


class PrimaryAddress(msgspec.Struct, frozen=True):
    """Where workers find the primary: the address of its roles, and the socket directory."""

    address: str
    cluster_id: str
    folder: str


@dataclass(frozen=True, slots=True)
class ReadWorkerConfig:
    """Enables read workers. `directory` is a private socket directory; `notify` receives the primary's address."""

    directory: str
    notify: Callable[[PrimaryAddress], None]

    def host(self, host: Host, settings: Settings, context: ProcessContext, cluster_id: str) -> HostedReadWorkers:
        """Set up worker support. The roles must then be created from the result's `context`."""
        return HostedReadWorkers(self, host, settings, context, cluster_id)


class HostedReadWorkers:
    """A primary's connection to its read workers."""

    def __init__(
        self, worker_config: ReadWorkerConfig, host: Host, settings: Settings, context: ProcessContext, cluster_id: str
    ) -> None:
        log = FeedingLog(context.log)
        self.context = replace(context, log=log)
        self._worker_config = worker_config
        self._settings = settings
        self._cluster_id = cluster_id
        link = Link(f"unix:{worker_config.directory}/owner", cluster_id)
        self._transport = StreamTransport(link, host.runtime, report=host.on_unexpected, observe=host.metrics.observe)
        manifests = Manifests(context.runtime, context.meta, context.objects)
        self.read_workers = ReadWorkers(context.runtime, context.events, manifests, log, self._transport)

    async def open(self, roles: AllRoles) -> None:
        """Start accepting workers."""
        self.read_workers.start(roles.coordinator.leader.peers, controls_access=self._settings.access.enabled)
        offered: dict[type, object] = {
            Primary: self.read_workers,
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
