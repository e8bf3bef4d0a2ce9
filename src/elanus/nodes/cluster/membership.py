"""Cluster membership: each node registers in the meta store under a lease, and every process watches the list.

When a node's lease expires, other nodes take over its work. The node may still be running, so leases never protect
data; terms do. The node registers again as soon as it can, under the same id, because its in-memory state is still
useful. Only a coordinator stops when its lease expires, since it may no longer be the leader (`coordinator.election`).

The leading coordinator does not wait for the lease of a streaming or query node whose port refuses connections. It
treats the node as absent until it responds again, which is as safe as an expired lease. Every coordinator does the
same with a node that is evicted as unfit (`fitness`).

A process gets a new id from a counter in the meta store at each start, so two processes never share an id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from elanus.base.errors import Action, ElanusError, FencedError, ReplyLostError, UnavailableError, suppress_transient
from elanus.base.runtime.interfaces import Runtime, Tasks
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.runtime.tasks import create_detached_future, settle, settle_by, spawn_awaiting
from elanus.base.telemetry.events import Events
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.follow import follow
from elanus.meta.records import NODE_ID_BOUND, NODES, NodeIdBound, NodeRecord, decode, encode
from elanus.meta.store import MetaStore, Put, Snapshot, unchanged
from elanus.model.fitness import CheckResult, Evictions
from elanus.nodes.cluster.protocol_version import ClusterProtocol, admission
from elanus.nodes.protocols.contracts import Data, ProxyCache, Query, Streaming
from elanus.nodes.protocols.monitoring import ProcessMonitoring
from elanus.nodes.protocols.transport import ProcessGoneError, Transport

LEASE_S: Final = 15.0
RETRY_S: Final = 0.5
ID_ATTEMPTS_MAX: Final = 64
PORT_PROBE_S: Final = 1.0

PROTOCOLS: Final[dict[str, type]] = {"streaming": Streaming, "query": Query, "data": Data, "proxy": ProxyCache}
"""The RPC protocol that each role serves."""


class ChangeNotifier:
    """Notifies subscribers of changes."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[[], None]] = []

    def subscribe(self, notify: Callable[[], None]) -> Callable[[], None]:
        """Call `notify` on every later change. Return a function that unsubscribes."""
        self._subscribers.append(notify)
        return lambda: self._subscribers.remove(notify)

    def notify(self) -> None:
        """Call every subscriber."""
        for notify in tuple(self._subscribers):
            notify()


class NodeResources(NamedTuple):
    """A node's `cores` for background tasks, its memory budget, and its room for loaded segments. 0: no known limit.

    `device` is a data node's GPU, or empty.
    """

    cores: int = 1
    memory_bytes: int = 0
    capacity_bytes: int = 0
    device: str = ""


