"""`elanus status --meta`: a cluster's status report, and the location of every shard and segment.

The locations come from the meta store and from the processes themselves. So does the report if no coordinator responds.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from elanus.app.commands.cluster_connection import connect_to_cluster
from elanus.app.commands.etcd_report import MemberReport, query_members
from elanus.app.commands.status_text import status_text
from elanus.app.commands.terminal import table
from elanus.app.config.settings import Settings
from elanus.app.server import certificate_expiry
from elanus.app.server.process_report import process_warnings
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch, fetch_all
from elanus.meta.records import (
    COLLECTIONS,
    ELECTION,
    LOADS,
    NODES,
    PCHANNELS,
    SHARDS,
    Collection,
    Election,
    LoadRecord,
    NodeRecord,
    Pchannel,
    ShardPointer,
)
from elanus.meta.store import MetaStore
from elanus.model.channel import pchannel_of
from elanus.model.health import Condition
from elanus.model.status import CRITICAL, ChannelSummary, MemoryUse, NodeSummary, StatusReport, StatusWarning
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.status.warnings import of_condition, of_nodes, of_processes
from elanus.nodes.protocols.contracts import (
    Coordinator,
    NodeStatus,
    Process,
    ProcessStatus,
    Query,
    ShardStatus,
    Streaming,
)
from elanus.nodes.protocols.monitoring import ProcessReport
from elanus.nodes.protocols.transport import Transport

CALL_S_MAX = 3.0
_NO_REPORT = StatusWarning(
    severity=CRITICAL,
    kind="no_coordinator",
    message="no coordinator reports, so collections, jobs and requests are not shown",
    advice="This is normal for seconds during a failover. If it lasts, start one with `elanus run coordinator`.",
)


class NodeReport(msgspec.Struct, kw_only=True):
    """A registered process. `process` is None if it did not respond."""

    record: NodeRecord
    leads: bool = False
    process: ProcessStatus | None = None
    held: NodeStatus | None = None


class FollowerReport(msgspec.Struct, kw_only=True):
    """A follower of a shard and its state."""

    node_id: int
    status: ShardStatus


class ShardReport(msgspec.Struct, kw_only=True):
    """A shard's committed manifest version and its delegators' states. `status` is None without a responding owner."""

    vchannel: str
    collection: str
    owner: int
    term: int
    manifest_version: int
    status: ShardStatus | None = None
    followers: list[FollowerReport] = []


class ClusterReport(msgspec.Struct, kw_only=True):
    """The state of a cluster, as far as its nodes responded."""

    cluster_id: str
    nodes: list[NodeReport]
    channels: list[Pchannel]
    shards: list[ShardReport]
    etcd: list[MemberReport] = []
    warnings: list[str] = []
    conditions: list[Condition] = []
    store: StatusReport | None = None
    """The active coordinator's report, as `elanus status SERVER` shows it."""


async def read(settings: Settings) -> ClusterReport:
    """Collect the report. Raises UnavailableError if the meta store is unreachable, CorruptedError if it is empty."""
    chosen = settings.cluster
    async with connect_to_cluster(chosen) as (runtime, meta, transport, cluster_id):
        report = await _StatusCollector(runtime, meta, transport).report(cluster_id)
        report.warnings = warnings(report.nodes, runtime.clock.now_ms())
        report.etcd = await query_members(runtime, chosen.meta, os.environ, chosen.meta_quota_bytes, CALL_S_MAX)
        return report


