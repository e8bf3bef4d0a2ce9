"""Serves the status report, slow queries, settings and log level to clients."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.collection_pages import ALL_COLLECTIONS, CollectionPage
from elanus.model.recall import RecallReport
from elanus.model.requests import CollectionRequest
from elanus.model.resource_groups import ResourceGroupReply, ResourceGroupRequest
from elanus.model.status import (
    CRITICAL,
    LogLevel,
    RequestCounts,
    SettingList,
    SlowQueryList,
    StatusReport,
    StatusWarning,
)
from elanus.nodes.cluster.fitness_warnings import mark_unfit, warn_of_verdict
from elanus.nodes.cluster.process_monitor import ProcessMonitor
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.cache import CollectionCache

REPORT_S_MAX: Final = 5.0
"""How long a status request waits for the coordinator, which is less than a failover may take."""


class MonitoringCalls:
    """Implements `protocols.monitoring.Monitoring`. `process` is the monitor of the proxy's own process."""

    def __init__(
        self, runtime: Runtime, coordinator: Coordinator, cache: CollectionCache, process: ProcessMonitor
    ) -> None:
        self._runtime = runtime
        self._coordinator = coordinator
        self._cache = cache
        self.process = process

    async def status_report(self, page: CollectionPage = ALL_COLLECTIONS) -> StatusReport:
        try:
            report = await self._runtime.tasks.timeout(REPORT_S_MAX, self._coordinator.status_report(page))
        except (ElanusError, TimeoutError) as error:
            report = await self._own_report(str(error) or "it timed out")
        own = self.process.describe()
        return replace(report, version=own.node.version, mode=own.mode)

    async def is_cluster(self) -> bool:
        return self.process.describe().mode == "cluster"

    async def describe_resource_group(self, request: ResourceGroupRequest) -> ResourceGroupReply:
        """Describe a group. A query node without an address of its own runs in this process."""
        reply = await self._coordinator.describe_resource_group(request)
        own_address = self.process.describe().node.address
        return replace(reply, nodes=tuple(replace(node, address=node.address or own_address) for node in reply.nodes))

    async def _own_report(self, reason: str) -> StatusReport:
        own = await self.process.process_report()
        warning = StatusWarning(
            severity=CRITICAL,
            kind="coordinator_silent",
            message=f"the coordinator does not answer: {reason}",
            advice="A standby takes over when the leader's lease expires. Check the coordinators and etcd.",
        )
        return StatusReport(
            at_ms=self._runtime.clock.now_ms(),
            health="unavailable",
            warnings=(warning, *map(warn_of_verdict, own.verdicts), *own.warnings),
            nodes=(mark_unfit(own.node, own.verdicts),),
            requests=RequestCounts(methods=own.requests),
        )

    async def slow_query_list(self, request: CollectionRequest) -> SlowQueryList:
        queries = await self._coordinator.slow_queries()
        if request.collection:
            collection_id = str((await self._cache.get(request)).collection_id)
            queries = tuple(one for one in queries if one.collection_id == collection_id)
        return SlowQueryList(threshold_s=self.process.slow_query_s, queries=queries)

    async def recall_of(self, request: CollectionRequest) -> RecallReport:
        report = await self._coordinator.recall_report()
        if not request.collection:
            return report
        collection_id = str((await self._cache.get(request)).collection_id)
        return RecallReport(estimates=tuple(one for one in report.estimates if one.collection_id == collection_id))

    async def setting_list(self) -> SettingList:
        return SettingList(settings=self.process.settings())

    async def log_level(self, level: str) -> LogLevel:
        if level:
            await self._coordinator.set_log_level(level)
        return LogLevel(level=self.process.log_level)
