"""Runs in which one fault is not mended, and the cluster must work around it.

- H1: Three leases after a node breaks, every operation succeeds at its first attempt, through every ready proxy.
- H2: The status is then not `ok`, and names the node. It names no other.
- H3: A slow node, or an outage that all nodes of a role share, evicts nobody. A slow node causes no move either.
- H4: Once the fault is mended after all, the node returns and the status is `ok`.

The other guarantees are checked as in any run.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple, cast

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import ElanusError
from elanus.model.imports import WRITE_MODE, ImportJobsRequest, ImportRequest, ImportState
from elanus.model.status import StatusReport
from elanus.nodes.protocols.contracts import Frontend
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.testing.client import Client, rows
from elanus.testing.history import GuaranteeViolation
from elanus.testing.sim.bucket import BucketClient
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.lasting_faults import (
    SLOW,
    LastingFault,
    LastingInjector,
    draw_broken_node,
    draw_shared_outage,
    draw_slow_node,
)
from elanus.testing.sim.plan import BROKER_EVERY, Plan
from elanus.testing.sim.run import ClientSite, Outcome, Run, make_cluster, play_steps
from elanus.testing.sim.workload import FIELDS, MAIN, PARTITIONS, Load, UnknownOutcome, Worker

HEALING_LEASES: Final = 3
RETURN_LEASES: Final = 3
HARMLESS_EVERY: Final = 5
"""One in this many seeds has a slow node or a shared outage instead of a broken node."""
OPERATION_S_MAX: Final = 10.0
PAUSE_S_MAX: Final = 4.0
"""Between a client's operations while the fault is not yet worked around."""
IMPORTED: Final = "imported"
IMPORTED_KEYS: Final = range(6)
LASTS_S_MAX: Final = 600.0


class HealingPlan(NamedTuple):
    """A run and its fault. Unless `has_traffic`, clients wait until the cluster has had its time."""

    plan: Plan
    fault: LastingFault
    has_traffic: bool

    @property
    def is_harmless(self) -> bool:
        """Whether no node is to blame."""
        return self.fault.kind == SLOW or len(self.fault.hosts) > 1


def plan_healing(seed: int) -> HealingPlan:
    """Return the plan for a seed."""
    rng = random.Random(f"{seed} healing")
    lease_s = rng.choice((10.0, 15.0))
    if seed % HARMLESS_EVERY:
        fault = draw_broken_node(rng, lease_s)
    else:
        fault = draw_slow_node(rng) if rng.random() < 1 / 3 else draw_shared_outage(rng, lease_s)
    plan = Plan(
        seed=seed,
        shape="cluster",
        load=Load(hot_keys=6, replicas=rng.choice((1, 1, 2))),
        lease_s=lease_s,
        log_on_broker=fault.kind == "broker" or seed % BROKER_EVERY == 0,
    )
    return HealingPlan(plan, fault, has_traffic=_needs_calls(fault) or rng.random() < 0.5)


def play_healing(healing: HealingPlan) -> Outcome:
    """Run a plan, and check H1 to H4 and every other guarantee."""

    async def steps(run: Run) -> None:
        run.shape.start()
        site = _BalancedSite(run)
        await run.until([site.incarnation.start(_HealingRun(run, site, healing).play(), "healing")])
        await run.rest()
        await run.check()

    return play_steps(healing.plan, steps, make_cluster(_create_roles), LASTS_S_MAX)


def _needs_calls(fault: LastingFault) -> bool:
    """Return whether idle probes may miss the fault: they only read, and can fall into its pauses."""
    return fault.kind == "store_read_only" or bool(fault.on_s)


def _create_roles(context: ProcessContext) -> Roles:
    """Give query and data nodes a disk cache, as in a real cluster."""
    roles = Roles(context)
    if cast("BucketClient", context.objects).host.role in ("query", "data"):
        cache = CachedObjectStore(context.runtime, context.objects, "/cache", CacheLimits(memory_bytes_max=0))
        cache.prepare()
        roles.context = replace(context, objects=cache)
    return roles