class _StatusCollector:
    """Queries all nodes concurrently, waiting at most `CALL_S_MAX` for each."""

    def __init__(self, runtime: Runtime, meta: MetaStore, transport: Transport) -> None:
        self._runtime = runtime
        self._meta = meta
        self._transport = transport

    async def report(self, cluster_id: str) -> ClusterReport:
        meta = self._meta
        election = await fetch(meta, Election, ELECTION)
        leader = 0 if election is None else election.record.node_id
        records = [one.record for one in await fetch_all(meta, NodeRecord, NODES)]
        channels = await self._channels()
        names = {one.record.collection_id: one.record.name for one in await fetch_all(meta, Collection, COLLECTIONS)}
        pointers = [one.record for one in await fetch_all(meta, ShardPointer, SHARDS)]
        loads = [one.record for one in await fetch_all(meta, LoadRecord, LOADS)]
        followed = {load.collection_id for load in loads if load.replica_count > 1}
        nodes = await asyncio.gather(*(self._node(record, record.node_id == leader) for record in records))
        owners = {record.node_id: record for record in records if record.role == "streaming"}
        shards = await asyncio.gather(
            *(self._shard(one, names, channels, owners) for one in pointers if not one.dropped)
        )
        for shard, pointer in zip(shards, (one for one in pointers if not one.dropped), strict=True):
            if pointer.collection_id in followed:
                shard.followers = await self._followers(shard, owners)
        report = ClusterReport(cluster_id=cluster_id, nodes=list(nodes), channels=channels, shards=list(shards))
        if election is not None and election.record.address:
            coordinator = self._transport.connect(election.record.address, Coordinator)
            report.conditions += await self._try_call(coordinator.conditions()) or ()
            report.store = await self._try_call(coordinator.status_report())
        return report

    async def _channels(self) -> list[Pchannel]:
        items = await self._meta.range(PCHANNELS)
        names = sorted({item.key.removeprefix(PCHANNELS).partition("/")[0] for item in items})
        found = [await fetch(self._meta, Pchannel, Pchannel(name=name, term=0).key) for name in names]
        return [one.record for one in found if one is not None]

    async def _node(self, record: NodeRecord, leads: bool) -> NodeReport:
        process = await self._try_call(self._transport.connect(record.address, Process).process_status())
        held = None
        if record.role == "query" and process is not None:
            held = await self._try_call(self._transport.connect(record.address, Query).status())
        return NodeReport(record=record, leads=leads, process=process, held=held)

    async def _shard(
        self, pointer: ShardPointer, names: dict[int, str], channels: list[Pchannel], owners: dict[int, NodeRecord]
    ) -> ShardReport:
        channel = next(one for one in channels if one.name == pchannel_of(pointer.vchannel))
        owner, status = owners.get(channel.owner), None
        if owner is not None:
            status = await self._try_call(self._transport.connect(owner.address, Streaming).status(pointer.vchannel))
        return ShardReport(
            vchannel=pointer.vchannel,
            collection=names.get(pointer.collection_id, str(pointer.collection_id)),
            owner=channel.owner,
            term=channel.term,
            manifest_version=pointer.version,
            status=status,
        )

    async def _followers(self, shard: ShardReport, nodes: dict[int, NodeRecord]) -> list[FollowerReport]:
        others = [node for node_id, node in nodes.items() if node_id != shard.owner]
        calls = (
            self._try_call(self._transport.connect(one.address, Streaming).status(shard.vchannel)) for one in others
        )
        reports = zip(others, await asyncio.gather(*calls), strict=True)
        return [FollowerReport(node_id=one.node_id, status=status) for one, status in reports if status is not None]

    async def _try_call(self, call: Any) -> Any:
        """Return the call's result, or None on an error or timeout."""
        try:
            return await self._runtime.tasks.timeout(CALL_S_MAX, call)
        except ElanusError, TimeoutError:
            return None


def warnings(nodes: Iterable[NodeReport], now_ms: int) -> list[str]:
    """Return the processes' own warnings, each once, prefixed by the affected nodes."""
    reports = {}
    for one in nodes:
        if (process := one.process) is not None:
            open_address = process.client_address if process.lets_everybody_in else ""
            own = tuple(process_warnings(None, process.certificates, now_ms, open_address))
            reports[one.record.node_id] = ProcessReport(node=_node_summary(one), mode="cluster", warnings=own)
    return [one.message for one in of_processes(reports)]


def _node_summary(one: NodeReport) -> NodeSummary:
    process, loaded = one.process, one.held
    state = "silent" if process is None else process.fault or "ready"
    return NodeSummary(
        id=one.record.node_id,
        roles=(one.record.role,),
        state="leaving" if one.record.draining else state,
        leader=one.leads,
        up_s=0 if process is None else process.up_s,
        memory=MemoryUse(used_bytes=0 if process is None else process.resident_bytes),
        segments=0 if loaded is None else len(loaded.segments),
        segment_bytes=0 if loaded is None else loaded.resident_bytes,
    )


