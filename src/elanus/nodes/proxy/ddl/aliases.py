"""Validates DDL on aliases and passes it to the coordinator."""

from __future__ import annotations

from elanus.model.requests import (
    AliasReply,
    AliasRequest,
    CollectionRequest,
)
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.ddl.names import (
    check_alias,
    check_collection,
    resolve_database,
)


class AliasDdl:
    """Creates, describes, alters and drops aliases."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def create_alias(self, request: AliasRequest) -> None:
        check_collection(request)
        check_alias(request.alias)
        await self._coordinator.create_alias(resolve_database(request))

    async def alter_alias(self, request: AliasRequest) -> None:
        check_collection(request)
        check_alias(request.alias)
        await self._coordinator.alter_alias(resolve_database(request))

    async def drop_alias(self, request: AliasRequest) -> None:
        check_collection(request, names_one=False)
        check_alias(request.alias)
        await self._coordinator.drop_alias(resolve_database(request))

    async def describe_alias(self, request: AliasRequest) -> AliasReply:
        check_collection(request, names_one=False)
        check_alias(request.alias)
        return await self._coordinator.describe_alias(resolve_database(request))

    async def list_aliases(self, request: CollectionRequest) -> tuple[AliasReply, ...]:
        check_collection(request, names_one=False)
        return await self._coordinator.list_aliases(resolve_database(request))
