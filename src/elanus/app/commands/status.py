"""`elanus status --meta`: the live nodes, the leader, and the location of every channel and segment.

The data comes from the meta store and from the processes themselves. A process that holds a lease but does not respond
is listed as silent.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from elanus.app.commands.etcd_report import MemberReport, query_members
from elanus.app.commands.status_text import collections_and_jobs, memory_table, table
from elanus.app.config.settings import Settings
from elanus.app.config.store_urls import open_meta
from elanus.app.distributed.process import link_of
from elanus.app.server import certificate_expiry
from elanus.base.errors import CorruptedError, ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.link.transport import StreamTransport
from elanus.meta.catalog import fetch, fetch_all
from elanus.meta.records import (
    CLUSTER,
    COLLECTIONS,
    ELECTION,
    LOADS,
    NODES,
    PCHANNELS,
    SHARDS,
    Cluster,
    Collection,
    Election,
    LoadRecord,
    NodeRecord,
    Pchannel,
    ShardPointer,
)
from elanus.meta.store import MetaStore
from elanus.model.channel import pchannel_of
from elanus.model.health import Condition, ConditionKind
from elanus.model.status import StatusReport
from elanus.model.timestamp import physical_ms
from elanus.nodes.protocols.contracts import (
    Coordinator,
    NodeStatus,
    Process,
    ProcessStatus,
    Query,
    ShardStatus,
    Streaming,
)
from elanus.nodes.protocols.transport import Transport

CALL_S_MAX = 3.0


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
    runtime = real_runtime(lambda name, error: None)
    try:
        meta = await open_meta(runtime, settings.cluster.meta, os.environ)
        try:
            cluster = await fetch(meta, Cluster, CLUSTER)
            if cluster is None:
                raise CorruptedError(f"no cluster has ever been started on {settings.cluster.meta}")
            link = link_of(settings.cluster, cluster.record.cluster_id)
            transport = StreamTransport(link, runtime, report=lambda error: None, observe=lambda *call: None)
            report = await _StatusCollector(runtime, meta, transport).report(cluster.record.cluster_id)
            chosen = settings.cluster
            report.warnings = warnings(report.nodes, runtime.clock.now_ms())
            report.etcd = await query_members(runtime, chosen.meta, os.environ, chosen.meta_quota_bytes, CALL_S_MAX)
            return report
        finally:
            await meta.close()
    finally:
        await runtime.stop_tasks()
        runtime.close()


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
        except (ElanusError, TimeoutError):
            return None


def warnings(nodes: Iterable[NodeReport], now_ms: int) -> list[str]:
    """Return warnings for the operator, each once, prefixed by the affected nodes."""
    concerned: dict[str, list[str]] = {}
    for one in nodes:
        for warning in () if one.process is None else _warnings(one.process, now_ms):
            concerned.setdefault(warning, []).append(f"{one.record.role} {one.record.node_id}")
    return [f"{', '.join(names)}: {warning}" for warning, names in concerned.items()]


def _warnings(process: ProcessStatus, now_ms: int) -> Iterable[str]:
    yield from certificate_expiry.warnings(process.certificates, now_ms)
    if process.lets_everybody_in:
        yield f"anyone who can reach {process.client_address} can read and delete all data: see docs/guides/security.md"


# --- formatting -----------------------------------------------------------------------------------------------------
def text(report: ClusterReport) -> str:
    """Format the report as tables."""
    parts = [f"cluster {report.cluster_id}\n", table(_NODE_HEAD, (_node_row(one) for one in report.nodes))]
    channels = ((one.name, str(one.owner or "none"), str(one.term)) for one in report.channels)
    parts.append(table(("channel", "owner", "term"), channels))
    parts.append(table(_SHARD_HEAD, (_shard_row(one) for one in report.shards)))
    locations = sorted(
        (segment, one.record.node_id) for one in report.nodes if one.held for segment in one.held.segments
    )
    parts.append(table(("segment", "on query node"), ((str(segment), str(node)) for segment, node in locations)))
    parts.append(table(("etcd", "version", "file", "writes end at"), (_member_row(one) for one in report.etcd)))
    parts.append(table(("node", "certificate", "expires"), _certificate_rows(report.nodes)))
    if report.store is not None:
        parts += [collections_and_jobs(report.store), memory_table(report.store.nodes)]
        parts += [
            f"{one.severity}: {one.message}\n" for one in report.store.warnings if one.kind not in _SHOWN_OTHERWISE
        ]
    parts += [f"{one.line()}\n" for one in report.conditions]
    parts += [f"warning: {one.warning}\n" for one in report.etcd if one.warning]
    parts += [f"warning: {one}\n" for one in report.warnings]
    return "\n".join(part for part in parts if part)


def json(report: ClusterReport) -> str:
    """Format the report as JSON."""
    return msgspec.json.format(msgspec.json.encode(report), indent=2).decode() + "\n"


_SHOWN_OTHERWISE = (*ConditionKind, "certificate", "open_port", "node_silent", "channel_unowned")
_NODE_HEAD = ("node", "role", "state", "up", "memory", "segments", "address", "clients")
_SHARD_HEAD = (
    *("shard", "collection", "owner", "manifest", "served", "growing rows", "growing bytes", "unflushed"),
    "followers (behind)",
)


def _node_row(one: NodeReport) -> tuple[str, ...]:
    process = one.process
    state = "silent" if process is None else process.fault or ("active" if one.leads else "ready")
    if one.record.draining:
        state = "leaving"
    return (
        str(one.record.node_id),
        one.record.role,
        state,
        "" if process is None else f"{process.up_s:.0f} s",
        "" if process is None else f"{process.resident_bytes / 2**20:.0f} MiB",
        "" if one.held is None else f"{len(one.held.segments)} ({one.held.memory_bytes / 2**20:.0f} MiB)",
        one.record.location,
        "" if process is None else process.client_address,
    )


def _shard_row(one: ShardReport) -> tuple[str, ...]:
    status = one.status
    served = "silent" if status is None else str(status.served_version)
    return (
        one.vchannel,
        one.collection,
        str(one.owner or "none"),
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
