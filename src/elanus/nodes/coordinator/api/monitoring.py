"""The coordinator's monitoring calls, which gather the state of all processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError, UnavailableError
from elanus.meta.catalog import fetch
from elanus.meta.records import LAST_BACKUP, Collection, CollectionState, LastBackup
from elanus.model.channel import collection_id_of, pchannel_of
from elanus.model.collection_pages import ALL_COLLECTIONS, CollectionPage, CollectionSums
from elanus.model.recall import RecallReport
from elanus.model.requests import CollectionRequest
from elanus.model.status import (
    CRITICAL,
    BackupStatus,
    ChannelSummary,
    CollectionGroup,
    CollectionSummary,
    MethodCounts,
    NodeSummary,
    RequestCounts,
    SegmentList,
    SlowQuery,
    StatusReport,
    StatusWarning,
)
from elanus.nodes.cluster.fitness_warnings import mark_unfit, warn_of_verdict
from elanus.nodes.coordinator.api.base import DdlRunner, Service
from elanus.nodes.coordinator.api.health import Health
from elanus.nodes.coordinator.status import warnings
from elanus.nodes.coordinator.status.clocks import ClockOffset, warn_of_clocks
from elanus.nodes.coordinator.status.collections import CollectionStatus, NodeCounts, SealedSums, summed_built_rows
from elanus.nodes.coordinator.status.jobs import summarize_job, warn_of_jobs
from elanus.nodes.coordinator.status.models import list_unrecorded_models, warn_of_pooling
from elanus.nodes.coordinator.status.placement import MemoryNeed, MoveStatus, warn_of_caches
from elanus.nodes.coordinator.status.protections import warn_of_principals, warn_of_protections
from elanus.nodes.coordinator.status.recall import recall_report
from elanus.nodes.protocols.contracts import NodeStatus
from elanus.nodes.protocols.monitoring import ProcessMonitoring, ProcessReport, ShardUsage, WalUsage

NODE_CALL_S_MAX: Final = 2.0
"""A node that takes longer to answer is reported as silent."""
MANIFESTS_S_MAX: Final = 1.0
"""How long a report reads manifests. Shards that are still unread then count as empty."""
SLOW_QUERIES_MAX: Final = 1000


class StoreMonitor(Service):
    """Implements `StoreMonitoring`. A report asks each node once, and describes only the active collections."""

    def __init__(self, ddl: DdlRunner, health: Health) -> None:
        super().__init__(ddl)
        self._health = health
        self._sums: dict[str, SealedSums] = {}
        self._last_backup: LastBackup | None = None
        self._memory_need = MemoryNeed()

    async def status_report(self, page: CollectionPage = ALL_COLLECTIONS) -> StatusReport:
        leader = self.leader
        conditions, (reports, clock_offsets), (wals, loaded), backup = await asyncio.gather(
            self._health.conditions(),
            self._fetch_reports(),
            self._call_proxies(),
            self._backup_status(),
        )
        counts = await self._counts(wals, loaded)
        principal_warnings = await self._warn_of_principals()
        counts.built.update(summed_built_rows(reports.values()))
        await self._check_models(self._list_active(counts.growing))
        records = self._list_active(counts.growing)  # Listed again, since the catalog can change during any call.
        collections = [CollectionStatus(leader, record, counts, self._sums) for record in records]
        idle_summaries, unlisted = self._select_idle(page, {record.collection_id for record in records})
        summaries = [*(collection.summary for collection in collections), *idle_summaries]
        is_misread = any(report.misread_models for report in reports.values())
        model_users = self._find_records(leader.catalog.created_ids) if is_misread else records
        for vchannel in self._sums.keys() - {vchannel for record in records for vchannel in record.vchannels}:
            del self._sums[vchannel]
        # All processes judge alike, but only this one knows why it has not evicted a node.
        verdicts = (reports.get(leader.context.node_id) or next(iter(reports.values()), ProcessReport())).verdicts
        nodes = tuple(
            mark_unfit(self._node(node_id, reports.get(node_id), loaded.get(node_id)), verdicts)
            for node_id in sorted(leader.peers.monitors)
        )
        channels = tuple(self._channels(records, wals, counts))
        jobs, now_ms = leader.jobs.list_unfinished(), leader.context.runtime.clock.now_ms()
        moves = MoveStatus(leader)
        found = [
            *map(warn_of_verdict, verdicts),
            *map(warnings.of_condition, conditions),
            *warnings.of_nodes(nodes, channels),
            *warnings.of_processes(reports),
            *warn_of_clocks(clock_offsets, leader.peers.records),
            *warnings.of_backup(backup),
            *warn_of_jobs(jobs, now_ms),
            *moves.warnings(),
            *warn_of_caches(loaded),
            *warn_of_protections(leader, records),
            *principal_warnings,
            *warn_of_pooling(model_users, reports.values(), leader.catalog.database_name),
            *(warning for one in collections for warning in one.warnings()),
        ]
        return StatusReport(
            at_ms=now_ms,
            health="degraded" if conditions or verdicts or any(one.severity == CRITICAL for one in found) else "ok",
            warnings=tuple(sorted(found, key=lambda one: one.severity != CRITICAL)),
            collections=tuple(sorted(summaries, key=lambda one: (one.database, one.name))),
            unlisted=unlisted,
            jobs=(*(job for one in collections for job in one.jobs()), *moves.jobs(), *map(summarize_job, jobs)),
            nodes=nodes,
            channels=channels,
            requests=_summed_requests(list(reports.values())),
            backup=backup,
            loaded_bytes=self._memory_need.measure(leader, loaded),
            moving_bytes=moves.remaining_bytes,
        ).summed()

    async def segment_list(self, request: CollectionRequest) -> SegmentList:
        counts = await self._counts(*await self._call_proxies())
        record = self.leader.catalog.collection(request).record
        await self._read_manifests([record], counts.growing)
        return SegmentList(segments=tuple(CollectionStatus(self.leader, record, counts, {}).segments()))

    async def slow_queries(self) -> tuple[SlowQuery, ...]:
        responses = await self._call_nodes(self.leader.peers.monitors, lambda node: node.own_slow_queries())
        found = sorted(
            (one for response in responses.values() for one in reversed(response)), key=lambda one: -one.at_ms
        )
        return tuple(map(self._with_collection, found[:SLOW_QUERIES_MAX]))

    async def recall_report(self) -> RecallReport:
        responses = await self._call_nodes(self.leader.peers.monitors, lambda node: node.own_recall())
        measured = [one for response in responses.values() for one in response]
        records = self._find_records({recall.collection_id for recall in measured})
        return recall_report(records, self.leader.catalog.database_name, measured)

    async def set_log_level(self, level: str) -> None:
        monitors = dict(self.leader.peers.monitors)
        if silent := monitors.keys() - await self._call_nodes(monitors, lambda node: node.set_own_log_level(level)):
            raise UnavailableError(f"the log level is set, except on the nodes {sorted(silent)}, which did not answer")

    async def _warn_of_principals(self) -> list[StatusWarning]:
        """Return no warning while the metadata store does not answer, which the report says itself."""
        try:
            return await self.leader.tasks.timeout(NODE_CALL_S_MAX, warn_of_principals(self.leader))
        except ElanusError, TimeoutError:
            return []

    # --- asking the nodes -------------------------------------------------------------------------------------------
    async def _call_nodes[T, N](
        self, nodes: Mapping[int, N], call: Callable[[N], Coroutine[Any, Any, T]]
    ) -> dict[int, T]:
        """Return the answers of the nodes that gave one in time."""
        tasks, responses = self.leader.tasks, dict[int, T]()

        async def request(node_id: int, node: N) -> None:
            try:
                responses[node_id] = await tasks.timeout(NODE_CALL_S_MAX, call(node))
            except ElanusError, TimeoutError:
                return

        await asyncio.gather(*(request(node_id, node) for node_id, node in list(nodes.items())))
        return dict(sorted(responses.items()))

    async def _fetch_reports(self) -> tuple[dict[int, ProcessReport], dict[int, ClockOffset]]:
        """Return the processes' reports, and how far their clocks are from this one's."""
        clock = self.leader.context.runtime.clock

        async def fetch_report(node: ProcessMonitoring) -> tuple[ProcessReport, ClockOffset | None]:
            sent_ms = clock.now_ms()
            report = await node.process_report()
            offset = ClockOffset(report.now_ms - clock.now_ms(), report.now_ms - sent_ms)
            return report, offset if report.now_ms else None

        responses = await self._call_nodes(self.leader.peers.monitors, fetch_report)
        reports = {node_id: report for node_id, (report, _) in responses.items()}
        return reports, {node_id: offset for node_id, (_, offset) in responses.items() if offset is not None}

    async def _check_models(self, records: Sequence[Collection]) -> None:
        """Have one proxy compare the pooling of earlier releases' functions with their models'."""
        peers, models = self.leader.peers, list_unrecorded_models(records)
        proxy_ids = sorted(peers.proxies.keys() & peers.monitors.keys())
        if models and proxy_ids:
            first_proxy = {proxy_ids[0]: peers.monitors[proxy_ids[0]]}
            await self._call_nodes(first_proxy, lambda node: node.check_pooling(models))

    async def _call_proxies(self) -> tuple[dict[int, WalUsage], dict[int, NodeStatus]]:
        peers = self.leader.peers
        return await asyncio.gather(
            self._call_nodes(peers.streaming, lambda node: node.wal_usage()),
            self._call_nodes(peers.query, lambda node: node.status()),
        )

    async def _counts(self, wals: Mapping[int, WalUsage], loaded: Mapping[int, NodeStatus]) -> NodeCounts:
        """Combine the nodes' counts, and bring the manifests up to them."""
        growing = {vchannel: usage for one in wals.values() for vchannel, usage in one.shards.items()}
        records = self._list_active(growing)
        with suppress(TimeoutError):
            await self.leader.tasks.timeout(MANIFESTS_S_MAX, self._read_manifests(records, growing))
        deleted: dict[int, int] = {}
        for status in loaded.values():
            deleted |= {one: count for one, count in status.deleted.items() if count > deleted.get(one, 0)}
        return NodeCounts(growing, deleted)

    async def _read_manifests(self, records: Sequence[Collection], growing: Mapping[str, ShardUsage]) -> None:
        """Read the manifests that placement has not yet seen, which are all of them just after a start."""
        shards = self.leader.shards
        for record in records:
            for vchannel in record.vchannels:
                state, usage = shards.get(vchannel), growing.get(vchannel)
                if state is None or (usage is not None and state.manifest.version < usage.manifest_version):
                    with suppress(ElanusError):  # Placement meets the same error, and reports it as a condition.
                        await shards.read(vchannel)

    def _list_active(self, growing: Mapping[str, ShardUsage]) -> list[Collection]:
        """Return the collections that have no current idle record. Writes and reader leases do not remove one."""
        leader = self.leader
        leased_ids = leader.background.leases.list_collection_ids()
        return self._find_records(leader.idle.active_ids.union(map(collection_id_of, growing), leased_ids))

    def _find_records(self, collection_ids: Iterable[int]) -> list[Collection]:
        """Return the records of those that have not been dropped, by id."""
        catalog = self.leader.catalog
        existing_ids = filter(catalog.database_of, sorted(collection_ids))
        return [catalog.collections[collection_id].record for collection_id in existing_ids]

    def _select_idle(
        self, page: CollectionPage, active_ids: Set[int]
    ) -> tuple[list[CollectionSummary], tuple[CollectionGroup, ...]]:
        """Return the idle collections that may be on the page or before it, and the sums of the others."""
        idle = self.leader.idle
        summaries = (record.summary for record in idle.records.values() if record.collection_id not in active_ids)
        listed = page.select_through_end(summaries)
        if page == ALL_COLLECTIONS:
            return listed, ()
        outdated = [idle.records[collection_id].summary for collection_id in idle.records.keys() & active_ids]
        unlisted = CollectionSums(idle.sums.groups())
        for summary in (*listed, *outdated):
            unlisted.subtract(summary)
        return listed, unlisted.groups()

    # --- parts of the report ----------------------------------------------------------------------------------------
    async def _backup_status(self) -> BackupStatus | None:
        context = self.leader.context
        with suppress(UnavailableError, TimeoutError):  # The report must not need the meta store. The age then grows.
            stored = await self.leader.tasks.timeout(MANIFESTS_S_MAX, fetch(context.meta, LastBackup, LAST_BACKUP))
            self._last_backup = None if stored is None else stored.record
        receipts = filter(None, (self._last_backup, self.leader.last_backup))
        newest = max(receipts, key=lambda receipt: receipt.time_ms, default=None)
        if newest is None:
            return None
        age_ms = max(0, context.runtime.clock.now_ms() - newest.time_ms)
        return BackupStatus(age_s=age_ms / 1000, interval_s=newest.interval_s)

    def _node(self, node_id: int, report: ProcessReport | None, loaded: NodeStatus | None) -> NodeSummary:
        peers = self.leader.peers
        node = NodeSummary(state="silent") if report is None else report.node
        record = peers.records.get(node_id)
        served = {"proxy": peers.proxies, "streaming": peers.streaming, "query": peers.query, "data": peers.data}
        roles = (record.role,) if record else ("coordinator", *(one for one in served if node_id in served[one]))
        return replace(
            node,
            id=node_id,
            roles=node.roles or roles,
            state="leaving" if node_id in peers.draining else node.state,
            leader=node_id == self.leader.context.node_id,
            address=node.address or (record.location if record else ""),
            segments=0 if loaded is None else len(loaded.segments),
            segment_bytes=0 if loaded is None else loaded.resident_bytes,
            vectors_on_disk=loaded is not None and loaded.is_beyond_memory,
        )

    def _channels(
        self, records: Sequence[Collection], wals: Mapping[int, WalUsage], counts: NodeCounts
    ) -> Iterator[ChannelSummary]:
        leader = self.leader
        collection_of = {vchannel: record for record in records for vchannel in record.vchannels}
        pinning = sorted((usage.wal_bytes, one) for one, usage in counts.growing.items() if one in collection_of)
        pinned_by = {pchannel_of(vchannel): collection_of[vchannel] for size, vchannel in pinning if size}
        for name in leader.pchannels:
            owner, record = leader.channels.owners.get(name, 0), pinned_by.get(name)
            yield ChannelSummary(
                name=name,
                owner=owner,
                term=leader.channels.open_term(name),
                shards=leader.catalog.shard_counts[name],
                wal_bytes=wals.get(owner, WalUsage()).wal_bytes.get(name, 0),
                pinned_by=f"{leader.catalog.database_name(record.database_id)}.{record.name}" if record else "",
                open_error=leader.channels.open_errors.get(name, ""),
            )

    def _with_collection(self, query: SlowQuery) -> SlowQuery:
        """Give the query its collection's current name and protection, by which access to it is decided."""
        catalog = self.leader.catalog
        stored = catalog.collections.get(int(query.collection_id))
        if stored is None or stored.record.state is not CollectionState.CREATED:
            return replace(query, dropped=True)
        record = stored.record
        database = catalog.database_name(record.database_id)
        return replace(query, database=database, collection=record.name, is_protected=record.schema.is_protected)


def _summed_requests(reports: Sequence[ProcessReport]) -> RequestCounts:
    methods: dict[str, MethodCounts] = {}
    for report in reports:
        for name, counts in report.requests.items():
            methods[name] = methods[name].plus(counts) if name in methods else counts
    return RequestCounts(methods=methods)
