"""Two standalone servers on one prefix of a bucket, and a mutant for each rule that protects the second."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from elanus.app.bucket import journal, stores
from elanus.base.errors import ElanusError
from elanus.meta.local import LocalMetaStore
from elanus.nodes.coordinator.jobs.garbage_collector import Collector
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import outcome
from elanus.testing.sim.bucket_servers import BucketServers
from elanus.testing.sim.plan import LASTS_S, Plan, plan_of
from elanus.testing.sim.run import ClientSite, Run, play, play_steps


@pytest.fixture(autouse=True)
def frequent_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "CHECKPOINT_RECORDS", 8)


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(1, 101))
def test_takeovers_lose_nothing(seed: int) -> None:
    result = play(plan_of(seed, "bucket"))
    assert not result.failure, result.failure
    assert result.moves and result.score.acknowledged["query"] > 10


def play_scenario(scenario: Callable[[BucketServers, Client], Awaitable[None]]) -> str:
    """Run a scenario that begins with the first server and a collection, and return its failure."""

    async def steps(run: Run) -> None:
        servers, site = run.shape, ClientSite(run, "client")
        assert isinstance(servers, BucketServers)
        servers.start_server(servers.hosts["server-1"])
        await asyncio.sleep(LASTS_S)  # From now on, a replaced server stays down.

        async def use() -> None:
            client = Client(site)
            await client.create()
            await scenario(servers, client)

        await run.until([site.incarnation.start(use(), "client")])
        await run.check()

    return play_steps(Plan(seed=1, shape="bucket", growing_idle_s=600), steps, lasts_s_max=900).failure


@pytest.mark.parametrize("is_mutant", [False, True])
def test_server_that_stalls_in_its_start_deletes_no_file_of_its_successor(
    is_mutant: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stores, "CLAIM_CHECK_S", 1000.0)
    if is_mutant:
        monkeypatch.setattr(stores, "FencedObjects", lambda bucket, _: bucket)
    start_collector = Collector.start

    async def stall_once(*arguments: Any) -> None:
        monkeypatch.setattr(Collector, "start", start_collector)
        await asyncio.sleep(10)
        await start_collector(*arguments)

    async def scenario(servers: BucketServers, client: Client) -> None:
        monkeypatch.setattr(Collector, "start", stall_once)
        servers.crash(servers.hosts["server-1"])
        await asyncio.sleep(2)
        servers.start_server(servers.hosts["server-2"])
        await asyncio.sleep(2)
        newer = Client(client.world, "newer")
        await newer.create()
        await newer.insert(rows(range(5)))
        await newer.flush()
        await asyncio.sleep(10)
        assert not servers.hosts["server-1"].is_up

    failure = play_scenario(scenario)
    assert "not found" in failure or "missing" in failure if is_mutant else not failure, failure


@pytest.mark.parametrize("is_mutant", [False, True])
def test_server_that_has_not_noticed_its_successor_refuses_strong_reads_and_writes(
    is_mutant: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stores, "CLAIM_CHECK_S", 1000.0)
    if is_mutant:
        monkeypatch.setattr(journal.BucketMetaStore, "get", LocalMetaStore.get)

    async def scenario(servers: BucketServers, client: Client) -> None:
        await client.insert(rows([1]))
        await asyncio.sleep(100)  # Background work would reveal the successor.
        await client.upsert(rows([1]))
        servers.start_server(servers.hosts["server-2"])
        await asyncio.sleep(1)
        monkeypatch.setattr(servers, "addresses", lambda: ["server-2"])
        await client.insert(rows([2]))
        monkeypatch.setattr(servers, "addresses", lambda: ["server-1"])
        assert servers.hosts["server-1"].is_up
        reading = asyncio.ensure_future(outcome(client.ids()))
        await asyncio.sleep(0.1)
        write = await outcome(client.insert(rows([3])))
        read = await reading
        assert read == [1] if is_mutant else isinstance(read, ElanusError)
        assert isinstance(write, ElanusError)

    assert not play_scenario(scenario)


def test_server_outlasts_an_outage_of_the_bucket() -> None:
    async def scenario(servers: BucketServers, client: Client) -> None:
        await client.insert(rows([1]))
        servers.bucket.faults("server-1").unavailable = 1.0
        with pytest.raises(ElanusError):
            await client.insert(rows([2]))
        await asyncio.sleep(200)
        servers.bucket.calm()
        await asyncio.sleep(20)
        await client.insert(rows([3]))
        assert {1, 3} <= set(await client.ids()) and not servers.exits

    assert not play_scenario(scenario)


def test_idle_server_writes_nothing() -> None:
    async def scenario(servers: BucketServers, client: Client) -> None:
        await asyncio.sleep(100)
        stored_keys = servers.bucket.stored_keys()
        await asyncio.sleep(300)
        assert servers.bucket.stored_keys() == stored_keys

    assert not play_scenario(scenario)
