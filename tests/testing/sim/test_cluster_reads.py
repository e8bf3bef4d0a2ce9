"""In a cluster, a read with cached plans returns the bytes of an unpruned one with new plans, after any change."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest
from msgspec.structs import replace

from elanus.model.row_policies import PutRowPolicyRequest, RowAction, SetTagsRequest
from elanus.nodes.streaming import shard_plan, shard_reader
from elanus.nodes.streaming.delegator import Delegator
from elanus.testing.client import Client, row
from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play as play_plan
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.nodes.reads.test_read_plan import SESSION, Player, draw_steps
from tests.support.mutation import mutate
from tests.testing.sim.mutants import with_lagging_followers

pytestmark = pytest.mark.slow


class _World:
    """What `Player` needs of a server."""

    def __init__(self, cluster: VirtualCluster) -> None:
        self._cluster = cluster
        self.proxy, self.sleep, self.settle = cluster.proxy_at("proxy-1"), cluster.sleep, cluster.sleep

    async def restart(self) -> None:
        """Make the query nodes forget their plans."""
        for name in ("query-1", "query-2"):
            self._cluster.crash(name)
        await self.sleep(20)


class _ClusterPlayer(Player):
    async def compare(self, read: Callable[..., Awaitable[Any]], shape: dict[str, Any]) -> None:
        if shape.get("consistency", SESSION) is SESSION:  # Otherwise a follower may lag behind.
            shape = {**shape, "consistency": replace(SESSION, guarantee_timestamp=self.written)}
        cached = await read(**shape)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shard_reader, "find_plan", lambda *read, checks: (shard_plan._new_plan(*read), False))
            patch.setattr(shard_reader, "prune_segments", lambda *_: None)
            whole = await read(**shape)
        assert cached[0] == whole[0] == (await read(**shape))[0], (read, shape)


def play(seed: int, steps: list[Any] | None = None) -> None:
    rng = random.Random(seed)

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.sleep(1)
        player = _ClusterPlayer(cast("Any", _World(cluster)))
        await player.play(steps or draw_steps(rng), rng.randint(1, 3), rng, replicas=1 + seed % 2)

    simulate(scenario, seed=seed)


@pytest.mark.parametrize(
    "seeds",
    [
        range(2),
        pytest.param(range(2, 5), marks=pytest.mark.extended),
        pytest.param(range(5, 200), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["few", "more", "many"],
)
def test_cached_plans_equal_new_ones(seeds: range) -> None:
    before = shard_plan.SEARCH_PLANS[True].value
    for seed in seeds:
        play(seed)
    assert shard_plan.SEARCH_PLANS[True].value - before > 10 * len(seeds)


@pytest.mark.extended
def test_simulator_detects_a_read_that_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch, Delegator, "_wait_and_start", "await self.wait(read)", "pass")
    failures = (play_plan(with_lagging_followers(plan_of(seed, "cluster"))).failure for seed in range(1, 9))
    assert "T1" in next(filter(None, failures), "")


def test_principals_share_a_plan_and_see_their_own_rows() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.sleep(1)
        client, text = Client(cluster), "value == $current_principal_tags['value']"
        await client.create(properties={"rls.enabled": "true"})
        await client.insert([row(key, key % 3) for key in range(6)], skip_rls=True)
        await client.flush()
        policy = PutRowPolicyRequest(collection="c", name="p", actions=(RowAction.SEARCH,), using=text)
        await cluster.proxy.put_row_policy(policy)
        for value in range(3):
            await cluster.proxy.set_principal_tags(
                SetTagsRequest(collection="c", principal=str(value), tags={"value": value})
            )
        await cluster.sleep(5)
        before = shard_plan.SEARCH_PLANS[True].value
        for value in 5 * [0, 1, 0, 1, 2]:
            assert sorted(key for key, _ in await client.search([0, 0], principal=str(value))) == [value, value + 3]
        assert shard_plan.SEARCH_PLANS[True].value - before > 15

    simulate(scenario)
