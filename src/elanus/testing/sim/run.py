"""Runs one plan and reports the outcome.

The deployment starts, and clients work while the injector executes the plan. Then all faults are healed, the clients
finish, background work settles, every key is read again at Strong, and all invariants are checked. A run that does not
finish within `LASTS_S_MAX` virtual seconds also fails, as a liveness violation.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol

import msgspec
import pyarrow as pa
from threadpoolctl import threadpool_limits

from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.index.scan.faiss_kernels import initialize_thread
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.election import Leadership
from elanus.nodes.coordinator.leader import Leader, LeaderLimits
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Frontend
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.delegator import BOUNDED_STALENESS_S
from elanus.nodes.streaming.shard_plan import SEARCH_PLANS
from elanus.nodes.streaming.shard_reader import count_reads
from elanus.objects.cache import CachedObjectStore
from elanus.objects.store import ObjectStore
from elanus.testing.client import REPEATED_KEYS, Client
from elanus.testing.fakes.small_cache import open_small_cache
from elanus.testing.fakes.virtual_time import Deadlock
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim import join_workload
from elanus.testing.sim.bucket import BucketClient
from elanus.testing.sim.bucket_servers import BucketServers
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.conflict_workload import ConflictWorker
from elanus.testing.sim.faults import Injector, Machines
from elanus.testing.sim.history_workload import HistoryWorker, create_history_collection
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.join_workload import JoinWorker
from elanus.testing.sim.linearizability import ClientHistory, check
from elanus.testing.sim.loop import Crashed, SimLoop, nap
from elanus.testing.sim.network import Network, SimTransport
from elanus.testing.sim.plan import LASTS_S, Plan
from elanus.testing.sim.repeated_read_workload import TIMELINE, RepeatedReadWorker
from elanus.testing.sim.standalone import Standalone
from elanus.testing.sim.trace import Trace
from elanus.testing.sim.unique_workload import InsertedKeys, UniqueKeysWorker, create_unique_collections
from elanus.testing.sim.workload import FIELDS, MAIN, PARTITIONS, DdlClient, Record, Score, UnknownOutcome, Worker

LASTS_S_MAX: Final = 120.0
REST_S: Final = 1.0
LOOKING_S_MAX: Final = 5.0
CHECKS_MAX: Final = 10
INDEXED_ROWS_MIN: Final = 2
QUOTAS: Final = {"collection.searchRate.max.vps": "20", "collection.queryRate.max.qps": "1000"}
"""The rate limits of the shared collection."""


@dataclass
class Outcome:
    """The result of a run. `failure` is empty if every invariant held."""

    plan: Plan
    failure: str = ""
    score: Score = field(default_factory=Score)
    struck: Counter[tuple[str, str]] = field(default_factory=Counter)
    virtual_s: float = 0.0
    steps: int = 0
    trace: Trace | None = None
    exits: int = 0
    moves: int = 0
    inline_reads: int = 0
    awaited_reads: int = 0
    cached_search_plans: int = 0
    new_search_plans: int = 0

    @property
    def digest(self) -> str:
        """A hash of the whole trace."""
        return "" if self.trace is None else self.trace.digest()


class Died(GuaranteeViolation):
    """A process failed with an error that no injected fault explains."""


class Shape(Machines, Protocol):
    """A simulated deployment."""

    broken: list[BaseException]
    exits: int
    moves: int

    def start(self) -> None:
        """Start every process."""
        ...

    def checking(self, *, comes_to_rest: bool = True) -> list[asyncio.Task[Any]]:
        """Start tasks that check all invariants on stored and served data.

        With `comes_to_rest`, no work may be pending.
        """
        ...

    def addresses(self) -> list[str]:
        """Return the addresses of the proxies."""
        ...

    def balance(self) -> bool:
        """Request a channel move and return whether it will happen."""
        ...


MakeShape = Callable[[Plan, Trace, Network], Shape]


class ClientSite:
    """A client's host, with its proxy connections and a clock."""

    def __init__(self, run: Run, name: str) -> None:
        self.trace = run.trace
        self.name = name
        self._run = run
        self.host = Host(name, "client", run.plan.seed, run.trace)
        self.incarnation = self.host.begin()
        self._rng = random.Random(f"{run.plan.seed} way of {name}")
        self._transport = SimTransport(run.network, self.host)
        self._known: dict[str, Frontend] = {}

    @property
    def proxy(self) -> Frontend:
        return self._connect(self._rng.choice(self._run.shape.addresses()))

    @property
    def backups(self) -> Backups:
        """The backup API of a cluster's first proxy."""
        return self._transport.connect(self._run.shape.addresses()[0], Backups)

    def proxies(self) -> list[Frontend]:
        """Return stubs for all proxies, whether or not they are up."""
        return [self._connect(address) for address in self._run.shape.addresses()]

    def _connect(self, address: str) -> Frontend:
        if address not in self._known:
            self._known[address] = self._transport.connect(address, Frontend)
        return self._known[address]

    def now_s(self) -> float:
        return asyncio.get_running_loop().time()

    async def sleep(self, seconds: float) -> None:
        await nap(seconds)

    async def balance(self) -> bool:
        return self._run.shape.balance()


