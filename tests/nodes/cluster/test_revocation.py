"""Once a revocation has returned, no proxy honours the privilege. Mutants show that each rule is needed."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, cast

import msgspec
import pytest

from elanus.access.changes import CreateUser, DropUser
from elanus.access.policy import ADMIN, User
from elanus.app.config.settings import AccessSettings, Settings
from elanus.app.server.roles import Roles
from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.nodes.coordinator.api import rbac
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyPropagator
from elanus.nodes.protocols.contracts import POLICY_TTL_S, Coordinator
from elanus.nodes.proxy.access import PolicyCache
from elanus.nodes.proxy.proxy import Proxy
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster

OPTIONS = ClusterOptions(coordinators=2, streaming=1, query=1, proxies=2, access=True)
ADA = User(name="ada", password_hash="x", roles=(ADMIN,))
Trouble = Callable[[ClusterWorld], Awaitable[None]]


def proxies(world: ClusterWorld) -> dict[str, Proxy]:
    return {name: one.process.proxy for name, one in world.members.items() if one.process.proxy is not None}


def allows(proxy: Proxy) -> bool:
    try:
        return proxy.rights().allows("ada", "Query", "default", "books")
    except UnavailableError:
        return False


async def change(world: ClusterWorld, change: CreateUser | DropUser) -> None:
    """Apply the change through the current leader, retrying until it succeeds."""
    while True:
        try:
            leading = cast("Coordinator", world.members[world.active].process.coordinator)
            return await leading.change_policy(change)
        except ElanusError, AssertionError:
            await world.sleep(0.1)


async def revoke(world: ClusterWorld, trouble: Trouble) -> None:
    """Grant a privilege, revoke it under a fault, and check that no proxy still honours it."""
    await change(world, CreateUser(user=ADA))
    while not all(allows(proxy) for proxy in proxies(world).values()):
        await world.sleep(0.1)
    await world.sleep(POLICY_TTL_S + 1.0)  # After this long, a leader waits only for the proxies it knows.
    allowed_s: dict[str, float] = {}

    async def look() -> None:
        while True:
            for name, proxy in proxies(world).items():
                if allows(proxy):
                    allowed_s[name] = world.clock.monotonic_s()
            await world.sleep(0.05)

    looking = world.tasks.spawn(look(), name="looking")
    await trouble(world)
    await change(world, DropUser(user="ada"))
    responded_s = world.clock.monotonic_s()
    await world.sleep(2 * POLICY_TTL_S)
    looking.cancel()
    late = {name: at_s - responded_s for name, at_s in allowed_s.items() if at_s > responded_s}
    assert not late, f"still allowed, in seconds after the answer: {late}"


async def calm(world: ClusterWorld) -> None:
    """Inject no fault."""


async def cut_off(world: ClusterWorld) -> None:
    """Partition a proxy from the coordinators."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2")


async def left_alone(world: ClusterWorld) -> None:
    """Isolate a proxy completely, so that it loses its membership."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2", "meta")
    await world.sleep(5.0)


async def unlisted(world: ClusterWorld) -> None:
    """Remove a proxy's membership while it still polls the coordinator."""
    world.cut("proxy 2", "meta")
    await world.sleep(5.0)


async def another_leads(world: ClusterWorld) -> None:
    """Partition a proxy, then kill the coordinator that sent it the policy."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2")
    await world.kill(world.active)


async def unheard(world: ClusterWorld) -> None:
    """Drop the replies to a proxy's requests."""
    deaf = proxies(world)["proxy 2"]
    known: Any = deaf.access.coordinator

    class Lost:
        async def lend_policy(self, *arguments: Any) -> Any:
            await known.lend_policy(*arguments)
            raise ReplyLostError("the answer was lost")

    async def not_told(policy: Any) -> None:
        raise UnavailableError("not reached")

    deaf.access.coordinator = cast("Coordinator", Lost())
    deaf.take_policy = not_told  # type: ignore[method-assign]


async def done_again(world: ClusterWorld) -> None:
    """Partition a proxy, and let the revoking client time out and retry."""
    await cut_off(world)
    first = world.tasks.spawn(change(world, DropUser(user="ada")), name="the first time")
    await world.sleep(5.0)
    first.cancel()


