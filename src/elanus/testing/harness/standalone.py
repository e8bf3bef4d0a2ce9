"""A complete in-process Elanus for tests. All roles are wired as in a standalone server, on a runtime that the test
chooses, and call each other either directly or through the RPC codec.

A `World` holds the state that outlives a process (disk, catalog, random seed) and the currently running process. It can
be stopped, killed, cut off from power, and restarted. As in production, `app.server.roles.Roles` creates the roles. To
break a role, override the method that creates it; to use another store, change the context.

    async def scenario(world: World) -> None:
        await world.proxy.create_collection(...)

    play(scenario, Options(codec=True), seed=7)
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Protocol, cast

from elanus.app.server.roles import MakeRoles, ProcessContext, RoleBoundary, Roles, no_boundary
from elanus.app.server.standalone_roles import NODE_ID as NODE_ID
from elanus.app.server.standalone_roles import StandaloneRoles
from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import RealRuntime, real_runtime
from elanus.base.runtime.tasks import LoopTasks
from elanus.base.telemetry.events import Events, Level, discard
from elanus.meta.local import LocalMetaStore
from elanus.meta.sqlite import open_sqlite
from elanus.meta.state import State
from elanus.meta.store import NO_LEASE, MetaStore
from elanus.nodes.coordinator.coordinator import Coordinator as CoordinatorRole
from elanus.nodes.coordinator.election import SoleLeadership
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.codec import through_codec
from elanus.nodes.protocols.contracts import Frontend
from elanus.nodes.protocols.transport import Transport
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.node import StreamingNode
from elanus.objects.store import ObjectStore
from elanus.testing.fakes.disk import ForgettingDisk, PowerCut
from elanus.testing.fakes.virtual_time import InlineCompute, SeededRandom, VirtualClock, VirtualLoop
from elanus.testing.harness.options import Options as Options
from elanus.testing.harness.options import Parts as Parts
from elanus.testing.history import LogHistory, ObjectHistory, RecordingLog, RecordingObjects
from elanus.wal.log import Log

LASTS_S_MAX: Final = 900.0
"""The time limit of a scenario on its own clock. In virtual time, this ends a wait that never completes."""


# --- backends -------------------------------------------------------------------------------------------------------
class Backend(Protocol):
    """The state that outlives a process."""

    folder: str

    def doors(self, on_failure: Callable[[str, BaseException], None]) -> Runtime:
        """Create the runtime for the next process."""
        ...

    async def meta(self, runtime: Runtime) -> LocalMetaStore:
        """Open the meta store for the next process."""
        ...

    def ended(self, runtime: Runtime) -> None:
        """Clean up after the process has ended."""
        ...


class VirtualBackend:
    """A simulated disk that loses unsynced writes, a durable in-memory catalog, virtual time and a seeded RNG."""

    folder = "/store"

    def __init__(self, seed: int = 0, disk: ForgettingDisk | None = None) -> None:
        self.seed = seed
        self.disk = disk if disk is not None else ForgettingDisk()
        self.clock = VirtualClock()
        self._state = State()
        self._incarnations = 0

    def doors(self, on_failure: Callable[[str, BaseException], None]) -> Runtime:
        self._incarnations += 1
        seed = self.seed * 1000 + self._incarnations
        self.disk.make_directory(self.folder)
        return Runtime(self.clock, SeededRandom(seed), LoopTasks(on_failure), InlineCompute(seed), self.disk)

    async def meta(self, runtime: Runtime) -> LocalMetaStore:
        retained = [item for item in self._state.items.values() if item.lease == NO_LEASE]
        self._state = State(retained, self._state.revision + 1)
        return LocalMetaStore(runtime, self._state, None)

    def ended(self, runtime: Runtime) -> None:
        self.disk.restart()

    def cut_power(self, seed: int) -> None:
        """Randomly lose unsynced writes. Call after the process has ended."""
        self.disk = self.disk.crash(seed)


class RealBackend:
    """A real directory with SQLite, the system clock and threads."""

    def __init__(self, directory: str) -> None:
        self.folder = directory

    def doors(self, on_failure: Callable[[str, BaseException], None]) -> RealRuntime:
        return real_runtime(on_failure, cores=2)

    async def meta(self, runtime: Runtime) -> LocalMetaStore:
        return await open_sqlite(runtime, f"{self.folder}/meta.db")

    def ended(self, runtime: Runtime) -> None:
        cast("RealRuntime", runtime).close()


# --- processes ------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Process:
    """The roles of one process incarnation."""

    runtime: Runtime
    meta: LocalMetaStore
    objects: ObjectStore
    log: Log
    events: Events
    proxy: Frontend
    streaming: StreamingNode
    query: Mapping[int, QueryNode]
    data: DataNode
    coordinator: CoordinatorRole

    @property
    def leader(self) -> Leader:
        """The current leader."""
        return self.coordinator.leader


@dataclass(slots=True)
class World:
    """A restartable in-process server; `parts` creates its roles."""

    backend: VirtualBackend | RealBackend
    options: Options = field(default_factory=Options)
    parts: MakeRoles = Roles
    log_history: LogHistory = field(default_factory=LogHistory)
    object_history: ObjectHistory = field(default_factory=ObjectHistory)
    failures: list[tuple[str, BaseException]] = field(default_factory=list)
    died: asyncio.Event = field(default_factory=asyncio.Event)
    transport: Transport | None = None
    """If set, read workers can join the running process at `origin`."""
    origin: str = ""
    _process: Process | None = None
    _starting: Runtime | None = None
    _leadership: SoleLeadership | None = None

    @property
    def process(self) -> Process:
        """The running process."""
        assert self._process is not None, "the world is not running"
        return self._process

    @property
    def proxy(self) -> Frontend:
        """The client-facing API."""
        return self.process.proxy

    @property
    def running(self) -> bool:
        """Whether a process is running."""
        return self._process is not None

    def _on_failure(self, name: str, error: BaseException) -> None:
        self.failures.append((name, error))
        if not isinstance(error, PowerCut):
            self.died.set()

    # --- lifecycle --------------------------------------------------------------------------------------------------
    async def start(self) -> None:
        """Open the stores and start serving, as `app.server.standalone` does."""
        runtime = self._starting = self.backend.doors(self._on_failure)
        meta = await self.backend.meta(runtime)
        roles = self.parts(await self._context(runtime, meta))
        context = roles.context
        objects, log = (
            RecordingObjects(context.objects, self.object_history),
            RecordingLog(context.log, self.log_history),
        )
        roles.context = replace(context, objects=objects, log=log)
        boundary: RoleBoundary = through_codec if self.options.codec else no_boundary
        store = StandaloneRoles(
            roles, query_count=self.options.query_nodes, boundary=boundary, transport=self.transport
        )
        made = store.roles
        proxy = boundary(made.proxy, Frontend)
        self._process = Process(
            runtime, meta, objects, log, context.events, proxy, made.streaming, made.query, made.data, made.coordinator
        )
        self._leadership = await store.start()
        self.origin = store.worker_address

    async def _context(self, runtime: Runtime, meta: LocalMetaStore) -> ProcessContext:
        directory, on_failure = self.backend.folder, partial(self._on_failure, "object store")
        stores = self.parts if isinstance(self.parts, Parts) else Parts()
        return ProcessContext(
            runtime,
            meta,
            await stores.objects(runtime, directory, on_failure),
            stores.log(runtime, directory, self.options),
            Events(runtime.clock.now_ms, level=Level.ERROR, sink=discard),
            self.options.settings(),
            partial(runtime.files.free_bytes, directory),
            inline_us_max=self.options.inline_us_max,
            checks_plans=True,
        )

    async def stop(self) -> None:
        """Stop the process as SIGTERM does, without flushing."""
        process, self._process = self.process, None
        if self._leadership is not None and not self.failures:
            await self._leadership.leave()
        await process.streaming.close()
        await self._end(process.runtime)
        await process.meta.close()
        self.backend.ended(process.runtime)

    async def kill(self) -> None:
        """Kill the process as SIGKILL does; no role runs any further code."""
        runtime = self._starting
        assert runtime is not None
        self._process = None
        await self._end(runtime)
        self.backend.ended(runtime)

    @staticmethod
    async def _end(runtime: Runtime) -> None:
        await cast("LoopTasks", runtime.tasks).cancel_all()

    async def restart(self) -> None:
        await self.stop()
        await self.start()

    async def crash(self, power_seed: int | None = None) -> None:
        """Kill the process, simulate a power cut if a seed is given, and start again."""
        await self.kill()
        if power_seed is not None and isinstance(self.backend, VirtualBackend):
            self.backend.cut_power(power_seed)
        await self.start()

    # --- for scenarios ----------------------------------------------------------------------------------------------
    async def sleep(self, seconds: float) -> None:
        """Sleep on the server's clock."""
        await self.process.runtime.clock.sleep(seconds)

    async def settle(self, calm_s: float = 5.0) -> None:
        """Wait until background work is idle: no shard's manifest changes for `calm_s`."""
        while True:
            before = await self._versions()
            await self.sleep(calm_s)
            if before == await self._versions():
                return

    async def _versions(self) -> object:
        items = await self.meta.range("shard/")
        return [(item.key, item.mod_revision) for item in items]

    @property
    def meta(self) -> MetaStore:
        """The meta store."""
        return self.process.meta


