"""The coordinator's calls about collections and their schemas."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.functions.changes import function_named, with_changed_function
from elanus.functions.comparability import refuse_vector_changes
from elanus.functions.schema_changes import changed_schema, index_of, with_fields
from elanus.meta.catalog import replace
from elanus.meta.definitions import with_row_security_of
from elanus.meta.records import Collection
from elanus.model.errors import (
    AliasNameConflictError,
    AliasNotFoundError,
    BadParameterError,
    CollectionLimitError,
    RequestError,
)
from elanus.model.index import IndexDefinition
from elanus.model.properties import (
    DELETION_PROTECTION_PROPERTY,
    DESCRIPTION_PROPERTY,
    MAX_COLLECTIONS,
    ROW_SECURITY_PROPERTIES,
    UNIQUE_KEYS_PROPERTY,
    is_enabled,
    read_property,
)
from elanus.model.protections import check_spelling
from elanus.model.requests import (
    AddFieldRequest,
    AlterPropertiesRequest,
    ChangeFunctionRequest,
    CollectionReply,
    CollectionRequest,
    CreateCollectionRequest,
    ListCollectionsRequest,
    PartitionInfo,
    RenameCollectionRequest,
    SegmentInfo,
)
from elanus.model.schema import (
    CONSISTENCY_PROPERTY,
    DEFAULT_DATABASE,
    DEFAULT_PARTITION,
    DYNAMIC_FIELD_PROPERTY,
    CollectionSchema,
)
from elanus.model.schema_changes import AddFunctionField, AddIndexedField, ChangeSchemaRequest
from elanus.model.schema_limits import HIGHEST_LIMITS
from elanus.nodes.cluster.protocol_version import REPLACES_KEYS
from elanus.nodes.coordinator.api import describe
from elanus.nodes.coordinator.api.base import DdlRunner, Service, confirmed, uninterrupted
from elanus.nodes.coordinator.api.indexes import IndexService, check_device, is_same_index
from elanus.nodes.coordinator.api.loads import QueryViews
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.api.row_policies import RowPolicies, check_policy_fields, with_protection
from elanus.nodes.coordinator.api.stored_outputs import has_stored_outputs
from elanus.nodes.coordinator.backup.definitions import retain_names
from elanus.nodes.coordinator.backup.history import snapshot_before
from elanus.nodes.coordinator.backup.restores import new_vchannels
from elanus.nodes.coordinator.metadata.alter import (
    alter_properties,
    with_altered_field,
    with_dynamic_field,
    without_dynamic_field,
)
from elanus.nodes.coordinator.metadata.ddl import check_size, drops_field, with_schema
from elanus.nodes.coordinator.metadata.ddl_intents import (
    AlterSchema,
    CreateCollection,
    DropCollection,
    TruncateCollection,
)
from elanus.nodes.protocols.contracts import CollectionView
from elanus.text.fields import check_analyzer_unused

PARTITION_KEY_PARTITIONS: Final = 16


class CollectionDdl(Service):
    """Creates, alters, drops and describes collections."""

    def __init__(
        self,
        ddl: DdlRunner,
        access: AccessControl,
        indexing: IndexService,
        views: QueryViews,
        row_policies: RowPolicies,
    ) -> None:
        super().__init__(ddl)
        self._row_policies = row_policies
        self._access = access
        self._indexing = indexing
        self._views = views

    @confirmed
    async def describe(self, request: CollectionRequest) -> CollectionView:
        record = self.leader.catalog.collection(request).record
        self.leader.prioritize(record.collection_id)
        return describe.view(self.leader, record)

    @confirmed
    async def list_collections(self, request: ListCollectionsRequest) -> tuple[CollectionReply, ...]:
        database = self.leader.catalog.database(request.database).record
        replies = [
            describe.reply(self.leader, record) for record in self.leader.catalog.in_database(database.database_id)
        ]
        return tuple(
            reply
            for reply in replies
            if (not request.names or reply.name in request.names)
            and (not request.only_loaded or reply.loaded_percentage >= 0)
        )

    @uninterrupted
    async def create_collection(self, request: CreateCollectionRequest) -> None:
        async with self.ddl.exclusive():
            leader, name = self.leader, request.schema.name
            request = msgspec.structs.replace(request, schema=with_protection(request.schema, request.properties))
            database = leader.catalog.database(request.database).record
            if (database.database_id, name) in leader.catalog.aliases:
                raise AliasNameConflictError(
                    database.name,
                    name,
                    prefix=f"collection name [{name}] conflicts with an existing alias, please choose a unique name",
                )
            existing = leader.catalog.find(database.database_id, name)
            if existing is not None:
                check_same(existing.record, request)
                await self.leader.confirm()
                return
            check_spelling(request.properties.keys())
            count = leader.catalog.collection_count(database.database_id) + 1
            limit = read_property(database.properties, MAX_COLLECTIONS)
            if limit is not None and count > limit:
                raise CollectionLimitError(limit, prefix=f"raise the database property {MAX_COLLECTIONS} to allow more")
            leader.counts.check_collections(count)
            await leader.prepare_history(request.properties)
            collection = await self._new_collection(request, database.database_id)
            check_size(collection)
            intent_id = (await leader.ids.allocate(1)).first
            await leader.ddl.begin(intent_id, CreateCollection(collection))
            await self.ddl.announce(collection.collection_id)

    async def _new_collection(self, request: CreateCollectionRequest, database_id: int) -> Collection:
        leader = self.leader
        names = [DEFAULT_PARTITION]
        if request.schema.partition_key is not None:
            count = request.partition_count or PARTITION_KEY_PARTITIONS
            leader.counts.check_partitions(count, reported=count)
            names = [f"{DEFAULT_PARTITION}_{number}" for number in range(count)]
        ids = await leader.ids.allocate(1 + len(names))
        created = await leader.oracle.next()
        has_short_keys = request.schema.primary.auto_id and not request.has_long_keys
        may_replace = leader.context.protocol.active >= REPLACES_KEYS
        return Collection(
            collection_id=ids.first,
            database_id=database_id,
            name=request.schema.name,
            schema=request.schema,
            vchannels=new_vchannels(leader.pchannels, ids.first, request.shard_count),
            partitions=tuple(PartitionInfo(ids.first + 1 + number, name, created) for number, name in enumerate(names)),
            consistency_level=request.consistency_level,
            created_timestamp=created,
            updated_timestamp=created,
            names_from=created,
            properties=request.properties,
            has_short_keys=has_short_keys,
            replaces_keys=may_replace and request.schema.partition_key is None,
        )

    @uninterrupted
    async def drop_collection(self, request: CollectionRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            collection = leader.catalog.collection(request).record
            check_unprotected(collection, "drop it")
            aliases = leader.catalog.aliases_of(collection.collection_id)
            if request.collection in aliases:
                raise AliasNotFoundError(
                    request.database or DEFAULT_DATABASE,
                    request.collection,
                    prefix=f"cannot drop the collection via alias = {request.collection}",
                )
            if aliases:
                raise RequestError(
                    f"unable to drop the collection [{collection.name}] because it has associated aliases "
                    f"[{' '.join(aliases)}], please remove all aliases before dropping the collection"
                )
            await snapshot_before(leader, collection, "the drop of the collection")
            intent_id = (await leader.ids.allocate(1)).first
            await leader.ddl.begin(intent_id, DropCollection(collection.collection_id))
            await self.ddl.announce(collection.collection_id)
            await self._access.push_policy()

    @uninterrupted
    async def rename_collection(self, request: RenameCollectionRequest) -> None:
        async with self.ddl.exclusive():
            catalog = self.leader.catalog
            database = catalog.database(request.database).record
            target = catalog.database(request.new_database).record if request.new_database else database
            if (database.database_id, request.collection) in catalog.aliases:
                raise RequestError(f"unsupported use an alias to rename collection, alias:{request.collection}")
            stored = catalog.collection(request)
            if target.database_id == database.database_id and request.new_name == stored.record.name:
                raise BadParameterError("collection name or database name should be different")
            if (target.database_id, request.new_name) in catalog.aliases:
                raise RequestError(f"cannot rename collection to an existing alias: {request.new_name}")
            if catalog.is_name(target.database_id, request.new_name):
                duplicate = f"{target.name}:{request.new_name}"
                raise RequestError(f"duplicated new collection name {duplicate} with other collection name or alias")
            schema = msgspec.structs.replace(stored.record.schema, name=request.new_name)
            timestamp = await self.leader.oracle.next()
            renamed = msgspec.structs.replace(
                retain_names(self.leader, stored.record, timestamp),
                name=request.new_name,
                database_id=target.database_id,
                schema=schema,
                updated_timestamp=timestamp,
            )
            grants = await self._access.moved_grants(
                (database.name, stored.record.name), (target.name, request.new_name)
            )
            await self.ddl.commit(replace(stored, renamed) + grants, renamed.collection_id)
            await self.ddl.changed(renamed.collection_id)
            await self._access.push_policy()

    @uninterrupted
    async def alter_collection(self, request: AlterPropertiesRequest) -> None:
        is_about_rows = request.changes_any(ROW_SECURITY_PROPERTIES)
        async with self._row_policies.changing(request) if is_about_rows else self.ddl.exclusive():
            record = self.leader.catalog.collection(request).record
            if request.index_name:
                await self._indexing.alter_index(record, request)
                return
            if request.field:
                await self._alter_field(record, request)
                return
            if DYNAMIC_FIELD_PROPERTY in request.properties:
                requested = is_enabled(request.properties, DYNAMIC_FIELD_PROPERTY)
                if requested != record.schema.enable_dynamic_field:
                    change = with_dynamic_field if requested else without_dynamic_field
                    await self._alter_schema(record, change(record.schema))
                return
            await self._alter_properties(record, request)

    async def _alter_properties(self, record: Collection, request: AlterPropertiesRequest) -> None:
        """Alter properties. The description and the consistency level arrive as properties but are stored apart."""
        # A near miss that is stored already only gets a warning.
        check_spelling(request.properties.keys() - record.properties.keys())
        if is_enabled(request.properties, UNIQUE_KEYS_PROPERTY) and not is_enabled(
            record.properties, UNIQUE_KEYS_PROPERTY
        ):
            self._check_no_import(record)
        changes: dict[str, object] = {}
        properties = alter_properties(record.properties, request.properties, request.delete_keys)
        if DESCRIPTION_PROPERTY in properties:
            description = properties.pop(DESCRIPTION_PROPERTY)
            changes["schema"] = msgspec.structs.replace(record.schema, description=description)
        level = read_property(request.properties, CONSISTENCY_PROPERTY)
        if level is not None:
            changes["consistency_level"] = level
        properties.pop(CONSISTENCY_PROPERTY, None)
        new = msgspec.structs.replace(record, properties=properties, **changes)
        check_size(new)  # before anything else is changed
        await self.leader.prepare_history(request.properties)
        schema = with_protection(new.schema, properties)
        if schema.is_protected != record.schema.is_protected:
            await self._alter_schema(record, schema, properties=with_row_security_of(record.properties, properties))
            changes.pop("schema", None)
        load = self._views.preset_load(new, self.leader.catalog.database_properties(record.database_id))
        if load is not None:
            await self._views.serve(load)
        await self.ddl.replace(record.collection_id, is_addition=False, properties=properties, **changes)

    def _check_no_import(self, record: Collection) -> None:
        """The rows of a running import are not counted yet, and may repeat keys."""
        for job in self.leader.imports.replies():
            if job.collection_id == record.collection_id and not job.state.is_over:
                raise BadParameterError(
                    f"{UNIQUE_KEYS_PROPERTY} can be set only while the collection is empty, and import job "
                    f"{job.job_id} is filling it"
                )

    @uninterrupted
    async def add_field(self, request: AddFieldRequest) -> None:
        async with self.ddl.exclusive():
            record = self.leader.catalog.collection(request).record
            await self._alter_schema(record, with_fields(record.schema, (request.field,)))

    @uninterrupted
    async def change_function(self, request: ChangeFunctionRequest) -> None:
        async with self.ddl.exclusive():
            record = self.leader.catalog.collection(request).record
            indexed = {index.field_id for index in record.indexes}
            schema = with_changed_function(record.schema, request, indexed)
            if request.name and request.vector_changes:
                altered = function_named(record.schema, request.name)
                if await has_stored_outputs(self.leader, record, altered):
                    raise refuse_vector_changes(altered.name, request.vector_changes)
            await self._alter_schema(record, schema)

    @uninterrupted
    async def change_schema(self, request: ChangeSchemaRequest) -> None:
        async with self.ddl.exclusive():
            record = self.leader.catalog.collection(request).record
            change = request.change
            schema = changed_schema(record.schema, change, record.properties, HIGHEST_LIMITS)
            index = None
            if isinstance(change, AddFunctionField | AddIndexedField):
                index = index_of(schema, change, (await self.leader.ids.allocate(1)).first)
                is_same_index(record, index)  # raises if another index has this name
                check_device(self.leader, index)
            await self._alter_schema(record, schema, index)

    async def _alter_schema(
        self,
        record: Collection,
        schema: CollectionSchema,
        index: IndexDefinition | None = None,
        properties: dict[str, str] | None = None,
    ) -> None:
        """Change the schema's fields. Every shard must apply the change before rows use the new schema."""
        leader = self.leader
        if drops_field(record.schema, schema):
            check_unprotected(record, "drop a field")
            check_policy_fields(record, schema)
            await snapshot_before(leader, record, "the drop of a field")
        newer = msgspec.structs.replace(schema, version=record.schema.version + 1)
        intent_id = (await leader.ids.allocate(1)).first
        async with leader.background.leases.lock_of(record.collection_id):
            timestamp = await self.ddl.timestamp_after_reads(record)
            change = AlterSchema(record.collection_id, newer, timestamp, index, properties)
            check_size(with_schema(record, change))
            await leader.ddl.begin(intent_id, change)
        await self.ddl.changed(record.collection_id)

    @uninterrupted
    async def truncate_collection(self, request: CollectionRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            record = leader.catalog.collection(request).record
            check_unprotected(record, "truncate it")
            await snapshot_before(leader, record, "the truncation")
            ids = await leader.ids.allocate(1 + len(record.partitions))
            partitions = tuple(
                msgspec.structs.replace(partition, partition_id=ids.first + 1 + number)
                for number, partition in enumerate(record.partitions)
            )
            change = TruncateCollection(record.collection_id, partitions, await self.ddl.timestamp_after_reads(record))
            await leader.ddl.begin(ids.first, change)
            await self.ddl.changed(record.collection_id)
        await leader.reconcile(record.collection_id)

    async def _alter_field(self, record: Collection, request: AlterPropertiesRequest) -> None:
        if request.changes_analyzer:  # A function may have been added since the proxy looked.
            check_analyzer_unused(record.schema, request.field)
        await self.ddl.replace(record.collection_id, schema=with_altered_field(record.schema, request))

    async def segments(self, collection_id: int) -> tuple[SegmentInfo, ...]:
        record = self.leader.catalog.collection(CollectionRequest(collection_id=collection_id)).record
        async with self.leader.quarantine.reading_manifests(collection_id):
            return await describe.segments(self.leader, record)


def check_unprotected(record: Collection, action: str) -> None:
    """Raise BadParameterError if the collection's deletion protection forbids the action."""
    if is_enabled(record.properties, DELETION_PROTECTION_PROPERTY):
        raise BadParameterError(
            f"collection {record.name} is protected: to {action}, first set its property "
            f"{DELETION_PROTECTION_PROPERTY} to false"
        )


def check_same(existing: Collection, request: CreateCollectionRequest) -> None:
    """Raise RequestError unless the existing collection of this name matches the request."""
    same = (
        msgspec.structs.replace(existing.schema, version=request.schema.version, fence_version=0) == request.schema
        and len(existing.vchannels) == request.shard_count
        and existing.consistency_level == request.consistency_level
        and existing.properties == request.properties
    )
    if not same:
        raise RequestError(f"create duplicate collection with different parameters, collection: {existing.name}")
