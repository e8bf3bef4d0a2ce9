"""The role factory, used by the standalone server, cluster processes, test harnesses and the simulator.

`ProcessContext` holds what differs between them: the stores, the runtime and the settings. Nothing below this module
knows the deployment mode.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, Protocol, cast

import msgspec

from elanus.app.config.import_sources import open_import_source, parse_import_sources
from elanus.app.config.object_store_urls import StoreUrlError, open_location, parse_locations
from elanus.app.config.settings import Settings, SettingsError
from elanus.base.addresses import is_loopback, parse_origins
from elanus.base.process.memory_budget import Consumer
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.functions.contract import Services
from elanus.functions.providers.local import LocalModels, ModelHost
from elanus.functions.providers.models import Models
from elanus.meta.store import MetaStore
from elanus.model.erasure import CLEANUP_SHARE
from elanus.model.health import Condition
from elanus.nodes.cluster.coordinator_client import sole_coordinator
from elanus.nodes.cluster.membership import NodeResources, Peers
from elanus.nodes.cluster.process_monitor import ProcessMonitor
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.cluster.replica_choice import IsRemote, no_zones
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.coordinator import Coordinator as CoordinatorRole
from elanus.nodes.coordinator.election import Candidate, Leadership, SoleLeadership
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundLimits
from elanus.nodes.coordinator.jobs.scrubber import ScrubLimits
from elanus.nodes.coordinator.leader import Leader, LeaderLimits
from elanus.nodes.crash_journal import CrashJournal
from elanus.nodes.data.device import BuildDevice
from elanus.nodes.data.journaled import JournaledDataNode
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import Coordinator, Data, ProxyCache, Query, Streaming
from elanus.nodes.protocols.monitoring import ProcessMonitoring
from elanus.nodes.protocols.spill import Spills
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.recall.monitor import RecallSampling
from elanus.nodes.proxy.shard_router import RETRY_DEADLINE_S
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.limits import StreamingLimits
from elanus.nodes.streaming.node import StreamingNode, StreamingPeers
from elanus.objects.cache import CachedObjectStore
from elanus.objects.export_locations import ExportLocations
from elanus.objects.import_sources import ImportSources
from elanus.objects.store import ObjectStore, PinningStore
from elanus.quotas.limiter import TakeTokens
from elanus.search.execute import SegmentExecutor
from elanus.text.grpc_tokenizer import TokenizerAllowlist
from elanus.wal.log import Log

NEVER_S: Final = 1e9


@dataclass(frozen=True, slots=True)
class ProcessContext:
    """The runtime, stores and settings of one process. `free_bytes` returns the free space on the WAL's disk, if any.
    `while_leading` runs in the process that hosts the active coordinator."""

    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    log: Log
    events: Events
    settings: Settings
    free_bytes: Callable[[], int]
    serving_threads: int = 1
    building_threads: int = 1
    while_leading: Callable[[], Coroutine[Any, Any, None]] | None = None
    crash_directory: str = ""
    """A local directory that outlives the process, for the crash journals; empty if there is none."""
    monitor: ProcessMonitor | None = None
    """A real server's monitor, which also reports on the operating system's process."""
    protocol: ClusterProtocol = field(default_factory=ClusterProtocol)
    """A role checks its `active` version before it uses a call or format that the previous release cannot read."""
    storage_conditions: Callable[[], Iterable[Condition]] = tuple
    """What the process knows about its data directory."""
    inline_us_max: float = INLINE_US_MAX
    """The estimated work that one read may do on the event loop."""
    checks_plans: bool = False
    """Whether each cached read plan is compared with a fresh one, as in tests and in the simulator."""
    take_tokens: TakeTokens | None = None
    """The primary's token buckets, in each process of a server with read workers."""
    primary_models: ModelHost | None = None
    """Runs the local models for a read worker."""
    count_read_workers: Callable[[], int] = lambda: 0
    """Returns for how many read workers this process runs the local models."""

    @property
    def resources(self) -> NodeResources:
        """What this process offers the coordinator. Its room for segments is bounded by its memory and its cache."""
        cached_bytes = self.objects.lent_bytes_max if isinstance(self.objects, PinningStore) else 0
        limits = (cached_bytes, self.settings.memory.limit_bytes(), self.settings.segment.loaded_bytes_max)
        capacity_bytes = min(filter(None, limits), default=0)
        return NodeResources(
            self.building_threads, self.runtime.memory.limit_bytes, capacity_bytes, self.settings.index.gpu
        )


