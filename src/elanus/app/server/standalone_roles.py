"""Wires up the roles of a standalone store, for the server and for the test harness."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from elanus.app.server.roles import RoleBoundary, Roles, no_boundary
from elanus.meta.manifests import Manifests
from elanus.nodes.coordinator.election import SoleLeadership
from elanus.nodes.protocols.contracts import Coordinator, Streaming
from elanus.nodes.protocols.transport import Transport
from elanus.nodes.read_workers.primary import ReadWorkers
from elanus.nodes.read_workers.protocol import Primary, PrimaryModels
from elanus.nodes.streaming.read_worker import PrimaryStreamingNode
from elanus.wal.worker_feed import FeedingLog

NODE_ID: Final = 1


class StandaloneRoles:
    """All roles in one process. With a `transport`, read workers can join them at `worker_address`."""

    def __init__(
        self,
        factory: Roles,
        *,
        query_count: int = 1,
        boundary: RoleBoundary = no_boundary,
        transport: Transport | None = None,
    ) -> None:
        self._factory = factory
        self._transport = transport
        self.read_workers: ReadWorkers | None = None
        self.worker_address = ""
        if transport is not None:
            context = factory.context
            log, manifests = FeedingLog(context.log), Manifests(context.runtime, context.meta, context.objects)
            self.read_workers = ReadWorkers(context.runtime, context.events, manifests, log, transport)
            factory.context = replace(
                context,
                log=log,
                take_tokens=self.read_workers.take_tokens,
                count_read_workers=self.read_workers.count_workers,
            )
            factory.streaming_kind = PrimaryStreamingNode
            boundary = self.read_workers.boundary
        self.roles = factory.build_all(NODE_ID, query_count, boundary)

    async def start(self) -> SoleLeadership:
        """Recover, and return once everything is served. Call `leave` on the result before closing the roles."""
        roles, workers = self.roles, self.read_workers
        await roles.data.start()
        leadership = await self._factory.elect_sole_coordinator(NODE_ID, roles.coordinator)
        self._factory.start_policy_refresh(roles.proxy, NODE_ID)
        if workers is not None and self._transport is not None:
            workers.start(roles.coordinator.leader.peers, controls_access=self._factory.context.settings.access.enabled)
            offered: dict[type, object] = {
                Primary: workers,
                PrimaryModels: self._factory.services.models.local,
                Coordinator: roles.known_coordinator,
                Streaming: roles.streaming,
            }
            self.worker_address = await self._transport.serve(offered)
        return leadership
