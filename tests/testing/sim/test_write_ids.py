"""A write whose reply is lost is resent and applied once. Mutants show that each source of write ids is needed."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from elanus.base.errors import ReplyLostError
from elanus.meta.records import ReplayFrom, decode, replay_key
from elanus.model.channel import pchannel_of
from elanus.nodes.streaming.applied_writes import AppliedWrites
from elanus.nodes.streaming.channel import Channel
from elanus.testing.client import REPEATED_KEYS, Client, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.outages import client_via, owner, streaming

pytestmark = pytest.mark.slow


async def loaded(cluster: VirtualCluster) -> Client:
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create(properties=REPEATED_KEYS)
    return client


def lose_next_reply(cluster: VirtualCluster) -> tuple[asyncio.Event, asyncio.Event]:
    """Return an event that is set once the next write is applied, and one that then loses its reply."""
    proxy: Any = cluster.shape.processes["proxy-1"].proxy
    router, applied, lose = proxy._writer._routes, asyncio.Event(), asyncio.Event()
    call_owner = router._call_owner

    async def call_once(*arguments: Any) -> Any:
        router._call_owner = call_owner
        await call_owner(*arguments)
        applied.set()
        await lose.wait()
        raise ReplyLostError("the connection was lost")

    router._call_owner = call_once
    return applied, lose


async def truncate_wal(cluster: VirtualCluster, client: Client) -> None:
    """Flush until the replay starts after every record so far. DDL records pin the WAL for a while."""
    (shard,) = streaming(cluster, owner(cluster)).shards()
    through, key = shard.last_position, replay_key(pchannel_of(shard.vchannel))
    while decode(ReplayFrom, cluster.shape.meta_server.state.items[key].value, key).position < through:
        await client.delete_ids([0])
        await client.flush()
        await cluster.sleep(1)


async def insert_across_failover(cluster: VirtualCluster, *, truncates: bool) -> None:
    client = await loaded(cluster)
    applied, lose = lose_next_reply(cluster)
    insert = asyncio.ensure_future(client.insert(rows([1])))
    await applied.wait()
    await client.insert(rows([2]))
    if truncates:
        await truncate_wal(cluster, client)
    cluster.crash(owner(cluster))
    lose.set()
    await insert
    assert await client.count() == 2, "applied twice"


async def id_is_replayed(cluster: VirtualCluster) -> None:
    await insert_across_failover(cluster, truncates=False)


async def id_outlives_its_record(cluster: VirtualCluster) -> None:
    await insert_across_failover(cluster, truncates=True)


async def attempt_in_flight_is_not_repeated(cluster: VirtualCluster) -> None:
    client = await loaded(cluster)
    node = streaming(cluster, owner(cluster))
    channel = node._channels.of_shard(node.shards()[0].vchannel).channel
    write = channel.write

    async def write_twice(one: Any) -> Any:
        return (await asyncio.gather(write(one), write(one), return_exceptions=True))[0]

    channel.write = write_twice  # type: ignore[method-assign,assignment]
    await client.insert(rows([1]))
    assert await client.count() == 1, "applied twice"


def test_write_to_a_paused_owner_succeeds_at_its_successor() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = await loaded(cluster)
        await client.insert(rows([1]))
        cluster.pause(paused := owner(cluster))
        await client.insert(rows([2]))
        cluster.resume(paused)
        await cluster.sleep(2)
        assert await client.count() == 2

    simulate(scenario)


RULES = {
    "write-id-not-remembered": (id_is_replayed, (AppliedWrites, "add", lambda *_: None)),
    "write-id-truncated-with-its-record": (id_outlives_its_record, (AppliedWrites, "restore", lambda *_: None)),
    "write-id-ignored-while-in-flight": (
        attempt_in_flight_is_not_repeated,
        (Channel, "_admitted_ids", property(lambda _: set(), lambda *_: None)),
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_rule_holds(name: str) -> None:
    simulate(RULES[name][0])


@pytest.mark.extended
@pytest.mark.parametrize("name", RULES)
def test_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, mutation = RULES[name]
    monkeypatch.setattr(*mutation, raising=False)
    with pytest.raises(AssertionError, match="applied twice"):
        simulate(scenario)
