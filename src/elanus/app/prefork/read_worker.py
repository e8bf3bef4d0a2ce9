"""A read worker: a process that shares the primary's port and serves the same collections.

`nodes/read_workers/protocol.py` describes the protocol. `ReadWorkerRoles` wires up its roles. `ReadWorker` is the
server around them; it uses the primary's data directory, and writes only restore uploads there.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, cast

from elanus.app.config.settings import Settings
from elanus.app.prefork.primary import PrimaryAddress
from elanus.app.server.listener import open_listener
from elanus.app.server.process import Host
from elanus.app.server.roles import ProcessContext, Roles
from elanus.app.server.telemetry import ProcessIdentity
from elanus.base.errors import ReplyLostError, UnavailableError
from elanus.link.transport import Link, StreamTransport
from elanus.nodes.cluster.replica_choice import no_zones
from elanus.nodes.protocols.contracts import Coordinator, ProxyCache, Query, Streaming
from elanus.nodes.protocols.monitoring import ProcessMonitoring
from elanus.nodes.protocols.transport import Transport
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.read_workers.protocol import Primary, PrimaryModels, WorkerMetrics
from elanus.nodes.read_workers.worker import LocalFirstReads, PrimaryLog, PrimaryMeta, ReadReports
from elanus.nodes.streaming.node import StreamingPeers
from elanus.nodes.streaming.read_worker import ReadWorkerStreamingNode
from elanus.objects.posix import open_posix

OWNER_ID: Final = 1
"""The id of the only node that the primary's coordinator knows. A worker maps it to its own roles."""


class ReadWorkerRoles:
    """A worker's roles, connected to each other and to the primary's."""

    def __init__(
        self,
        transport: Transport,
        address: str,
        make: Callable[[Primary], Roles],
        name: str,
        render_metrics: Callable[[], bytes] = bytes,
    ) -> None:
        """`make` creates the role factory from the primary's meta store and WAL.

        `render_metrics` returns this process's metrics.
        """
        self._transport = transport
        self._render_metrics = render_metrics
        self._name = name
        self._primary = transport.connect(address, Primary)
        self._factory = roles = make(self._primary)
        models = transport.connect(address, PrimaryModels)
        roles.context = replace(roles.context, take_tokens=self._primary.take_tokens, primary_models=models)
        roles.streaming_kind = ReadWorkerStreamingNode
        coordinator = transport.connect(address, Coordinator)
        self.query = roles.query()
        streaming = roles.streaming(0, StreamingPeers(coordinator, {OWNER_ID: self.query}, None, no_zones))
        assert isinstance(streaming, ReadWorkerStreamingNode)
        self.streaming = streaming
        self._reports = ReadReports(roles.context.runtime, self._primary, name, streaming.take_used_shards)
        owner = transport.connect(address, Streaming)
        nearest = cast("Streaming", LocalFirstReads(streaming, owner, self._reports.note_forwarded))
        self.proxy: Proxy = roles.proxy(coordinator, {OWNER_ID: nearest}, is_in_cluster=False)
        self.node_id = 0

    async def join(self) -> None:
        """Join the primary."""
        roles = {Streaming: self.streaming, Query: self.query, ProxyCache: self.proxy, WorkerMetrics: self}
        offered = cast("dict[type, object]", {**roles, ProcessMonitoring: self._factory.monitor})
        self.node_id = await self._primary.join(self._name, await self._transport.serve(offered))
        self._reports.start()
        self._factory.start_policy_refresh(self.proxy, self.node_id)

    async def metrics(self) -> bytes:
        """Implement `protocol.WorkerMetrics`."""
        return self._render_metrics()

    async def leave(self) -> None:
        """Deregister from the primary, which otherwise notices by itself."""
        with suppress(UnavailableError, ReplyLostError):
            await self._primary.leave(self._name)


class ReadWorker:
    """The server of a read worker process. Implements `serve.Server`."""

    def __init__(self, settings: Settings, owner: PrimaryAddress, slot: int) -> None:
        self._settings = settings
        self._owner = owner
        self._slot = slot
        self._node_id = 0
        self._host = Host(settings, identify=self._identify)
        self.address = ""

    def _identify(self) -> ProcessIdentity:
        return ProcessIdentity("standalone", self._node_id, ("read worker",), client_address=self.address)

    @classmethod
    async def start(cls, owner: PrimaryAddress, slot: int, settings: Settings) -> ReadWorker:
        """Join the primary and serve. `slot` must be unique among the live workers."""
        worker = cls(settings, owner, slot)
        await worker._host.unless_failed(worker._open())
        return worker

    async def _open(self) -> None:
        host, settings, owner = self._host, self._settings, self._owner
        host.prepare_libraries()
        directory = os.path.abspath(settings.storage.data)  # noqa: ASYNC240 - no request is being served
        objects = await open_posix(host.runtime, f"{directory}/objects", shared=True)
        link = Link(f"unix:{owner.folder}/mirror-{self._slot}", owner.cluster_id, grace_s=settings.server.stop_grace_s)
        self._transport = StreamTransport(link, host.runtime, report=host.on_unexpected, observe=host.metrics.observe)

        name = host.runtime.random.token()

        def make(origin: Primary) -> Roles:
            context = ProcessContext(
                host.runtime,
                PrimaryMeta(origin),
                objects,
                PrimaryLog(host.runtime, origin, name),
                host.events,
                settings,
                partial(host.runtime.files.free_bytes, directory),
                serving_threads=host.serving_threads,
                monitor=host.telemetry.monitor,
            )
            return Roles(context)

        self.roles = ReadWorkerRoles(self._transport, owner.address, make, name, self.metrics)
        await self.roles.join()
        self._node_id = self.roles.node_id
        self._wire, self.address = await open_listener(
            self.roles.proxy, host, settings, node_id=self._node_id, shares_port=True
        )

    # --- running ----------------------------------------------------------------------------------------------------
    def fault(self) -> str:
        """Return why the worker cannot serve, or an empty string."""
        return self._host.failure()

    def metrics(self) -> bytes:
        """Return the metrics as Prometheus text."""
        return self._host.telemetry.page()

    def warnings(self) -> tuple[str, ...]:
        """Return non-fatal warnings for the operator."""
        return self._host.warnings()

    async def wait_failed(self) -> None:
        """Wait for a failure that ends the process, and raise it."""
        await self._host.wait_failed()

    async def stop(self, grace_s: float) -> None:
        """Reject new calls and let in-flight ones finish."""
        await self._wire.stop(grace_s)
        await self.roles.leave()
        await self._host.runtime.stop_tasks()
        await self._transport.close()
        await self._host.close()
