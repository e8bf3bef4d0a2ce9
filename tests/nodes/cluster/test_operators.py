"""Zones, and what an operator can do: drain a node, suspend balancing, move segments."""

from __future__ import annotations

import random
from typing import Any, cast

import msgspec
import pytest

from elanus.app.commands.balance import balance, drain
from elanus.app.commands.cluster_connection import ClusterConnection
from elanus.app.config.settings import SettingsError
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import CollectionRequest
from elanus.model.resource_groups import MoveSegmentsRequest
from elanus.nodes.coordinator.balance.channel_assignment import plan_followers
from elanus.nodes.coordinator.balance.segment_balancer import Groups, plan_groups
from elanus.nodes.query.node import QueryNode
from elanus.testing.client import Client, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all

OPTIONS = ClusterOptions(pchannel_count=4, compacts=False)


@pytest.mark.parametrize("seed", range(5))
def test_replicas_follow_zones_and_settle_as_nodes_come_and_go(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(40):
        names, count, each = "abcd"[: rng.randint(2, 4)], rng.randint(2, 4), rng.randint(2, 4)
        zones = dict(enumerate(names * each))
        groups: Groups = ()
        for step in range(12):
            groups = plan_groups(groups, sorted(zones), count, zones)
            assert sorted(node for group in groups for node in group) == sorted(zones)
            assert len(groups) == min(count, len(zones)) and all(groups)
            assert set(plan_groups(groups, sorted(zones), count, zones)) == set(groups), "stable"
            spans = [{zones[node] for node in group} for group in groups]
            if not step:
                assert sum(map(len, spans)) == max(count, len(names)), "a zone is shared only if there are too few"
            assert min(map(len, groups)) >= len(zones) // count / 2
            if rng.random() < 0.5 and len(zones) > count:
                del zones[rng.choice(sorted(zones))]
            else:
                zones[100 + step] = rng.choice(names)


def test_followers_go_to_other_zones() -> None:
    zones = dict(enumerate("aabbcc"))
    assert plan_followers({"x": 0}, {"x": 3}, {"x": {1, 3}}, list(zones), zones) == {"x": {3, 4}}


async def filled(world: ClusterWorld, **options: Any) -> Client:
    client = Client(cast("Any", world), "c")
    await client.create(**options)
    for turn in range(2):
        await client.insert(rows(range(20 * turn, 20 * turn + 20)))
        await client.flush()
    await world.sleep(3)
    return client


def connection(world: ClusterWorld) -> ClusterConnection:
    transport = world.network.transport(world.tasks, "operator", codec=True)
    return ClusterConnection(world.members["proxy 1"].runtime, world.meta, transport, "")


def id_of(world: ClusterWorld, name: str) -> int:
    return world.members[name].process.node_id


def owners(world: ClusterWorld) -> dict[str, str]:
    return {name: world.owner(name) for name in world.process.leader.pchannels}


@pytest.mark.slow
def test_reads_stay_in_their_zone_and_outlive_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[QueryNode] = []
    query = QueryNode.query

    async def record(self: QueryNode, read: Any) -> Any:
        called.append(self)
        return await query(self, read)

    async def scenario(world: ClusterWorld) -> None:
        zones = {}
        for role in ("streaming", "query"):
            for zone in "aabb":
                zones[(await world.join(role, zone)).name] = zone
        await world.join("proxy", "b")
        await world.kill("query 1")
        await world.kill("streaming 1")
        await world.sleep(3)
        client = await filled(world, shard_count=2, replicas=2)
        zone_of = {id_of(world, name): zone for name, zone in zones.items()}
        replicas = await world.proxy.replicas(CollectionRequest(collection="c"))
        assert sorted("".join(zone_of[one] for one in replica.node_ids) for replica in replicas) == ["aa", "bb"]
        called.clear()
        for _ in range(8):
            assert await client.count() == 40
        in_b = [world.members[name].process.query for name, zone in zones.items() if zone == "b"]
        assert called and all(node in in_b for node in called)
        for name in [name for name, zone in zones.items() if zone == "b"]:
            await world.kill(name)
        assert await client.count() == 40

    monkeypatch.setattr(QueryNode, "query", record)
    play_cluster(scenario, msgspec.structs.replace(OPTIONS, streaming=1, query=1, proxies=0))


@pytest.mark.slow
def test_drained_nodes_hold_nothing_until_they_are_put_back() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client, cluster = await filled(world, shard_count=4), connection(world)
        for name in ("streaming 1", "query 1"):
            assert "is drained" in await drain(cluster, id_of(world, name), undo=False, wait_s=10)
        assert set(owners(world).values()) == {"streaming 2"} and not world.holders()["query 1"]
        assert (await balance(cluster, None)).count("draining") == 2
        assert await client.count() == 40
        with pytest.raises(RequestError, match="last query node"):
            await drain(cluster, id_of(world, "query 2"), undo=False, wait_s=10)
        with pytest.raises(SettingsError, match="no streaming, query or data node"):
            await drain(cluster, id_of(world, "proxy 1"), undo=False, wait_s=10)
        for name in ("streaming 1", "query 1"):
            await drain(cluster, id_of(world, name), undo=True, wait_s=10)
        await world.sleep(3)
        assert "streaming 1" in owners(world).values() and world.holders()["query 1"]

    play_cluster(scenario, OPTIONS, check=check_all)


@pytest.mark.slow
def test_suspension_outlives_the_coordinator_and_stops_only_rebalancing() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client, cluster = await filled(world, shard_count=4), connection(world)
        assert "is suspended" in await balance(cluster, "suspend")
        await world.kill(world.active)
        for role in ("streaming", "query", "query"):
            await world.join(role)
        await world.sleep(6)
        assert set(owners(world).values()) == {"streaming 1"} and not world.holders()["query 2"]
        await world.leave("query 1")
        assert await client.count() == 40
        await world.join("query")
        assert "is on" in await balance(cluster, "resume")
        await world.sleep(3)
        assert "streaming 2" in owners(world).values() and all(world.holders().values())

    play_cluster(scenario, msgspec.structs.replace(OPTIONS, coordinators=2, streaming=1, query=1), check=check_all)


@pytest.mark.slow
def test_moved_segments_stay_where_they_were_sent() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = await filled(world)
        (source,) = [name for name, held in world.holders().items() if held]
        first, second = sorted(world.holders()[source])
        target = next(name for name in world.holders() if name != source)
        request = MoveSegmentsRequest(
            collection="c", source_id=id_of(world, source), target_ids=(id_of(world, target),), segment_ids=(first,)
        )
        for wrong in ({"source_id": 99}, {"target_ids": (99,)}, {"segment_ids": (99,)}):
            with pytest.raises(BadParameterError, match="99"):
                await world.proxy.move_segments(msgspec.structs.replace(request, **wrong))
        await world.proxy.move_segments(request)
        await client.insert(rows([40]))
        await client.flush()
        await world.sleep(3)
        assert first in world.holders()[target] - world.holders()[source] and second in world.holders()[source]
        await world.proxy.move_segments(MoveSegmentsRequest(collection="c", source_id=id_of(world, source)))
        await world.sleep(3)
        assert not world.holders()[source]
        assert await client.count() == 41

    play_cluster(scenario, msgspec.structs.replace(OPTIONS, query=3), check=check_all)