class Run:
    """One simulation run, on its own event loop."""

    def __init__(self, plan: Plan, make: MakeShape) -> None:
        loop = asyncio.get_running_loop()
        self.plan = plan
        self.trace = Trace(loop.time)
        self.history = ClientHistory()
        self.score = Score()
        self.record = Record(self.history, self.score)
        self.network = Network(random.Random(f"{plan.seed} network"), self.trace)
        self.shape: Shape = make(plan, self.trace, self.network)
        self.injector = Injector(self.shape, random.Random(f"{plan.seed} faults"))

    async def play(self) -> None:
        """Set up, run the workload under faults, heal, and read everything back."""
        plan = self.plan
        self.shape.start()
        first = ClientSite(self, "client-0")
        await self.until([first.incarnation.start(self._set_up(first), "set up")])
        self.injector.begin(plan.faults)
        working = []
        for number in range(1, plan.load.clients + 1):
            site = ClientSite(self, f"client-{number}")
            worker = Worker(site, plan.load, self.record, random.Random(f"{plan.seed} client {number}"), number)
            working.append(site.incarnation.start(worker.run(), site.name))
        site = ClientSite(self, "definer")
        definer = DdlClient(site, self.score, random.Random(f"{plan.seed} definer"))
        working.append(site.incarnation.start(definer.run(plan.load.collections), site.name))
        versions = itertools.count(1)
        for number in range(1, plan.load.rivals + 1):
            site = ClientSite(self, f"rival-{number}")
            rival = ConflictWorker(site, plan.load, self.record, random.Random(f"{plan.seed} rival {number}"), versions)
            working.append(site.incarnation.start(rival.run(), site.name))
        inserted: InsertedKeys = defaultdict(set)
        for number in range(1, plan.load.unique_writers + 1):
            site = ClientSite(self, f"writer-{number}")
            writer = UniqueKeysWorker(site, plan.load, self.record, random.Random(f"{plan.seed} {site.name}"), inserted)
            working.append(site.incarnation.start(writer.run(), site.name))
        if plan.load.restores:
            site = ClientSite(self, "restorer")
            restorer = HistoryWorker(site, plan.load, self.record, random.Random(f"{plan.seed} restorer"))
            working.append(site.incarnation.start(restorer.run(), site.name))
        if plan.load.changes:
            site = ClientSite(self, "repeater")
            cluster = self.shape
            assert isinstance(cluster, Cluster)
            rng, objects = random.Random(f"{plan.seed} repeater"), BucketClient(cluster.bucket, site.host)
            repeater = RepeatedReadWorker(site, plan.load, self.record, rng, cluster, objects)
            working.append(site.incarnation.start(repeater.run(), site.name))
        if plan.load.joins:
            site = ClientSite(self, "joiner")
            joiner = JoinWorker(site, plan.load, self.record, random.Random(f"{plan.seed} joiner"), site.backups)
            steps = joiner.fill_segment, joiner.disturb_join
            working += [site.incarnation.start(joiner.repeat(step), site.name) for step in steps]
        await asyncio.wait(working, timeout=LASTS_S)
        self.injector.heal()
        await self.until(working)
        await self.until([first.incarnation.start(self._wind_up(first), "wind up")])

    async def _set_up(self, site: ClientSite) -> None:
        """Create the collection that all clients share."""
        client = Client(site, MAIN, FIELDS)
        while True:
            try:
                load = self.plan.load
                await client.create(
                    shard_count=self.plan.shard_count,
                    replicas=load.replicas,
                    index_type=load.index_type,
                    properties=QUOTAS | REPEATED_KEYS,  # An insert that applies twice then shows.
                )
                for partition in PARTITIONS[1:]:
                    await client.create_partition(partition)
                if load.unique_writers:
                    await create_unique_collections(site, self.plan.shard_count)
                if load.restores:
                    await create_history_collection(site, self.plan.shard_count)
                if load.changes:
                    await Client(site, TIMELINE).create(shard_count=self.plan.shard_count, replicas=load.replicas)
                return
            except ElanusError as error:
                self.trace.note(site.name, "refused", f"create: {type(error).__name__}: {error.message}")
                await site.sleep(0.1)

    async def _wind_up(self, site: ClientSite) -> None:
        """Read all keys three times: now, after a flush, and after a compaction."""
        client = Client(site, MAIN, FIELDS)
        worker = Worker(site, self.plan.load, self.record, random.Random(0), 0)
        await _insist(site, partial(client.load, replicas=self.plan.load.replicas))
        await _insist(site, worker.read_all)
        await _insist(site, worker.do_flush)
        await site.sleep(REST_S)
        await _insist(site, worker.read_all)
        await _insist(site, worker.do_compact)
        await site.sleep(REST_S)
        await _insist(site, worker.read_all)

    async def until(self, tasks: list[asyncio.Task[Any]]) -> None:
        """Wait for the tasks, raising early if a process fails unexpectedly."""
        while tasks:
            done, _ = await asyncio.wait(tasks, timeout=1.0, return_when=asyncio.FIRST_EXCEPTION)
            self._unbroken()
            for task in [one for one in tasks if one in done]:
                task.result()
                tasks.remove(task)

    async def rest(self) -> None:
        """Give background work time to settle."""
        await asyncio.sleep(REST_S)

    async def check(self) -> None:
        """Check every guarantee."""
        check(self.history, BOUNDED_STALENESS_S)
        for attempt in range(CHECKS_MAX):
            try:
                await self.until(self.shape.checking())
                break
            except ElanusError as error:
                # Channels may still be moving to other owners.
                if error.action not in (Action.RETRY, Action.ELSEWHERE) or attempt == CHECKS_MAX - 1:
                    raise
                self.trace.note("inspector", "refused", f"{type(error).__name__}: {error.message}")
                await asyncio.sleep(REST_S)
        self._unbroken()

    async def diagnose(self) -> None:
        """Diagnose a stuck run by raising any violation that is visible now.

        Retries, so that a crash-looping process can be inspected between two crashes.
        """
        check(self.history, BOUNDED_STALENESS_S)
        for _ in range(CHECKS_MAX):
            try:
                async with asyncio.timeout(LOOKING_S_MAX):
                    await self.until(self.shape.checking(comes_to_rest=False))
            except (ElanusError, TimeoutError) as error:
                self.trace.note("inspector", "refused", f"{type(error).__name__}: {error}")
            await asyncio.sleep(REST_S)

    def _unbroken(self) -> None:
        """Raise if a process failed with an unexpected error."""
        for error in (*self.shape.broken, *self.network.failed):
            if isinstance(error, GuaranteeViolation):
                raise error
            raise Died(f"{type(error).__name__}: {error}") from error


