"""Nodes that leave hand over their work, so that no call fails."""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import Any, cast

import pytest

from elanus.model.requests import CollectionRequest
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming import flush_policy
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, rows

pytestmark = pytest.mark.slow

ROLES = ("coordinator", "streaming", "query", "data")


@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(n, marks=[pytest.mark.extended, pytest.mark.soak]) for n in range(3, 40))]
)
def test_all_roles_are_replaced_at_once_without_a_failed_call(seed: int) -> None:
    """As in `helm upgrade`, each role rolls independently of the others. The client retries nothing."""
    rng = random.Random(seed)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create(shard_count=2, replicas=1 + seed % 2)

        async def roll(role: str) -> None:
            for name in [one for one in world.members if one.startswith(role)]:
                await world.sleep(rng.random())
                await world.join(role)
                await world.sleep(rng.random() / 4)
                await world.leave(name, retry_timeout_s=20.0)

        rolling = asyncio.gather(*map(roll, ROLES))
        for turn in itertools.count():
            await client.insert(rows(range(2 * turn, 2 * turn + 2)))
            if turn % 8 == 0:
                await client.flush()
            assert await client.ids() == list(range(2 * turn + 2))
            if rolling.done():
                break
            await world.sleep(0.1)
        await rolling

    play_cluster(scenario, ClusterOptions(coordinators=2, pchannel_count=2), seed=seed, check=check_all)


@pytest.mark.parametrize(("bytes_max", "is_flushed"), [(100, True), (flush_policy.HANDOVER_BYTES_MAX, False)])
def test_owner_flushes_a_long_wal_before_it_leaves(
    monkeypatch: pytest.MonkeyPatch, bytes_max: int, is_flushed: bool
) -> None:
    monkeypatch.setattr(flush_policy, "HANDOVER_BYTES_MAX", bytes_max)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create()
        await client.insert(rows(range(50)))
        await world.leave(world.owner("elanus-dml_0"))
        successor = world.members[world.owner("elanus-dml_0")].process.streaming
        assert successor is not None
        assert bool((await successor.wal_usage()).shards) != is_flushed
        assert await client.ids() == list(range(50))

    play_cluster(scenario, ClusterOptions(pchannel_count=1), check=check_all)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("load_s", "has_coordinator", "is_complete", "stays_s"),
    [(20, True, True, 20), (20, False, False, 2), (90, True, False, 32)],
    ids=["while-loading", "no-progress", "limit"],
)
def test_draining_query_node_stays_while_its_segments_are_loaded_elsewhere(
    monkeypatch: pytest.MonkeyPatch, load_s: float, has_coordinator: bool, is_complete: bool, stays_s: float
) -> None:
    load_now = QueryNode.load

    async def load_slowly(self: QueryNode, load: Any) -> None:
        await asyncio.sleep(load_s)
        await load_now(self, load)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        await world.sleep(1)
        (name,) = [name for name, held in world.holders().items() if held]
        monkeypatch.setattr(QueryNode, "load", load_slowly)
        await world.kill("query 2" if name == "query 1" else "query 1")
        await world.join("query")
        if not has_coordinator:
            await world.kill(world.active)
        begun_s = world.clock.monotonic_s()
        assert await world.members[name].process.drain(2.0) == is_complete
        assert stays_s <= world.clock.monotonic_s() - begun_s < stays_s + 1
        assert await client.count() == 5

    play_cluster(scenario, ClusterOptions(handover_s_max=30, pchannel_count=1))


def test_uncached_collection_is_served_after_a_slow_failover_of_the_coordinator() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create()
        await client.insert(rows(range(3)))
        await cast("Any", world.proxy).invalidate(0)
        world.cut(world.active, "meta")  # so that it cannot revoke its lease
        await world.kill(world.active)
        described, found = await asyncio.gather(
            world.proxy.describe_collection(CollectionRequest(collection="c")), client.ids()
        )
        assert (described.name, found) == ("c", [0, 1, 2])

    play_cluster(scenario, ClusterOptions(coordinators=2, lease_s=10.0), check=check_all)
