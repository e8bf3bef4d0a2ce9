"""A rollout that stops an old node whenever a new one is ready, as Kubernetes does, while loads are slow."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from elanus.app.distributed.member import ClusterProcess
from elanus.nodes.query.node import QueryNode
from elanus.testing.client import Client, rows
from elanus.testing.harness.cluster import ClusterWorld, play_cluster

pytestmark = pytest.mark.slow


async def fill(world: ClusterWorld) -> Client:
    client = Client(world)
    await client.create(shard_count=4)
    await client.insert(rows(range(40)))
    await client.flush()
    await world.sleep(5)
    return client


@pytest.mark.parametrize("is_mutant", [False, True])
def test_query_nodes_hand_over_one_at_a_time(is_mutant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    load = QueryNode.load

    async def load_slowly(*arguments: Any, **named: Any) -> None:
        await asyncio.sleep(10)
        await load(*arguments, **named)

    async def scenario(world: ClusterWorld) -> None:
        client = await fill(world)
        monkeypatch.setattr(QueryNode, "load", load_slowly)
        leaving: list[asyncio.Task[None]] = []
        has_overlapped = False
        for name in [name for name in world.members if name.startswith("query")]:
            replacement = (await world.join("query")).process
            while replacement.awaits_handover:
                assert await client.count() == 40
                await world.sleep(1)
            await world.sleep(1)
            has_overlapped |= not all(task.done() for task in leaving)
            leaving.append(asyncio.create_task(world.leave(name)))
            await world.sleep(1)
        await asyncio.gather(*leaving)
        assert has_overlapped == is_mutant and await client.count() == 40

    if is_mutant:
        monkeypatch.setattr(ClusterProcess, "_has_draining_peer", lambda _: False)
    play_cluster(scenario)


@pytest.mark.parametrize("role", ["query", "streaming"])
def test_node_that_an_operator_has_emptied_delays_no_new_one(role: str) -> None:
    async def scenario(world: ClusterWorld) -> None:
        await fill(world)
        await world.members[f"{role} 1"].process.set_draining(True)
        await world.sleep(10)
        added = (await world.join(role)).process
        await world.sleep(1)
        assert not added.awaits_handover

    play_cluster(scenario)
