"""A right that was taken away is used at no proxy once whoever took it was answered; and the rule is needed."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, cast

import pytest

from elanus.access.changes import CreateUser, DropUser
from elanus.access.policy import ADMIN, User
from elanus.app.server.roles import Roles
from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.nodes.coordinator.api import rbac
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyHolders
from elanus.nodes.protocols.contracts import UNHEARD_S_MAX, Coordinator
from elanus.nodes.proxy.access import KnownAccess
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
    """By whichever coordinator leads, again and again until one has done it."""
    while True:
        try:
            leading = cast("Coordinator", world.members[world.active].process.coordinator)
            return await leading.change_policy(change)
        except (ElanusError, AssertionError):
            await world.sleep(0.1)


async def revoke(world: ClusterWorld, trouble: Trouble) -> None:
    """Give a right, take it away in some trouble, and see who still goes by it."""
    await change(world, CreateUser(user=ADA))
    while not all(allows(proxy) for proxy in proxies(world).values()):
        await world.sleep(0.1)
    await world.sleep(UNHEARD_S_MAX + 1.0)  # Who has led for so long waits only for those it knows of.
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
    answered_s = world.clock.monotonic_s()
    await world.sleep(2 * UNHEARD_S_MAX)
    looking.cancel()
    late = {name: at_s - answered_s for name, at_s in allowed_s.items() if at_s > answered_s}
    assert not late, f"still allowed, in seconds after the answer: {late}"


async def calm(world: ClusterWorld) -> None:
    """Nothing is wrong."""


async def cut_off(world: ClusterWorld) -> None:
    """A proxy reaches no coordinator."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2")


async def left_alone(world: ClusterWorld) -> None:
    """A proxy reaches nobody, and is taken off the list of nodes."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2", "meta")
    await world.sleep(5.0)


async def unlisted(world: ClusterWorld) -> None:
    """A proxy is taken off the list of nodes, and still asks the coordinator."""
    world.cut("proxy 2", "meta")
    await world.sleep(5.0)


async def another_leads(world: ClusterWorld) -> None:
    """A proxy is cut off, and then the coordinator that had told it its rights dies."""
    world.cut("proxy 2", "coordinator 1", "coordinator 2")
    await world.kill(world.active)


async def unheard(world: ClusterWorld) -> None:
    """A proxy asks, and hears nothing."""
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
    """A proxy is cut off, and whoever takes the right away has no patience and asks a second time."""
    await cut_off(world)
    first = world.tasks.spawn(change(world, DropUser(user="ada")), name="the first time")
    await world.sleep(5.0)
    first.cancel()


TROUBLES = (calm, cut_off, left_alone, unlisted, another_leads, unheard, done_again)


@pytest.mark.parametrize("trouble", TROUBLES, ids=lambda one: one.__name__)
def test_nobody_uses_a_right_after_it_was_taken_away(trouble: Trouble) -> None:
    play_cluster(lambda world: revoke(world, trouble), OPTIONS, seed=7)


async def anything(world: ClusterWorld, chance: random.Random) -> None:
    """Ways are cut and mended, and coordinators die and come, as drawn."""
    for _ in range(chance.randint(1, 4)):
        proxy, other = chance.choice(("proxy 1", "proxy 2")), chance.choice(("coordinator 1", "coordinator 2", "meta"))
        leaders = [name for name in world.members if name.startswith("coordinator")]
        match chance.choice(("cut", "cut", "mend", "die")):
            case "cut":
                world.cut(proxy, other)
            case "mend":
                world.mend(proxy, other)
            case "die" if len(leaders) > 1:
                await world.kill(chance.choice(leaders))
                await world.join("coordinator")
        await world.sleep(chance.choice((0.0, 0.5, 3.0, 15.0)))


@pytest.mark.parametrize("seed", range(3))
def test_nobody_does_whatever_happens(seed: int) -> None:
    chance = random.Random(seed)

    async def scenario(world: ClusterWorld) -> None:
        for _ in range(2):
            await revoke(world, lambda world: anything(world, chance))
            for proxy in proxies(world):
                world.mend(proxy, "coordinator 1", "coordinator 2", "meta")

    play_cluster(scenario, OPTIONS, seed=seed)


class Trusting(Roles):
    """Its proxies go by what they know for ever."""

    def proxy(self, *arguments: Any, **named: Any) -> Proxy:
        made = super().proxy(*arguments, **named)
        made.access = KnownAccess(self.context.runtime.clock, made.access.coordinator, inf)
        return made


def test_a_proxy_that_trusts_what_it_knows_breaks_the_rule() -> None:
    with pytest.raises(AssertionError, match="still allowed"):
        play_cluster(lambda world: revoke(world, cut_off), OPTIONS, seed=7, make=Trusting)


FORGETFUL: dict[str, tuple[Trouble, Any, str, Any]] = {
    "waits for nobody": (cut_off, rbac, "takes_away", lambda change: False),
    "forgets who asked": (unlisted, PolicyHolders, "asks", lambda self, *who: None),
    "trusts the one before": (another_leads, PolicyHolders, "_is_young", lambda self: False),
}


@pytest.mark.parametrize("fault", FORGETFUL)
def test_a_coordinator_breaks_the_rule_that(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    trouble, *instead = FORGETFUL[fault]
    monkeypatch.setattr(*instead)
    with pytest.raises(AssertionError, match="still allowed"):
        play_cluster(lambda world: revoke(world, trouble), OPTIONS, seed=7)


def test_a_frozen_proxy_does_not_wake_with_old_rights() -> None:
    """It asks, freezes, and goes on with an answer that is older than the change."""

    async def scenario(world: ClusterWorld) -> None:
        await change(world, CreateUser(user=ADA))
        answer = await cast("Any", world.members[world.active].process.coordinator).policy()

        class Late:
            async def lend_policy(self, *who: Any) -> Any:
                await world.sleep(UNHEARD_S_MAX + 1.0)
                return answer

        frozen = KnownAccess(world.clock, cast("Coordinator", Late()))
        await frozen.ask(99)
        with pytest.raises(UnavailableError, match="has not heard from the coordinator"):
            frozen.rights()

    play_cluster(scenario, OPTIONS, seed=7)
