"""Moving a simulated cluster's WAL between the object store and a faulty broker, with the command killed at
any point.
"""

from __future__ import annotations

import random
from functools import partial

import pytest

from elanus.app.admin.move_log import LogLocation, move_channels
from elanus.app.admin.store_migration import TransferError
from elanus.app.server.cluster_id import MovedError, settle_log
from elanus.base.errors import ElanusError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, row
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectLog

OBJECTS, BROKER = "store://", "kafka://broker/prefix"
CALLBACKS_MAX = 600
"""The command is killed within this many callbacks; a full run takes a few more."""


class Mover:
    """Moves a cluster's WAL to the other backend."""

    def __init__(self, cluster: VirtualCluster) -> None:
        self._cluster = cluster
        self.said: list[str] = []

    async def __call__(self, runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
        """Run the move as an admin command."""
        shape = self._cluster.shape
        positions = {
            False: LogLocation(OBJECTS, ObjectLog(runtime, objects, merges_slots=False)),
            True: LogLocation(BROKER, shape.broker.log(shape.hosts["streaming-1"], runtime)),
        }
        on_broker = shape.log_on_broker
        await move_channels(runtime, meta, objects, (positions[on_broker], positions[not on_broker]), self.said.append)


async def comes_to_its_end(cluster: VirtualCluster, mover: Mover, dies_after: int) -> bool:
    """Return whether the command finished without being killed or losing the broker."""
    try:
        return await cluster.operate(mover, dies_after=dies_after)
    except StorageError, OutcomeUnknownError:
        return False


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(6))
def test_wal_move_survives_kill_at_any_point(seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(cluster: VirtualCluster) -> None:
        client, expected = Client(cluster), dict[int, int]()
        await client.create(shard_count=3)
        failure = cluster.shape.broker.inject_faults(cluster.shape.hosts["streaming-1"])
        for value in range(4):
            for start in range(0, 60, 10):
                some = [row(rng.randrange(60), value) for _ in range(5)]
                await client.upsert(list({one["id"]: one for one in some}.values()))
                expected |= {one["id"]: value for one in some}
                if start == 20 and rng.random() < 0.7:
                    await client.flush()
            await cluster.stop()
            mover = Mover(cluster)
            failure.copies = 0.3
            while not await comes_to_its_end(cluster, mover, rng.randint(1, CALLBACKS_MAX)):
                failure.losses = 0.05 if rng.random() < 0.3 else 0.0
            failure.copies = failure.losses = 0.0
            cluster.shape.log_on_broker = not cluster.shape.log_on_broker
            await cluster.start()
            assert await client.values() == expected
            cluster.shape.log_history.forget_moved()

    simulate(scenario, seed=seed)


@pytest.mark.extended
def test_old_wal_location_is_not_served() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create()
        await client.upsert([row(1, 1)])
        with pytest.raises(TransferError, match="is running"):
            await cluster.operate(Mover(cluster))
        await cluster.stop()
        assert await cluster.operate(Mover(cluster))
        await cluster.start()  # with the WAL's old location, the object store
        with pytest.raises(ElanusError):
            await client.upsert([row(1, 2)])
        await cluster.stop()
        cluster.shape.log_on_broker = True
        await cluster.start()
        assert await client.values() == {1: 1}
        cluster.shape.log_history.forget_moved()

    simulate(scenario)


class Interrupted(Exception):
    """Raised when the operator aborts the move."""


@pytest.mark.slow
def test_unfinished_move_can_be_reverted() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client, shape = Client(cluster), cluster.shape
        await client.create(shard_count=4)
        await client.upsert([row(number, 1) for number in range(40)])
        await cluster.stop()

        async def move(runtime: Runtime, meta: MetaStore, objects: ObjectStore, *, back: bool) -> None:
            def print_line(_: str) -> None:
                if not back:
                    raise Interrupted

            positions = (
                LogLocation(OBJECTS, ObjectLog(runtime, objects, merges_slots=False)),
                LogLocation(BROKER, shape.broker.log(shape.hosts["streaming-1"], runtime)),
            )
            await move_channels(runtime, meta, objects, positions[::-1] if back else positions, print_line)

        async def start(_: Runtime, meta: MetaStore, __: ObjectStore) -> None:
            await settle_log(meta, OBJECTS)

        with pytest.raises(Interrupted):
            await cluster.operate(partial(move, back=False))
        with pytest.raises(MovedError, match="partly on kafka://broker/prefix and store://"):
            await cluster.operate(start)
        assert await cluster.operate(partial(move, back=True)) and await cluster.operate(start)
        await cluster.start()
        assert await client.values() == dict.fromkeys(range(40), 1)
        shape.log_history.forget_moved()

    simulate(scenario)
