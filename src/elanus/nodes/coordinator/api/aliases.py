"""Coordinator handlers for aliases."""

from __future__ import annotations

import msgspec

from elanus.meta.catalog import create, remove, replace
from elanus.meta.records import Alias
from elanus.model.errors import (
    AliasedCollectionNotFoundError,
    AliasExistsError,
    AliasNameConflictError,
    AliasNotFoundError,
)
from elanus.model.requests import (
    AliasReply,
    AliasRequest,
    CollectionRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.coordinator.api.base import Service, confirmed, uninterrupted


class AliasDdl(Service):
    """Creates, moves, drops and lists aliases."""

    @uninterrupted
    async def create_alias(self, request: AliasRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            database = catalog.database(request.database).record
            record = catalog.collection(request).record
            if catalog.is_name(database.database_id, request.alias):
                raise AliasNameConflictError(database.name, request.alias)
            known = catalog.aliases.get((database.database_id, request.alias))
            if known is not None:
                if known.record.collection_id == record.collection_id:
                    await self.leader.confirm()
                    return
                # A caller with a grant on one collection is not told the name of another.
                name = catalog.collections[known.record.collection_id].record.name
                other = "" if request.authorized_id else f": {name}"
                raise AliasExistsError(
                    database.name, request.alias, prefix=f"{request.alias} is alias to another collection{other}"
                )
            alias = Alias(database_id=database.database_id, name=request.alias, collection_id=record.collection_id)
            past_names = await self.ddl.record_names(record.collection_id)
            await self.ddl.commit(create(alias) + past_names, record.collection_id)
            await self.ddl.announce(record.collection_id)

    @uninterrupted
    async def alter_alias(self, request: AliasRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            database = catalog.database(request.database).record
            if catalog.is_name(database.database_id, request.alias):
                raise AliasNameConflictError(database.name, request.alias)
            if catalog.find(database.database_id, request.collection) is None:
                raise AliasedCollectionNotFoundError(request.collection)
            record = catalog.collection(request).record
            old = catalog.alias(request.database, request.alias)
            _check_authorized(request, old.record)
            moved = msgspec.structs.replace(old.record, collection_id=record.collection_id)
            past_names = await self.ddl.record_names(old.record.collection_id, record.collection_id)
            await self.ddl.commit(replace(old, moved) + past_names, record.collection_id)
            await self.ddl.changed(old.record.collection_id)
            await self.ddl.announce(record.collection_id)

    @uninterrupted
    async def drop_alias(self, request: AliasRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            database = catalog.databases.get(request.database or DEFAULT_DATABASE)
            old = None if database is None else catalog.aliases.get((database.record.database_id, request.alias))
            if old is not None:
                _check_authorized(request, old.record)
                past_names = await self.ddl.record_names(old.record.collection_id)
                await self.ddl.commit(remove(old) + past_names, old.record.collection_id)
                await self.ddl.changed(old.record.collection_id)

    @confirmed
    async def describe_alias(self, request: AliasRequest) -> AliasReply:
        catalog = self.leader.catalog
        alias = catalog.alias(request.database, request.alias).record
        _check_authorized(request, alias)
        name = catalog.collections[alias.collection_id].record.name
        return AliasReply(request.database or DEFAULT_DATABASE, alias.name, name)

    @confirmed
    async def list_aliases(self, request: CollectionRequest) -> tuple[AliasReply, ...]:
        catalog = self.leader.catalog
        database = catalog.database(request.database).record
        collection_id = catalog.collection(request).record.collection_id if request.collection else 0
        return tuple(
            AliasReply(database.name, name, catalog.collections[stored.record.collection_id].record.name)
            for (home, name), stored in sorted(catalog.aliases.items())
            if home == database.database_id and collection_id in (0, stored.record.collection_id)
        )


def _check_authorized(request: AliasRequest, alias: Alias) -> None:
    """Raise AliasNotFoundError if the alias has moved to another collection since the caller's grant was checked."""
    if request.authorized_alias_id not in (0, alias.collection_id):
        raise AliasNotFoundError(request.database or DEFAULT_DATABASE, request.alias)
