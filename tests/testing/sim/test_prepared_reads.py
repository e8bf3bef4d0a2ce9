"""In a cluster, a prepared read returns the bytes of the whole read after any change. Mutants show what that needs."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest
from msgspec.structs import replace

from elanus.model.row_policies import PutRowPolicyRequest, RowAction, SetTagsRequest
from elanus.nodes.protocols import prepared_reads
from elanus.nodes.proxy.reads.shards import ShardFanOut
from elanus.nodes.query.prepared_reads import PreparedSegmentReader
from elanus.nodes.streaming.delegator import PREPARED_READS
from elanus.nodes.streaming.prepared_reads import PreparedShardReader
from elanus.testing.client import Client, row
from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play as play_plan
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.nodes.reads.test_read_plan import SESSION, Player, draw_steps, mutate
from tests.testing.sim.mutants import with_lagging_followers

pytestmark = pytest.mark.slow


async def _declines(*_: Any) -> None:
    """Stands in for `ShardFanOut.read_prepared`, so that the whole read is sent."""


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
            patch.setattr(ShardFanOut, "read_prepared", _declines)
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
        pytest.param(range(2, 16), marks=pytest.mark.extended),
        pytest.param(range(16, 200), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["few", "more", "many"],
)
def test_prepared_reads_equal_whole_ones(seeds: range) -> None:
    before = PREPARED_READS.value
    for seed in seeds:
        play(seed)
    assert PREPARED_READS.value - before > 10 * len(seeds)


STEPS = ["seal", ("insert", [7, 8], "p"), ("delete", [1, 2]), "seal", ("upsert", [3, 4], "p"), ("delete", [0, 7])]
MUTANTS = {
    "a delegator's plan ignores the filter": (PreparedShardReader, "_find_plan", "else call.filter", 'else b""'),
    "a query node's plan ignores the filter": (PreparedSegmentReader, "_bind", "call.filter if", 'b"" if'),
    "one node's reply is forwarded despite growing rows": (
        PreparedShardReader,
        "_run",
        " and not searched_row_count and not found",
        "",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("mutant", MUTANTS)
def test_comparison_detects_a_wrong_plan(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch, *MUTANTS[mutant])
    with pytest.raises(AssertionError):
        for seed in range(40):
            play(seed, STEPS)


@pytest.mark.extended
def test_simulator_detects_a_prepared_read_that_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch, PreparedShardReader, "read", "await _wait(behind, call)", "pass")
    failures = (play_plan(with_lagging_followers(plan_of(seed, "cluster"))).failure for seed in range(1, 9))
    assert "T1" in next(filter(None, failures), "")


def test_plans_of_principals_differ_and_survive_their_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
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
        before = PREPARED_READS.value
        for value in 5 * [0, 1, 0, 1, 2]:
            assert sorted(key for key, _ in await client.search([0, 0], principal=str(value))) == [value, value + 3]
        assert PREPARED_READS.value - before > 15

    monkeypatch.setattr(prepared_reads, "PLANS_MAX", 2)
    simulate(scenario)
