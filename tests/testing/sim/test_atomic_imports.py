"""Strong reads see an import in all shards or in none, and a completed one in all."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from elanus.base.errors import OverloadedError
from elanus.model.imports import WRITE_MODE, ImportJobsRequest, ImportRequest, ImportState
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.proxy.reads import shards
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.testing.client import Client, rows
from elanus.testing.sim.lasting_faults import list_hosts
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.outages import BOUNDED, leader

pytestmark = pytest.mark.extended

KEYS = range(12)


async def begin_import(cluster: VirtualCluster, value: int) -> Callable[[], Awaitable[Any]]:
    """Start to give all rows this value, and return a function that describes the job."""
    name = f"import/{value}.json"
    await cluster.shape.bucket.put(name, json.dumps(rows(KEYS, value)).encode())
    request = ImportRequest(collection="c", groups=((name,),), options={WRITE_MODE: "upsert"})
    job = ImportJobsRequest(job_id=await cluster.proxy.begin_import(request))

    async def describe() -> Any:
        return (await cluster.proxy.import_jobs(job))[0]

    return describe


async def create(cluster: VirtualCluster, replicas: int = 1) -> Client:
    await cluster.sleep(2)  # Until all nodes have joined.
    client = Client(cluster)
    await client.create(shard_count=2, replicas=replicas)
    await client.insert(rows(KEYS))
    await client.flush()
    return client


def read_beside_imports(seed: int) -> None:
    """Messages are so slow that a read's shards may get it on both sides of an import."""

    async def scenario(cluster: VirtualCluster) -> None:
        client, newest, is_done = await create(cluster, 1 + seed % 2), 0, False
        for name in list_hosts("proxy"):
            cluster.inject("delay", name, 1000, 0.2)

        async def read() -> None:
            nonlocal newest
            while not is_done:
                earliest = newest
                # A read of one key would miss an import that another shard shows already.
                for keys in (list(KEYS), [newest % len(KEYS)], [(newest + 1) % len(KEYS)]):
                    values = {row["value"] for row in await client.rows(f"id in {keys}", ("value",))}
                    assert len(values) == 1 and min(values) >= earliest, (values, earliest)
                    newest = earliest = max(newest, *values)

        readers = asyncio.gather(*(read() for _ in range(6)))
        for value in range(1, 5):
            describe = await begin_import(cluster, value)
            while (await describe()).state is not ImportState.COMPLETED:
                await cluster.sleep(0.05)
            newest = value
        is_done = True
        await readers
        await client.drop()

    simulate(scenario, seed=seed)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
def test_strong_reads_see_no_part_of_an_import_and_never_lose_it(seed: int) -> None:
    read_beside_imports(seed)


@pytest.mark.parametrize("rule", ["shown-together", "straddling-read-repeated"])
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if rule == "shown-together":
        read_together = Placement._read_together

        async def show_early(placement: Placement, collection: Any) -> Any:
            return (await read_together(placement, collection))[0], []

        monkeypatch.setattr(Placement, "_read_together", show_early)
    else:
        monkeypatch.setattr(shards, "_straddles_import", lambda *_: False)
    with pytest.raises(AssertionError, match=r"\{\d, \d\}"):
        for seed in range(16):
            read_beside_imports(seed)


def test_stalled_load_leaves_the_old_rows_and_the_job_unfinished_also_after_a_failover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse_write(*_: object, **__: object) -> None:
        raise OverloadedError("too much growing data")

    async def scenario(cluster: VirtualCluster) -> None:
        client = await create(cluster)
        await cluster.sleep(1)
        for name in list_hosts("query"):
            cluster.shape.bucket.faults(name).unavailable = 1.0
        describe = await begin_import(cluster, 1)
        while (await describe()).progress < 99:
            await cluster.sleep(0.1)
        for has_failed_over in (False, True):
            if has_failed_over:
                cluster.crash(leader(cluster))
            await cluster.sleep(5)
            assert (await describe()).state is ImportState.IMPORTING
            assert await client.values() == await client.values(consistency=BOUNDED) == dict.fromkeys(KEYS, 0)
        monkeypatch.setattr(Backpressure, "check", refuse_write)  # Growing rows have piled up meanwhile.
        cluster.shape.bucket.calm()
        while (await describe()).state is not ImportState.COMPLETED:
            await cluster.sleep(0.1)
        assert await client.values(consistency=BOUNDED) == dict.fromkeys(KEYS, 1)
        await client.drop()

    simulate(scenario)
