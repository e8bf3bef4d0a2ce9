"""An in-process test cluster: each role is a simulated process (`app.distributed.member`) on one virtual loop.

The durable state (catalog, objects, WAL) is in memory and shared. Each process has its own tasks and random numbers,
and its links to other processes and to the meta store can be cut. Processes can be killed, stopped and added at any
time.

    async def scenario(world: ClusterWorld) -> None:
        await world.proxy.create_collection(...)
        await world.kill("streaming 1")

    play_cluster(scenario, ClusterOptions(streaming=3), seed=7)
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import msgspec

from elanus.app.config.settings import AccessSettings, ClusterSettings, Settings
from elanus.app.distributed.member import ClusterProcess
from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import OutcomeUnknownError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import LoopTasks
from elanus.base.telemetry.events import Events, Level, discard
from elanus.meta.local import LocalMetaStore
from elanus.meta.state import State
from elanus.meta.store import Compare, Item, MetaStore, Operation, Snapshot, TransactionResult, WatchBatch
from elanus.model.channel import pchannel_of
from elanus.model.reads import QueryResult, ShardRead
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols.contracts import Frontend, ShardStatus
from elanus.nodes.streaming.node import StreamingNode
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.memory_log import MemoryLog
from elanus.testing.fakes.network import Network
from elanus.testing.fakes.slow_link import LinkedObjectStore, SlowLink
from elanus.testing.fakes.virtual_time import InlineCompute, SeededRandom, VirtualClock, VirtualLoop
from elanus.testing.harness.options import StoreOptions
from elanus.testing.history import LogHistory, ObjectHistory, RecordingLog, RecordingObjects

LASTS_S_MAX: Final = 900.0
CALM_S: Final = 3.0


class ClusterOptions(StoreOptions, frozen=True, kw_only=True):
    """The number of processes per role, the speed of a query node's link, and the settings of the same names."""

    codec: bool = True
    coordinators: int = 1
    streaming: int = 2
    query: int = 2
    data: int = 1
    proxies: int = 1
    lease_s: float = 2.0
    reply_bytes_max: int = 64 * 1024 * 1024
    access: bool = False
    handover_s_max: float = ClusterSettings().handover_s_max
    link_bytes_per_s: float = 10e6

    def settings(self) -> Settings:
        cluster = ClusterSettings(
            lease_s=self.lease_s, reply_bytes_max=self.reply_bytes_max, handover_s_max=self.handover_s_max
        )
        access = AccessSettings(enabled=self.access)
        return msgspec.structs.replace(super().settings(), cluster=cluster, access=access)


class GatedMeta:
    """A process's connection to the meta store, with fault injection.

    While it is shut, calls fail and watches break. While replies are withheld, transactions commit but do not return.
    """

    def __init__(self, store: MetaStore) -> None:
        self._store = store
        self._shut = asyncio.Event()
        self._gate = asyncio.Event()
        self._gate.set()
        self._loses = False

    def shut(self) -> None:
        """Cut the connection."""
        self._shut.set()

    def open(self) -> None:
        """Restore the connection."""
        self._shut.clear()

    def withhold(self) -> None:
        """Let transactions commit, but hold back their replies."""
        self._gate.clear()

    def answer(self) -> None:
        """Deliver the withheld replies."""
        self._gate.set()

    def lose(self) -> None:
        """Let the next write commit, but lose its reply."""
        self._loses = True

    def _check(self) -> None:
        if self._shut.is_set():
            raise UnavailableError("the meta store cannot be reached")

    async def get(self, key: str) -> Item | None:
        self._check()
        return await self._store.get(key)

    async def range(self, prefix: str) -> list[Item]:
        self._check()
        return await self._store.range(prefix)

    async def snapshot(self, prefix: str) -> Snapshot:
        self._check()
        return await self._store.snapshot(prefix)

    async def transact(self, compares: Sequence[Compare], operations: Sequence[Operation]) -> TransactionResult:
        self._check()
        result = await self._store.transact(compares, operations)
        await self._gate.wait()
        if self._loses and operations:
            self._loses = False
            raise OutcomeUnknownError("the answer of the meta store was lost")
        return result

    async def watch(self, prefix: str, after_revision: int) -> AsyncIterator[WatchBatch]:
        changes = self._store.watch(prefix, after_revision)
        while True:
            self._check()
            coming = asyncio.ensure_future(anext(changes))
            shutting = asyncio.ensure_future(self._shut.wait())
            try:
                await asyncio.wait((coming, shutting), return_when=asyncio.FIRST_COMPLETED)
                self._check()
                yield await coming
            finally:
                coming.cancel()
                shutting.cancel()

    async def grant(self, ttl_s: float) -> int:
        self._check()
        return await self._store.grant(ttl_s)

    async def keep_alive(self, lease: int) -> None:
        self._check()
        await self._store.keep_alive(lease)

    async def revoke(self, lease: int) -> None:
        self._check()
        await self._store.revoke(lease)

    async def close(self) -> None:
        """Do nothing: the shared store stays open."""


