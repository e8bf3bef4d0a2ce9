"""Coordinator handlers for databases."""

from __future__ import annotations

import msgspec

from elanus.meta.catalog import create, remove, replace
from elanus.meta.records import Database
from elanus.meta.store import validate
from elanus.model.errors import (
    DatabaseNotFoundError,
    RequestError,
)
from elanus.model.properties import normalize_denials
from elanus.model.protections import check_spelling
from elanus.model.requests import (
    DatabaseReply,
    DatabaseRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.api.loads import QueryViews
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.metadata.alter import alter_properties
from elanus.quotas.storage import StoredSize


class DatabaseDdl(Service):
    """Creates, alters, drops and lists databases."""

    def __init__(self, ddl: DdlRunner, access: AccessControl, views: QueryViews) -> None:
        super().__init__(ddl)
        self._access = access
        self._views = views

    @uninterrupted
    async def create_database(self, request: DatabaseRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            if request.database in leader.catalog.databases:
                raise RequestError(f"database already exist: {request.database}")
            check_spelling(request.properties)
            leader.counts.check_databases(len(leader.catalog.databases) + 1)
            await leader.prepare_history(request.properties)
            database = Database(
                database_id=(await leader.ids.allocate(1)).first,
                name=request.database,
                created_timestamp=await leader.oracle.next(),
                properties=normalize_denials(request.properties),
            )
            await self.ddl.commit(create(database))

    @uninterrupted
    async def drop_database(self, request: DatabaseRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            if request.database == DEFAULT_DATABASE:
                raise RequestError("can not drop default database")
            if request.database not in catalog.databases:
                raise DatabaseNotFoundError(request.database)
            stored = catalog.databases[request.database]
            if catalog.in_database(stored.record.database_id):
                raise RequestError(
                    f"database:{request.database} not empty, must drop all collections before drop database"
                )
            await self.ddl.commit(remove(stored) + await self._access.dropped_grants(request.database))
            await self._access.push_policy()

    @confirmed
    async def list_databases(self) -> tuple[DatabaseReply, ...]:
        full = self.leader.disk_quotas.full_databases()
        records = sorted(
            (one.record for one in self.leader.catalog.databases.values()), key=lambda one: one.database_id
        )
        return tuple(
            DatabaseReply(one.name, one.database_id, one.created_timestamp, one.properties, one.database_id in full)
            for one in records
        )

    @confirmed
    async def stored_sizes(self) -> tuple[StoredSize, ...]:
        return self.leader.disk_quotas.sizes()

    @uninterrupted
    async def alter_database(self, request: DatabaseRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            stored = catalog.database(request.database)
            check_spelling(request.properties.keys() - stored.record.properties.keys())
            properties = alter_properties(
                stored.record.properties, normalize_denials(request.properties), request.delete_keys
            )
            changed = replace(stored, msgspec.structs.replace(stored.record, properties=properties))
            validate(changed.compares, changed.operations)  # before any load is changed
            inside = catalog.in_database(stored.record.database_id)
            loads = [self._views.preset_load(record, properties) for record in inside]
            await self._views.serve(*(load for load in loads if load is not None))
            await self.leader.prepare_history(request.properties)
            await self.ddl.commit(changed)
            for record in inside:
                self.leader.background.replan(record.collection_id)
                await self.ddl.changed(record.collection_id)