TROUBLES = (calm, cut_off, left_alone, unlisted, another_leads, unheard, done_again)


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize("trouble", TROUBLES, ids=lambda one: one.__name__)
def test_revoked_privilege_is_never_honoured(trouble: Trouble) -> None:
    play_cluster(lambda world: revoke(world, trouble), OPTIONS, seed=7)


async def anything(world: ClusterWorld, rng: random.Random) -> None:
    """Randomly cut and heal links, and kill and start coordinators."""
    for _ in range(rng.randint(1, 4)):
        proxy, other = rng.choice(("proxy 1", "proxy 2")), rng.choice(("coordinator 1", "coordinator 2", "meta"))
        leaders = [name for name in world.members if name.startswith("coordinator")]
        match rng.choice(("cut", "cut", "mend", "die")):
            case "cut":
                world.cut(proxy, other)
            case "mend":
                world.mend(proxy, other)
            case "die" if len(leaders) > 1:
                await world.kill(rng.choice(leaders))
                await world.join("coordinator")
        await world.sleep(rng.choice((0.0, 0.5, 3.0, 15.0)))


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_revocation_holds_under_random_faults(seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(world: ClusterWorld) -> None:
        for _ in range(2):
            await revoke(world, lambda world: anything(world, rng))
            for proxy in proxies(world):
                world.mend(proxy, "coordinator 1", "coordinator 2", "meta")

    play_cluster(scenario, OPTIONS, seed=seed)


class Trusting(Roles):
    """Mutant roles whose proxies cache the policy forever."""

    def proxy(self, *arguments: Any, **named: Any) -> Proxy:
        made = super().proxy(*arguments, **named)
        made.access = PolicyCache(self.context.runtime.clock, made.access.coordinator, inf)
        return made


def test_mutant_proxy_without_policy_expiry_is_detected() -> None:
    with pytest.raises(AssertionError, match="still allowed"):
        play_cluster(lambda world: revoke(world, cut_off), OPTIONS, seed=7, make=Trusting)


FORGETFUL: dict[str, tuple[Trouble, Any, str, Any]] = {
    "waits for nobody": (cut_off, rbac, "revokes_access", lambda change: False),
    "forgets who asked": (unlisted, PolicyPropagator, "record_refresh", lambda self, *who: None),
    "trusts the one before": (another_leads, PolicyPropagator, "_is_in_grace_period", lambda self: False),
}


@pytest.mark.extended
@pytest.mark.parametrize("fault", FORGETFUL)
def test_mutant_coordinator_is_detected(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    failure, *instead = FORGETFUL[fault]
    monkeypatch.setattr(*instead)
    with pytest.raises(AssertionError, match="still allowed"):
        play_cluster(lambda world: revoke(world, failure), OPTIONS, seed=7)


def test_resumed_proxy_does_not_use_stale_policy() -> None:
    """The proxy requests the policy, is paused, and resumes with a reply that predates the change."""

    async def scenario(world: ClusterWorld) -> None:
        await change(world, CreateUser(user=ADA))
        response = await cast("Any", world.members[world.active].process.coordinator).policy()

        class Late:
            async def lend_policy(self, *who: Any) -> Any:
                await world.sleep(POLICY_TTL_S + 1.0)
                return response

        frozen = PolicyCache(world.clock, cast("Coordinator", Late()))
        await frozen.fetch(99)
        with pytest.raises(UnavailableError, match="has not heard from the coordinator"):
            frozen.rights()

    play_cluster(scenario, OPTIONS, seed=7)


@pytest.mark.parametrize("keeps", [False, True])
def test_policy_outlives_etcd_only_if_the_operator_says_so(keeps: bool) -> None:
    class Options(ClusterOptions, frozen=True, kw_only=True):
        def settings(self) -> Settings:
            access = AccessSettings(enabled=True, keep_stale_policy=keeps)
            return msgspec.structs.replace(super().settings(), access=access)

    async def scenario(world: ClusterWorld) -> None:
        await change(world, CreateUser(user=ADA))
        await world.sleep(3)
        for name in world.members:
            world.cut(name, "meta")
        await world.sleep(POLICY_TTL_S + 1)
        assert allows(proxies(world)["proxy 1"]) == keeps

    play_cluster(scenario, Options(streaming=1, query=1))