@dataclass(slots=True)
class Member:
    """A simulated process and its private resources. Only a query node has a `link` to the object store."""

    name: str
    runtime: Runtime
    tasks: LoopTasks
    meta: GatedMeta
    log: RecordingLog
    process: ClusterProcess
    link: SlowLink | None = None


class ClusterWorld:
    """An in-process cluster. Its processes are named `streaming 1`, `query 2`, `proxy 1` and so on."""

    def __init__(self, options: ClusterOptions, seed: int, make: MakeRoles) -> None:
        self.options = options
        self.clock = VirtualClock()
        self.members: dict[str, Member] = {}
        self.network = Network()
        self.log_history = LogHistory()
        self.object_history = ObjectHistory()
        self.failures: list[tuple[str, BaseException]] = []
        self.died = asyncio.Event()
        self._make = make
        self._seed = seed
        self._count = 0
        self.tasks = LoopTasks(self._on_failure)
        self._backend = self._runtime(self.tasks)
        self.meta: MetaStore = LocalMetaStore(self._backend, State(), None)
        self.objects = RecordingObjects(MemoryObjectStore(), self.object_history)
        self._log = MemoryLog(self.tasks)

    def _on_failure(self, name: str, error: BaseException) -> None:
        self.failures.append((name, error))
        self.died.set()

    def _runtime(self, tasks: LoopTasks) -> Runtime:
        self._count += 1
        seed = self._seed * 1000 + self._count
        return Runtime(self.clock, SeededRandom(seed), tasks, InlineCompute(seed), ForgettingDisk())

    # --- lifecycle --------------------------------------------------------------------------------------------------
    async def start(self) -> None:
        """Start the processes in the options, and wait for a leader."""
        options = self.options
        counts = {"coordinator": options.coordinators, "streaming": options.streaming, "query": options.query}
        for role, count in {**counts, "data": options.data, "proxy": options.proxies}.items():
            for _ in range(count):
                await self.join(role)
        while not self.has_leader:
            await self.sleep(0.1)

    async def join(self, role: str, zone: str = "") -> Member:
        """Start another process of this role."""
        number = 1
        while f"{role} {number}" in self.members:
            number += 1
        name = f"{role} {number}"
        tasks = LoopTasks(self._on_failure)
        runtime = self._runtime(tasks)
        meta = GatedMeta(self.meta)
        log = RecordingLog(self._log, self.log_history)
        events = Events(runtime.clock.now_ms, level=Level.ERROR, sink=discard)
        settings = self.options.settings()
        if zone:
            labelled = msgspec.structs.replace(settings.cluster, labels=f"zone={zone}")
            settings = msgspec.structs.replace(settings, cluster=labelled)
        link = SlowLink(self.clock, self.options.link_bytes_per_s) if role == "query" else None
        objects = self.objects if link is None else LinkedObjectStore(self.objects, link)
        context = ProcessContext(runtime, meta, objects, log, events, settings, lambda: 1 << 40, checks_plans=True)
        transport = self.network.transport(tasks, name, codec=self.options.codec)
        process = await ClusterProcess.start(self._make(context), transport, role)
        self.members[name] = Member(name, runtime, tasks, meta, log, process, link)
        return self.members[name]

    async def kill(self, name: str) -> None:
        """Kill a process as SIGKILL does; its lease remains until it expires."""
        member = self.members.pop(name)
        self.network.vanish(name)
        await member.tasks.cancel_all()

    async def leave(self, name: str, retry_timeout_s: float = 60.0) -> None:
        """Stop a process as SIGTERM does: it drains and then leaves."""
        member = self.members[name]
        assert await member.process.drain(retry_timeout_s), f"{name} could not hand over all it holds"
        await member.process.stop()
        await member.tasks.cancel_all()
        del self.members[name]

    async def stop(self) -> None:
        """Kill all processes and close the stores."""
        for name in sorted(self.members):
            await self.kill(name)
        await self.meta.close()
        await self.tasks.cancel_all()

    def cut(self, name: str, *others: str) -> None:
        """Partition a process from these others, which may include `meta`."""
        for other in others:
            if other == "meta":
                self.members[name].meta.shut()
            else:
                self.network.cut(name, other)

    def mend(self, name: str, *others: str) -> None:
        """Undo `cut`."""
        for other in others:
            if other == "meta":
                self.members[name].meta.open()
            else:
                self.network.mend(name, other)

    # --- for scenarios ----------------------------------------------------------------------------------------------
    @property
    def running(self) -> bool:
        """Whether a proxy is running."""
        return any(member.process.proxy is not None for member in self.members.values())

    @property
    def proxy(self) -> Frontend:
        """The first proxy."""
        return next(member.process.proxy for member in self.members.values() if member.process.proxy is not None)

    @property
    def has_leader(self) -> bool:
        """Whether a coordinator is the leader and has finished starting."""
        found = [one.process.coordinator for one in self.members.values() if one.process.coordinator is not None]
        return any(one.is_started for one in found)

    @property
    def active(self) -> str:
        """The name of the leading coordinator."""
        for name, member in self.members.items():
            role = member.process.coordinator
            if role is not None and role.is_started:
                return name
        raise AssertionError("no coordinator leads")

    def owner(self, pchannel: str) -> str:
        """Return the name of the process that accepts writes for the channel."""
        for name, member in self.members.items():
            if member.process.streaming is not None and member.process.streaming.is_open(pchannel):
                return name
        raise AssertionError(f"{pchannel} has no owner")

    def holders(self) -> dict[str, set[int]]:
        """Return the segments that each query node holds."""
        return {
            name: set(member.process.query.held)
            for name, member in self.members.items()
            if member.process.query is not None
        }

    async def sleep(self, seconds: float) -> None:
        """Sleep in virtual time."""
        await self.clock.sleep(seconds)

    @property
    def process(self) -> ClusterAsProcess:
        """The cluster presented as a single process, for `testing.invariants`."""
        return ClusterAsProcess(self)