async def _insist(site: ClientSite, call: Any) -> None:
    while True:
        try:
            await call()
            return
        except UnknownOutcome:
            continue
        except ElanusError as error:
            site.trace.note(site.name, "refused", f"{type(error).__name__}: {error.message}")
            await site.sleep(0.2)


def one_thread() -> None:
    """Limit all libraries to one thread, because thread timing would make runs nondeterministic."""
    initialize_thread()
    threadpool_limits(1)
    pa.set_cpu_count(1)
    pa.set_io_thread_count(1)


def make_standalone(parts: MakeRoles | None = None) -> MakeShape:
    """Return a factory for a standalone server with these roles, or for two on a bucket if the plan says so."""

    def make(plan: Plan, trace: Trace, network: Network) -> Shape:
        kind = BucketServers if plan.shape == "bucket" else Standalone
        return kind(plan, trace, network, _indexing(plan, parts or Roles))

    return make


def make_cluster(make: MakeRoles = Roles) -> MakeShape:
    """Return a factory for a cluster whose processes have these roles."""
    return lambda plan, trace, network: Cluster(plan, trace, network, _evicting(plan, _indexing(plan, make)))


def _evicting(plan: Plan, make: MakeRoles) -> MakeRoles:
    """Wrap a role factory to give query nodes a small cache if the plan says so."""
    if not plan.has_small_caches:
        return make

    def made(context: ProcessContext) -> Roles:
        roles = make(context)
        query_kind = roles.query_kind

        def new_query_node(runtime: Runtime, objects: ObjectStore, *arguments: Any, **keywords: Any) -> QueryNode:
            if not isinstance(objects, CachedObjectStore):
                objects = open_small_cache(runtime, objects, "/cache")
            return query_kind(runtime, objects, *arguments, **keywords)

        roles.query_kind = new_query_node
        return roles

    return made


