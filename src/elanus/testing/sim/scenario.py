"""Custom scenarios on a virtual cluster, written with `testing.client` and reproducible from a seed.

async def scenario(cluster: VirtualCluster) -> None:
    client = Client(cluster)
    await client.create()
    await client.upsert([row(1, 10)])
    cluster.crash("streaming-1")
    assert await client.values() == {1: 10}

simulate(scenario, seed=7)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, cast

from elanus.access.authorize import Authorizer
from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import Delete, MetaStore
from elanus.nodes.protocols.contracts import Frontend
from elanus.objects import paths
from elanus.objects.store import ObjectStore
from elanus.testing.sim.bucket import BucketClient
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.faults import Fault
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import State
from elanus.testing.sim.meta import MetaClient
from elanus.testing.sim.online_checks import OPERATOR
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.run import ClientSite, MakeShape, Outcome, Run, play_steps
from elanus.testing.sim.workload import Load

READY_S_MAX: Final = 30.0
LEASES_END_S: Final = 3.0
"""The time beyond its TTL within which a lease expires."""
OPERATE_POLL_S: Final = 0.05
_IDLE: Final = Load(clients=0, operations=0, collections=0)


Work = Callable[[Runtime, MetaStore, ObjectStore], Coroutine[Any, Any, object]]
"""An operator command that works on the cluster's stores."""


class VirtualCluster:
    """A scenario's handle on a cluster with two processes per role: `streaming-1`, `query-2`, `proxy-1` and so on."""

    def __init__(self, run: Run, site: ClientSite) -> None:
        self._run = run
        self._site = site
        self._operator = Host(OPERATOR, "client", run.plan.seed, run.trace)

    @property
    def proxy(self) -> Frontend:
        """A proxy, for `testing.client.Client`."""
        return self._site.proxy

    def proxy_at(self, name: str) -> Frontend:
        """Return the proxy on this host."""
        return self._site.proxies()[self.shape.addresses().index(name)]

    def rights(self) -> dict[str, Authorizer]:
        """Return the privileges that each proxy would enforce now. Requires `simulate(controls_access=True)`."""
        return self.shape.rights()

    async def sleep(self, seconds: float) -> None:
        """Sleep in virtual time."""
        await self._site.sleep(seconds)

    def now_s(self) -> float:
        """Return the virtual seconds since the start."""
        return self._site.now_s()

    # --- the whole cluster ------------------------------------------------------------------------------------------
    @property
    def shape(self) -> Cluster:
        """The cluster's hosts and stores."""
        return cast("Cluster", self._run.shape)

    async def start(self) -> None:
        """Start every process, and wait until the proxies respond."""
        self.shape.start()
        await _ready(self._site)

    async def stop(self) -> None:
        """Kill every process, and wait until their leases have expired."""
        self.shape.stop()
        await self.sleep(self.shape.plan.lease_s + LEASES_END_S)

    def lose_metadata(self) -> None:
        """Empty the meta store as if it were new. The cluster may get a different id."""
        server = self.shape.meta_server
        self.shape.object_history.contents.pop(paths.CLUSTER, None)
        server.execute([Delete(key) for key in server.state.items])

    async def operate(self, work: Work, *, dies_after: int = 0) -> bool:
        """Run `work` like an operator command outside the cluster, and return whether it finished.

        If `dies_after` is set, the command is killed after that many callbacks.
        """
        shape, host = self.shape, self._operator
        incarnation = host.begin()
        runtime = host.runtime(lambda _, task, error: shape.broken.append(error))
        coroutine = work(runtime, MetaClient(shape.meta_server, host, runtime), BucketClient(shape.bucket, host))
        task = incarnation.start(coroutine, "command")
        if dies_after:
            incarnation.light_fuse(dies_after)
        while not task.done() and incarnation.state is not State.DEAD:
            await self.sleep(OPERATE_POLL_S)
        host.end()
        if not task.done():
            return False
        task.result()
        return True

    # --- faults -----------------------------------------------------------------------------------------------------
    def _host(self, name: str) -> Host:
        return self._run.shape.hosts[name]

    def crash(self, name: str) -> None:
        """Kill the process; its host restarts it within half a second."""
        self._run.shape.crash(self._host(name))

    def pause(self, name: str) -> None:
        """Pause the process as SIGSTOP does."""
        host = self._host(name)
        if host.incarnation is not None:
            host.incarnation.pause()
            self._run.network.paused(host)

    def resume(self, name: str) -> None:
        """Resume a paused process."""
        incarnation = self._host(name).incarnation
        if incarnation is not None:
            incarnation.resume()

    def cut(self, one: str, other: str) -> None:
        """Block all messages between two hosts until `mend` is called."""
        self._run.network.cuts.update({(one, other): "partition", (other, one): "partition"})

    def mend(self) -> None:
        """Remove all network partitions."""
        self._run.network.cuts.clear()

    def step_clock(self, name: str, milliseconds: int) -> None:
        """Step the host's wall clock."""
        self._host(name).clock.skew_ms += milliseconds

    def inject(self, kind: str, name: str, for_s: float, strength: float = 0.5) -> None:
        """Inject any fault from `testing.sim.faults`, starting now and lasting `for_s`."""
        self._run.injector.begin([Fault(kind, name, 0.0, for_s, strength)])


Scenario = Callable[[VirtualCluster], Awaitable[None]]


def simulate(
    scenario: Scenario,
    *,
    seed: int = 0,
    make: MakeShape | None = None,
    controls_access: bool = False,
    log_on_broker: bool = False,
) -> Outcome:
    """Run a scenario on a new cluster, then heal all faults, wait, and check every invariant.

    Raises `AssertionError` for a violation or a failed assertion in the scenario.
    """
    plan = Plan(seed=seed, shape="cluster", load=_IDLE, controls_access=controls_access, log_on_broker=log_on_broker)

    async def steps(run: Run) -> None:
        site = ClientSite(run, "client")
        run.shape.start()

        async def take() -> None:
            await _ready(site)
            await scenario(VirtualCluster(run, site))

        await run.until([site.incarnation.start(take(), "scenario")])
        run.injector.heal()
        await run.rest()
        await run.check()

    outcome = play_steps(plan, steps, make)
    if outcome.failure:
        raise AssertionError(outcome.failure)
    return outcome


def simulate_unchecked(scenario: Scenario, *, seed: int = 0) -> None:
    """Run a scenario on a cluster that is not started yet, and whose rows need not come from its own WAL.

    Only the online checks apply, not the final ones, which compare the rows with the WAL's history.
    """

    async def steps(run: Run) -> None:
        site = ClientSite(run, "client")

        async def play() -> None:
            await scenario(VirtualCluster(run, site))

        await run.until([site.incarnation.start(play(), "scenario")])

    outcome = play_steps(Plan(seed=seed, shape="cluster", load=_IDLE), steps, None)
    if outcome.failure:
        raise AssertionError(outcome.failure)


async def _ready(site: ClientSite) -> None:
    """Wait until every proxy responds, since a scenario may call any of them."""
    end_s = site.now_s() + READY_S_MAX
    for proxy in site.proxies():
        while True:
            try:
                await proxy.list_databases()
                break
            except ElanusError:
                if site.now_s() > end_s:
                    raise
                await site.sleep(0.05)
