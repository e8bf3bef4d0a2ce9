"""Decodes requests into the values of `model.requests`, for all calls except writes and reads.

Each function takes the raw request and the database from the call's metadata, which applies if the request names none.
The proxy validates names and limits; this module rejects only what cannot be represented.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from elanus.base.limits import MIB, NAMED_COLLECTION_COUNT_MAX
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import (
    AddFieldRequest,
    AliasRequest,
    AlterPropertiesRequest,
    ChangeFunctionRequest,
    CollectionRequest,
    CompactRequest,
    CreateCollectionRequest,
    CreateIndexRequest,
    DatabaseRequest,
    FlushRequest,
    FlushStateRequest,
    IndexRequest,
    ListCollectionsRequest,
    LoadRequest,
    PartitionRequest,
    PartitionsRequest,
    RenameCollectionRequest,
)
from elanus.model.types import ConsistencyLevel
from elanus.wire.convert.schemas import decode_added_field, decode_function, decode_schema, flat_params, pairs
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import LONG_KEYS, ON
from elanus.wire.proto.parse import parse

_SHOW_IN_MEMORY: Final = 1
_TARGET_BYTES_MAX: Final = 1 << 62
_SYSTEM_INFO, _QUOTAS = "system_info", "quota"


def consistency_level(number: int) -> ConsistencyLevel:
    """Return the consistency level for its protobuf enum value."""
    try:
        return ConsistencyLevel(number)
    except ValueError:
        raise BadParameterError(f"consistency level {number} is not known") from None


# --- collections ----------------------------------------------------------------------------------------------------
def create_collection(data: bytes, database: str) -> CreateCollectionRequest:
    message = parse("CreateCollectionRequest", data)
    schema = decode_schema(message.schema)
    return CreateCollectionRequest(
        database=message.db_name or database,
        schema=schema if schema.name else msgspec.structs.replace(schema, name=message.collection_name),
        shard_count=message.shards_num if message.shards_num > 0 else 1,
        consistency_level=consistency_level(message.consistency_level),
        properties=pairs(message.properties),
        partition_count=message.num_partitions,
        has_long_keys=message.base.properties.get(LONG_KEYS) == ON,
    )


def collection(request_name: str, data: bytes, database: str) -> CollectionRequest:
    """Decode any request with `db_name`, `collection_name` and optionally `collectionID`."""
    message = parse(request_name, data)
    return CollectionRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=getattr(message, "collectionID", 0),
    )


def batch_describe(data: bytes, database: str) -> tuple[CollectionRequest, ...]:
    message = parse("BatchDescribeCollectionRequest", data)
    chosen = message.db_name or database
    if not message.collection_name and not message.collectionID:
        raise BadParameterError("collection names cannot be empty")
    _check_named_count(len(message.collection_name) or len(message.collectionID))
    by_name = tuple(CollectionRequest(database=chosen, collection=name) for name in message.collection_name)
    return by_name or tuple(CollectionRequest(database=chosen, collection_id=number) for number in message.collectionID)


def _check_named_count(count: int) -> None:
    if count > NAMED_COLLECTION_COUNT_MAX:
        raise BadParameterError(f"a call may name {NAMED_COLLECTION_COUNT_MAX} collections; send several calls")


def show_collections(data: bytes, database: str) -> ListCollectionsRequest:
    message = parse("ShowCollectionsRequest", data)
    return ListCollectionsRequest(
        database=message.db_name or database,
        only_loaded=message.type == _SHOW_IN_MEMORY,
        names=tuple(message.collection_names),
    )


def rename_collection(data: bytes, database: str) -> RenameCollectionRequest:
    message = parse("RenameCollectionRequest", data)
    return RenameCollectionRequest(
        database=message.db_name or database,
        collection=message.oldName,
        new_name=message.newName,
        new_database=message.newDBName,
    )


def alter_collection(data: bytes, database: str) -> AlterPropertiesRequest:
    message = parse("AlterCollectionRequest", data)
    return AlterPropertiesRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        properties=pairs(message.properties),
        delete_keys=tuple(message.delete_keys),
    )


def add_field(data: bytes, database: str) -> AddFieldRequest:
    message = parse("AddCollectionFieldRequest", data)
    return AddFieldRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        field=decode_added_field(message.schema),
    )


def change_function(request_name: str, data: bytes, database: str) -> ChangeFunctionRequest:
    """Decode a request that adds, alters or drops a schema function."""
    message = parse(request_name, data)
    return ChangeFunctionRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        function=decode_function(message.functionSchema) if hasattr(message, "functionSchema") else None,
        name=getattr(message, "function_name", None),
    )


def field_property(name: str) -> str:
    """Normalize a field property name.

    Clients translate `mmap_enabled` when creating a field but not when altering it.
    """
    return "mmap.enabled" if name == "mmap_enabled" else name


def alter_field(data: bytes, database: str) -> AlterPropertiesRequest:
    message = parse("AlterCollectionFieldRequest", data)
    if not message.field_name:
        raise BadParameterError(f"field  does not exist in collection {message.collection_name}")
    return AlterPropertiesRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        properties={field_property(key): value for key, value in pairs(message.properties).items()},
        delete_keys=tuple(map(field_property, message.delete_keys)),
        field=message.field_name,
    )


def alter_index(data: bytes, database: str) -> AlterPropertiesRequest:
    message = parse("AlterIndexRequest", data)
    return AlterPropertiesRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        properties=pairs(message.extra_params),
        delete_keys=tuple(message.delete_keys),
        index_name=message.index_name,
    )


def load_collection(data: bytes, database: str) -> LoadRequest:
    return _load(parse("LoadCollectionRequest", data), database, ())


def load_partitions(data: bytes, database: str) -> LoadRequest:
    message = parse("LoadPartitionsRequest", data)
    return _load(message, database, _some_partitions(message.partition_names))


def _load(message: Any, database: str, partitions: tuple[str, ...]) -> LoadRequest:
    return LoadRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        partitions=partitions,
        replica_count=max(0, message.replica_number),
        resource_groups=tuple(message.resource_groups),
        load_fields=tuple(message.load_fields),
        skip_dynamic_field=message.skip_load_dynamic_field,
        refresh=message.refresh,
    )


def _some_partitions(names: Iterable[str]) -> tuple[str, ...]:
    """Return the partition names. An empty list is rejected, because it would mean the whole collection."""
    partitions = tuple(names)
    if not partitions:
        text = "due to no partition specified"
        raise BadParameterError(text, expected="any partition", actual="empty partition list")
    return partitions


def release_collection(data: bytes, database: str) -> PartitionsRequest:
    message = parse("ReleaseCollectionRequest", data)
    return PartitionsRequest(database=message.db_name or database, collection=message.collection_name)


def release_partitions(data: bytes, database: str) -> PartitionsRequest:
    message = parse("ReleasePartitionsRequest", data)
    return PartitionsRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        partitions=_some_partitions(message.partition_names),
    )


def load_state(request_name: str, data: bytes, database: str) -> PartitionsRequest:
    """Decode a GetLoadState or GetLoadingProgress request."""
    message = parse(request_name, data)
    return PartitionsRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        partitions=tuple(message.partition_names),
    )


# --- partitions, aliases, databases ---------------------------------------------------------------------------------
def partition(request_name: str, data: bytes, database: str) -> PartitionRequest:
    """Decode any request about one named partition."""
    message = parse(request_name, data)
    return PartitionRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        partition=message.partition_name,
    )


def show_partitions(data: bytes, database: str) -> tuple[PartitionsRequest, bool]:
    """Return the request, and whether it asks only for loaded partitions."""
    message = parse("ShowPartitionsRequest", data)
    request = PartitionsRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        partitions=tuple(message.partition_names),
    )
    return request, message.type == _SHOW_IN_MEMORY


def alias(request_name: str, data: bytes, database: str) -> AliasRequest:
    """Decode any request about one alias. Drop and describe requests name no collection."""
    message = parse(request_name, data)
    return AliasRequest(
        database=message.db_name or database,
        collection=getattr(message, "collection_name", ""),
        alias=message.alias,
    )


def database(request_name: str, data: bytes, metadata_database: str) -> DatabaseRequest:
    """Decode any request about a database itself."""
    message = parse(request_name, data)
    return DatabaseRequest(
        database=message.db_name or metadata_database,
        properties=pairs(getattr(message, "properties", ())),
        delete_keys=tuple(getattr(message, "delete_keys", ())),
    )


# --- indexes --------------------------------------------------------------------------------------------------------
def create_index(data: bytes, database: str) -> CreateIndexRequest:
    message = parse("CreateIndexRequest", data)
    return CreateIndexRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        field=message.field_name,
        index_name=message.index_name,
        params=flat_params(message.extra_params),
    )


def index(request_name: str, data: bytes, database: str) -> IndexRequest:
    """Decode a request to describe or drop an index, or to get its statistics, state or progress."""
    message = parse(request_name, data)
    return IndexRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        field=getattr(message, "field_name", ""),
        index_name=message.index_name,
    )


# --- flush, compaction, segments ------------------------------------------------------------------------------------
def flush(data: bytes, database: str) -> FlushRequest:
    message = parse("FlushRequest", data)
    if not message.collection_names:
        raise BadParameterError("collection names of a flush are empty")
    _check_named_count(len(message.collection_names))
    return FlushRequest(database=message.db_name or database, collections=tuple(message.collection_names))


def flush_state(data: bytes, database: str) -> FlushStateRequest:
    message = parse("GetFlushStateRequest", data)
    return FlushStateRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        timestamp=message.flush_ts,
        segment_ids=tuple(message.segmentIDs),
    )


def flush_all(data: bytes, database: str) -> tuple[FlushRequest, ...]:
    """Return the flush targets. An empty tuple means all databases."""
    message = parse("FlushAllRequest", data)
    return _flush_targets(message)


def flush_all_state(data: bytes, database: str) -> tuple[tuple[FlushRequest, ...], int]:
    """Return the flush targets (empty: all databases) and the flush timestamp."""
    message = parse("GetFlushAllStateRequest", data)
    return _flush_targets(message), max([message.flush_all_ts, *message.flush_all_tss.values()])


def _flush_targets(message: Any) -> tuple[FlushRequest, ...]:
    if message.flush_targets:
        return tuple(
            FlushRequest(database=target.db_name, collections=tuple(target.collection_names))
            for target in message.flush_targets
        )
    return (FlushRequest(database=message.db_name),) if message.db_name else ()


def compact(data: bytes, database: str) -> CompactRequest:
    message = parse("ManualCompactionRequest", data)
    if message.target_size < 0:
        raise BadParameterError(f"target_size must not be negative, it is {message.target_size}")
    return CompactRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collectionID,
        major=message.majorCompaction,
        deletes_only=message.l0Compaction,
        # Clients request a single output segment by sending the largest int64.
        target_bytes=min(message.target_size * MIB, _TARGET_BYTES_MAX),
    )


def compaction_id(request_name: str, data: bytes, database: str) -> int:
    return int(parse(request_name, data).compactionID)


def compaction_plans(data: bytes, database: str) -> int | CollectionRequest:
    """Return the id of a manual compaction, or the collection whose recent compactions are requested."""
    message = parse("GetCompactionPlansRequest", data)
    if not message.collection_name and not message.collection_id:
        return int(message.compactionID)
    return CollectionRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        collection_id=message.collection_id,
    )


def segments(request_name: str, data: bytes, database: str) -> CollectionRequest:
    message = parse(request_name, data)
    return CollectionRequest(database=message.dbName or database, collection=message.collectionName)


class SegmentsRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request for a collection's segments that are in one of these `SegmentStatus`es; in any if it names none."""

    states: tuple[int, ...] = ()


