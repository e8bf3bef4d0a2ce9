"""Large writes overlap on a shared WAL. With every write taken for large, all guarantees hold under faults."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from itertools import product

import pytest

from elanus.nodes.streaming import channel
from elanus.testing.client import rows
from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.testing.sim.slow_links import TOO_SLOW, needs_only_more_time
from elanus.wal.object_store.log import ObjectWriter
from tests.testing.sim.outages import client_via

pytestmark = pytest.mark.slow


def peak_appends(monkeypatch: pytest.MonkeyPatch) -> int:
    """Return the most appends that are in flight while writes arrive faster than the store takes them."""
    append, running, counts = ObjectWriter.append, Counter[ObjectWriter](), [0]

    async def append_slowly(writer: ObjectWriter, records: object) -> object:
        running[writer] += 1
        counts.append(running[writer])
        try:
            position, _ = await asyncio.gather(append(writer, records), asyncio.sleep(0.2))
            return position
        finally:
            running[writer] -= 1

    async def scenario(cluster: VirtualCluster) -> None:
        client = client_via(cluster)
        await client.create(shard_count=1)

        async def insert(key: int) -> None:
            await cluster.sleep(0.02 * key)
            await client.insert(rows([key]))

        monkeypatch.setattr(ObjectWriter, "append", append_slowly)
        await asyncio.gather(*map(insert, range(30)))
        assert await client.ids() == list(range(30))

    simulate(scenario)
    return max(counts)


@pytest.mark.parametrize(("bytes_min", "peak"), [(channel.PIPELINED_BYTES_MIN, 1), (1, channel.PIPELINED_BATCHES_MAX)])
def test_only_large_writes_overlap(bytes_min: int, peak: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "PIPELINED_BYTES_MIN", bytes_min)
    assert peak_appends(monkeypatch) == peak


def first_failure(seeds: Iterable[int], shape: str) -> str:
    return next(filter(None, (play(plan_of(seed, shape)).failure for seed in seeds)), "")


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(1, 3), pytest.param(range(3, 40), marks=pytest.mark.soak)], ids=str)
def test_guarantees_hold_with_pipelining(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "PIPELINED_BYTES_MIN", 1)
    slow_runs = []
    for shape, seed in product(("cluster", "rivals"), seeds):
        plan = plan_of(seed, shape)
        if failure := play(plan).failure:
            assert needs_only_more_time(plan), (shape, seed, failure)
            slow_runs.append((shape, seed))
    if slow_runs:
        pytest.xfail(f"{slow_runs}: {TOO_SLOW}")


@pytest.mark.extended
def test_simulator_detects_a_pipelined_guarded_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "PIPELINED_BYTES_MIN", 1)
    monkeypatch.setattr(channel._Pending, "is_unguarded_write", property(lambda pending: pending.write is not None))
    assert first_failure(range(1, 17), "rivals")
