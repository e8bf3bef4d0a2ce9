"""A simulated cluster, wired as in production, with each process on its own host.

There are two processes of each role. They share a meta store and a bucket, which also holds the log unless a message
broker does. Each shared service has separate faults per host. When a process ends for any reason, its host restarts it
like a supervisor, with a new node id and address. A proxy's client API is served at a fixed address of its host.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import msgspec

from elanus.access.authorize import Authorizer
from elanus.app.config.settings import (
    AccessSettings,
    ClusterSettings,
    CompactionSettings,
    LogSettings,
    SegmentSettings,
    Settings,
)
from elanus.app.distributed.member import ClusterProcess
from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import Action, ElanusError, UnavailableError
from elanus.base.telemetry.events import Event, Events, Level
from elanus.meta.records import ELECTION, PCHANNELS, Pchannel, decode, node_key, owner_key
from elanus.meta.store import WatchBatch
from elanus.model.channel import Position, pchannel_name, pchannel_of
from elanus.model.reads import QueryResult, ShardRead
from elanus.nodes.cluster.protocol_version import (
    NEWEST_VERSION,
    ClusterProtocol,
    IncompatibleReleaseError,
)
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Frontend, ShardStatus
from elanus.nodes.streaming.node import StreamingNode
from elanus.testing.fakes.slow_link import SlowLink
from elanus.testing.harness.standalone import World
from elanus.testing.history import LogHistory, ObjectHistory, RecordingLog
from elanus.testing.invariants import check_all
from elanus.testing.sim.broker import SimBroker
from elanus.testing.sim.bucket import Bucket, BucketClient
from elanus.testing.sim.etcd import MetaServer
from elanus.testing.sim.gateway import entry_of
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.meta import MetaClient
from elanus.testing.sim.network import Network, SimTransport
from elanus.testing.sim.online_checks import OnlineChecker
from elanus.testing.sim.plan import CLUSTER_MACHINES, Install, Plan
from elanus.testing.sim.trace import Trace
from elanus.wal.log import Log
from elanus.wal.object_store.log import ObjectLog

DOWN_S_MAX: Final = 0.5
LEAVE_S_MAX: Final = 3.0
ROLLBACK_WINDOW_S: Final = 0.5
REPLY_BYTES_MAX: Final = 1024
"""Small enough that reads of many rows are spilled."""
EXPECTED: Final = (Action.RETRY, Action.ELSEWHERE, Action.FENCED, Action.UNKNOWN)


class Cluster:
    """The simulated cluster; implements `faults.Machines` and `run.Shape`."""

    def __init__(self, plan: Plan, trace: Trace, network: Network, make: MakeRoles = Roles) -> None:
        self.plan = plan
        self.trace = trace
        self.network = network
        self.log_history = LogHistory()
        self.object_history = ObjectHistory()
        self.bucket = Bucket(random.Random(f"{plan.seed} bucket"), trace, self.object_history)
        self.broker = SimBroker(trace)
        self.log_on_broker = plan.log_on_broker
        self.broken: list[BaseException] = []
        self.meta_server = MetaServer(random.Random(f"{plan.seed} meta"), trace, self.broken.append)
        self.hosts = {
            name: Host(name, role, plan.seed, trace, plan.thresholds) for name, role in CLUSTER_MACHINES.items()
        }
        self.links = {
            name: SlowLink(host.clock, plan.link_bytes_per_s)
            for name, host in self.hosts.items()
            if host.role == "query"
        }
        self.processes: dict[str, ClusterProcess] = {}
        self._logs: dict[str, Log] = {}
        self._releases = dict.fromkeys(self.hosts, 0)
        for install in plan.installs:
            network.later(install.at_s, partial(self.install, install))
        for at_s, name in plan.terminations:
            network.later(at_s, partial(self.terminate, name))
        self.exits = 0
        self.moves = 0
        self._owners: dict[str, int] = {}
        onlooker = OnlineChecker(self.meta_server.state.items, self.bucket, self.broken.append)
        self.meta_server.seen += [self._count_moves, onlooker.changed]
        self.bucket.seen_deletes.append(onlooker.deleted)
        self._make = make
        self._is_stopped = False
        self._rng = random.Random(f"{plan.seed} shape")
        self._settings = Settings(
            log=LogSettings(pchannel_count=plan.pchannel_count, eager_shards_max=plan.eager_shards_max),
            segment=SegmentSettings(
                flush_bytes_max=plan.growing_bytes_max,
                flush_idle_s=plan.growing_idle_s,
                open_shards_max=plan.open_shards_max,
            ),
            compaction=CompactionSettings(retention_ms=plan.retention_ms, deleted_ratio_min=plan.deleted_ratio_min),
            cluster=ClusterSettings(
                lease_s=plan.lease_s, reply_bytes_max=REPLY_BYTES_MAX, rollback_window_s=ROLLBACK_WINDOW_S
            ),
            access=AccessSettings(enabled=plan.controls_access),
        )

    # --- lifecycle --------------------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start every process."""
        self._is_stopped = False
        for host in self.hosts.values():
            self._begin(host)

    def _begin(self, host: Host) -> None:
        if not host.is_up and not self._is_stopped:
            host.begin().start(self._run(host), host.name)

    async def _run(self, host: Host) -> None:
        runtime = host.runtime(self._exit)
        meta = MetaClient(self.meta_server, host, runtime)
        objects = BucketClient(self.bucket, host, self.links.get(host.name))
        events = Events(runtime.clock.now_ms, level=Level.INFO, sink=self._noting(host))
        newest = NEWEST_VERSION + self._releases[host.name]
        protocol = ClusterProtocol(newest - 1, newest)
        in_bucket = ObjectLog(runtime, objects, merges_slots=True, events=events)
        log = RecordingLog(self.broker.log(host, runtime) if self.log_on_broker else in_bucket, self.log_history)
        wal = "kafka://simulated" if self.log_on_broker else "store://"
        settings = msgspec.structs.replace(
            self._settings, cluster=msgspec.structs.replace(self._settings.cluster, wal=wal)
        )
        context = ProcessContext(
            runtime,
            meta,
            objects,
            log,
            events,
            settings,
            lambda: 1 << 40,
            protocol=protocol,
            inline_us_max=self.plan.inline_us_max,
            checks_plans=True,
        )
        transport = SimTransport(self.network, host)
        try:
            process = await ClusterProcess.start(self._make(context), transport, host.role)
        except ElanusError as error:
            self._exit(host, "start", error)
            return
        self.processes[host.name], self._logs[host.name] = process, log
        if process.proxy is not None:
            self.network.serve(
                host, {Frontend: entry_of(process.proxy, self.plan), Backups: process.proxy.files}, host.name
            )
        self.trace.note(host.name, "serves", f"node {process.node_id}")

    def _noting(self, host: Host) -> Callable[[Event], None]:
        def note(event: Event) -> None:
            fields = " ".join(f"{name}={value}" for name, value in event.fields.items())
            self.trace.note(host.name, event.name, fields)

        return note

    def _exit(self, host: Host, task: str, error: BaseException) -> None:
        """Crash the process after one of its tasks has failed."""
        self.trace.note(host.name, "exit", f"{task}: {type(error).__name__}: {error}")
        self.exits += 1
        is_refused = isinstance(error, IncompatibleReleaseError) and bool(self.plan.installs)
        if not is_refused and (not isinstance(error, ElanusError) or error.action not in EXPECTED):
            self.broken.append(error)
        self.crash(host)

    def crash(self, host: Host, *, power_seed: int | None = None) -> None:
        """Kill the host's process and schedule its restart."""
        self.processes.pop(host.name, None)
        host.end(power_seed=power_seed)
        self.network.later(self._rng.random() * DOWN_S_MAX, lambda: self._begin(host))

    def install(self, install: Install) -> None:
        """Restart a host with another release."""
        self._releases[install.host] = install.release
        self.trace.note(install.host, "installs", f"release {install.release}")
        self.terminate(install.host)

    def terminate(self, name: str) -> None:
        """Have a host's process hand over and restart, as SIGTERM does. One that is still starting is killed."""
        host, process = self.hosts[name], self.processes.get(name)
        if host.incarnation is not None and process is not None:
            host.incarnation.start(self._leave(host, process), "leave")
        elif host.is_up:
            self.crash(host)

    def stop(self) -> None:
        """Kill every process; none restarts before `start`."""
        self._is_stopped = True
        self.processes.clear()
        for host in self.hosts.values():
            host.end()

    def lease_keys(self, host: Host) -> Sequence[str]:
        """Return the keys attached to the leases of the host's process."""
        process = self.processes.get(host.name)
        if process is None:
            return ()
        leads = process.coordinator is not None and process.coordinator.is_started
        return (node_key(host.role, process.node_id), *((ELECTION,) if leads else ()))

    def checking(self, *, comes_to_rest: bool = True) -> list[asyncio.Task[Any]]:
        """Start the invariant checks and return their tasks."""
        inspector = Inspector(self)
        checks = check_all(cast("World", inspector), comes_to_rest=comes_to_rest)
        return [inspector.incarnation.start(checks, "check")]

    def owner(self, pchannel: str) -> tuple[StreamingNode, Log]:
        """Return the channel's owner according to the meta store, and its log.

        Raises `UnavailableError` if it has none.
        """
        item = self.meta_server.state.items.get(owner_key(pchannel))
        record = None if item is None else decode(Pchannel, item.value, item.key)
        for name, process in self.processes.items():
            if record is not None and process.node_id == record.owner and process.streaming is not None:
                return process.streaming, self._logs[name]
        raise UnavailableError(f"{pchannel} has no owner")

    # --- for clients ------------------------------------------------------------------------------------------------
    def addresses(self) -> list[str]:
        """Return the addresses of the proxies."""
        return [name for name, host in self.hosts.items() if host.role == "proxy"]

    def rights(self) -> dict[str, Authorizer]:
        """Return the privileges that each live proxy would enforce now, even if it is partitioned or paused."""
        found = {}
        for name, process in self.processes.items():
            if process.proxy is not None:
                with suppress(UnavailableError):
                    found[name] = process.proxy.rights()
        return found

    def balance(self) -> bool:
        """Stop a streaming node as SIGTERM does, so that its channels move to others and it restarts without any."""
        names = [name for name, process in self.processes.items() if process.streaming is not None]
        if len(names) < 2:
            return False
        host = self.hosts[self._rng.choice(names)]
        incarnation = host.incarnation
        assert incarnation is not None
        incarnation.start(self._leave(host, self.processes[host.name]), "leave")
        return True

    async def _leave(self, host: Host, process: ClusterProcess) -> None:
        self.trace.note(host.name, "leaves", f"node {process.node_id}")
        await process.drain(LEAVE_S_MAX)
        await process.stop()
        self.trace.note(host.name, "left", "")
        self.crash(host)

    def _count_moves(self, change: WatchBatch, _: str) -> None:
        """Count the channels that are assigned to a different node than before."""
        for event in change.events:
            if event.item is not None and event.key.startswith(PCHANNELS) and event.key.endswith("/owner"):
                record = decode(Pchannel, event.item.value, event.key)
                before = self._owners.get(event.key)
                self.moves += before not in (None, record.owner)
                self._owners[event.key] = record.owner


