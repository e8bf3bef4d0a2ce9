"""Decodes and encodes the resource group and replica calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from elanus.model.requests import CollectionRequest
from elanus.model.resource_groups import (
    DEFAULT_GROUP_NODES_MAX,
    DEFAULT_RESOURCE_GROUP,
    CreateResourceGroupRequest,
    MoveSegmentsRequest,
    ReplicaReply,
    ResourceGroupConfig,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.wire.convert.schemas import pairs, set_pairs
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse


def create(data: bytes, database: str) -> CreateResourceGroupRequest:
    message = parse("CreateResourceGroupRequest", data)
    return CreateResourceGroupRequest(message.resource_group, _config(message.config))


def update(data: bytes, database: str) -> UpdateResourceGroupsRequest:
    message = parse("UpdateResourceGroupsRequest", data)
    return UpdateResourceGroupsRequest({name: _config(config) for name, config in message.resource_groups.items()})


def decode_group_name(request_name: str, data: bytes, database: str) -> ResourceGroupRequest:
    """Decode a DropResourceGroup or DescribeResourceGroup request."""
    return ResourceGroupRequest(parse(request_name, data).resource_group)


def transfer_nodes(data: bytes, database: str) -> TransferNodesRequest:
    message = parse("TransferNodeRequest", data)
    return TransferNodesRequest(message.source_resource_group, message.target_resource_group, message.num_node)


def transfer_replicas(data: bytes, database: str) -> TransferReplicasRequest:
    message = parse("TransferReplicaRequest", data)
    return TransferReplicasRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        source=message.source_resource_group,
        target=message.target_resource_group,
        replica_count=message.num_replica,
    )


def move_segments(data: bytes, database: str) -> MoveSegmentsRequest:
    message = parse("LoadBalanceRequest", data)
    return MoveSegmentsRequest(
        database=message.db_name or database,
        collection=message.collectionName,
        source_id=message.src_nodeID,
        target_ids=tuple(message.dst_nodeIDs),
        segment_ids=tuple(message.sealed_segmentIDs),
    )


def replicas_of(data: bytes, database: str) -> CollectionRequest:
    message = parse("GetReplicasRequest", data)
    return CollectionRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
    )


def _config(message: Any) -> ResourceGroupConfig:
    return ResourceGroupConfig(
        node_count_min=message.requests.node_num,
        node_count_max=message.limits.node_num,
        transfer_from=tuple(other.resource_group for other in message.transfer_from),
        transfer_to=tuple(other.resource_group for other in message.transfer_to),
        node_labels=pairs(message.node_filter.node_labels),
    )


# --- replies --------------------------------------------------------------------------------------------------------
def names(found: Sequence[str]) -> bytes:
    return _serialize(messages().ListResourceGroupsResponse(resource_groups=found))


def description(reply: ResourceGroupReply) -> bytes:
    message = messages().DescribeResourceGroupResponse()
    group, config = message.resource_group, reply.config
    group.name = reply.name
    group.capacity = DEFAULT_GROUP_NODES_MAX if reply.name == DEFAULT_RESOURCE_GROUP else config.node_count_min
    group.num_available_node = len(reply.nodes)
    group.num_loaded_replica.update(reply.replicas)
    group.num_outgoing_node.update(reply.outgoing)
    group.num_incoming_node.update(reply.incoming)
    group.config.requests.node_num = config.node_count_min
    group.config.limits.node_num = config.node_count_max
    for other in config.transfer_from:
        group.config.transfer_from.add(resource_group=other)
    for other in config.transfer_to:
        group.config.transfer_to.add(resource_group=other)
    if config.node_labels:
        set_pairs(group.config.node_filter.node_labels, config.node_labels)
    for node in reply.nodes:
        group.nodes.add(node_id=node.node_id, address=node.address, hostname=_host_of(node.address))
    return _serialize(message)


def _host_of(address: str) -> str:
    """Return the host of an address; "localhost" for a Unix socket."""
    return "localhost" if address.startswith("unix:") else address.rpartition(":")[0]


def replicas(replies: Sequence[ReplicaReply]) -> bytes:
    message = messages().GetReplicasResponse()
    for reply in replies:
        replica = message.replicas.add(
            replicaID=reply.replica_id,
            collectionID=reply.collection_id,
            partition_ids=reply.partition_ids,
            node_ids=reply.node_ids,
            resource_group_name=reply.resource_group,
            num_outbound_node=reply.outside,
        )
        for shard in reply.shards:
            replica.shard_replicas.add(leaderID=shard.node_id, dm_channel_name=shard.vchannel, node_ids=reply.node_ids)
    return _serialize(message)


def _serialize(message: Any) -> bytes:
    """Serialize the message with an explicit success status."""
    message.status.SetInParent()
    data: bytes = message.SerializeToString()
    return data