class ClusterAsProcess:
    """Presents the roles of all processes as one, routing reads to the shards' owners."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self.runtime = next(iter(world.members.values())).runtime
        self.meta = world.meta
        self.objects = world.objects
        self.log = next(iter(world.members.values())).log
        self.streaming = self

    @property
    def leader(self) -> Leader:
        """The current leader's state."""
        return cast("Any", self._world.members[self._world.active].process.coordinator).leader  # type: ignore[no-any-return]

    def _owner(self, vchannel: str) -> StreamingNode:
        name = self._world.owner(pchannel_of(vchannel))
        return cast("StreamingNode", self._world.members[name].process.streaming)

    async def query(self, read: ShardRead) -> QueryResult:
        """Query the shard's owner."""
        return await self._owner(read.vchannel).query(read)

    async def status(self, vchannel: str) -> ShardStatus:
        """Return the shard's status from its owner."""
        return await self._owner(vchannel).status(vchannel)


ClusterScenario = Callable[[ClusterWorld], Awaitable[None]]


def play_cluster(
    scenario: ClusterScenario,
    options: ClusterOptions | None = None,
    *,
    seed: int = 0,
    make: MakeRoles = Roles,
    check: Callable[[Any], Awaitable[None]] | None = None,
) -> None:
    """Run a scenario on a new cluster in virtual time, then `check`. An unexpected task failure fails the test."""

    async def main() -> None:
        world = ClusterWorld(options or ClusterOptions(), seed, make)

        async def steps() -> None:
            async with asyncio.timeout(LASTS_S_MAX):
                await world.start()
                await scenario(world)
                if check is not None:
                    await world.sleep(CALM_S)
                    await check(world)

        running = asyncio.ensure_future(steps())
        dying = asyncio.ensure_future(world.died.wait())
        await asyncio.wait((running, dying), return_when=asyncio.FIRST_COMPLETED)
        if world.failures:
            running.cancel()
            name, error = world.failures[0]
            raise AssertionError(f"task {name} died") from error
        dying.cancel()
        await running
        await world.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