class Inspector:
    """Presents the whole cluster as a single process, for `invariants.check_all`."""

    running = True

    def __init__(self, cluster: Cluster) -> None:
        host = Host("inspector", "client", 0, cluster.trace)
        self.incarnation = host.begin()
        self.log_history = cluster.log_history
        self.runtime = host.runtime(lambda _, task, error: cluster.broken.append(error))
        self.meta = MetaClient(cluster.meta_server, host, self.runtime)
        self.objects = BucketClient(cluster.bucket, host)
        self.pchannels = tuple(pchannel_name(number) for number in range(cluster.plan.pchannel_count))
        self._cluster = cluster

    @property
    def process(self) -> Inspector:
        """The roles of all processes, combined."""
        return self

    @property
    def log(self) -> Inspector:
        """The log, read through each channel's owner."""
        return self

    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        """Read the log through the channel's owner."""
        async for one in self._cluster.owner(pchannel)[1].read(pchannel, after):
            yield one

    @property
    def leader(self) -> Inspector:
        """A stand-in for the leader that provides `pchannels`."""
        return self

    @property
    def streaming(self) -> Inspector:
        """A stand-in for the streaming node that routes reads to the shards' owners."""
        return self

    async def query(self, read: ShardRead) -> QueryResult:
        """Query the shard's owner."""
        return await self._cluster.owner(pchannel_of(read.vchannel))[0].query(read)

    async def status(self, vchannel: str) -> ShardStatus:
        """Return the shard's status from its owner."""
        return await self._cluster.owner(pchannel_of(vchannel))[0].status(vchannel)