@dataclass(frozen=True, slots=True)
class Peers:
    """The current nodes by id, as live views that may change at any await.

    `draining` holds the ids of nodes that want to leave. `changes` notifies of any update.
    """

    streaming: Mapping[int, Streaming] = field(default_factory=dict)
    query: Mapping[int, Query] = field(default_factory=dict)
    data: Mapping[int, Data] = field(default_factory=dict)
    proxies: Mapping[int, ProxyCache] = field(default_factory=dict)
    records: Mapping[int, NodeRecord] = field(default_factory=dict)
    draining: Set[int] = frozenset()
    changes: ChangeNotifier = field(default_factory=ChangeNotifier)
    monitors: Mapping[int, ProcessMonitoring] = field(default_factory=dict)
    """Every process, coordinators included."""
    local_resources: NodeResources = field(default_factory=NodeResources)
    """Those of the nodes that have no record, because they are in the coordinator's process."""
    follows_meta_store: bool = False
    """Whether `records` follows a cluster's meta store. It may then lag, and lack every coordinator."""

    def resources(self, node_id: int) -> NodeResources:
        """Return what a node has to work with."""
        record = self.records.get(node_id)
        if record is None:
            return self.local_resources
        return NodeResources(max(1, record.cores), record.memory_bytes, record.capacity, record.device)

    def list_device_nodes(self) -> list[int]:
        """Return the ids of the data nodes that have a GPU."""
        return [node_id for node_id in self.data if self.resources(node_id).device]

    def non_draining(self, nodes: Mapping[int, object]) -> list[int]:
        """Return the sorted ids of the nodes that are not draining."""
        return sorted(node_id for node_id in nodes if node_id not in self.draining)

    @property
    def is_cluster(self) -> bool:
        """Whether the roles are separate processes. Only then are coordinators registered."""
        return self.follows_meta_store or any(record.role == "coordinator" for record in self.records.values())

    def zones(self) -> dict[int, str]:
        """Return the zone of each node that has one."""
        return {node_id: record.zone for node_id, record in self.records.items() if record.zone}

    async def call_while_member[T](
        self,
        tasks: Tasks,
        node_id: int,
        call: Coroutine[Any, Any, T],
        is_obsolete: Callable[[], bool] = lambda: False,
        other_changes: ChangeNotifier | None = None,
    ) -> T:
        """Await a call to a node. Raises ReplyLostError if the node leaves first, so a paused node cannot block it.

        It also does if the call `is_obsolete` after another change of the members, or one of the `other_changes`.
        """
        outcome: asyncio.Future[T] = create_detached_future()

        def look() -> None:
            there = any(node_id in nodes for nodes in (self.streaming, self.query, self.data, self.proxies))
            if not there:
                settle(outcome, ReplyLostError(f"node {node_id} has left"))
            elif is_obsolete():
                settle(outcome, ReplyLostError(f"the call to node {node_id} was abandoned, as another node serves now"))

        job = spawn_awaiting(tasks, settle_by(outcome, call), call, name=f"call to node {node_id}")
        subscriptions = [changes.subscribe(look) for changes in (self.changes, other_changes) if changes is not None]
        try:
            return await outcome
        finally:
            for unsubscribe in subscriptions:
                unsubscribe()
            job.cancel()