def persistent_segments(data: bytes, database: str) -> SegmentsRequest:
    message = parse("GetPersistentSegmentInfoRequest", data)
    return SegmentsRequest(
        database=message.dbName or database, collection=message.collectionName, states=tuple(message.states)
    )


def metrics(data: bytes, database: str) -> bool:
    """Decode a GetMetrics request, a JSON document. Return True for quota metrics and False for system info."""
    text = parse("GetMetricsRequest", data).request
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadParameterError(f"the request for metrics is not JSON: {error}") from error
    kind = document.get("metric_type") if isinstance(document, dict) else None
    if kind not in (_SYSTEM_INFO, _QUOTAS):
        raise UnsupportedError(f"metric_type {kind}")
    return bool(kind == _QUOTAS)


def connect(data: bytes, database: str) -> None:
    """Raise UnsupportedError if the client is milvus-backup.

    That tool copies binlog files, which Elanus does not have, and would report a backup without rows as a success.
    """
    if messages().ConnectRequest.FromString(data).client_info.sdk_type.startswith("BackupTool"):
        raise UnsupportedError("milvus-backup cannot copy this server's files; run `elanus backup` instead")


def list_databases(data: bytes, database: str) -> None:
    parse("ListDatabasesRequest", data)


def nothing(data: bytes, database: str) -> None:
    """Ignore the request: for calls whose reply does not depend on it, and for unsupported calls."""
