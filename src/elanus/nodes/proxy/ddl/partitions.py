"""Validates calls that create, drop, load and release partitions or whole collections."""

from __future__ import annotations

from elanus.model.errors import (
    BadParameterError,
    CollectionNotFoundError,
    PartitionNotFoundError,
    RequestError,
)
from elanus.model.requests import (
    CollectionRequest,
    LoadRequest,
    LoadState,
    PartitionReply,
    PartitionRequest,
    PartitionsRequest,
)
from elanus.model.schema import DEFAULT_PARTITION
from elanus.model.types import LoadStatus
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.loads import check_load_fields
from elanus.nodes.proxy.ddl.names import (
    check_collection,
    check_partition_name,
    resolve_database,
)


class PartitionDdl:
    """Manages a collection's partitions and which of them are loaded."""

    def __init__(self, coordinator: Coordinator, cache: CollectionCache) -> None:
        self._coordinator = coordinator
        self._cache = cache

    async def create_partition(self, request: PartitionRequest) -> None:
        check_collection(request)
        check_partition_name(request.partition)
        await self._refuse_partition_key(request, "disable create partition if partition key mode is used")
        await self._coordinator.create_partition(resolve_database(request))

    async def drop_partition(self, request: PartitionRequest) -> None:
        check_collection(request)
        check_partition_name(request.partition)
        if request.partition == DEFAULT_PARTITION:
            raise BadParameterError("default partition cannot be deleted")
        await self._refuse_partition_key(request, "disable drop partition if partition key mode is used")
        try:
            await self._coordinator.drop_partition(resolve_database(request))
        except PartitionNotFoundError:
            return  # As in Milvus, dropping a missing partition succeeds.

    async def list_partitions(self, request: PartitionsRequest) -> tuple[PartitionReply, ...]:
        check_collection(request)
        for name in request.partitions:
            check_partition_name(name)
        entry = await self._cache.fetch(request)
        unknown = next((name for name in request.partitions if name not in entry.partitions), None)
        if unknown is not None:
            raise PartitionNotFoundError(unknown)
        loaded = entry.view.loaded_partition_ids or ()
        percentage = entry.view.description.loaded_percentage
        return tuple(
            PartitionReply(info=info, loaded_percentage=percentage if info.partition_id in loaded else -1)
            for info in entry.view.description.partitions
            if not request.partitions or info.name in request.partitions
        )

    async def load(self, request: LoadRequest) -> None:
        check_collection(request)
        if request.load_fields or request.partitions:
            check_load_fields(await self._cache.get(request), request)
        await self._coordinator.load(resolve_database(request))

    async def release(self, request: PartitionsRequest) -> None:
        check_collection(request)
        if request.partitions:
            await self._refuse_partition_key(request, "disable release partitions if partition key mode is used")
        await self._coordinator.release(resolve_database(request))

    async def load_state(self, request: PartitionsRequest) -> LoadState:
        check_collection(request)
        try:
            return await self._coordinator.load_state(resolve_database(request))
        except CollectionNotFoundError:
            return LoadState(LoadStatus.NOT_EXIST, 0)

    async def _refuse_partition_key(self, request: CollectionRequest, text: str) -> None:
        entry = await self._cache.get(request)
        if entry.partition_key is not None:
            raise RequestError(text)