class Membership:
    """Keeps a `Peers` up to date from the meta store."""

    def __init__(self, runtime: Runtime, meta: MetaStore, transport: Transport) -> None:
        self._runtime = runtime
        self._meta = meta
        self._transport = transport
        self._nodes: dict[str, dict[int, Any]] = {role: {} for role in PROTOCOLS}
        self._records: dict[int, NodeRecord] = {}
        self._draining: set[int] = set()
        self._monitors: dict[int, ProcessMonitoring] = {}
        self._listed = asyncio.Event()
        self._evicted_ids: Set[int] = frozenset()
        self.refusing_ids: set[int] = set()
        """The registered nodes whose ports refuse connections."""
        self.peers = Peers(
            streaming=self._nodes["streaming"],
            query=self._nodes["query"],
            data=self._nodes["data"],
            proxies=self._nodes["proxy"],
            records=self._records,
            draining=self._draining,
            monitors=self._monitors,
            follows_meta_store=True,
        )

    async def start(self) -> None:
        """Start watching the node list, and return once it has been read."""
        self._runtime.tasks.spawn(self._follow(), name="follow nodes")
        await self._listed.wait()

    def start_probing(self, events: Events, is_leading: Callable[[], bool]) -> None:
        """Probe the ports of the nodes that serve data while `is_leading`, and otherwise only those that refused."""

        async def probe_all() -> None:
            records = [one for one in self._records.values() if one.role in ("streaming", "query")]
            if not is_leading():
                records = [one for one in records if one.node_id in self.refusing_ids]
            await asyncio.gather(*(self._probe(record, events) for record in records))

        Loop(self._runtime, "ports of nodes", probe_all, LoopSchedule(PORT_PROBE_S), events).start()

    async def _probe(self, record: NodeRecord, events: Events) -> None:
        node_id = record.node_id
        if (monitor := self._monitors.get(node_id)) is None:
            return
        try:
            await self._runtime.tasks.timeout(PORT_PROBE_S, monitor.ping())
        except ProcessGoneError as error:
            if node_id in self._records and node_id not in self.refusing_ids:
                events.warning("node.gone", role=record.role, node=node_id, error=error.message)
                self.refusing_ids.add(node_id)
                self._update_presence([node_id])
            return
        except ElanusError, TimeoutError:
            return  # Silence proves nothing; the lease and the checks of fitness decide.
        if node_id in self.refusing_ids:
            self.refusing_ids.remove(node_id)
            self._update_presence([node_id])

    def set_evicted(self, node_ids: Set[int]) -> None:
        """Treat exactly these nodes as absent for being unfit. A proxy stays, since its caches must be kept current."""
        changed_ids, self._evicted_ids = node_ids ^ self._evicted_ids, node_ids
        if changed_ids:
            self._update_presence(sorted(changed_ids & self._records.keys()))

    def _update_presence(self, node_ids: Iterable[int]) -> None:
        for node_id in node_ids:
            self._connect_if_present(self._records[node_id])
        self.peers.changes.notify()

    def _connect_if_present(self, record: NodeRecord) -> None:
        node_id, nodes = record.node_id, self._nodes.get(record.role)
        if nodes is None:
            return
        if node_id in self.refusing_ids or (node_id in self._evicted_ids and record.role != "proxy"):
            nodes.pop(node_id, None)
        else:
            nodes[node_id] = self._transport.connect(record.address, PROTOCOLS[record.role])

    async def _follow(self) -> None:
        async for step in follow(self._runtime.clock, self._meta, NODES):
            is_changed = isinstance(step, Snapshot)
            if isinstance(step, Snapshot):
                present = {item.key: item.value for item in step.items}
                for record in [one for one in self._records.values() if one.key not in present]:
                    self._leave(record.node_id)
                for key, value in present.items():
                    self._join(decode(NodeRecord, value, f"meta key {key}"))
            else:
                for event in step.events:
                    if event.item is None:
                        self._leave(_id_of(event.key))
                        is_changed = True
                    else:
                        record = decode(NodeRecord, event.item.value, f"meta key {event.key}")
                        is_changed |= not _is_report(self._records.get(record.node_id), record)
                        self._join(record)
            self._listed.set()
            if is_changed:
                self.peers.changes.notify()

    def _join(self, record: NodeRecord) -> None:
        known = self._records.get(record.node_id)
        self._records[record.node_id] = record
        if record.draining:
            self._draining.add(record.node_id)
        else:
            self._draining.discard(record.node_id)
        if known is None or known.address != record.address:
            self._monitors[record.node_id] = self._transport.connect(record.address, ProcessMonitoring)
            self._connect_if_present(record)

    def _leave(self, node_id: int) -> None:
        record = self._records.pop(node_id, None)
        self._monitors.pop(node_id, None)
        self._draining.discard(node_id)
        self.refusing_ids.discard(node_id)
        if record is not None and record.role in self._nodes:
            self._nodes[record.role].pop(node_id, None)


def _is_report(known: NodeRecord | None, record: NodeRecord) -> bool:
    """Return whether the record only brings news of fitness, for which no work has to be planned again."""
    if known is None or known == record:
        return False
    return known == msgspec.structs.replace(record, checks=known.checks, evictions=known.evictions)


def _id_of(key: str) -> int:
    return int(key.rpartition("/")[2])