Scenario = Callable[[World], Awaitable[None]]


def play(
    scenario: Scenario,
    options: Options | None = None,
    *,
    seed: int = 0,
    parts: MakeRoles | None = None,
    check: Callable[[World], Awaitable[None]] | None = None,
) -> World:
    """Run a scenario on a new server in virtual time, then `check`. An unexpected task failure fails the test."""
    world = World(VirtualBackend(seed), options or Options(), parts or Roles)

    async def main() -> None:
        async with asyncio.timeout(LASTS_S_MAX):
            await world.start()
            await unless_died(world, scenario(world))
            if check is not None:
                await unless_died(world, check(world))
            if world.running:
                await world.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
    raise_unexpected(world)
    return world


async def unless_died(world: World, steps: Awaitable[None]) -> None:
    """Await `steps`, but raise as soon as a server task fails, because they might otherwise wait forever."""
    taking = asyncio.ensure_future(steps)
    world.died.clear()
    dying = asyncio.ensure_future(world.died.wait())
    try:
        await asyncio.wait((taking, dying), return_when=asyncio.FIRST_COMPLETED)
        if not taking.done():
            raise_unexpected(world)
        await taking
    finally:
        dying.cancel()
        taking.cancel()


def raise_unexpected(world: World) -> None:
    """Raise the first error that ended a task, ignoring power cuts."""
    for name, error in world.failures:
        if not isinstance(error, PowerCut):
            raise AssertionError(f"task {name} died") from error


async def outcome[T](call: Awaitable[T]) -> T | ElanusError:
    """Return a call's result, or the `ElanusError` it raised."""
    try:
        return await call
    except ElanusError as error:
        return error
