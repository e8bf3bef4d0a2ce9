"""A cluster member: one role, served over a transport and registered in the meta store.

On startup it reads the membership, allocates an id, creates and serves the role, and only then registers, so that no
node is called before it can answer. A coordinator registers like any other node and stands for election for its whole
life. On shutdown the node marks itself as draining, waits for its work to move away, and leaves. An operator can
also drain it while it keeps running. A killed node is noticed when its port refuses a connection, or else when its
lease expires. One that is alive but broken is noticed by its checks (`nodes.cluster.fitness`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from elanus.app.config.settings import SettingsError
from elanus.app.server.roles import Roles
from elanus.base.errors import ElanusError
from elanus.meta.records import NodeRecord
from elanus.model.channel import pchannel_name
from elanus.model.errors import RequestError
from elanus.model.fitness import BROKER, BROKER_WRITES, Check, Verdict
from elanus.nodes.cluster.coordinator_client import RETRY_DEADLINE_S, active_coordinator
from elanus.nodes.cluster.fitness import Fitness
from elanus.nodes.cluster.membership import Membership, Registration, allocate_node_id
from elanus.nodes.cluster.protocol_version import VersionUpgrade
from elanus.nodes.cluster.self_checks import SelfChecks
from elanus.nodes.coordinator.balance.channel_count import resolve_channel_count
from elanus.nodes.coordinator.coordinator import Coordinator as CoordinatorRole
from elanus.nodes.coordinator.election import Candidate, run_election_loop
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.balancing import Draining
from elanus.nodes.protocols.contracts import Coordinator, Data, ProxyCache, Query, Streaming
from elanus.nodes.protocols.monitoring import ProcessMonitoring
from elanus.nodes.protocols.replication import Replication
from elanus.nodes.protocols.spill import SpillingTransport
from elanus.nodes.protocols.transport import Transport
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.node import StreamingNode, StreamingPeers
from elanus.nodes.streaming.replication import ReplicationPeers
from elanus.objects.cache import CachedObjectStore
from elanus.wal.log import AppendProbingLog, BrokeredLog

ROLE_NAMES: Final = ("coordinator", "streaming", "query", "data", "proxy")
WRITING_ROLES: Final = ("coordinator", "streaming", "data")
"""Those whose ordinary work stores objects."""
DRAIN_POLL_S: Final = 0.1
PROGRESS_POLL_S: Final = 0.5
TAKE_OVER_S_MAX: Final = 10.0
"""Upper bound on the time from a lease's expiry until its holder's shards are served again."""


class ClusterProcess:
    """Runs one role as a member of a cluster. Exactly one of the role attributes is set."""

    def __init__(self, roles: Roles, transport: Transport, role_name: str, port_group: str = "") -> None:
        context = roles.context
        self._port_group = port_group
        self.role_name = role_name
        self.node_id = 0
        self.address = ""
        self.proxy: Proxy | None = None
        self.streaming: StreamingNode | None = None
        self.query: QueryNode | None = None
        self.data: DataNode | None = None
        self.coordinator: CoordinatorRole | None = None
        self.handover_steps = 0
        """How often `drain` has seen the handover make progress."""
        self.awaits_handover = False
        """Whether this node is new, and a draining node of its role has held work ever since. See `_await_handover`."""
        self._is_leaving = False
        self._labels = dict(pair.split("=") for pair in context.settings.cluster.labels.split(",") if pair)
        self.membership = Membership(context.runtime, context.meta, transport)
        self._roles = roles
        self._context = context
        self._transport = transport
        self._registration: Registration | None = None
        self._fitness: Fitness | None = None

    @classmethod
    async def start(cls, roles: Roles, transport: Transport, role_name: str, port_group: str = "") -> ClusterProcess:
        """Join the cluster and serve the role; a coordinator stands for election. See `NodeRecord` for `port_group`.

        Raises IncompatibleReleaseError if this release cannot run together with the cluster, and
        ChannelCountError if a coordinator's `log.pchannel_count` is too low.
        """
        roles.context.protocol.active = roles.context.protocol.oldest  # until the registration tells the real one
        transport = SpillingTransport(transport, roles.spills())
        process = cls(roles, transport, role_name, port_group)
        await process.membership.start()
        if role_name == "proxy":
            process._agree_on_access()
            roles.context.runtime.tasks.spawn(process._stay_agreed(), name="agreement on access")
        if role_name == "coordinator":  # A standby would otherwise fail only when it is needed.
            context = roles.context
            await resolve_channel_count(context.meta, context.settings.log.pchannel_count, is_cluster=True)
        process.node_id = await allocate_node_id(process._context.runtime, process._context.meta)
        offered = process._offered()
        if process.data is not None:
            await process.data.start()
        process.address = await transport.serve({**offered, ProcessMonitoring: roles.monitor})
        await process._announce()
        if process.proxy is not None:
            roles.start_policy_refresh(process.proxy, process.node_id)
        if role_name in ("streaming", "query") and process._has_draining_peer():
            process.awaits_handover = True
            roles.context.runtime.tasks.spawn(process._await_handover(), name="wait for a handover")
        return process

    @property
    def eviction(self) -> Verdict | None:
        """The verdict by which this node is out of service, if it is."""
        return None if self._fitness is None else self._fitness.own_eviction

    async def _await_handover(self) -> None:
        """Clear `awaits_handover` once no draining node of this role holds work, or after `cluster.handover_s_max`.

        This node takes work meanwhile, but is not ready. A rollout stops the next old node when a new one is ready, and
        would otherwise drain them all at once, onto the first few new ones.
        """
        clock, coordinator = self._context.runtime.clock, self._active(0.0)
        deadline_s = clock.monotonic_s() + self._context.settings.cluster.handover_s_max
        while self._has_draining_peer() and clock.monotonic_s() < deadline_s:
            with suppress(ElanusError):  # Without a coordinator, no handover can finish.
                nodes = (await coordinator.balance_report()).nodes
                draining = [node for node in nodes if node.is_draining and node.role == self.role_name]
                if not any(node.segments or node.owned_channels for node in draining):
                    break
            await clock.sleep(PROGRESS_POLL_S)
        self.awaits_handover = False

    def _has_draining_peer(self) -> bool:
        records = self.membership.peers.records.values()
        return any(record.draining and record.role == self.role_name for record in records)

    async def _stay_agreed(self) -> None:
        """Recheck `access.enabled` on every membership change; a SettingsError ends the process.

        The coordinator may start after the proxy, or be succeeded by one with a different setting.
        """
        changed = asyncio.Event()
        self.membership.peers.changes.subscribe(changed.set)
        while True:
            self._agree_on_access()
            await changed.wait()
            changed.clear()

    def _agree_on_access(self) -> None:
        """Raise SettingsError if this proxy's `access.enabled` differs from every coordinator's.

        While the coordinators disagree, either value is accepted, which allows a rolling change.
        """
        own = self._context.settings.access.enabled
        records = self.membership.peers.records.values()
        known = {one.controls_access for one in records if one.role == "coordinator"}
        if known and own not in known:
            raise SettingsError(
                f"access.enabled is {str(own).lower()} here and {str(not own).lower()} at the cluster's coordinator: "
                "give every process the same"
            )

    def _active(self, retry_timeout_s: float) -> Coordinator:
        runtime = self._context.runtime
        return active_coordinator(
            runtime.clock, self._context.meta, self._transport, retry_timeout_s, tasks=runtime.tasks
        )

    @property
    def _has_wal_in_store(self) -> bool:
        return self._context.settings.cluster.wal.lower().startswith("store:")

    def _replication_peers(self) -> ReplicationPeers | None:
        """Return None for a WAL on a broker, which pushes records to its followers itself."""
        if not self._has_wal_in_store:
            return None

        def connect(node_id: int) -> Replication | None:
            record = self.membership.peers.records.get(node_id)
            return None if record is None else self._transport.connect(record.address, Replication)

        return connect

    def _is_remote(self, node_id: int) -> bool:
        records = self.membership.peers.records
        own, other = records.get(self.node_id), records.get(node_id)
        return own is not None and other is not None and own.zone not in ("", other.zone)

    def _offered(self) -> dict[type, object]:
        peers = self.membership.peers
        match self.role_name:
            case "coordinator":
                self.coordinator = self._roles.coordinator(peers, adopts=True)
                return {Coordinator: self.coordinator}
            case "streaming":
                coordinator = self._active(RETRY_DEADLINE_S)
                called = StreamingPeers(coordinator, peers.query, self._replication_peers(), self._is_remote)
                self.streaming = self._roles.streaming(self.node_id, called)
                return {Streaming: self.streaming, Replication: self.streaming.replication_service, Draining: self}
            case "query":
                self.query = self._roles.query()
                return {Query: self.query, Draining: self}
            case "data":
                self.data = self._roles.data()
                return {Data: self._roles.journaled(self.data), Draining: self}
        cluster = self._context.settings.cluster
        retry_timeout_s = cluster.patience_s or cluster.lease_s + TAKE_OVER_S_MAX
        self.proxy = self._roles.proxy(
            self._active(retry_timeout_s), peers.streaming, retry_timeout_s, self._is_remote, is_in_cluster=True
        )
        return {ProxyCache: self.proxy}

    async def _announce(self) -> None:
        runtime, lease_s = self._context.runtime, self._context.settings.cluster.lease_s
        resources = self._context.resources
        record = NodeRecord(
            role=self.role_name,
            node_id=self.node_id,
            address=self.address,
            capacity=0 if self.query is None else resources.capacity_bytes,
            cores=resources.cores,
            memory_bytes=resources.memory_bytes,
            device="" if self.data is None else resources.device,
            controls_access=self._context.settings.access.enabled,
            labels=self._labels,
            port_group=self._port_group,
        )
        context = self._context
        self._registration = Registration(runtime, context.meta, record, lease_s, context.protocol)
        await self._registration.start()
        delay_s = context.settings.cluster.rollback_window_s
        VersionUpgrade(runtime, context.meta, context.events, context.protocol, delay_s).start(lease_s / 2)
        await self._start_fitness(self._registration)
        if (coordinator := self.coordinator) is not None:
            self.membership.start_probing(context.events, lambda: coordinator.is_leading)
            candidate = Candidate(
                self._roles.coordinator_context(self.node_id),
                self.address,
                lease_s,
                is_evicted=lambda: self.eviction is not None,
            )
            runtime.tasks.spawn(
                run_election_loop(candidate, coordinator, self._roles.log_leadership_end), name="candidacy"
            )

    async def _probe_appends(self, log: AppendProbingLog, checks: SelfChecks) -> None:
        """Check appends. A witness tries every channel, or a topic that fails for all would evict its owner."""
        count = 0
        if checks.is_suspect(Check(BROKER_WRITES)):
            count = await resolve_channel_count(self._context.meta, 0, is_cluster=True)
        await log.check_appends(map(pchannel_name, range(count)))

    async def _start_fitness(self, registration: Registration) -> None:
        context, monitor = self._context, self._roles.monitor
        checks = SelfChecks(context.runtime, context.settings.cluster.lease_s)
        checks.add_store(context.objects, writes=self.role_name in WRITING_ROLES, idle_s=checks.period_s)
        if isinstance(context.objects, CachedObjectStore):
            checks.add_disk(context.objects.directory, checks.period_s / 3)
        if self.streaming is not None and not self._has_wal_in_store and isinstance(context.log, BrokeredLog):
            if isinstance(context.log, AppendProbingLog):
                checks.add(Check(BROKER), context.log.check_reads, checks.period_s / 3)
                # Last, so that a verdict names any other failure first.
                checks.add(Check(BROKER_WRITES), partial(self._probe_appends, context.log, checks), checks.period_s / 3)
            else:
                checks.add(Check(BROKER), context.log.check_broker, checks.period_s / 3)
        fitness = self._fitness = Fitness(
            context.runtime,
            context.events,
            checks=checks,
            membership=self.membership,
            registration=registration,
            coordinator=self.coordinator,
        )
        monitor.verdicts, monitor.doubt_storage = lambda: fitness.verdicts, checks.doubt_storage
        await fitness.start()

    # --- shutdown ---------------------------------------------------------------------------------------------------
    async def set_draining(self, is_draining: bool) -> None:
        """Implement `Draining`. Raises RequestError if the work would have nowhere to go, or the node is leaving."""
        peers = self.membership.peers
        nodes: dict[str, Mapping[int, object]] = {
            "streaming": peers.streaming,
            "query": peers.query,
            "data": peers.data,
        }
        if self._registration is None or self._is_leaving:
            raise RequestError(f"node {self.node_id} is starting or stopping")
        if is_draining and not self._has_other(nodes[self.role_name]):
            raise RequestError(f"node {self.node_id} is the last {self.role_name} node in service: add another first")
        await self._registration.drain(is_draining)

    async def drain(self, retry_timeout_s: float, is_busy: Callable[[], bool] = bool) -> bool:
        """Mark this node as draining and wait until it holds nothing. Return whether that happened in time.

        It gives up after `retry_timeout_s` without progress, and `cluster.handover_s_max` later at the latest.
        A handover that is in progress outlasts a failover of the coordinator.
        `is_busy` tells whether it serves a long-running call, which a data node or a coordinator finishes first.
        """
        runtime, clock = self._context.runtime, self._context.runtime.clock
        self._is_leaving = True
        end_s = clock.monotonic_s() + retry_timeout_s
        last_s = end_s + self._context.settings.cluster.handover_s_max
        if self.eviction is not None:  # Others have its work already.
            return True
        if self.streaming is not None and self._has_other(self.membership.peers.streaming):
            with suppress(TimeoutError):
                await runtime.tasks.timeout(retry_timeout_s / 2, self.streaming.prepare_handover())
        if self._registration is not None:
            await self._registration.drain()

        failover_s = self._context.settings.cluster.lease_s + TAKE_OVER_S_MAX
        progresses_until_s = -math.inf

        async def watch_progress() -> None:
            nonlocal progresses_until_s
            coordinator = self._active(0.0)
            while True:
                await clock.sleep(PROGRESS_POLL_S)
                with suppress(ElanusError):  # The last report holds until another coordinator can have taken over.
                    is_progressing = self.role_name in (await coordinator.balance_report()).handing_over
                    progresses_until_s = clock.monotonic_s() + failover_s if is_progressing else -math.inf

        watching = runtime.tasks.spawn(watch_progress(), name="progress of the handover")
        try:
            while await self._holds(is_busy):
                now_s = clock.monotonic_s()
                if now_s < progresses_until_s:
                    end_s = min(last_s, now_s + retry_timeout_s)
                    self.handover_steps += 1
                if now_s >= end_s:
                    return False
                await clock.sleep(DRAIN_POLL_S)
        finally:
            watching.cancel()
        return True

    def _has_other(self, nodes: Mapping[int, object]) -> bool:
        verdicts = () if self._fitness is None else self._fitness.verdicts
        unavailable_ids = {self.node_id, *(verdict.node_id for verdict in verdicts if verdict.is_evicted)}
        return not unavailable_ids.issuperset(self.membership.peers.non_draining(nodes))

    async def _holds(self, is_busy: Callable[[], bool]) -> bool:
        """Return whether this node has work to finish, or work that another node is available to take over."""
        peers = self.membership.peers
        if self.streaming is not None:
            return bool(self.streaming.owned) and self._has_other(peers.streaming)
        if self.query is not None:
            return bool((await self.query.status()).segments) and self._has_other(peers.query)
        return is_busy()

    async def stop(self) -> None:
        """Finish in-flight work, release everything and leave, without a handover; see `drain`."""
        if self._fitness is not None:
            await self._fitness.stop()
        if self._registration is not None:
            await self._registration.end()
        if self.streaming is not None:
            await self.streaming.close()
        try:
            await self._transport.close()
        except ElanusError as error:
            self._context.events.warning("transport.close_failed", error=error.message)