class Registration:
    """A node's membership record, whose lease is renewed for the life of the process."""

    def __init__(
        self,
        runtime: Runtime,
        meta: MetaStore,
        record: NodeRecord,
        lease_s: float,
        protocol: ClusterProtocol,
    ) -> None:
        self._protocol = protocol
        self._runtime = runtime
        self._meta = meta
        self._lease_s = lease_s
        self._lease = 0
        self._writing = asyncio.Lock()
        self._renewal_loop = Loop(
            runtime, "lease of this node", self._keep, LoopSchedule(lease_s / 3, RETRY_S, lease_s / 3)
        )
        self.record = msgspec.structs.replace(record, protocol_version=self._protocol.newest)

    async def start(self) -> None:
        """Register the node, retrying until the meta store accepts the record. Raises IncompatibleReleaseError."""
        await self._announce()
        self._renewal_loop.start()

    async def drain(self, draining: bool = True) -> None:
        """Mark the node as draining, or take that back."""
        self.record = msgspec.structs.replace(self.record, draining=draining)
        await self._announce()

    def set_fitness(self, checks: tuple[CheckResult, ...], evictions: Evictions | None) -> bool:
        """Change these fields of the record. Return whether they differ, so that `store_record` is due."""
        before = self.record
        self.record = msgspec.structs.replace(before, checks=checks, evictions=evictions)
        return self.record != before

    async def store_record(self) -> None:
        """Write the record under its present lease. Raises a transient error if that is to be repeated.

        The compare keeps an attempt with an unknown outcome from undoing a later write.
        """
        async with self._writing:
            key = self.record.key
            item = await self._meta.get(key)
            if item is None:
                raise UnavailableError("this node's lease has expired")
            try:
                put = Put(key, encode(self.record), self._lease)
                outcome = await self._meta.transact((unchanged(key, item.mod_revision),), (put,))
            except ElanusError as error:
                raise UnavailableError(f"this node's record was not stored: {error.message}") from error
            if not outcome.succeeded:
                raise UnavailableError("this node's record has changed meanwhile")

    async def end(self) -> None:
        """Deregister now if the meta store is reachable; otherwise the record expires with its lease."""
        await self._renewal_loop.stop()
        with suppress_transient():
            await self._meta.revoke(self._lease)

    async def _keep(self) -> None:
        try:
            await self._meta.keep_alive(self._lease)
        except ElanusError as error:
            if error.action is not Action.FENCED:
                raise
            await self._announce()

    async def _announce(self) -> None:
        async with self._writing:
            await self._register()

    async def _register(self) -> None:
        """Write the record under a new lease, replacing the current one.

        An attempt with unknown outcome could commit after a later attempt has succeeded, and attach the record to a
        lease that is never renewed. The compare prevents this: of attempts that read the same revision, only one
        commits.
        """
        key = self.record.key
        while True:
            try:
                found = await self._meta.get(key)
                lease = await self._meta.grant(self._lease_s)
                version, admitted = await admission(self._meta, self._protocol)
                compares = (unchanged(key, 0 if found is None else found.mod_revision), *admitted.compares)
                done = await self._meta.transact(compares, (Put(key, encode(self.record), lease), *admitted.operations))
                if done.succeeded:
                    self._lease, self._protocol.active = lease, version
                    return
            except ElanusError as error:
                if error.action not in (Action.RETRY, Action.UNKNOWN, Action.FENCED):
                    raise
            await self._runtime.clock.sleep(RETRY_S)


async def allocate_node_id(runtime: Runtime, meta: MetaStore) -> int:
    """Allocate a node id that was never used. Raises UnavailableError if the meta store is unreachable."""
    for _ in range(ID_ATTEMPTS_MAX):
        old = await fetch(meta, NodeIdBound, NODE_ID_BOUND)
        drawn = NodeIdBound(value=1 if old is None else old.record.value + 1)
        try:
            await run(meta, create_or_replace(old, drawn))
        except ElanusError as error:
            if isinstance(error, FencedError) or error.action not in (Action.RETRY, Action.UNKNOWN):
                raise
            await runtime.clock.sleep(RETRY_S * runtime.random.uniform())
            continue
        return drawn.value
    raise UnavailableError("could not allocate a node id")
