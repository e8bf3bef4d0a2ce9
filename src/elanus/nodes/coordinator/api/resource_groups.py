"""Coordinator handlers for resource groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from elanus.meta.catalog import create_or_replace, replace
from elanus.meta.records import GroupConfigs
from elanus.model.errors import (
    BadParameterError,
    CollectionNotLoadedError,
    ResourceGroupConfigError,
    ResourceGroupExistsError,
    ResourceGroupLimitError,
    ResourceGroupNotFoundError,
    ResourceGroupTooSmallError,
)
from elanus.model.resource_groups import (
    DEFAULT_GROUP_CONFIG,
    DEFAULT_RESOURCE_GROUP,
    RESOURCE_GROUP_COUNT_MAX,
    CreateResourceGroupRequest,
    GroupNode,
    ResourceGroupConfig,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.nodes.coordinator.api.base import Service, confirmed, uninterrupted
from elanus.nodes.coordinator.balance.segment_balancer import Replica
from elanus.nodes.coordinator.leader import Leader

Configs = Mapping[str, ResourceGroupConfig]


class ResourceGroups(Service):
    """Configures resource groups and moves nodes and replicas between them."""

    @uninterrupted
    async def create_resource_group(self, request: CreateResourceGroupRequest) -> None:
        async with self.ddl.exclusive():
            name, configs = request.name, self.leader.catalog.group_configs
            if name in configs:
                if configs[name] != request.config:
                    raise ResourceGroupExistsError(name)
                await self.leader.confirm()
                return
            if len(configs) >= RESOURCE_GROUP_COUNT_MAX:
                raise ResourceGroupLimitError(name, RESOURCE_GROUP_COUNT_MAX)
            await self._configure({**configs, name: request.config})

    @uninterrupted
    async def update_resource_groups(self, request: UpdateResourceGroupsRequest) -> None:
        async with self.ddl.exclusive():
            configs = self.leader.catalog.group_configs
            for name in request.configs:
                check_known(configs, name)
            await self._configure({**configs, **request.configs})

    @uninterrupted
    async def drop_resource_group(self, request: ResourceGroupRequest) -> None:
        async with self.ddl.exclusive():
            name, configs = request.name, self.leader.catalog.group_configs
            if name not in configs:
                await self.leader.confirm()
                return
            check_deletable(self.leader, name)
            await self._configure({other: config for other, config in configs.items() if other != name})

    @confirmed
    async def list_resource_groups(self) -> tuple[str, ...]:
        return tuple(self.leader.catalog.group_configs)

    @confirmed
    async def describe_resource_group(self, request: ResourceGroupRequest) -> ResourceGroupReply:
        return group_reply(self.leader, request.name)

    @uninterrupted
    async def transfer_nodes(self, request: TransferNodesRequest) -> None:
        async with self.ddl.exclusive():
            source, target, count = request.source, request.target, request.node_count
            configs, groups = self.leader.catalog.group_configs, self.leader.node_groups
            check_transfer(configs, source, target)
            if count < 1:
                raise BadParameterError("", expected="NumNode > 0", actual=f"invalid NumNode {count}")
            found = len(groups.nodes_of(source))
            if found < count:
                raise ResourceGroupTooSmallError(source, found, count)
            await self._configure(after_transfer(configs, source, target, count), moved=(source, target, count))

    @uninterrupted
    async def transfer_replicas(self, request: TransferReplicasRequest) -> None:
        leader = self.leader
        async with self.ddl.exclusive():
            source, target, count = request.source, request.target, request.replica_count
            check_transfer(leader.catalog.group_configs, source, target)
            if count < 1:
                raise BadParameterError("", expected="NumReplica > 0", actual=f"invalid NumReplica {count}")
            record = leader.catalog.collection(request).record
            old = leader.catalog.loads.get(record.collection_id)
            if old is None:
                raise CollectionNotLoadedError(record.name)
            groups = list(old.record.group_of_each)
            there = [number for number, name in enumerate(groups) if name == source]
            if len(there) < count:
                raise BadParameterError(
                    "",
                    expected="NumReplica not greater than the number of replica in source resource group",
                    actual=f"only found [{len(there)}] replicas in source resource group[{source}]",
                )
            for number in there[-count:]:
                groups[number] = target
            await self.ddl.commit(replace(old, old.record.with_replicas(tuple(groups))), record.collection_id)
            await self.ddl.announce(record.collection_id)

    async def _configure(self, configs: Configs, moved: tuple[str, str, int] | None = None) -> None:
        """Store all group configurations and reassign nodes. `moved` is (source group, target group, node count)."""
        check_configs(configs)
        remaining = {name: config for name, config in configs.items() if (name, config) != _ALWAYS_THERE}
        old = self.leader.catalog.stored_configs
        await self.ddl.commit(create_or_replace(old, GroupConfigs(configs=remaining)))
        if moved is not None:
            self.leader.node_groups.move(*moved)
        self.leader.regroup()


_ALWAYS_THERE = (DEFAULT_RESOURCE_GROUP, DEFAULT_GROUP_CONFIG)


# --- rules ----------------------------------------------------------------------------------------------------------
def check_known(configs: Configs, name: str) -> None:
    """Raise ResourceGroupNotFoundError if no group has this name."""
    if name not in configs:
        raise ResourceGroupNotFoundError(name)


def check_configs(configs: Configs) -> None:
    """Raise ResourceGroupConfigError if a configuration is invalid."""
    for name, config in configs.items():
        if fault := next(_faults(name, config, configs), ""):
            raise ResourceGroupConfigError(name, prefix=fault)


def _faults(name: str, config: ResourceGroupConfig, configs: Configs) -> Iterator[str]:
    if config.node_count_min < 0 or config.node_count_max < 0:
        yield "node num in `requests` or `limits` should not less than 0"
    if config.node_count_max < config.node_count_min:
        yield "limits node num should not less than requests node num"
    for rule, others in (("TransferFrom", config.transfer_from), ("TransferTo", config.transfer_to)):
        for other in others:
            if other == name:
                yield f"resource group in `{rule}` {other} should not be itself"
            if other not in configs:
                yield f"resource group in `{rule}` {other} not exist"


def check_deletable(leader: Leader, name: str) -> None:
    """Raise BadParameterError if the group is the default group or still in use."""
    configs = leader.catalog.group_configs
    if name == DEFAULT_RESOURCE_GROUP:
        raise BadParameterError(
            "default resource group is not deletable", expected="not default resource group", actual=name
        )
    if configs[name].node_count_max:
        raise BadParameterError(
            "resource group's limits node num is not 0", expected="not empty resource group", actual=name
        )
    user = next((one for one, config in configs.items() if name in (*config.transfer_from, *config.transfer_to)), "")
    if user:
        raise BadParameterError(f"resource group {name} is named in the transfer rules of {user}, change these first")
    if any(name in load.record.group_of_each for load in leader.catalog.loads.values()):
        raise BadParameterError(
            "some replicas still loaded in resource group, release it first",
            expected="empty resource group",
            actual=name,
        )


def check_transfer(configs: Configs, source: str, target: str) -> None:
    """Check that source and target are two different existing groups."""
    for side, name in (("source", source), ("target", target)):
        if name not in configs:
            raise ResourceGroupNotFoundError(name, prefix=f"the {side} resource group[{name}] doesn't exist")
    if source == target:
        raise BadParameterError(
            f"source resource group and target resource group should not be the same, resource group: {source}"
        )


def after_transfer(configs: Configs, source: str, target: str, node_count: int) -> dict[str, ResourceGroupConfig]:
    """Return the configurations after permanently moving `node_count` nodes.

    The default group's is unchanged, since that group takes the unassigned nodes.
    """
    changed = dict(configs)
    if source != DEFAULT_RESOURCE_GROUP:
        old = configs[source]
        changed[source] = msgspec.structs.replace(
            old,
            node_count_min=max(0, old.node_count_min - node_count),
            node_count_max=max(0, old.node_count_max - node_count),
        )
    if target != DEFAULT_RESOURCE_GROUP:
        old = configs[target]
        least = old.node_count_min + node_count
        changed[target] = msgspec.structs.replace(
            old, node_count_min=least, node_count_max=max(least, old.node_count_max)
        )
    return changed


# --- replies --------------------------------------------------------------------------------------------------------
def group_reply(leader: Leader, name: str) -> ResourceGroupReply:
    """Describe a group's current state."""
    configs, groups = leader.catalog.group_configs, leader.node_groups
    check_known(configs, name)
    replicas, outgoing, incoming = Counter[str](), Counter[str](), Counter[str]()
    members = set(groups.nodes_of(name))
    for collection, replica in _replicas(leader):
        if replica.resource_group == name:
            replicas[collection] += 1
            outgoing[collection] += len(set(replica.nodes) - members)
        else:
            incoming[collection] += len(members & set(replica.nodes))
    records = leader.peers.records
    return ResourceGroupReply(
        name=name,
        config=configs[name],
        nodes=tuple(
            GroupNode(node_id, records[node_id].location if node_id in records else "") for node_id in sorted(members)
        ),
        replicas=dict(replicas),
        outgoing=dict(+outgoing),
        incoming=dict(+incoming),
    )


def _replicas(leader: Leader) -> Iterator[tuple[str, Replica]]:
    """Yield (collection name, replica) for every loaded collection."""
    for collection_id, load in leader.catalog.loads.items():
        known = leader.catalog.collections.get(collection_id)
        if known is not None:
            for replica in leader.placement.replicas(known.record, load.record):
                yield known.record.name, replica
