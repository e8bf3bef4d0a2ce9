"""Validates DDL on collections and their schemas, and passes it to the coordinator."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from elanus.functions.changes import function_named, with_changed_function
from elanus.functions.comparability import EQUAL_REVISION, list_vector_changes, without_declaration
from elanus.functions.contract import Services
from elanus.functions.parameters import Parameters
from elanus.functions.provider_keys import keep_stored_keys, list_keys, mask_schema
from elanus.functions.revisions import may_use_plugin, pin_plugin_revision, pin_revision, uses_custom_model
from elanus.functions.schema_changes import changed_schema
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.errors import (
    BadParameterError,
    CollectionNotFoundError,
    DatabaseNotFoundError,
    DeniedError,
)
from elanus.model.properties import (
    DEFAULT_TIMEZONE,
    SKIP_FUNCTION_CHECK_PROPERTY,
    TIMEZONE_PROPERTY,
    UNIQUE_KEYS_PROPERTY,
    is_enabled,
)
from elanus.model.requests import (
    AddFieldRequest,
    AlterPropertiesRequest,
    ChangeFunctionRequest,
    CollectionReply,
    CollectionRequest,
    CreateCollectionRequest,
    FlushRequest,
    RenameCollectionRequest,
)
from elanus.model.schema import DEFAULT_DATABASE, CollectionSchema, FunctionSchema
from elanus.model.schema_changes import AddFunctionField, AddIndexedField, ChangeSchemaRequest
from elanus.nodes.protocols.contracts import Coordinator, denials
from elanus.nodes.proxy.admission import is_denied
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.analyzers import resolve_analyzer_change
from elanus.nodes.proxy.ddl.creation import checked_creation
from elanus.nodes.proxy.ddl.file_resources import FileResources
from elanus.nodes.proxy.ddl.indexes import checked_change
from elanus.nodes.proxy.ddl.isolation import check_isolation_change
from elanus.nodes.proxy.ddl.names import (
    check_collection,
    check_collection_name,
    check_known_name,
    resolve_database,
)
from elanus.nodes.proxy.ddl.properties import (
    check_alteration,
    check_change,
    check_field_alteration,
)
from elanus.nodes.proxy.writes.flush import Flusher
from elanus.quotas.rates import Quota
from elanus.rows.schema import validate_added_field
from elanus.rows.time_and_geometry import with_shown_defaults


class CollectionDdl:
    """Creates, describes, alters and drops collections."""

    def __init__(
        self,
        coordinator: Coordinator,
        cache: CollectionCache,
        services: Services,
        flusher: Flusher,
        files: FileResources,
    ) -> None:
        self._files = files
        self._coordinator = coordinator
        self._cache = cache
        self._services = services
        self._flusher = flusher

    async def create_collection(self, request: CreateCollectionRequest) -> None:
        properties = await self._properties_of(request.database or DEFAULT_DATABASE)
        if is_denied(Quota.COLLECTION, denials(properties)):
            raise DeniedError
        zone = properties.get(TIMEZONE_PROPERTY, DEFAULT_TIMEZONE)
        fields = tuple([await self._files.resolved_field(field) for field in request.schema.fields])
        request = msgspec.structs.replace(request, schema=msgspec.structs.replace(request.schema, fields=fields))
        checked = await self._prepare_functions(checked_creation(request, zone, self._services.limits))
        await self._try_functions(checked.schema, checked.properties)
        await self._coordinator.create_collection(resolve_database(checked))

    async def _prepare_functions(self, request: CreateCollectionRequest) -> CreateCollectionRequest:
        """Prepare a new collection's functions. A repeated creation gets what the existing ones have recorded."""
        schema = request.schema
        existing: Sequence[FunctionSchema] = ()
        if any(uses_custom_model(one) or may_use_plugin(one) or list_keys(one.params) for one in schema.functions):
            with suppress(CollectionNotFoundError):
                entry = await self._cache.fetch(CollectionRequest(database=request.database, collection=schema.name))
                existing = entry.schema.functions
        functions = tuple(
            [await self._prepare_function(function, request.properties, existing) for function in schema.functions]
        )
        return msgspec.structs.replace(request, schema=msgspec.structs.replace(schema, functions=functions))

    async def _prepare_function(
        self, function: FunctionSchema, properties: Mapping[str, str], existing: Sequence[FunctionSchema] = ()
    ) -> FunctionSchema:
        """Return a client's function as it is stored: with no new key, and with its model's revision."""
        stored = next((other for other in existing if other.name == function.name), None)
        function = keep_stored_keys(without_declaration(function), stored)
        if may_use_plugin(function):
            may_record = not is_enabled(properties, SKIP_FUNCTION_CHECK_PROPERTY)
            function = await pin_plugin_revision(function, existing, self._services.models, may_record=may_record)
        if not uses_custom_model(function):
            return function
        return await pin_revision(function, existing, self._services.models)

    async def _try_functions(self, schema: CollectionSchema, properties: Mapping[str, str]) -> None:
        if not is_enabled(properties, SKIP_FUNCTION_CHECK_PROPERTY):
            await SchemaFunctions(schema, self._services).try_out()

    async def _properties_of(self, database: str) -> Mapping[str, str]:
        """Return a database's properties; empty if it does not exist."""
        for known in await self._coordinator.list_databases():
            if known.name == database:
                return known.properties
        return {}

    async def drop_collection(self, request: CollectionRequest) -> None:
        check_collection(request)
        try:
            await self._coordinator.drop_collection(resolve_database(request))
        except CollectionNotFoundError, DatabaseNotFoundError:
            return  # As in Milvus, dropping a missing collection succeeds.

    async def describe_collection(self, request: CollectionRequest) -> CollectionReply:
        check_collection(request)
        entry = await self._cache.fetch(request)
        schema = mask_schema(with_shown_defaults(entry.schema, entry.timezone))
        return msgspec.structs.replace(entry.view.description, schema=schema)

    async def rename_collection(self, request: RenameCollectionRequest) -> None:
        check_known_name(request)
        check_collection_name(request.new_name)
        database = request.database or DEFAULT_DATABASE
        if request.new_name == request.collection and (request.new_database or database) == database:
            raise BadParameterError("collection name or database name should be different")
        await self._coordinator.rename_collection(resolve_database(request))

    async def alter_collection(self, request: AlterPropertiesRequest) -> None:
        check_known_name(request)
        check_alteration(request)
        entry = await self._cache.get(request)
        if request.field:
            check_field_alteration(request, entry)
        check_change(request, entry)
        if request.changes_analyzer:
            request = await resolve_analyzer_change(request, entry.schema, self._files)
        if not request.field and not request.index_name:
            check_isolation_change(entry, request.properties, request.delete_keys)
            is_new = is_enabled(request.properties, UNIQUE_KEYS_PROPERTY) and not entry.has_unique_keys
            if is_new and await self._flusher.row_count(request):
                raise BadParameterError(
                    f"{UNIQUE_KEYS_PROPERTY} can be set only while the collection is empty: create a new collection "
                    "with it, and copy the rows"
                )
        await self._coordinator.alter_collection(resolve_database(request))

    async def add_field(self, request: AddFieldRequest) -> None:
        check_collection(request)
        entry = await self._cache.get(request)
        field = validate_added_field(
            entry.schema, await self._files.resolved_field(request.field), entry.timezone, entry.limits
        )
        await self._coordinator.add_field(resolve_database(msgspec.structs.replace(request, field=field)))

    async def change_function(self, request: ChangeFunctionRequest) -> None:
        check_collection(request)
        entry = await self._cache.fetch(request)
        properties = entry.view.description.properties
        sent = request.function
        if sent is not None:
            function = await self._prepare_function(sent, properties, entry.schema.functions)
            request = msgspec.structs.replace(request, function=function)
        changed = with_changed_function(entry.schema, request, entry.indexes.keys())
        if sent is not None:
            await self._try_functions(changed, properties)
        if sent is not None and request.name is not None:
            old, new = function_named(entry.schema, request.name), function_named(changed, request.name)
            is_equal = Parameters(sent.params).truth(EQUAL_REVISION)
            changes = await list_vector_changes(old, new, self._services.models, is_revision_equal=is_equal)
            request = msgspec.structs.replace(request, vector_changes=changes)
        await self._coordinator.change_function(resolve_database(request))

    async def change_schema(self, request: ChangeSchemaRequest) -> None:
        check_collection(request)
        entry = await self._cache.fetch(request)
        properties = entry.view.description.properties
        if isinstance(request.change, AddIndexedField):
            change = msgspec.structs.replace(
                request.change, field=await self._files.resolved_field(request.change.field)
            )
            request = msgspec.structs.replace(request, change=change)
        if isinstance(request.change, AddFunctionField):
            function = await self._prepare_function(request.change.function, properties)
            pinned = msgspec.structs.replace(request.change, function=function)
            request = msgspec.structs.replace(request, change=pinned)
        checked = checked_change(entry, request)
        schema = changed_schema(entry.schema, checked.change, properties, entry.limits)
        if isinstance(checked.change, AddFunctionField):
            await self._try_functions(schema, properties)
        await self._coordinator.change_schema(resolve_database(checked))
        # A function that has lost an extra input needs a backfill, which only sealed rows get. A streaming node
        # flushes by itself only for a new function.
        before = {function.name: function for function in entry.schema.functions}
        if any(before.get(function.name, function) != function for function in schema.functions):
            await self._flusher.flush(FlushRequest(database=request.database, collections=(entry.name,)))
