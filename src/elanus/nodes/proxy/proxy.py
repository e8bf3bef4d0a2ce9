"""The proxy as `wire/` sees it: one short method per request type. The neighbouring modules do the work."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import msgspec

from elanus.access.authorize import Rights
from elanus.access.policy import Policy
from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.functions.changes import with_changed_function
from elanus.functions.contract import Services
from elanus.functions.schema_changes import changed_schema
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.errors import (
    BadParameterError,
    CollectionNotFoundError,
    DatabaseNotFoundError,
    DeniedError,
    PartitionNotFoundError,
    RequestError,
    UnsupportedError,
)
from elanus.model.requests import (
    AddFieldRequest,
    AliasReply,
    AliasRequest,
    AlterPropertiesRequest,
    ChangeFunctionRequest,
    CollectionReply,
    CollectionRequest,
    CompactionState,
    CompactReply,
    CompactRequest,
    CreateCollectionRequest,
    CreateIndexRequest,
    DatabaseReply,
    DatabaseRequest,
    DeleteRequest,
    FlushedCollection,
    FlushRequest,
    FlushStateRequest,
    HybridSearchRequest,
    IndexReply,
    IndexRequest,
    InsertRequest,
    ListCollectionsRequest,
    LoadRequest,
    LoadState,
    MutationReply,
    PartitionReply,
    PartitionRequest,
    PartitionsRequest,
    QueryReply,
    QueryRequest,
    RenameCollectionRequest,
    Request,
    SearchReply,
    SearchRequest,
    SegmentInfo,
)
from elanus.model.schema import DEFAULT_DATABASE, DEFAULT_PARTITION
from elanus.model.schema_changes import AddFunctionField, ChangeSchemaRequest
from elanus.model.types import LoadStatus
from elanus.nodes.protocols.contracts import DENIABLE, DENIAL_PROPERTY, Coordinator, Restriction, Streaming, denials
from elanus.nodes.proxy.access import KnownAccess
from elanus.nodes.proxy.admission import CallAdmission, is_denied
from elanus.nodes.proxy.backups import StoredFiles
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.ddl.access import AccessCalls
from elanus.nodes.proxy.ddl.creation import checked_creation
from elanus.nodes.proxy.ddl.imports import ImportCalls
from elanus.nodes.proxy.ddl.indexes import checked_change, checked_index
from elanus.nodes.proxy.ddl.isolation import check_isolation_change
from elanus.nodes.proxy.ddl.loads import check_load_fields
from elanus.nodes.proxy.ddl.names import (
    check_alias,
    check_collection,
    check_collection_name,
    check_database_name,
    check_partition_name,
    collection_name_fault,
)
from elanus.nodes.proxy.ddl.properties import (
    check_alteration,
    check_any_properties,
    check_change,
    check_ciphers_stay,
    check_field_alteration,
)
from elanus.nodes.proxy.ddl.resource_groups import ResourceGroupCalls
from elanus.nodes.proxy.ddl.snapshots import SnapshotCalls
from elanus.nodes.proxy.reads.facets import FacetReader
from elanus.nodes.proxy.reads.highlights import AnySearch, highlighted, search_highlighted
from elanus.nodes.proxy.reads.hybrid import HybridReader
from elanus.nodes.proxy.reads.legacy_iterator import RangePageReader, asks_for_range_page
from elanus.nodes.proxy.reads.prepared_search import RepeatedSearches
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.reads.search_iterator import PageReader, asks_for_page
from elanus.nodes.proxy.shard_router import PATIENCE_S, Routes
from elanus.nodes.proxy.writes.flush import Flushes
from elanus.nodes.proxy.writes.ids import IdSource
from elanus.nodes.proxy.writes.upsert import Upserter
from elanus.nodes.proxy.writes.writer import Writer
from elanus.objects.store import ObjectStore
from elanus.quotas.errors import DiskQuotaError
from elanus.quotas.rates import NO_LIMITS, Quota, QuotaLimits
from elanus.quotas.storage import StoredSize
from elanus.rows.schema import checked_added_field
from elanus.rows.time_and_geometry import DEFAULT_TIMEZONE, TIMEZONE_PROPERTY, with_shown_defaults

R = TypeVar("R", bound=Request)


class Proxy(AccessCalls, ImportCalls, ResourceGroupCalls, SnapshotCalls):
    """Implements `contracts.Frontend` and `contracts.ProxyCache`.

    `streaming_nodes` maps node ids to streaming nodes and may change while the proxy runs.
    """

    def __init__(
        self,
        runtime: Runtime,
        coordinator: Coordinator,
        streaming_nodes: Mapping[int, Streaming],
        patience_s: float = PATIENCE_S,
        limits: QuotaLimits = NO_LIMITS,
        services: Services | None = None,
    ) -> None:
        self._runtime = runtime
        self._services = services or Services(runtime)
        self._coordinator = coordinator
        self._passwords = asyncio.Lock()
        self.access = KnownAccess(runtime.clock, coordinator)
        self._cache = CollectionCache(coordinator, self._services)
        self._admission = CallAdmission(runtime.clock, self._cache, limits)
        self._routes = routes = Routes(runtime.clock, self._cache, streaming_nodes, patience_s)
        ids = IdSource(coordinator)
        self._reader = Reader(runtime, routes)
        self._repeated = RepeatedSearches(self._cache, self._reader, streaming_nodes)
        self._hybrid = HybridReader(self._reader, routes)
        self._facets = FacetReader(self._reader, routes)
        self._pages = PageReader(runtime, self._reader, routes)
        self._range_pages = RangePageReader(self._reader, routes)
        self._writer = Writer(runtime, routes, ids, self._reader)
        self._upserter = Upserter(runtime.clock, routes, ids, self._reader)
        self._flusher = Flushes(runtime.clock, coordinator, routes)
        self.files: StoredFiles | None = None

    def offer_files(self, objects: ObjectStore) -> None:
        """Enable the backup API on this object store."""
        self.files = StoredFiles(self._runtime, self._coordinator, objects)

    async def invalidate(self, collection_id: int) -> None:
        """Evict the collection from the cache (0: all collections)."""
        await self._cache.invalidate(collection_id)

    async def take_policy(self, policy: Policy) -> None:
        """Adopt this policy unless a newer one is already known."""
        self.access.take(policy)

    def rights(self) -> Rights:
        """Return the current privileges. Raises UnavailableError if the cached policy has expired."""
        return self.access.rights()

    async def place_of(self, request: CollectionRequest) -> tuple[str, str]:
        """Resolve a name, alias or id to the collection's (database, name).

        For an unknown collection, returns the name as given, or two empty strings for an id.
        """
        try:
            known = (await self._cache.get(request)).view.description
        except (CollectionNotFoundError, DatabaseNotFoundError):
            return (request.database or DEFAULT_DATABASE, request.collection) if request.collection else ("", "")
        return known.database, known.name

    async def allot(self, part: int, grows: bool) -> int:
        """See `contracts.ProxyCache`."""
        admission = self._admission
        admission.part = part if grows else min(part, admission.part)
        return admission.part

    async def admit(self, quota: Quota, request: Any) -> None:
        """Charge a call against its quotas. Raises RateLimitError or DeniedError."""
        await self._admission.admit(quota, request)

    # --- collections ------------------------------------------------------------------------------------------------
    async def create_collection(self, request: CreateCollectionRequest) -> None:
        properties = await self._properties_of(request.database or DEFAULT_DATABASE)
        if is_denied(Quota.COLLECTION, denials(properties)):
            raise DeniedError
        zone = properties.get(TIMEZONE_PROPERTY, DEFAULT_TIMEZONE)
        checked = checked_creation(request, zone)
        await SchemaFunctions(checked.schema, self._services).try_out()
        await self._coordinator.create_collection(_located(checked))

    async def _properties_of(self, database: str) -> Mapping[str, str]:
        """Return a database's properties; empty if it does not exist."""
        for known in await self._coordinator.list_databases():
            if known.name == database:
                return known.properties
        return {}

    async def drop_collection(self, request: CollectionRequest) -> None:
        check_collection(request)
        try:
            await self._coordinator.drop_collection(_located(request))
        except CollectionNotFoundError:
            return  # As in Milvus, dropping a missing collection succeeds.

    async def describe_collection(self, request: CollectionRequest) -> CollectionReply:
        check_collection(request)
        entry = await self._cache.fetch(request)
        schema = with_shown_defaults(entry.schema, entry.timezone)
        return msgspec.structs.replace(entry.view.description, schema=schema)

    async def list_collections(self, request: ListCollectionsRequest) -> tuple[CollectionReply, ...]:
        return await self._coordinator.list_collections(_located(request))

    async def rename_collection(self, request: RenameCollectionRequest) -> None:
        _check_known_name(request)
        check_collection_name(request.new_name)
        database = request.database or DEFAULT_DATABASE
        if request.new_name == request.collection and (request.new_database or database) == database:
            raise BadParameterError("collection name or database name should be different")
        await self._coordinator.rename_collection(_located(request))

    async def alter_collection(self, request: AlterPropertiesRequest) -> None:
        _check_known_name(request)
        check_alteration(request)
        entry = await self._cache.get(request)
        if request.field:
            check_field_alteration(request, entry)
        check_change(request, entry)
        if not request.field and not request.index_name:
            check_isolation_change(entry, request.properties, request.delete_keys)
        await self._coordinator.alter_collection(_located(request))

    async def add_field(self, request: AddFieldRequest) -> None:
        check_collection(request)
        entry = await self._cache.get(request)
        field = checked_added_field(entry.schema, request.field, entry.timezone)
        await self._coordinator.add_field(_located(msgspec.structs.replace(request, field=field)))

    async def change_function(self, request: ChangeFunctionRequest) -> None:
        check_collection(request)
        entry = await self._cache.fetch(request)
        changed = with_changed_function(entry.schema, request, entry.indexes.keys())
        if request.function is not None:
            await SchemaFunctions(changed, self._services).try_out()
        await self._coordinator.change_function(_located(request))
        # Compaction backfills the outputs, but only in sealed segments.
        await self._flusher.flush(FlushRequest(database=request.database, collections=(entry.name,)))

    async def change_schema(self, request: ChangeSchemaRequest) -> None:
        check_collection(request)
        entry = await self._cache.fetch(request)
        checked = checked_change(entry, request)
        schema = changed_schema(entry.schema, checked.change, entry.view.description.properties)
        comes = isinstance(checked.change, AddFunctionField)
        if comes:
            await SchemaFunctions(schema, self._services).try_out()
        await self._coordinator.change_schema(_located(checked))
        if comes:  # Compaction backfills the outputs, but only in sealed segments.
            await self._flusher.flush(FlushRequest(database=request.database, collections=(entry.name,)))

    async def truncate_collection(self, request: CollectionRequest) -> None:
        check_collection(request)
        await self._coordinator.truncate_collection(_located(request))

    async def collection_row_count(self, request: CollectionRequest) -> int:
        check_collection(request)
        return await self._flusher.row_count(request)

    async def load(self, request: LoadRequest) -> None:
        check_collection(request)
        if request.load_fields or request.partitions:
            check_load_fields(await self._cache.get(request), request)
        await self._coordinator.load(_located(request))

    async def release(self, request: PartitionsRequest) -> None:
        check_collection(request)
        if request.partitions:
            await self._refuse_partition_key(request, "disable release partitions if partition key mode is used")
        await self._coordinator.release(_located(request))

    async def load_state(self, request: PartitionsRequest) -> LoadState:
        check_collection(request)
        try:
            return await self._coordinator.load_state(_located(request))
        except CollectionNotFoundError:
            return LoadState(LoadStatus.NOT_EXIST, 0)

    # --- partitions -------------------------------------------------------------------------------------------------
    async def create_partition(self, request: PartitionRequest) -> None:
        check_collection(request)
        check_partition_name(request.partition)
        await self._refuse_partition_key(request, "disable create partition if partition key mode is used")
        await self._coordinator.create_partition(_located(request))

    async def drop_partition(self, request: PartitionRequest) -> None:
        check_collection(request)
        check_partition_name(request.partition)
        if request.partition == DEFAULT_PARTITION:
            raise BadParameterError("default partition cannot be deleted")
        await self._refuse_partition_key(request, "disable drop partition if partition key mode is used")
        try:
            await self._coordinator.drop_partition(_located(request))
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

    async def partition_row_count(self, request: PartitionRequest) -> int:
        check_collection(request)
        return await self._flusher.partition_row_count(request)

    async def _refuse_partition_key(self, request: CollectionRequest, text: str) -> None:
        entry = await self._cache.get(request)
        if entry.partition_key is not None:
            raise RequestError(text)

    # --- aliases ----------------------------------------------------------------------------------------------------
    async def create_alias(self, request: AliasRequest) -> None:
        check_collection(request)
        check_alias(request.alias)
        await self._coordinator.create_alias(_located(request))

    async def alter_alias(self, request: AliasRequest) -> None:
        check_collection(request)
        check_alias(request.alias)
        await self._coordinator.alter_alias(_located(request))

    async def drop_alias(self, request: AliasRequest) -> None:
        check_collection(request, names_one=False)
        check_alias(request.alias)
        await self._coordinator.drop_alias(_located(request))

    async def describe_alias(self, request: AliasRequest) -> AliasReply:
        check_collection(request, names_one=False)
        check_alias(request.alias)
        return await self._coordinator.describe_alias(_located(request))

    async def list_aliases(self, request: CollectionRequest) -> tuple[AliasReply, ...]:
        check_collection(request, names_one=False)
        return await self._coordinator.list_aliases(_located(request))

    # --- databases --------------------------------------------------------------------------------------------------
    async def create_database(self, request: DatabaseRequest) -> None:
        check_database_name(request.database)
        _check_database_properties(request)
        await self._coordinator.create_database(request)

    async def drop_database(self, request: DatabaseRequest) -> None:
        check_database_name(request.database)
        if request.database == DEFAULT_DATABASE:
            raise RequestError("can not drop default database")
        await self._coordinator.drop_database(request)

    async def list_databases(self) -> tuple[DatabaseReply, ...]:
        return await self._coordinator.list_databases()

    async def stored_sizes(self) -> tuple[StoredSize, ...]:
        return await self._coordinator.stored_sizes()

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
        check_ciphers_stay(request.properties, request.delete_keys)
        _check_database_properties(request)
        await self._coordinator.alter_database(_located(request))

    # --- indexes ----------------------------------------------------------------------------------------------------
    async def create_index(self, request: CreateIndexRequest) -> None:
        _check_known_name(request)
        entry = await self._cache.get(request)
        await self._coordinator.create_index(_located(checked_index(entry, request)))

    async def describe_index(self, request: IndexRequest) -> tuple[IndexReply, ...]:
        check_collection(request)
        return await self._coordinator.describe_index(_located(request))

    async def drop_index(self, request: IndexRequest) -> None:
        check_collection(request)
        await self._coordinator.drop_index(_located(request))

    # --- rows -------------------------------------------------------------------------------------------------------
    async def insert(self, request: InsertRequest) -> MutationReply:
        check_collection(request)
        if request.is_partial:
            raise UnsupportedError("a partial update by insert")
        return await self._writer.insert(request)

    async def upsert(self, request: InsertRequest) -> MutationReply:
        check_collection(request)
        return await self._upserter.upsert(request)

    async def delete(self, request: DeleteRequest) -> MutationReply:
        check_collection(request)
        return await self._writer.delete(request)

    async def search(self, request: SearchRequest) -> SearchReply:
        reply = await self._repeated.answer(request) if request.pattern else None
        if reply is not None:
            return reply
        _check_known_name(request)
        return await self._marked(request, self._search)

    async def _marked(self, request: AnySearch, search: Callable[[AnySearch], Awaitable[SearchReply]]) -> SearchReply:
        """Run the search and apply its highlighters to the hits."""
        if not highlighted(request):
            return await search(request)
        schema = (await self._cache.get(request)).schema
        return await search_highlighted(self._runtime.compute, schema, request, search)

    async def _search(self, request: SearchRequest) -> SearchReply:
        if request.aggregation:
            return await self._facets.search(request)
        if asks_for_page(request):
            return await self._pages.search(request)
        if asks_for_range_page(request):
            return await self._range_pages.search(request)
        return await self._reader.search(request)

    async def hybrid_search(self, request: HybridSearchRequest) -> SearchReply:
        _check_known_name(request)
        return await self._marked(request, self._hybrid.search)

    async def query(self, request: QueryRequest) -> QueryReply:
        check_collection(request)
        return await self._reader.query(request)

    # --- maintenance ------------------------------------------------------------------------------------------------
    async def flush(self, request: FlushRequest) -> tuple[FlushedCollection, ...]:
        for name in request.collections:
            check_collection_name(name)
        return await self._flusher.flush(_located(request))

    async def flush_state(self, request: FlushStateRequest) -> bool:
        check_collection(request, names_one=False)
        return await self._flusher.flush_state(request)

    async def compact(self, request: CompactRequest) -> CompactReply:
        check_collection(request)
        return await self._coordinator.compact(_located(request))

    async def compaction_state(self, compaction_id: int) -> CompactionState:
        return await self._coordinator.compaction_state(compaction_id)

    async def compaction_tasks(self, request: CollectionRequest) -> CompactionState:
        check_collection(request)
        return await self._coordinator.compaction_tasks(_located(request))

    async def list_segments(self, request: CollectionRequest) -> tuple[SegmentInfo, ...]:
        if not request.collection_id:
            check_collection_name(request.collection)
        entry = await self._cache.get(request)
        return await self._coordinator.segments(entry.collection_id)

    async def allocate_timestamp(self) -> int:
        return (await self._coordinator.allocate_timestamps()).first

    async def unhealthy_reasons(self) -> tuple[str, ...]:
        try:
            await self._coordinator.list_databases()
        except ElanusError as error:
            return (f"coordinator: {error.message}",)
        return ()

    async def restrictions(self) -> tuple[Restriction, ...]:
        shortages = await self._routes.shortages()
        if all(database.is_full for database in await self._coordinator.list_databases()):
            shortages.append(str(DiskQuotaError()))
        return (*self._admission.restrictions(), *(Restriction("DenyToWrite", reason) for reason in shortages))


def _check_known_name(request: CollectionRequest) -> None:
    """Like `check_collection`, for calls where Milvus reports an invalid name as "collection not found"."""
    if (request.collection or not request.collection_id) and (fault := collection_name_fault(request.collection)):
        raise CollectionNotFoundError(request.database or DEFAULT_DATABASE, request.collection, prefix=fault)


def _check_database_properties(request: DatabaseRequest) -> None:
    check_any_properties(request.properties)
    for key, value in request.properties.items():
        denied = key.removeprefix(DENIAL_PROPERTY)
        if key != denied and denied not in DENIABLE and value.lower() == "true":
            raise UnsupportedError(f"database property {key}")


def _located(request: R) -> R:
    """Return the request with the default database filled in."""
    return request if request.database else msgspec.structs.replace(request, database=DEFAULT_DATABASE)
