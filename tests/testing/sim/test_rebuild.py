"""Rebuilding a simulated cluster's lost meta store, with the command killed at any point."""

from __future__ import annotations

import random

import pytest

from elanus.app.admin.rebuild import rebuild_meta
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.records import CLUSTER
from elanus.meta.store import MetaStore
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, row
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectLog

SNAPSHOT_S = 2.0
CALLBACKS_MAX = 600
"""The command is killed within this many callbacks; a full run takes a few more."""


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("on_broker", [False, True], ids=["objects", "broker"])
@pytest.mark.parametrize("seed", range(3))
def test_no_row_is_lost_with_the_metadata(seed: int, on_broker: bool) -> None:
    rng = random.Random(seed)

    async def scenario(cluster: VirtualCluster) -> None:
        shape = cluster.shape

        async def command(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
            log = (
                shape.broker.log(shape.hosts["streaming-1"], runtime)
                if on_broker
                else ObjectLog(runtime, objects, merges_slots=False)
            )
            await rebuild_meta(runtime, meta, objects, log, lambda _: None)

        client, expected = Client(cluster), dict[int, int]()
        await client.create(shard_count=2)
        await cluster.sleep(SNAPSHOT_S)
        for value in range(3):
            for _ in range(6):
                some = dict.fromkeys((rng.randrange(60) for _ in range(5)), value)
                await client.upsert([row(*one) for one in some.items()])
                expected |= some
                if rng.random() < 0.3:
                    await client.flush()
            await cluster.stop()
            cluster.lose_metadata()
            while CLUSTER not in shape.meta_server.state.items:  # The command may die just after its last commit.
                await cluster.operate(command, dies_after=rng.randint(1, CALLBACKS_MAX))
            await cluster.start()
            assert await client.values() == expected

    simulate(scenario, seed=seed, log_on_broker=on_broker)