class _BalancedSite(ClientSite):
    """A client behind a load balancer, which uses the proxy `chosen` if that is set, and otherwise any ready one."""

    def __init__(self, run: Run) -> None:
        super().__init__(run, "client")
        self.chosen = ""
        self._cluster = cast("Cluster", run.shape)

    def list_ready(self) -> list[str]:
        """Return the addresses of the proxies that are not evicted."""
        processes = self._cluster.processes
        return [name for name in self._cluster.addresses() if name not in processes or not processes[name].eviction]

    @property
    def proxy(self) -> Frontend:
        return self._connect(self.chosen or self._rng.choice(self.list_ready()))


class _HealingRun:
    """The steps of one run."""

    def __init__(self, run: Run, site: _BalancedSite, healing: HealingPlan) -> None:
        self._cluster = cast("Cluster", run.shape)
        self._site = site
        self._healing = healing
        self._fault = healing.fault
        self._plan = healing.plan
        self._rng = random.Random(f"{run.plan.seed} operations")
        self._worker = Worker(site, run.plan.load, run.record, self._rng, 1)
        self._objects = BucketClient(self._cluster.bucket, site.host)
        self._number = 0
        self._operations: dict[str, Callable[[], Awaitable[object]]] = {
            "upsert": self._worker.do_upsert,
            "read": self._worker.read_all,
            "flush": Client(site, MAIN, FIELDS).flush,
            "compaction": Client(site, MAIN, FIELDS).compact,
            "import": self._import,
            "DDL": self._define,
        }

    async def play(self) -> None:
        site, lease_s = self._site, self._plan.lease_s
        await self._set_up()
        await site.sleep(self._rng.uniform(0, lease_s))  # The fault begins at any phase of the probes.
        injector, moves = LastingInjector(self._cluster, self._fault), self._cluster.moves
        injector.begin()
        is_met = await self._let_time_pass()
        if self._healing.is_harmless:
            await self._check_harmless(moves)
        elif is_met:
            await self._check_status()
            await self._check_operations()
        injector.mend()
        await self._wait_for_return()
        self._check_evictions()
        await self._worker.read_all()
        await Client(site, IMPORTED).drop()  # Imported rows are in no WAL, with which the last checks compare.

    async def _set_up(self) -> None:
        plan, site = self._plan, self._site
        while len(self._cluster.processes) < len(self._cluster.hosts):
            await site.sleep(0.1)
        await site.sleep(1.0)
        main = Client(site, MAIN, FIELDS)
        await main.create(shard_count=plan.shard_count, replicas=plan.load.replicas)
        await main.create_partition(PARTITIONS[1])
        await Client(site, IMPORTED).create(shard_count=plan.shard_count, replicas=plan.load.replicas)
        for operation in ("upsert", "flush", "import"):
            await self._operations[operation]()

    # --- operations -------------------------------------------------------------------------------------------------
    async def _import(self) -> None:
        """Replace all rows of a collection, and read them."""
        self._number += 1
        site, value, name = self._site, self._number, f"import/{self._number}.json"
        await self._objects.put(name, json.dumps(rows(IMPORTED_KEYS, value)).encode())
        request = ImportRequest(collection=IMPORTED, groups=((name,),), options={WRITE_MODE: "upsert"})
        job = ImportJobsRequest(job_id=await site.proxy.begin_import(request))
        while not (reply := (await site.proxy.import_jobs(job))[0]).state.is_over:
            await site.sleep(0.25)
        if reply.state is not ImportState.COMPLETED:
            raise GuaranteeViolation(f"H1: an import failed: {reply.reason}")
        values = await Client(site, IMPORTED).values()
        # A job that this client gave up on may commit later than this one.
        if values.keys() != set(IMPORTED_KEYS) or len(set(values.values())) != 1:
            raise GuaranteeViolation(f"T15: a Strong read saw a part of an import: {values}")

    async def _define(self) -> None:
        self._number += 1
        client = Client(self._site, f"new_{self._number}")
        await client.create(shard_count=self._plan.shard_count)
        await client.drop()

    async def _run_traffic(self) -> None:
        while True:
            with suppress(ElanusError, UnknownOutcome, TimeoutError):
                async with asyncio.timeout(OPERATION_S_MAX / 2):
                    await self._rng.choice(list(self._operations.values()))()
            await self._site.sleep(self._rng.uniform(0, PAUSE_S_MAX))

    async def _let_time_pass(self) -> bool:
        """Wait until the cluster has had its time. Return False if it cannot have met the fault.

        If only real calls are sure to meet the fault, the time counts from the first one that did.
        """
        site, events = self._site, self._cluster.trace.events
        healing_s = HEALING_LEASES * self._plan.lease_s
        began_s, first_event = site.now_s(), len(events)
        traffic = site.incarnation.start(self._run_traffic(), "traffic") if self._healing.has_traffic else None
        await site.sleep(healing_s)
        strikes = (event for event in events[first_event:] if event.is_fault and event.what != "reorder")
        met_s = next((event.at_s for event in strikes), None)
        if _needs_calls(self._fault) and met_s is not None:
            await site.sleep(met_s - began_s)
        if traffic is not None:
            if traffic.done():
                traffic.result()
            traffic.cancel()
        return met_s is not None or not _needs_calls(self._fault)

    # --- checks -----------------------------------------------------------------------------------------------------
    async def _check_operations(self) -> None:
        """Run each operation once. The ready proxies take turns at the costly ones, and all write and read."""
        site, ready = self._site, self._site.list_ready()
        steps = [(proxy, name) for proxy in ready for name in ("upsert", "read")]
        steps += [(self._rng.choice(ready), name) for name in self._operations if name not in ("upsert", "read")]
        for site.chosen, name in steps:
            try:
                async with asyncio.timeout(OPERATION_S_MAX):
                    await self._operations[name]()
            except (ElanusError, UnknownOutcome, TimeoutError) as error:
                raise GuaranteeViolation(f"H1: {name} at {site.chosen} fails: {error!r}") from error
        site.chosen = ""

    async def _check_status(self) -> None:
        report = await self._site.proxy.status_report()
        messages = [warning.message for warning in report.warnings if warning.kind == "node_unfit"]
        host = self._cluster.hosts[self._fault.hosts[0]]
        name = f"{host.role} {self._cluster.processes[host.name].node_id}"
        is_named = any(f"{name}{end}" in message for message in messages for end in (" ", ";", ","))
        if report.health == "ok" or not is_named:
            raise GuaranteeViolation(f"H2: the status does not name {name}: {_describe(report)}")
        if not {node.id for node in report.nodes if node.unfit is not None} <= self._list_culprit_ids():
            raise GuaranteeViolation(f"H2: the status names another node than {name}: {_describe(report)}")

    def _list_culprit_ids(self) -> set[int]:
        """Return the nodes that may be blamed. Nothing tells which end has broken a single link."""
        if self._healing.is_harmless:
            return set()
        hosts = (*self._fault.hosts, *(self._fault.peers if self._fault.kind == "cut_from_one" else ()))
        return {self._cluster.processes[name].node_id for name in hosts}

    def _check_evictions(self) -> None:
        culprits = {f"node={node_id}" for node_id in self._list_culprit_ids()}
        for event in self._cluster.trace.events:
            if event.what == "node.evicted" and culprits.isdisjoint(str(event.detail).split()):
                guarantee = "H3" if self._healing.is_harmless else "H2"
                raise GuaranteeViolation(f"{guarantee}: an innocent node was evicted: {event.detail}")

    async def _check_harmless(self, earlier_moves: int) -> None:
        fault = self._fault
        if not fault.peers and self._cluster.moves > earlier_moves:
            raise GuaranteeViolation("H3: a channel has moved")
        if fault.kind != SLOW and not _needs_calls(fault):
            report = await self._site.proxy.status_report()
            if report.health == "ok":
                raise GuaranteeViolation(f"H2: the status hides an outage: {_describe(report)}")

    async def _wait_for_return(self) -> None:
        site, lease_s = self._site, self._plan.lease_s
        end_s = site.now_s() + RETURN_LEASES * lease_s
        while True:
            await site.sleep(lease_s / 3)
            report = await site.proxy.status_report()
            if report.health == "ok":
                return
            if site.now_s() > end_s:
                raise GuaranteeViolation(f"H4: the status is not ok after the fault: {_describe(report)}")


def _describe(report: StatusReport) -> str:
    return f"{report.health}, {[warning.message for warning in report.warnings]}"
