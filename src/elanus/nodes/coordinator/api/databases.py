"""The coordinator's calls about databases."""

from __future__ import annotations

import msgspec

from elanus.base.limits import DATABASE_COUNT_MAX
from elanus.meta.catalog import create, remove, replace
from elanus.meta.records import Database
from elanus.meta.store import validate
from elanus.model.errors import (
    DatabaseLimitError,
    DatabaseNotFoundError,
    RequestError,
)
from elanus.model.requests import (
    DatabaseReply,
    DatabaseRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.coordinator.api.decorators import confirmed, uninterrupted
from elanus.nodes.coordinator.api.loads import Loads
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.metadata.alter import altered
from elanus.quotas.storage import StoredSize


class Databases(Loads, AccessControl):
    """See the module's head."""

    @uninterrupted
    async def create_database(self, request: DatabaseRequest) -> None:
        async with self.defining():
            leader = self.leader
            if request.database in leader.catalog.databases:
                raise RequestError(f"database already exist: {request.database}")
            if len(leader.catalog.databases) >= DATABASE_COUNT_MAX:
                raise DatabaseLimitError(DATABASE_COUNT_MAX)
            database = Database(
                database_id=(await leader.ids.allocate(1)).first,
                name=request.database,
                created_timestamp=await leader.oracle.next(),
                properties=request.properties,
            )
            await self.commit(create(database))

    @uninterrupted
    async def drop_database(self, request: DatabaseRequest) -> None:
        async with self.defining():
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
            await self.commit(remove(stored) + await self.dropped_grants(request.database))
            await self.tell_grants()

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
        async with self.defining():
            catalog = self.leader.catalog
            stored = catalog.database(request.database)
            properties = altered(stored.record.properties, request.properties, request.delete_keys)
            changed = replace(stored, msgspec.structs.replace(stored.record, properties=properties))
            validate(changed.compares, changed.operations)  # before any load is changed
            inside = catalog.in_database(stored.record.database_id)
            loads = [self.preset_load(record, properties) for record in inside]
            await self.serve(*(load for load in loads if load is not None))
            await self.commit(changed)
            for record in inside:
                await self.changed(record.collection_id)
