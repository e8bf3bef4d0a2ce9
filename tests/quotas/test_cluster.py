"""Proxies that share one limit, in virtual time."""

from __future__ import annotations

import msgspec
import pytest

from elanus.app.config.quotas import QuotaSettings
from elanus.app.config.settings import Settings
from elanus.model.errors import DeniedError
from elanus.model.requests import DatabaseRequest, FlushRequest, InsertRequest
from elanus.quotas.errors import RateLimitError
from elanus.quotas.limiter import BURST_S
from elanus.quotas.rates import Quota
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster

RATE = 40.0
STEP_S = 0.005


class Limited(ClusterOptions, frozen=True, kw_only=True):
    """Options with a cluster-wide flush rate limit."""

    def settings(self) -> Settings:
        return msgspec.structs.replace(super().settings(), quotas=QuotaSettings(flush_calls_s=f"{RATE}"))


class Closed(ClusterOptions, frozen=True, kw_only=True):
    """Options that deny writes and DDL."""

    def settings(self) -> Settings:
        closed = QuotaSettings(deny_writing=True, deny_definitions=True)
        return msgspec.structs.replace(super().settings(), quotas=closed)


async def asked_all(world: ClusterWorld, seconds: float) -> dict[str, int]:
    """Overload all proxies and return the number of calls that each admits."""
    passed = {name: 0 for name, member in world.members.items() if member.process.proxy is not None}
    for _ in range(round(seconds / STEP_S)):
        for name in passed:
            proxy = world.members[name].process.proxy
            assert proxy is not None
            try:
                await proxy.admit(Quota.FLUSH, FlushRequest())
                passed[name] += 1
            except RateLimitError as error:
                assert f"rate={RATE:g}" in error.message
        await world.sleep(STEP_S)
    return passed


def test_two_proxies_share_a_limit() -> None:
    async def scenario(world: ClusterWorld) -> None:
        await world.sleep(1.0)
        passed = await asked_all(world, 20.0)
        assert sorted(passed) == ["proxy 1", "proxy 2"]
        assert all(count == pytest.approx(RATE * 20 / 2, rel=0.1) for count in passed.values())
        assert sum(passed.values()) <= RATE * (20 + BURST_S) + len(passed)
        with pytest.raises(RateLimitError, match=r"\[rate=40\]; this proxy process's share is 20,"):
            for _ in range(round(RATE)):
                await world.proxy.admit(Quota.FLUSH, FlushRequest())

    play_cluster(scenario, Limited(proxies=2))


def test_the_limit_holds_while_proxies_come_and_go() -> None:
    """A new proxy starts with no share; a departed proxy's share is redistributed when its lease expires."""

    async def scenario(world: ClusterWorld) -> None:
        await world.sleep(1.0)
        total, lasted_s = 0, 0.0
        for change in (world.join("proxy"), world.kill("proxy 1"), world.kill(world.active), world.join("proxy")):
            await change
            total += sum((await asked_all(world, 10.0)).values())
            lasted_s += 10.0
        assert total <= RATE * (lasted_s + 5 * BURST_S) + 5
        alone = await asked_all(world, 5.0)
        assert sum(alone.values()) >= RATE * 5 * 0.9, "nothing of the limit is lost"

    play_cluster(scenario, Limited(proxies=2, coordinators=2))


def test_cluster_wide_denials() -> None:
    """The health check reports them, alongside resource shortages."""

    async def scenario(world: ClusterWorld) -> None:
        with pytest.raises(DeniedError):
            await world.proxy.admit(Quota.INSERT, InsertRequest(collection="notes"))
        with pytest.raises(DeniedError):
            await world.proxy.admit(Quota.FLUSH, FlushRequest())
        await world.proxy.admit(Quota.DATABASE, DatabaseRequest(database="new"))
        states = [one.state for one in await world.proxy.restrictions()]
        assert states == ["DenyToWrite", "DenyToDDL"]

    play_cluster(scenario, Closed())