class RoleBoundary(Protocol):
    """Wraps a role as other roles see it, for example in an RPC boundary."""

    def __call__[T](self, role: object, protocol: type[T]) -> T:
        """Return the role, exposed through `protocol`."""
        ...


def no_boundary[T](role: object, protocol: type[T]) -> T:
    """Return the role itself, so that roles call each other directly."""
    return cast("T", role)


@dataclass(frozen=True, slots=True)
class AllRoles:
    """All roles, wired up in one process. They serve once the coordinator leads (`Roles.elect_sole_coordinator`).

    `known_coordinator` is the coordinator as its callers see it. For `set_unattended`, see `Roles`.
    """

    streaming: StreamingNode
    query: Mapping[int, QueryNode]
    data: DataNode
    coordinator: CoordinatorRole
    proxy: Proxy
    known_coordinator: Coordinator
    set_unattended: Callable[[bool], None]


class Roles:
    """Creates a process's roles. To inject a fault, a test overrides a factory method or sets a `*_kind` class."""

    streaming_kind: Callable[..., StreamingNode] = StreamingNode
    query_kind: Callable[..., QueryNode] = QueryNode
    data_kind: Callable[..., DataNode] = DataNode

    def __init__(self, context: ProcessContext) -> None:
        self.context = context
        self.execution = SegmentExecutor(
            context.runtime.compute,
            context.runtime.random,
            context.serving_threads,
            inline_us_max=context.inline_us_max,
            checks_plans=context.checks_plans,
            thresholds=context.runtime.thresholds,
            memory=context.runtime.memory,
        )
        derived = self.execution.masks
        derived.set_budget(context.runtime.memory.limit_bytes)
        graphs = self.execution.graphs
        context.runtime.memory.track(Consumer.CACHES, graphs.count_bytes, graphs.evict)
        context.runtime.memory.track(Consumer.CACHES, derived.count_bytes, derived.evict)
        self.monitor = context.monitor or ProcessMonitor(context.runtime.memory, context.events)
        try:
            # Process-wide, like the cache of analyzers that it guards.
            TokenizerAllowlist.allowed = parse_origins(context.settings.models.tokenizers)
        except ValueError as error:
            raise SettingsError(f"a setting under models is invalid: {error}") from error
        self._crash_journals: list[CrashJournal] = []
        if isinstance(context.objects, CachedObjectStore):
            self._start_cache_purges(context.objects)

    def _start_cache_purges(self, cache: CachedObjectStore) -> None:
        """Purge on request, periodically, and now, since objects may have been deleted while the process was down."""
        context = self.context
        self.monitor.purge_cache = cache.purge
        schedule = LoopSchedule(CLEANUP_SHARE * context.settings.erasure.deadline_s)
        Loop(context.runtime, "cache purge", cache.purge, schedule, context.events).start(at_once=True)

    def set_unattended(self, is_unattended: bool) -> None:
        """Set whether the process runs without a user: it then calls no model, and its death counts against no job."""
        self.services.models.is_paused = is_unattended
        for journal in self._crash_journals:
            journal.set_suspended(is_unattended)

    @cached_property
    def services(self) -> Services:
        """The external services that functions use. Raises SettingsError."""
        runtime, settings = self.context.runtime, self.context.settings.models
        try:
            allowance = settings.allowance(os.environ, is_shared=_is_shared(self.context.settings))
        except ValueError as error:
            raise SettingsError(f"a setting under models is invalid: {error}") from error
        local = self.context.primary_models
        if local is None:
            local = self.monitor.local_models = LocalModels(
                runtime, allowance, self.context.events, self.context.count_read_workers, settings.plugin_processes_max
            )
        models = Models(runtime, allowance, settings.timeout_s, settings.calls_max, local=local)
        return Services(runtime, models, self.context.events, self.context.settings.quotas.schema_limits())

    @cached_property
    def import_sources(self) -> ImportSources:
        """What bulk imports may read. Raises SettingsError."""
        context = self.context
        config = parse_import_sources(
            context.settings, context.crash_directory and f"{context.crash_directory}/imports"
        )
        return ImportSources(
            context.runtime, context.objects, config, partial(open_import_source, context.runtime, os.environ)
        )

    def streaming(self, node_id: int, peers: StreamingPeers) -> StreamingNode:
        context = self.context
        settings = context.settings
        storage = Storage(
            context.runtime,
            context.meta,
            context.objects,
            context.free_bytes,
            self._crash_journal("streaming"),
            context.storage_conditions,
        )
        limits = StreamingLimits(
            growing_bytes_max=settings.segment.flush_bytes_max,
            growing_bytes_stop=settings.segment.growing_bytes_max,
            growing_idle_s=settings.segment.flush_idle_s,
            free_bytes_min=settings.storage.free_bytes_min,
            retention_ms=settings.compaction.retention_ms,
            interim_indexes=settings.index.interim_enabled,
            segment_ratio=settings.index.segment_ratio,
            memory_share_slow=settings.quotas.memory_share_slow,
            memory_share_max=settings.quotas.memory_share_max,
            log_bytes_max=settings.log.bytes_max,
            log_obsolete_bytes_max=settings.log.obsolete_bytes_max,
            log_age_s_max=settings.log.age_s_max,
            eager_shards_max=settings.log.eager_shards_max,
            open_shards_max=settings.segment.open_shards_max,
            append_interval_s=settings.log.append_interval_s,
            skipped_records=frozenset(settings.log.skip_records.replace(",", " ").split()),
            erasure_deadline_s=math.inf if settings.storage.read_only else settings.erasure.deadline_s,
        )
        if settings.storage.read_only:  # A flush would only copy rows within memory.
            limits = msgspec.structs.replace(limits, growing_idle_s=NEVER_S, log_age_s_max=NEVER_S)
        node = self.streaming_kind(node_id, storage, context.log, self.execution, limits, context.events, peers)
        self.monitor.warners.append(node.warn_of_wal)
        return node

    def query(self) -> QueryNode:
        return self.new_query_node(self.context.objects)

    def new_query_node(self, objects: ObjectStore) -> QueryNode:
        """Create a query node with the server's settings, which reads its files from `objects`."""
        context = self.context
        node = self.query_kind(
            context.runtime,
            objects,
            self.execution,
            context.settings.segment.loaded_bytes_max,
            interim_indexes=context.settings.index.interim_enabled,
            process_bytes_max=context.runtime.memory.limit_bytes,
            crashes=self._crash_journal("query"),
        )
        self.monitor.warners += [node.warn_of_indexes, node.page_cache.warn_of_graphs]
        return node

    def data(self) -> DataNode:
        context = self.context
        node = self.data_kind(
            context.runtime,
            context.objects,
            context.building_threads,
            self.services,
            self.import_sources,
            context.settings.segment.flush_bytes_max,
        )
        self.monitor.built_rows = node.built_rows
        self.monitor.warners.append(node.warn_of_memory)
        if name := context.settings.index.gpu:
            node.device = BuildDevice(context.runtime, context.events, name, context.building_threads)
            self.monitor.device_builds = node.device.list_builds
            self.monitor.warners.append(node.device.list_warnings)
        return node

    def journaled(self, node: DataNode) -> Data:
        """Return the data node as the coordinator is to call it: with its jobs recorded in the crash journal."""
        return JournaledDataNode(node, self._crash_journal("data"))

    def _crash_journal(self, role: str) -> CrashJournal:
        directory = self.context.crash_directory
        self._crash_journals.append(CrashJournal(self.context.runtime, directory and f"{directory}/{role}"))
        return self._crash_journals[-1]

    def proxy(
        self,
        coordinator: Coordinator,
        streaming: Mapping[int, Streaming],
        retry_timeout_s: float = RETRY_DEADLINE_S,
        is_remote: IsRemote = no_zones,
        *,
        is_in_cluster: bool,
    ) -> Proxy:
        """Create a proxy that retries calls to unavailable shards for `retry_timeout_s`."""
        context, monitoring = self.context, self.context.settings.monitoring
        # The constructor binds the methods that look abstract to services.
        return Proxy(  # type: ignore[abstract]
            context.runtime,
            coordinator,
            streaming,
            retry_timeout_s,
            context.settings.quotas.limits(),
            self.services,
            objects=context.objects,
            monitor=self.monitor,
            recall_sampling=RecallSampling(monitoring.recall_sample_ratio, monitoring.recall_time_share),
            is_remote=is_remote,
            protocol=context.protocol,
            is_in_cluster=is_in_cluster,
            checks_plans=context.checks_plans,
            keeps_stale_policy=is_in_cluster and context.settings.access.keep_stale_policy,
            take_tokens=context.take_tokens,
        )

    def start_policy_refresh(self, proxy: Proxy, node_id: int) -> None:
        """Keep the proxy's RBAC policy current, if access control is on, and tell it the id for its leases."""
        proxy.row_security.node_id = node_id
        if self.context.settings.access.enabled:
            self.context.runtime.tasks.spawn(proxy.access.refresh_forever(node_id), name="refresh RBAC policy")

    def spills(self) -> Spills:
        """Create the mechanism by which large results reach other processes."""
        cluster = self.context.settings.cluster
        return Spills(self.context.runtime, self.context.objects, cluster.reply_bytes_max, cluster.spill_ttl_s)

    def coordinator(self, peers: Peers, *, adopts: bool) -> CoordinatorRole:
        """Create a standby coordinator. `adopts`: channel owners may have survived from an earlier leader."""
        settings = self.context.settings
        compaction = settings.compaction
        background = BackgroundLimits(
            segment_bytes_max=settings.segment.segment_bytes_max,
            retention_ms=compaction.retention_ms,
            compacts=compaction.enabled,
            merge_count_min=compaction.segment_count_min,
            deleted_ratio_min=compaction.deleted_ratio_min,
            erasure_deadline_s=settings.erasure.deadline_s,
            joins=settings.joins_segments,
        )
        scrub = ScrubLimits(settings.storage.scrub_interval_s, settings.storage.scrub_bytes_per_s)
        storage, counts = settings.quotas.limits().storage, settings.quotas.counts()
        limits = LeaderLimits(
            background,
            settings.log.pchannel_count,
            adopts,
            storage,
            scrub,
            counts,
            runs_jobs=not settings.storage.read_only,
            open_shards_max=settings.segment.open_shards_max,
        )
        return CoordinatorRole(lambda leadership: self.leader(leadership, peers, limits))

    def leader(self, leadership: Leadership, peers: Peers, limits: LeaderLimits) -> Leader:
        """Create the coordinator's state and loops for one period of leadership."""
        if self.context.while_leading is not None:
            leadership.context.runtime.tasks.spawn(self.context.while_leading(), name="while leading")
        return Leader(leadership, peers, limits)

    def coordinator_context(self, node_id: int) -> CoordinatorContext:
        """Create a coordinator's context. Raises SettingsError."""
        context = self.context
        try:
            allowed = parse_locations(context.settings.storage.places)
        except StoreUrlError as error:
            raise SettingsError(f"the setting storage.places is invalid: {error.message}") from error
        locations = ExportLocations(context.objects, allowed, partial(open_location, context.runtime, os.environ))
        return CoordinatorContext(
            node_id,
            context.runtime,
            context.meta,
            context.objects,
            context.events,
            locations,
            protocol=context.protocol,
            import_sources=self.import_sources,
        )

    # --- all in one process -----------------------------------------------------------------------------------------
    def build_all(self, node_id: int, query_count: int = 1, boundary: RoleBoundary = no_boundary) -> AllRoles:
        """Create one of each role under `node_id`, and further query nodes under the following ids."""
        data = self.data()
        query = {number: self.query() for number in range(node_id, node_id + query_count)}
        known_streaming: dict[int, Streaming] = {}
        known_query = {number: boundary(node, Query) for number, node in query.items()}
        known_proxies: dict[int, ProxyCache] = {}
        known_data = {node_id: boundary(self.journaled(data), Data)}
        monitors = {node_id: boundary(self.monitor, ProcessMonitoring)}
        peers = Peers(
            known_streaming,
            known_query,
            known_data,
            known_proxies,
            monitors=monitors,
            local_resources=self.context.resources,
        )
        coordinator = self.coordinator(peers, adopts=False)
        known_coordinator = sole_coordinator(self.context.runtime.clock, boundary(coordinator, Coordinator))
        streaming = self.streaming(node_id, StreamingPeers(known_coordinator, known_query, None, no_zones))
        known_streaming[node_id] = boundary(streaming, Streaming)
        proxy = self.proxy(known_coordinator, known_streaming, is_in_cluster=False)
        known_proxies[node_id] = boundary(proxy, ProxyCache)
        return AllRoles(streaming, query, data, coordinator, proxy, known_coordinator, self.set_unattended)

    async def elect_sole_coordinator(self, node_id: int, coordinator: CoordinatorRole) -> SoleLeadership:
        """Elect the sole coordinator and return once everything is served.

        Call `leave` on the result before closing the other roles, because its tasks use them.
        """
        leadership = SoleLeadership(Candidate(self.coordinator_context(node_id)), coordinator, self.log_leadership_end)
        await leadership.start()
        return leadership

    def log_leadership_end(self, reason: str) -> None:
        """Log that this coordinator has stepped down."""
        self.context.events.warning("coordinator.lead_ended", reason=reason)


MakeRoles = Callable[[ProcessContext], Roles]
"""`Roles`, or a test's subclass of it."""


def _is_shared(settings: Settings) -> bool:
    """Return whether the server has access control or listens beyond loopback."""
    server = settings.server
    if settings.access.enabled or server.tls_authority:
        return True
    return not server.unix_path and not is_loopback(server.host)
