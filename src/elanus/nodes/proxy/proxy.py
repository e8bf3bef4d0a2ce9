"""The proxy role, composed of services with one job each."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.access.authorize import Authorizer
from elanus.access.policy import Policy
from elanus.base.runtime.interfaces import Runtime
from elanus.functions.contract import Services
from elanus.model.errors import (
    CollectionNotFoundError,
    DatabaseNotFoundError,
)
from elanus.model.requests import (
    NO_COLLECTION,
    CollectionRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.cluster.process_monitor import ProcessMonitor
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.cluster.replica_choice import IsRemote
from elanus.nodes.protocols.contracts import (
    Coordinator,
    Frontend,
    ProxyCache,
    Streaming,
)
from elanus.nodes.protocols.facade import attach_calls
from elanus.nodes.proxy.access import PolicyCache
from elanus.nodes.proxy.admission import CallAdmission
from elanus.nodes.proxy.backups import StoredFiles
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.access import AccessCalls
from elanus.nodes.proxy.ddl.collections import CollectionDdl
from elanus.nodes.proxy.ddl.databases import DatabaseDdl
from elanus.nodes.proxy.ddl.file_resources import FileResources
from elanus.nodes.proxy.ddl.forwarding import FORWARDED, forward
from elanus.nodes.proxy.ddl.indexes import IndexDdl
from elanus.nodes.proxy.ddl.partitions import PartitionDdl
from elanus.nodes.proxy.explain.service import Explainer
from elanus.nodes.proxy.maintenance import Maintenance
from elanus.nodes.proxy.monitoring import MonitoringCalls
from elanus.nodes.proxy.reads.dispatch import ReadDispatcher
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.recall.monitor import RecallSampling
from elanus.nodes.proxy.row_security import RowSecurity
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.status import ServerStatus
from elanus.nodes.proxy.write_ids import WriteIdSource
from elanus.nodes.proxy.writes.flush import Flusher
from elanus.nodes.proxy.writes.ids import IdSource
from elanus.nodes.proxy.writes.row_edits import RowEditor
from elanus.nodes.proxy.writes.upsert import Upserter
from elanus.nodes.proxy.writes.writer import Writer
from elanus.objects.store import ObjectStore
from elanus.quotas.limiter import TakeTokens
from elanus.quotas.rates import QuotaLimits


class Proxy(Frontend, ProxyCache):
    """Serves clients. Each call of `Frontend` is bound to the one service that defines it, or is forwarded.

    `streaming_nodes` maps node ids to streaming nodes and may change while the proxy runs. `monitor` and
    `protocol` are those of its process. `take_tokens` is None unless read workers share the token buckets.
    """

    def __init__(
        self,
        runtime: Runtime,
        coordinator: Coordinator,
        streaming_nodes: Mapping[int, Streaming],
        retry_timeout_s: float,
        limits: QuotaLimits,
        services: Services,
        *,
        objects: ObjectStore,
        monitor: ProcessMonitor,
        recall_sampling: RecallSampling,
        is_remote: IsRemote,
        protocol: ClusterProtocol,
        is_in_cluster: bool,
        checks_plans: bool,
        keeps_stale_policy: bool,
        take_tokens: TakeTokens | None,
    ) -> None:
        self.runtime = runtime
        self.protocol = protocol
        """Its `active` version says what every other process can read."""
        self.is_in_cluster = is_in_cluster
        """Whether its streaming nodes are in other processes."""
        self.access = PolicyCache(runtime.clock, coordinator, outlives_refresh=keeps_stale_policy)
        self.files = StoredFiles(runtime, coordinator, objects)
        self._cache = cache = CollectionCache(coordinator, services, runtime.tasks, checks_plans=checks_plans)
        self._admission = CallAdmission(runtime.clock, cache, limits, take_tokens)
        self.row_security = RowSecurity(runtime, coordinator)
        routes = ShardRouter(
            runtime.clock,
            cache,
            streaming_nodes,
            retry_timeout_s,
            runtime.tasks,
            is_remote,
            write_ids=WriteIdSource(runtime) if is_in_cluster else None,
            row_security=self.row_security,
        )
        reader = Reader(runtime, routes, recall_sampling, protocol)
        self.recall = reader.recall
        self.file_resources = FileResources(runtime, services.events, objects)
        self.monitoring = MonitoringCalls(runtime, coordinator, cache, monitor)
        self.monitoring.process.recall = self.recall.measurements
        self._bind_calls(coordinator, routes, reader, services)

    def _bind_calls(
        self,
        coordinator: Coordinator,
        routes: ShardRouter,
        reader: Reader,
        services: Services,
    ) -> None:
        """Create the services that define the calls of `Frontend`, and bind each call to its service."""
        runtime, cache = self.runtime, self._cache
        ids = IdSource(coordinator)
        flusher = Flusher(runtime.clock, coordinator, routes)
        self._writer = Writer(runtime, routes, ids, reader, self.protocol)
        self._reads = reads = ReadDispatcher(runtime, reader, cache, routes)
        parts = (
            self.monitoring,
            self.file_resources,
            self._admission,
            DatabaseDdl(coordinator),
            CollectionDdl(coordinator, cache, services, flusher, self.file_resources),
            PartitionDdl(coordinator, cache),
            IndexDdl(coordinator, cache),
            AccessCalls(runtime, coordinator),
            self._writer,
            Upserter(runtime, routes, ids, reader),
            RowEditor(runtime, routes, reader, cache, self._admission),
            reads,
            Explainer(runtime, reads, reader, routes),
            Maintenance(coordinator, cache, flusher),
            ServerStatus(coordinator, routes, self._admission),
        )
        attach_calls(self, Frontend, parts, {name: forward(coordinator, name) for name in FORWARDED})

    async def invalidate(self, collection_id: int) -> None:
        """Evict the collection from the cache (0: all collections)."""
        await self._cache.invalidate(collection_id)

    async def take_policy(self, policy: Policy) -> None:
        """Adopt this policy unless a newer one is already known."""
        self.access.take(policy)

    async def forget_row_access(self, previous: int, version: int, collection_id: int, principal: str) -> None:
        """See `contracts.ProxyCache`."""
        self.row_security.forget(previous, version, collection_id, principal)

    def rights(self) -> Authorizer:
        """Return the current privileges. Raises UnavailableError if the cached policy has expired."""
        return self.access.rights()

    async def resolve(self, request: CollectionRequest) -> tuple[str, str, int]:
        """Return the database, name and id of a collection; see `wire.auth.authorize.AccessState`."""
        try:
            known = (await self._cache.get(request)).view.description
        except CollectionNotFoundError, DatabaseNotFoundError:
            database = (request.database or DEFAULT_DATABASE) if request.collection else ""
            return database, request.collection, NO_COLLECTION
        return known.database, known.name, known.collection_id

    async def allot(self, part: int, grows: bool) -> int:
        """See `contracts.ProxyCache`."""
        admission = self._admission
        admission.part = part if grows else min(part, admission.part)
        return admission.part
