"""A standalone server with read workers under the simulator: fixed scenarios and seeded runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from elanus.base.errors import ElanusError
from elanus.model.requests import CollectionRequest, Consistency
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import Frontend
from elanus.testing.client import STRONG, Client, row
from elanus.testing.conformance.cases import raises
from elanus.testing.sim.plan import Plan, plan_of
from elanus.testing.sim.run import ClientSite, Run, play, play_steps
from elanus.wal.local import writer

BOUNDED = Consistency(level=ConsistencyLevel.BOUNDED)
EVENTUALLY = Consistency(level=ConsistencyLevel.EVENTUALLY)


@dataclass
class At:
    """Directs a `Client` to one specific process."""

    proxy: Frontend
    sleep: Callable[[float], Awaitable[None]]


def play_on_three(scenario: Callable[[Run, Client, Client, Client], Awaitable[None]]) -> None:
    """Play a scenario with one client on the primary and one on each of two read workers."""

    async def steps(run: Run) -> None:
        run.shape.start()
        site = ClientSite(run, "client")

        async def main() -> None:
            owner, *read_workers = [Client(At(proxy, site.sleep)) for proxy in site.proxies()]
            for client in (owner, *read_workers):
                while True:
                    try:
                        await client.proxy.list_databases()
                        break
                    except ElanusError:
                        await site.sleep(0.1)
            await scenario(run, owner, *read_workers)

        await run.until([site.incarnation.start(main(), "scenario")])

    outcome = play_steps(Plan(seed=1, shape="mirrored", mirrors=2), steps)
    assert not outcome.failure, outcome.failure


async def start_serving(worker: Client) -> None:
    """Have a worker follow the collection: it forwards the first read, and then asks for the shards."""
    await worker.count()
    await asyncio.sleep(1)


async def answers_by_itself(run: Run, owner: Client, mirror: Client, other: Client) -> None:
    """A read worker serves sealed and growing rows without the primary, but with no consistency guarantee."""
    await owner.create()
    await owner.insert([row(1), row(2)])
    await owner.flush()
    await start_serving(mirror)
    await mirror.insert([row(3)])
    assert await mirror.ids(consistency=EVENTUALLY) == [1, 2, 3], "whoever writes at a mirror reads it there"
    await other.delete_ids([1])
    assert await mirror.ids(consistency=STRONG) == [2, 3]
    run.network.cuts["mirror-1", "server"] = run.network.cuts["server", "mirror-1"] = "partition"
    assert await mirror.ids(consistency=BOUNDED) == [2, 3]
    await raises(ElanusError, mirror.ids(consistency=STRONG))


async def serves_what_is_loaded_and_nothing_else(run: Run, owner: Client, mirror: Client, other: Client) -> None:
    """Loads and releases take effect immediately in every process."""
    await mirror.create()
    await mirror.create_partition("p")
    await owner.insert([row(1)])
    await owner.insert([row(2)], partition="p")
    await other.release()
    await raises(ElanusError, mirror.ids())
    await owner.load("p")
    for client in (other, mirror, owner):
        assert await client.ids() == [2]
    await mirror.load("_default")
    for client in (other, owner, mirror):
        assert await client.ids(consistency=BOUNDED) == [1, 2]
    await owner.drop()
    for client in (other, mirror, owner):
        await raises(ElanusError, client.ids())


async def adds_shards_whose_records_it_passed_over(run: Run, owner: Client, mirror: Client, other: Client) -> None:
    """A worker serves only what it was asked for, with the rows that were written before, flushed or not."""

    def clients_of(proxy: Frontend) -> list[Client]:
        return [Client(At(proxy, asyncio.sleep), name) for name in ("first", "flushed", "growing", "unread")]

    writers, readers = clients_of(owner.proxy), clients_of(mirror.proxy)
    for client in writers:
        await client.create(shard_count=2)
    for number, (client, reader) in enumerate(zip(writers, readers, strict=True)):
        await client.insert([row(key) for key in range(number + 4)])
        if client.name == "flushed":
            await client.flush()
        if client.name != "unread":
            await start_serving(reader)
    for reader in readers[:3]:  # The replay for the growing rows has taken the others' views away.
        await start_serving(reader)
    await readers[3].proxy.describe_collection(CollectionRequest(collection="unread"))
    run.network.cuts["mirror-1", "server"] = run.network.cuts["server", "mirror-1"] = "partition"
    for number, reader in enumerate(readers[:3]):
        assert await reader.ids(consistency=EVENTUALLY) == list(range(number + 4))
    await raises(ElanusError, readers[3].ids(consistency=EVENTUALLY))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", [answers_by_itself, serves_what_is_loaded_and_nothing_else, adds_shards_whose_records_it_passed_over]
)
def test_read_worker_scenario(scenario: Callable[[Run, Client, Client, Client], Awaitable[None]]) -> None:
    play_on_three(scenario)


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [3, 4, 5, 6, 11, 17])
def test_nothing_is_lost(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        writer, "BY_REFERENCE_BYTES_MIN", 0 if seed % 2 else 1 << 20
    )  # size from which workers read the WAL
    outcome = play(plan_of(seed, "mirrored"))
    assert not outcome.failure, outcome.failure
    assert outcome.score.acknowledged["query"] > 5
