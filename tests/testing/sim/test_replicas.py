"""With two replicas, a paused node delays no read for long."""

from __future__ import annotations

import pytest

from elanus.testing.client import Client, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.outages import BOUNDED, client_via, slowest_s

pytestmark = pytest.mark.slow


async def replicated(cluster: VirtualCluster, shard_count: int = 1) -> Client:
    """Return a client of a collection with two replicas, ten sealed rows of which one is deleted, and a growing one."""
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create(shard_count=shard_count, replicas=2)
    await client.insert(rows(range(10)))
    await client.flush()
    await client.insert(rows([10]))
    await client.delete_ids([0])
    await cluster.sleep(1)
    for _ in range(4):
        assert await client.count() == 10
    return client


@pytest.mark.parametrize("victim", ["streaming-1"])
def test_bounded_reads_go_on_beside_a_paused_node(victim: str) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = await replicated(cluster, shard_count=2)
        cluster.pause(victim)

        async def read() -> None:
            assert await client.count(consistency=BOUNDED) == 10

        assert await slowest_s(cluster, read, 6) < 0.5

    simulate(scenario)