def _indexing(plan: Plan, make: MakeRoles) -> MakeRoles:
    """Wrap a role factory to index even tiny segments if the plan has an index, and to join them if it says so."""
    if plan.load.index_type == "FLAT":
        return make

    def made(context: ProcessContext) -> Roles:
        roles = make(context)
        made_leader = roles.leader

        def leader(leadership: Leadership, peers: Peers, limits: LeaderLimits) -> Leader:
            background = msgspec.structs.replace(limits.background, index_rows_min=INDEXED_ROWS_MIN)
            if plan.load.joins:
                background = msgspec.structs.replace(background, segment_bytes_max=join_workload.SEGMENT_BYTES_MAX)
            return made_leader(leadership, peers, replace(limits, background=background))

        roles.leader = leader  # type: ignore[method-assign]
        if plan.load.joins:
            roles.data_kind = join_workload.SlowlyJoiningNode
        return roles

    return made


Steps = Callable[[Run], Awaitable[None]]


def play(plan: Plan, make: MakeShape | None = None, lasts_s_max: float = LASTS_S_MAX) -> Outcome:
    """Run a plan. A run that exceeds `lasts_s_max` is considered stuck, diagnosed and ended."""

    async def steps(run: Run) -> None:
        await run.play()
        await run.check()

    return play_steps(plan, steps, make, lasts_s_max)


def play_steps(plan: Plan, steps: Steps, make: MakeShape | None = None, lasts_s_max: float = LASTS_S_MAX) -> Outcome:
    """Run `steps` on a new deployment.

    Garbage collection is off meanwhile, so that memory usage cannot affect timing. An `AssertionError` that is not a
    `GuaranteeViolation` propagates.
    """
    one_thread()
    collects = gc.isenabled()
    gc.disable()
    loop = SimLoop()
    outcome = Outcome(plan)
    make = make or (make_cluster() if plan.shape == "cluster" else make_standalone())
    unexpected: list[BaseException] = []

    def on_error(_: object, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, BaseException) and not isinstance(error, Crashed | ElanusError):
            unexpected.append(error)

    loop.set_exception_handler(on_error)

    async def main() -> None:
        run, (inline, awaited) = Run(plan, make), count_reads()
        cached_plans = SEARCH_PLANS[True].value
        new_plans = SEARCH_PLANS[False].value
        outcome.trace, outcome.score, outcome.struck = run.trace, run.score, run.trace.struck
        try:
            async with asyncio.timeout(lasts_s_max):
                await steps(run)
        except TimeoutError:
            outcome.failure = f"stuck after {lasts_s_max} virtual seconds"
            await run.diagnose()
        finally:
            outcome.exits, outcome.moves = run.shape.exits, run.shape.moves
            outcome.inline_reads, outcome.awaited_reads = count_reads()[0] - inline, count_reads()[1] - awaited
            outcome.cached_search_plans = int(SEARCH_PLANS[True].value - cached_plans)
            outcome.new_search_plans = int(SEARCH_PLANS[False].value - new_plans)
            for host in run.shape.hosts.values():
                host.end()

    try:
        _settle(loop, main(), outcome)
    finally:
        outcome.virtual_s, outcome.steps = loop.time(), loop.steps
        loop.close()
        if collects:
            gc.enable()
    if unexpected and not outcome.failure:
        outcome.failure = f"{type(unexpected[0]).__name__}: {unexpected[0]}"
    return outcome


def _settle(loop: SimLoop, main: Coroutine[Any, Any, None], outcome: Outcome) -> None:
    """Run to completion and record any violation as the outcome's failure."""
    task = loop.create_task(main, context=contextvars.Context())
    try:
        loop.run_until_complete(task)
    except Deadlock as error:
        outcome.failure = f"stuck: {error}"
    except GuaranteeViolation as error:
        outcome.failure = f"{error}"
    except ElanusError as error:
        outcome.failure = f"{type(error).__name__}: {error.message}"