def _without_coordinator(report: ClusterReport) -> StatusReport:
    """Return as much of the coordinator's report as the meta store and the nodes know."""
    nodes = tuple(map(_node_summary, report.nodes))
    shard_counts = Counter(pchannel_of(one.vchannel) for one in report.shards)
    channels = tuple(
        ChannelSummary(name=one.name, owner=one.owner, shards=shard_counts[one.name]) for one in report.channels
    )
    own = (StatusWarning(kind="process", message=one, advice="") for one in report.warnings)
    found = (_NO_REPORT, *map(of_condition, report.conditions), *of_nodes(nodes, channels), *own)
    return StatusReport(health="unavailable", warnings=found, nodes=nodes, channels=channels)


# --- formatting -----------------------------------------------------------------------------------------------------
def text(report: ClusterReport) -> str:
    """Format the report as `elanus status SERVER` does, followed by the locations."""
    locations = sorted(
        (segment, one.record.node_id) for one in report.nodes if one.held for segment in one.held.segments
    )
    addresses = (
        (str(one.record.node_id), one.record.location, "" if one.process is None else one.process.client_address)
        for one in report.nodes
    )
    parts = (
        status_text(f"cluster {report.cluster_id}", report.store or _without_coordinator(report)),
        table(("node", "address", "clients"), addresses),
        table(_SHARD_HEAD, map(_shard_row, report.shards)),
        table(("segment", "on query node"), ((str(segment), str(node)) for segment, node in locations)),
        table(("etcd", "version", "file", "writes end at"), map(_member_row, report.etcd)),
        table(("node", "certificate", "expires"), _certificate_rows(report.nodes)),
        "".join(f"warning: {one.warning}\n" for one in report.etcd if one.warning),
    )
    return "\n".join(part for part in parts if part)


def json(report: ClusterReport) -> str:
    """Format the report as JSON."""
    return msgspec.json.format(msgspec.json.encode(report), indent=2).decode() + "\n"


_SHARD_HEAD = (
    *("shard", "collection", "owner", "term", "manifest", "served", "growing rows", "growing bytes", "unflushed"),
    "followers (behind)",
)


def _shard_row(one: ShardReport) -> tuple[str, ...]:
    status = one.status
    served = "silent" if status is None else str(status.served_version)
    return (
        one.vchannel,
        one.collection,
        str(one.owner or "none"),
        str(one.term),
        str(one.manifest_version),
        served,
        "" if status is None else str(sum(status.row_counts.values())),
        "" if status is None else str(status.growing_bytes),
        "" if status is None else unflushed(status),
        ", ".join(f"{other.node_id} ({_behind(other.status, status)})" for other in one.followers),
    )


def _member_row(one: MemberReport) -> tuple[str, ...]:
    if not one.version:
        return (one.address, "silent", "", "")
    return (one.address, one.version, f"{one.size_bytes / MIB:.1f} MiB", f"{one.quota_bytes / MIB:.0f} MiB")


def _certificate_rows(nodes: Sequence[NodeReport]) -> Iterable[tuple[str, ...]]:
    for one in nodes:
        for setting, at_ms in ({} if one.process is None else one.process.certificates).items():
            yield str(one.record.node_id), setting, certificate_expiry.date(at_ms)


def _behind(follower: ShardStatus, owner: ShardStatus | None) -> str:
    """Return a follower's lag behind the owner, as the time between their last records."""
    if owner is None or follower.last_timestamp >= owner.last_timestamp:
        return "0.0 s"
    return f"{(physical_ms(owner.last_timestamp) - physical_ms(follower.last_timestamp)) / 1000:.1f} s"


def unflushed(status: ShardStatus) -> str:
    """Return the time span of the shard's unflushed records, which a replay would have to read."""
    if status.last_timestamp <= status.flushed_timestamp:
        return "nothing"
    if not status.flushed_timestamp:
        return "all"
    return f"{(physical_ms(status.last_timestamp) - physical_ms(status.flushed_timestamp)) / 1000:.1f} s"
