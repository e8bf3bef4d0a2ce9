"""The proxy's resource group and replica calls."""

from __future__ import annotations

from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest
from elanus.model.resource_groups import (
    CreateResourceGroupRequest,
    ReplicaReply,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.ddl.names import check_collection
from elanus.rows.names import name_fault


class ResourceGroupCalls:
    """Manages resource groups and replicas."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def create_resource_group(self, request: CreateResourceGroupRequest) -> None:
        fault = name_fault("resource group", request.name) if request.name else "resource group name couldn't be empty"
        if fault:
            raise BadParameterError(f"Invalid resource group name {request.name}. {fault}")
        await self._coordinator.create_resource_group(request)

    async def update_resource_groups(self, request: UpdateResourceGroupsRequest) -> None:
        await self._coordinator.update_resource_groups(request)

    async def drop_resource_group(self, request: ResourceGroupRequest) -> None:
        await self._coordinator.drop_resource_group(request)

    async def describe_resource_group(self, request: ResourceGroupRequest) -> ResourceGroupReply:
        return await self._coordinator.describe_resource_group(request)

    async def list_resource_groups(self) -> tuple[str, ...]:
        return await self._coordinator.list_resource_groups()

    async def transfer_nodes(self, request: TransferNodesRequest) -> None:
        await self._coordinator.transfer_nodes(request)

    async def transfer_replicas(self, request: TransferReplicasRequest) -> None:
        check_collection(request)
        await self._coordinator.transfer_replicas(request)

    async def replicas(self, request: CollectionRequest) -> tuple[ReplicaReply, ...]:
        check_collection(request)
        return await self._coordinator.replicas(request)
