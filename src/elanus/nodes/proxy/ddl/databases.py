"""Validates DDL on databases and passes it to the coordinator."""

from __future__ import annotations

from contextlib import suppress

from elanus.model.errors import (
    BadParameterError,
    DatabaseNotFoundError,
    RequestError,
    UnsupportedError,
)
from elanus.model.properties import DENIABLE, DENIAL_PROPERTY, OFF_VALUES, ROW_SECURITY_PROPERTIES
from elanus.model.requests import (
    DatabaseReply,
    DatabaseRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.ddl.names import (
    check_database_name,
    resolve_database,
)
from elanus.nodes.proxy.ddl.properties import (
    check_any_properties,
    check_cipher_unchanged,
)


class DatabaseDdl:
    """Creates, describes, alters and drops databases."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def create_database(self, request: DatabaseRequest) -> None:
        check_database_name(request.database)
        _check_database_properties(request)
        await self._coordinator.create_database(request)

    async def drop_database(self, request: DatabaseRequest) -> None:
        check_database_name(request.database)
        if request.database == DEFAULT_DATABASE:
            raise RequestError("can not drop default database")
        with suppress(DatabaseNotFoundError):  # As in Milvus, dropping a missing database succeeds.
            await self._coordinator.drop_database(request)

    async def describe_database(self, request: DatabaseRequest) -> DatabaseReply:
        name = request.database or DEFAULT_DATABASE
        for database in await self._coordinator.list_databases():
            if database.name == name:
                return database
        raise DatabaseNotFoundError(name)

    async def alter_database(self, request: DatabaseRequest) -> None:
        if not request.properties and not request.delete_keys:
            raise RequestError(
                "alter database with empty properties and delete keys, "
                "expected to set either properties or delete keys "
            )
        if request.properties and request.delete_keys:
            raise BadParameterError(
                "alter database operation cannot modify properties and delete keys at the same time"
            )
        check_cipher_unchanged(request.properties, request.delete_keys)
        _check_database_properties(request)
        await self._coordinator.alter_database(resolve_database(request))


def _check_database_properties(request: DatabaseRequest) -> None:
    for key in ROW_SECURITY_PROPERTIES:
        if request.properties.get(key, "").lower() not in OFF_VALUES:
            raise BadParameterError(f"{key} is a property of collections, and a database cannot set it for them")
    check_any_properties(request.properties)
    for key, value in request.properties.items():
        denied = key.removeprefix(DENIAL_PROPERTY)
        if key != denied and denied not in DENIABLE and value.lower() == "true":
            raise UnsupportedError(f"database property {key}")
