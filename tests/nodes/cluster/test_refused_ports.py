"""A node whose port refuses connections is replaced long before its lease expires."""

from __future__ import annotations

from typing import Any, cast

import pytest

from elanus.nodes.cluster.membership import PORT_PROBE_S
from elanus.testing.client import Client, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all

pytestmark = pytest.mark.slow

OPTIONS = ClusterOptions(lease_s=60.0, pchannel_count=1)


async def filled(world: ClusterWorld) -> tuple[Client, dict[str, str]]:
    """Return a client of a collection with five sealed rows, and the node of each role that serves it."""
    client = Client(cast("Any", world))
    await client.create()
    await client.insert(rows(range(5)))
    await client.flush()
    await world.sleep(1)
    (holder,) = [name for name, held in world.holders().items() if held]
    return client, {"query": holder, "streaming": world.owner("elanus-dml_0")}


@pytest.mark.parametrize("role", ["query", "streaming"])
def test_killed_node_is_replaced_at_once(role: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client, serving = await filled(world)
        await world.kill(serving[role])
        killed_s = world.clock.monotonic_s()
        await client.insert(rows([5]))
        assert await client.count() == 6
        assert world.clock.monotonic_s() - killed_s < PORT_PROBE_S + 1

    play_cluster(scenario, OPTIONS, check=check_all)


@pytest.mark.parametrize("role", ["query", "streaming"])
def test_node_that_refused_but_lives_is_used_again(role: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client, serving = await filled(world)
        listening = dict(world.network.listening)
        world.network.vanish(serving[role])
        await client.insert(rows([5]))
        assert await client.count() == 6
        world.network.listening = listening
        await world.sleep(2 * PORT_PROBE_S)
        await world.kill(next(name for name in world.members if name.startswith(role) and name != serving[role]))
        await client.insert(rows([6]))
        assert await client.count() == 7

    play_cluster(scenario, OPTIONS, check=check_all)
