"""Resource groups in a cluster: replica placement as nodes join and fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest
from msgspec.structs import replace

from elanus.app.config.settings import Settings
from elanus.model.errors import (
    BadParameterError,
    CollectionNotLoadedError,
    ResourceGroupConfigError,
    ResourceGroupExistsError,
    ResourceGroupNotFoundError,
    ResourceGroupTooSmallError,
)
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, DatabaseRequest, LoadRequest
from elanus.model.resource_groups import (
    DEFAULT_RESOURCE_GROUP,
    CreateResourceGroupRequest,
    ResourceGroupConfig,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.invariants import check_all
from tests.nodes.node_calls import Client, refused, rows

pytestmark = pytest.mark.slow


@pytest.fixture
def clustered() -> Callable[..., None]:
    """Return a runner that plays a scenario and checks all invariants; keywords are `ClusterOptions`."""

    def start(scenario: Callable[[ClusterWorld], Any], *, seed: int = 0, **options: Any) -> None:
        play_cluster(scenario, ClusterOptions(**options), seed=seed, check=check_all)

    return start


def exactly(node_count: int, **more: Any) -> ResourceGroupConfig:
    return ResourceGroupConfig(node_count_min=node_count, node_count_max=node_count, **more)


class Groups:
    """Wraps the resource group calls and inspects their effects."""

    def __init__(self, world: ClusterWorld) -> None:
        self.world = world

    @property
    def calls(self) -> Any:
        return self.world.proxy

    async def create(self, name: str, config: ResourceGroupConfig) -> None:
        await self.calls.create_resource_group(CreateResourceGroupRequest(name, config))

    async def update(self, **configs: ResourceGroupConfig) -> None:
        await self.calls.update_resource_groups(UpdateResourceGroupsRequest(configs))

    async def drop(self, name: str) -> None:
        await self.calls.drop_resource_group(ResourceGroupRequest(name))

    async def describe(self, name: str) -> ResourceGroupReply:
        reply: ResourceGroupReply = await self.calls.describe_resource_group(ResourceGroupRequest(name))
        return reply

    async def members(self, name: str) -> set[str]:
        """Return the names of the processes in a group."""
        ids = {node.node_id for node in (await self.describe(name)).nodes}
        return {one.name for one in self.world.members.values() if one.process.node_id in ids}

    async def replicas(self, collection: str = "c") -> list[tuple[str, int]]:
        """Return the group and node count of each replica."""
        replies = await self.calls.replicas(CollectionRequest(collection=collection))
        assert len({reply.replica_id for reply in replies}) == len(replies)
        return [(reply.resource_group, len(reply.node_ids)) for reply in replies]

    async def holding(self) -> set[str]:
        """Return the query nodes that hold segments once balancing has settled."""
        await self.world.sleep(5)
        return {name for name, segments in self.world.holders().items() if segments}


async def filled(world: ClusterWorld, **load: Any) -> Client:
    """Create a collection with sealed rows and load it with the given options."""
    client = Client(cast("Any", world), "c")
    await client.create(load=False, shard_count=2)
    await client.insert(rows(range(40)))
    await client.flush()
    await world.proxy.load(LoadRequest(collection="c", **load))
    await client.load()
    return client


def test_replicas_are_placed_in_their_groups_and_can_be_transferred(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("a", exactly(1))
        await groups.create("b", exactly(1))
        client = await filled(world, replica_count=2, resource_groups=("a", "b"))
        assert await groups.replicas() == [("a", 1), ("b", 1)]
        assert await groups.holding() == await groups.members("a") | await groups.members("b")
        described, (name,) = await groups.describe("a"), await groups.members("a")
        assert described.replicas == {"c": 1}
        assert [node.address for node in described.nodes] == [f"memory://{name}"], "what peers call it by is not told"
        await groups.calls.transfer_replicas(
            TransferReplicasRequest(collection="c", source="b", target=DEFAULT_RESOURCE_GROUP, replica_count=1)
        )
        assert await groups.replicas() == [("a", 1), (DEFAULT_RESOURCE_GROUP, 1)], "told at once"
        assert await groups.holding() == await groups.members("a") | await groups.members(DEFAULT_RESOURCE_GROUP)
        await client.load()
        assert await groups.replicas() == [("a", 1), (DEFAULT_RESOURCE_GROUP, 1)], "a load that names no group"
        assert await client.ids() == list(range(40))

    clustered(scenario, query=3, compacts=False)


def test_changing_load_properties_moves_replicas() -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("a", exactly(2))
        client = await filled(world, replica_count=2)

        async def of_database(**properties: str) -> None:
            named = {f"database.{key}": value for key, value in properties.items()}
            await groups.calls.alter_database(DatabaseRequest(properties=named))

        async def of_collection(**properties: str) -> None:
            named = {f"collection.{key}": value for key, value in properties.items()}
            await groups.calls.alter_collection(AlterPropertiesRequest(collection="c", properties=named))

        await of_collection(resource_groups="a")
        assert await groups.replicas() == [("a", 1), ("a", 1)], "as many as before"
        await of_database(resource_groups=DEFAULT_RESOURCE_GROUP)
        assert await groups.replicas() == [("a", 1), ("a", 1)], "the collection's own come first"
        await of_database(**{"replica.number": "1"})
        assert await groups.replicas() == [("a", 2)]
        await groups.calls.load(LoadRequest(collection="c", replica_count=2, resource_groups=("a",)))
        await of_database(**{"replica.number": "1"})
        assert await groups.replicas() == [("a", 1), ("a", 1)], "what was so already changes nothing"
        await refused(of_database(**{"replica.number": "3"}), ResourceGroupTooSmallError)
        await refused(of_collection(resource_groups="gone"), ResourceGroupNotFoundError)
        reply = await groups.calls.describe_database(DatabaseRequest())
        assert reply.properties["database.replica.number"] == "1", "all or nothing"
        assert await client.ids() == list(range(40))

    play_cluster(scenario, ClusterOptions(query=4, streaming=3, compacts=False))


def test_a_group_gets_another_node_for_one_that_died(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("a", exactly(1))
        client = await filled(world, resource_groups=("a",))
        (lost,) = await groups.members("a")
        assert await groups.holding() == {lost}
        await world.kill(lost)
        await world.sleep(20)
        (heir,) = await groups.members("a")
        assert heir != lost
        assert await groups.holding() == {heir}
        assert await client.ids() == list(range(40))

        await world.kill(heir)
        await world.sleep(20)
        assert not await groups.members("a")
        await world.join("query")
        await client.load()
        assert await client.ids() == list(range(40))
        assert await groups.holding() == await groups.members("a")

    clustered(scenario, query=2, compacts=False)


def test_reads_continue_during_group_drain_and_failover(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("a", exactly(2))
        client = await filled(world, resource_groups=("a",))
        before = await groups.members("a")
        await world.kill(world.active)
        while not world.has_leader:
            await world.sleep(0.1)
        assert await groups.members("a") == before, "a new lead leaves every node where it is"
        await groups.update(a=exactly(0))
        assert not await groups.members("a")
        assert await client.ids() == list(range(40))
        assert await groups.holding() <= before
        described = await groups.describe("a")
        assert sum(described.outgoing.values()) == len(await groups.holding())
        assert (await groups.describe(DEFAULT_RESOURCE_GROUP)).incoming == described.outgoing

    clustered(scenario, query=3, coordinators=2, compacts=False)


class LabelledOptions(ClusterOptions, frozen=True, kw_only=True):
    """Options with `labels` for every process that joins from now on."""

    labels: str = ""

    def settings(self) -> Settings:
        tree = super().settings()
        return replace(tree, cluster=replace(tree.cluster, labels=self.labels))


def test_a_group_takes_only_nodes_with_its_labels() -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("fast", exactly(1, node_labels={"disk": "fast", "zone": "a"}))
        await groups.create("slow", exactly(1, node_labels={"disk": "slow"}))
        assert (await groups.members("fast"), await groups.members("slow")) == ({"query 1"}, set())
        world.options = replace(world.options, labels="disk=slow,zone=b")
        await world.join("query")
        await world.sleep(1)
        assert await groups.members("slow") == {"query 2"}

    play_cluster(scenario, LabelledOptions(query=1, labels="zone=a,disk=fast"))


def test_legacy_transfer_node_call(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups = Groups(world)
        await groups.create("a", ResourceGroupConfig())
        await groups.create("b", exactly(1))
        (there,) = await groups.members("b")
        await groups.calls.transfer_nodes(TransferNodesRequest("b", "a", 1))
        assert (await groups.members("a"), await groups.members("b")) == ({there}, set())
        await groups.calls.transfer_nodes(TransferNodesRequest("a", DEFAULT_RESOURCE_GROUP, 1))
        assert len(await groups.members(DEFAULT_RESOURCE_GROUP)) == 2
        for name in ("a", "b"):
            await groups.drop(name)
        assert await groups.calls.list_resource_groups() == (DEFAULT_RESOURCE_GROUP,)

    clustered(scenario)


def test_invalid_resource_group_requests_are_rejected(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        groups, a = Groups(world), DEFAULT_RESOURCE_GROUP
        calls = groups.calls
        await groups.create("a", exactly(1))
        await groups.create("a", exactly(1))
        await groups.create("empty", ResourceGroupConfig())
        await refused(groups.create("a", exactly(2)), ResourceGroupExistsError)
        await refused(groups.create("b", ResourceGroupConfig(node_count_min=1)), ResourceGroupConfigError)
        await refused(groups.create("b", exactly(0, transfer_from=("b",))), ResourceGroupConfigError)
        await refused(groups.update(a=exactly(1, transfer_to=("gone",))), ResourceGroupConfigError)
        await refused(groups.update(a=exactly(2), gone=exactly(1)), ResourceGroupNotFoundError)
        assert (await groups.describe("a")).config == exactly(1), "all or none"
        await refused(groups.describe("gone"), ResourceGroupNotFoundError, "resource group not found[rg=gone]")
        await refused(groups.drop("a"), BadParameterError, "limits node num is not 0")
        await refused(groups.drop(DEFAULT_RESOURCE_GROUP), BadParameterError, "is not deletable")
        await groups.drop("gone")

        client = await filled(world, resource_groups=("a",))
        for many, names, error, text in (
            (2, ("a", "a", "a"), BadParameterError, "resource group num can only be 0, 1 or same as replica number"),
            (1, ("gone",), ResourceGroupNotFoundError, "rg=gone"),
            (1, ("empty",), ResourceGroupTooSmallError, "failed to spawn replica for collection"),
            (2, ("a",), ResourceGroupTooSmallError, "[rg=a][currentNodeNum=1][expectedNodeNum=2]"),
        ):
            load = LoadRequest(collection="c", replica_count=many, resource_groups=names)
            await refused(world.proxy.load(load), error, text)
        for source, target, count, error, text in (
            ("gone", a, 1, ResourceGroupNotFoundError, "the source resource group[gone] doesn't exist"),
            ("a", "gone", 1, ResourceGroupNotFoundError, "the target resource group[gone] doesn't exist"),
            ("a", "a", 1, BadParameterError, "should not be the same"),
            ("a", a, 0, BadParameterError, "invalid NumReplica 0"),
            ("a", a, 2, BadParameterError, "NumReplica not greater than the number of replica"),
        ):
            order = TransferReplicasRequest(collection="c", source=source, target=target, replica_count=count)
            await refused(calls.transfer_replicas(order), error, text)
        await groups.update(a=exactly(0))
        await refused(groups.drop("a"), BadParameterError, "some replicas still loaded")
        await client.release()
        await refused(
            calls.transfer_replicas(TransferReplicasRequest(collection="c", source="a", target=a, replica_count=1)),
            CollectionNotLoadedError,
        )
        await groups.drop("a")

    clustered(scenario)


@pytest.mark.extended
def test_new_leader_keeps_segment_placement(clustered: Callable[..., None]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(cast("Any", world), "c")
        await client.create(load=False, shard_count=1)
        for number in range(8):
            await client.insert(rows(range(4 * number, 4 * number + 4)))
            await client.flush()
        await world.proxy.load(LoadRequest(collection="c", replica_count=2))
        await client.load()
        await world.kill("query 2")
        await world.join("query")
        await world.sleep(60)
        before = world.holders()
        assert sum(map(len, before.values())) == 16
        await world.kill(world.active)
        await world.sleep(60)
        assert world.holders() == before

    clustered(scenario, query=4, streaming=2, coordinators=2, compacts=False)


def test_new_leader_knows_node_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader visits collections one at a time and must not rebalance based on the first alone."""
    monkeypatch.setattr("elanus.nodes.coordinator.balance.copies.SEGMENT_WEIGHT", 1)
    monkeypatch.setattr("elanus.nodes.coordinator.balance.segment_balancer.SEGMENT_WEIGHT", 1)
    monkeypatch.setattr("elanus.nodes.coordinator.leader.PLACEMENTS_MAX", 1)

    async def scenario(world: ClusterWorld) -> None:
        for position, (segment_count, row_count) in enumerate(((1, 1700), (1, 1200), (6, 150), (1, 1900), (1, 1500))):
            client = Client(cast("Any", world), f"c{position}")
            await client.create(load=False, shard_count=1)
            for number in range(segment_count):
                await client.insert(rows(range(number * row_count, (number + 1) * row_count)))
                await client.flush()
            await client.load()
        await world.join("data")  # A joining node triggers a check of every collection.
        await world.sleep(10)
        before = world.holders()
        await world.kill(world.active)
        while not world.has_leader:
            await world.sleep(0.1)
        for _ in range(50):
            await world.sleep(0.1)
            assert world.holders() == before

    play_cluster(scenario, ClusterOptions(query=2, coordinators=2, compacts=False))
