"""Value types for resource groups, the named groups of query nodes."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.model.requests import CollectionRequest

DEFAULT_RESOURCE_GROUP: Final = "__default_resource_group"
"""Always exists, and holds the nodes that no other group needs."""
DEFAULT_GROUP_NODES_MAX: Final = 1_000_000
"""The default group's node limit until it is reconfigured, also reported as its capacity."""
RESOURCE_GROUP_COUNT_MAX: Final = 1024


class ResourceGroupConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A group's desired size: `node_count_min` to `node_count_max` nodes, each with all of `node_labels`.

    Missing nodes are taken first from the groups in `transfer_from`; surplus nodes go first to those in `transfer_to`.
    """

    node_count_min: int = 0
    node_count_max: int = 0
    transfer_from: tuple[str, ...] = ()
    transfer_to: tuple[str, ...] = ()
    node_labels: dict[str, str] = {}


DEFAULT_GROUP_CONFIG: Final = ResourceGroupConfig(node_count_max=DEFAULT_GROUP_NODES_MAX)


# --- requests -------------------------------------------------------------------------------------------------------
class ResourceGroupRequest(msgspec.Struct, frozen=True):
    """Drops or describes a resource group."""

    name: str


class CreateResourceGroupRequest(ResourceGroupRequest, frozen=True):
    """Creates a resource group, which is empty by default."""

    config: ResourceGroupConfig = ResourceGroupConfig()


class UpdateResourceGroupsRequest(msgspec.Struct, frozen=True):
    """Atomically updates the configurations of several groups, by name."""

    configs: dict[str, ResourceGroupConfig]


class TransferNodesRequest(msgspec.Struct, frozen=True):
    """Moves `node_count` nodes from the desired size of `source` to that of `target`."""

    source: str
    target: str
    node_count: int


class TransferReplicasRequest(CollectionRequest, frozen=True, kw_only=True):
    """Moves `replica_count` replicas of a loaded collection from one group to another."""

    source: str
    target: str
    replica_count: int


class MoveSegmentsRequest(CollectionRequest, frozen=True, kw_only=True):
    """Milvus's `LoadBalance`: moves sealed segments (default: all) from one query node to others of its replica."""

    source_id: int
    target_ids: tuple[int, ...] = ()
    segment_ids: tuple[int, ...] = ()


# --- replies --------------------------------------------------------------------------------------------------------
class GroupNode(msgspec.Struct, frozen=True):
    """A query node of a group."""

    node_id: int
    address: str = ""


class ResourceGroupReply(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a resource group.

    Per collection name, `replicas` counts the group's replicas, `outgoing` the nodes of other groups that still serve
    them, and `incoming` the nodes of this group that still serve other groups' replicas.
    """

    name: str
    config: ResourceGroupConfig
    nodes: tuple[GroupNode, ...] = ()
    replicas: dict[str, int] = {}
    outgoing: dict[str, int] = {}
    incoming: dict[str, int] = {}


class ShardReplica(msgspec.Struct, frozen=True):
    """A shard of a replica. `node_id` is the streaming node that serves it, or 0 if none does now."""

    vchannel: str
    node_id: int


class ReplicaReply(msgspec.Struct, frozen=True, kw_only=True):
    """A replica of a loaded collection, and the query nodes it may be placed on.

    `replica_id` is unique within the collection. `outside` counts the nodes that belong to other groups, by group name.
    """

    replica_id: int
    collection_id: int
    partition_ids: tuple[int, ...]
    resource_group: str
    node_ids: tuple[int, ...]
    shards: tuple[ShardReplica, ...]
    outside: dict[str, int] = {}
