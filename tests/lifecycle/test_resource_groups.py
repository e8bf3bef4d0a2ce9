"""Resource groups of a standalone server, through pymilvus and REST."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pymilvus import MilvusClient, MilvusException, connections, utility
from pymilvus.client.types import ResourceGroupConfig, ResourceGroupInfo

from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
DEFAULT = "__default_resource_group"


def wants(node_count: int, **more: object) -> ResourceGroupConfig:
    return ResourceGroupConfig(requests={"node_num": node_count}, limits={"node_num": node_count}, **more)


@pytest.fixture
def loaded(client: MilvusClient) -> Iterator[str]:
    """Yield a loaded collection, and remove all but the default group afterwards."""
    client.create_collection("grouped", dimension=2, consistency_level="Strong")
    client.insert("grouped", [{"id": key, "vector": [key, 0]} for key in range(9)])
    client.flush("grouped")
    yield "grouped"
    client.drop_collection("grouped")
    mine = [name for name in client.list_resource_groups() if name != DEFAULT]
    client.update_resource_groups(dict.fromkeys(mine, wants(0)))
    for name in mine:
        client.drop_resource_group(name)


def described(client: MilvusClient, name: str) -> ResourceGroupInfo:
    found: ResourceGroupInfo = client.describe_resource_group(name)
    return found


def test_single_query_node_moves_to_requesting_group(client: MilvusClient, loaded: str) -> None:
    assert client.list_resource_groups() == [DEFAULT]
    default = described(client, DEFAULT)
    assert (default.capacity, default.num_available_node, default.num_loaded_replica) == (1_000_000, 1, {loaded: 1})
    (replica,) = client.describe_replica(loaded)
    assert (replica.resource_group, len(replica.group_nodes)) == (DEFAULT, 1)

    client.create_resource_group("mine", config=wants(1))
    mine = described(client, "mine")
    assert (mine.capacity, mine.num_available_node, len(mine.nodes)) == (1, 1, 1)
    assert mine.config.limits.node_num == 1
    assert len(client.query(loaded, filter="id >= 0")) == 9, "its replica is served where it lies"
    client.transfer_replica(DEFAULT, "mine", loaded, 1)
    assert described(client, "mine").num_loaded_replica == {loaded: 1}
    client.release_collection(loaded)
    assert client.describe_replica(loaded) == []
    client.load_collection(loaded, replica_number=1, resource_groups=["mine"])
    (replica,) = client.describe_replica(loaded)
    assert replica.resource_group == "mine"
    assert len(client.query(loaded, filter="id >= 0")) == 9


def test_properties_select_resource_group_for_load(client: MilvusClient, loaded: str) -> None:
    client.create_resource_group("mine", config=wants(1))
    client.release_collection(loaded)
    client.alter_collection_properties(loaded, {"collection.resource_groups": "mine", "collection.replica.number": "1"})
    client.load_collection(loaded)
    assert [replica.resource_group for replica in client.describe_replica(loaded)] == ["mine"]
    client.alter_collection_properties(loaded, {"collection.resource_groups": DEFAULT})
    assert [replica.resource_group for replica in client.describe_replica(loaded)] == [DEFAULT]


@pytest.mark.filterwarnings("ignore:.*ORM-style")  # which applications still use
def test_older_clients_transfer_nodes(client: MilvusClient, server: LocalServer, loaded: str) -> None:
    connections.connect("groups", uri=server.uri)
    try:
        utility.create_resource_group("mine", using="groups")
        utility.transfer_node(DEFAULT, "mine", 1, using="groups")
        assert described(client, "mine").num_available_node == 1
        with pytest.raises(MilvusException, match="resource group node not enough") as refusal:
            utility.transfer_node(DEFAULT, "mine", 1, using="groups")
        assert refusal.value.code == 304
    finally:
        connections.disconnect("groups")


@pytest.mark.filterwarnings("ignore:.*ORM-style")  # which applications still use
def test_load_balance_needs_another_node(client: MilvusClient, server: LocalServer, loaded: str) -> None:
    connections.connect("balance", uri=server.uri)
    try:
        (node,) = described(client, DEFAULT).nodes
        with pytest.raises(MilvusException, match="the only one of its replica"):
            utility.load_balance(loaded, node.node_id, using="balance")
        with pytest.raises(MilvusException, match="destination node 99"):
            utility.load_balance(loaded, node.node_id, [99], [1], using="balance")
    finally:
        connections.disconnect("balance")


def test_refusals_have_milvus_codes_and_texts(client: MilvusClient, loaded: str) -> None:
    client.create_resource_group("mine", config=wants(1))

    def refuses(code: int, text: str, call: str, *arguments: object, **named: object) -> None:
        with pytest.raises(MilvusException) as refusal:
            getattr(client, call)(*arguments, **named)
        assert (refusal.value.code, text in refusal.value.message) == (code, True), refusal.value

    refuses(300, "resource group not found[rg=gone]", "describe_resource_group", "gone")
    refuses(300, "resource group not found[rg=gone]", "load_collection", loaded, resource_groups=["gone"])
    refuses(301, "create with different config", "create_resource_group", "mine", config=wants(2))
    refuses(303, "illegal config", "update_resource_groups", {"mine": wants(-1)})
    refuses(1100, "limits node num is not 0", "drop_resource_group", "mine")
    refuses(1100, "default resource group is not deletable", "drop_resource_group", DEFAULT)
    refuses(1100, "Invalid resource group name 1a", "create_resource_group", "1a")
    text = "resource group num can only be 0, 1 or same as replica number"
    refuses(1100, text, "load_collection", loaded, replica_number=1, resource_groups=["mine", DEFAULT])
    text = "the source resource group[gone] doesn't exist: resource group not found[rg=gone]"
    refuses(300, text, "transfer_replica", "gone", "mine", loaded, 1)
