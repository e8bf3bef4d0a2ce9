"""REST handlers for collections, partitions, indexes, aliases and databases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.base.parse_int import parse_int64
from elanus.model.errors import BadParameterError, CollectionNotFoundError, NoIndexError, NotPermittedError
from elanus.model.requests import (
    AddFieldRequest,
    AliasRequest,
    AlterPropertiesRequest,
    CollectionRequest,
    CompactRequest,
    CreateCollectionRequest,
    CreateIndexRequest,
    DatabaseRequest,
    FlushRequest,
    IndexReply,
    IndexRequest,
    ListCollectionsRequest,
    LoadRequest,
    PartitionRequest,
    PartitionsRequest,
    RenameCollectionRequest,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.types import CompactionStatus, ConsistencyLevel, IndexStatus, LoadStatus
from elanus.wire.convert.decode import field_property
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import MissingError, RestCaller, RestResponse
from elanus.wire.rest.schema_changes import add_subfield
from elanus.wire.rest.schemas import (
    consistency_of,
    field_object,
    field_of,
    function_object,
    index_params,
    level_name,
    pairs,
    schema_of,
    struct_object,
    text,
    texts,
)

_LOAD_STATES: Final = {
    LoadStatus.NOT_EXIST: "LoadStateNotExist",
    LoadStatus.NOT_LOADED: "LoadStateNotLoad",
    LoadStatus.LOADING: "LoadStateLoading",
    LoadStatus.LOADED: "LoadStateLoaded",
}
_INDEX_STATES: Final = {
    IndexStatus.UNISSUED: "Unissued",
    IndexStatus.IN_PROGRESS: "InProgress",
    IndexStatus.FINISHED: "Finished",
    IndexStatus.FAILED: "Failed",
}
_COLLECTION_PARAMS: Final = {
    "ttlSeconds": "collection.ttl.seconds",
    "ttlField": "ttl_field",
    "partitionKeyIsolation": "partitionkey.isolation",
    "mmap.enabled": "mmap.enabled",
    "warmup.scalarField": "warmup.scalarField",
    "warmup.scalarIndex": "warmup.scalarIndex",
    "warmup.vectorField": "warmup.vectorField",
    "warmup.vectorIndex": "warmup.vectorIndex",
}
"""Maps the creation parameters that are stored as collection properties to their property names."""


def _collection(caller: RestCaller, body: b.CollectionBody) -> dict[str, Any]:
    """Return the `database` and `collection` arguments of a request."""
    return {"database": caller.database_of(body), "collection": body.collection_name}


# --- collections ----------------------------------------------------------------------------------------------------
async def list_collections(caller: RestCaller, body: b.Body) -> Any:
    replies = await caller.perform("ShowCollections", ListCollectionsRequest(database=caller.database_of(body)))
    return [reply.name for reply in replies]


async def has_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    return {"has": await caller.perform("HasCollection", CollectionRequest(**_collection(caller, body)))}


async def describe_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    named = _collection(caller, body)
    reply = await caller.describe(body)
    notes: list[str] = []
    state = indexes = None
    if not (isinstance(body, b.DescribeCollectionBody) and body.schema_only):
        state = await _if_known(caller, "GetLoadState", PartitionsRequest(**named), notes)
        indexes = await _if_known(caller, "DescribeIndex", IndexRequest(**named), notes)
    data = {
        "collectionName": reply.name,
        "collectionID": caller.id_of(reply.collection_id),
        "description": reply.schema.description,
        "autoId": reply.schema.primary.auto_id,
        "fields": [field_object(one) for one in reply.schema.fields if not one.is_dynamic and not one.struct_name],
        "structFields": [struct_object(one, reply.schema.fields_of(one.name)) for one in reply.schema.structs],
        "functions": [function_object(function) for function in reply.schema.functions],
        "aliases": list(reply.aliases),
        "indexes": [
            {"indexName": one.name, "fieldName": one.field_name, "metricType": one.params.get("metric_type", "")}
            for one in indexes or ()
        ],
        "load": "" if state is None else _LOAD_STATES[state.state],
        "shardsNum": reply.shard_count,
        "partitionsNum": len(reply.partitions),
        "consistencyLevel": level_name(reply.consistency_level),
        "enableDynamicField": reply.schema.enable_dynamic_field,
        "properties": pairs(reply.properties),
    }
    return RestResponse(data=data, message="".join(notes))


async def _if_known(caller: RestCaller, call: str, request: Any, notes: list[str]) -> Any:
    """Return the reply of a secondary call. If there is no index or no permission, add a note and return None."""
    try:
        return await caller.perform(call, request)
    except (NoIndexError, NotPermittedError) as error:
        notes.append(error.message + ";")
    return None


async def collection_statistics(caller: RestCaller, body: b.CollectionBody) -> Any:
    count = await caller.perform("GetCollectionStatistics", CollectionRequest(**_collection(caller, body)))
    return {"rowCount": count}


async def load_state(caller: RestCaller, body: b.SomePartitionsBody) -> Any:
    request = PartitionsRequest(**_collection(caller, body), partitions=tuple(body.partition_names))
    state = await caller.perform("GetLoadState", request)
    if state.state is LoadStatus.NOT_EXIST:
        raise CollectionNotFoundError(request.database or DEFAULT_DATABASE, request.collection)
    if state.state is LoadStatus.NOT_LOADED:
        return {"loadState": _LOAD_STATES[state.state]}
    return RestResponse(data={"loadState": _LOAD_STATES[state.state], "loadProgress": state.percentage}, message="")


async def create_collection(caller: RestCaller, body: b.CreateCollectionBody, vector_index: str = "") -> Any:
    """Create a collection. Also index and load it after a quick setup, or if the body has indexes.

    `vector_index` names the index of a quick setup; the default is the vector field's name.
    """
    schema, params = schema_of(body), body.params
    request = CreateCollectionRequest(
        database=caller.database_of(body),
        schema=schema,
        shard_count=_number(params, "shardsNum", 1),
        partition_count=0 if schema.partition_key is None else _number(params, "partitionsNum", 0),
        consistency_level=_level(body),
        properties=texts(body.properties)
        | {_COLLECTION_PARAMS[key]: text(params[key]) for key in _COLLECTION_PARAMS if key in params},
    )
    indexes = body.index_params
    if body.schema is None or not body.schema.fields:
        name = schema.fields[1].name
        indexes = [b.IndexBody(field_name=name, index_name=vector_index or name, metric_type=body.metric_type)]
    for index in indexes:
        if schema.field(index.field_name) is None:
            raise MissingError(f"`{index.field_name}` hasn't defined in schema")
    await caller.perform("CreateCollection", request)
    for index in indexes:
        await caller.perform("CreateIndex", _index(caller, body, index))
    if indexes:
        await caller.perform("LoadCollection", LoadRequest(**_collection(caller, body)))
    return {}


def _level(body: b.CreateCollectionBody) -> ConsistencyLevel:
    """Return the consistency level, which may be given at the top level or in `params`."""
    requested = {text(one) for one in (body.consistency_level, body.params.get("consistencyLevel")) if one}
    if len(requested) > 1:
        raise BadParameterError("top-level consistencyLevel conflicts with params.consistencyLevel")
    return consistency_of(requested.pop() if requested else "Bounded")


def _number(params: Mapping[str, Any], key: str, default: int) -> int:
    value = text(params.get(key, default))
    number = parse_int64(value)
    if number is None or number < 0:
        raise BadParameterError(f"{key} is not a whole number", expected="a whole number", actual=value)
    return number


async def drop_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    await caller.perform("DropCollection", CollectionRequest(**_collection(caller, body)))
    return {}


async def truncate_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    await caller.perform("TruncateCollection", CollectionRequest(**_collection(caller, body)))
    return {}


async def rename_collection(caller: RestCaller, body: b.RenameBody) -> Any:
    new: dict[str, Any] = {"new_name": body.new_collection_name, "new_database": body.new_db_name}
    await caller.perform("RenameCollection", RenameCollectionRequest(**_collection(caller, body), **new))
    return {}


async def load_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    await caller.perform("LoadCollection", LoadRequest(**_collection(caller, body)))
    return {}


async def refresh_load(caller: RestCaller, body: b.CollectionBody) -> Any:
    await caller.perform("LoadCollection", LoadRequest(**_collection(caller, body), refresh=True))
    return {}


async def release_collection(caller: RestCaller, body: b.CollectionBody) -> Any:
    await caller.perform("ReleaseCollection", PartitionsRequest(**_collection(caller, body)))
    return {}


async def alter_collection(caller: RestCaller, body: b.PropertiesBody) -> Any:
    request = AlterPropertiesRequest(**_collection(caller, body), properties=texts(body.properties))
    await caller.perform("AlterCollection", request)
    return {}


async def drop_collection_properties(caller: RestCaller, body: b.PropertyKeysBody) -> Any:
    request = AlterPropertiesRequest(**_collection(caller, body), delete_keys=tuple(body.property_keys))
    await caller.perform("AlterCollection", request)
    return {}


async def add_field(caller: RestCaller, body: b.AddFieldBody) -> Any:
    field = field_of(body.schema)
    if field.struct_name:
        return await add_subfield(caller, body, field)
    request = AddFieldRequest(**_collection(caller, body), field=field)
    await caller.perform("AddCollectionField", request)
    return {}


async def alter_field(caller: RestCaller, body: b.FieldParamsBody) -> Any:
    properties = {field_property(key): value for key, value in texts(body.field_params).items()}
    request = AlterPropertiesRequest(**_collection(caller, body), field=body.field_name, properties=properties)
    await caller.perform("AlterCollectionField", request)
    return {}


async def flush(caller: RestCaller, body: b.CollectionBody) -> Any:
    request = FlushRequest(database=caller.database_of(body), collections=(body.collection_name,))
    await caller.perform("Flush", request)
    return {}


async def compact(caller: RestCaller, body: b.CompactBody) -> Any:
    request = CompactRequest(**_collection(caller, body), major=body.is_clustering)
    return {"compactionID": (await caller.perform("ManualCompaction", request)).compaction_id}


async def compaction_state(caller: RestCaller, body: b.JobBody) -> Any:
    provided = text(body.job_id or body.compaction_id)
    compaction_id = parse_int64(provided)
    if compaction_id is None:
        raise BadParameterError("jobID is not a whole number", expected="a whole number", actual=provided)
    state = await caller.perform("GetCompactionState", compaction_id)
    return {
        "compactionID": compaction_id,
        "state": "Completed" if state.state is CompactionStatus.COMPLETED else "Executing",
        "executingPlanNumber": state.executing,
        "timeoutPlanNumber": 0,
        "completedPlanNumber": state.completed,
    }


# --- partitions -----------------------------------------------------------------------------------------------------
async def list_partitions(caller: RestCaller, body: b.CollectionBody) -> Any:
    replies = await caller.perform("ShowPartitions", (PartitionsRequest(**_collection(caller, body)), False))
    return [reply.info.name for reply in replies]


def _partition(caller: RestCaller, body: b.PartitionBody) -> PartitionRequest:
    return PartitionRequest(**_collection(caller, body), partition=body.partition_name)


async def has_partition(caller: RestCaller, body: b.PartitionBody) -> Any:
    return {"has": await caller.perform("HasPartition", _partition(caller, body))}


async def partition_statistics(caller: RestCaller, body: b.PartitionBody) -> Any:
    return {"rowCount": await caller.perform("GetPartitionStatistics", _partition(caller, body))}


async def create_partition(caller: RestCaller, body: b.PartitionBody) -> Any:
    await caller.perform("CreatePartition", _partition(caller, body))
    return {}


async def drop_partition(caller: RestCaller, body: b.PartitionBody) -> Any:
    await caller.perform("DropPartition", _partition(caller, body))
    return {}


def _some(body: b.PartitionsBody) -> tuple[str, ...]:
    """Return the partition names. An empty list is rejected, because it would mean the whole collection."""
    if not body.partition_names:
        text = "due to no partition specified"
        raise BadParameterError(text, expected="any partition", actual="empty partition list")
    return tuple(body.partition_names)


async def load_partitions(caller: RestCaller, body: b.PartitionsBody) -> Any:
    await caller.perform("LoadPartitions", LoadRequest(**_collection(caller, body), partitions=_some(body)))
    return {}


async def release_partitions(caller: RestCaller, body: b.PartitionsBody) -> Any:
    await caller.perform("ReleasePartitions", PartitionsRequest(**_collection(caller, body), partitions=_some(body)))
    return {}


# --- indexes --------------------------------------------------------------------------------------------------------
def _index(caller: RestCaller, body: b.CollectionBody, index: b.IndexBody) -> CreateIndexRequest:
    return CreateIndexRequest(
        **_collection(caller, body), field=index.field_name, index_name=index.index_name, params=index_params(index)
    )


async def create_index(caller: RestCaller, body: b.CreateIndexBody) -> Any:
    for index in body.index_params:
        await caller.perform("CreateIndex", _index(caller, body, index))
    return {}


async def list_indexes(caller: RestCaller, body: b.CollectionBody) -> Any:
    try:
        replies = await caller.perform("DescribeIndex", IndexRequest(**_collection(caller, body)))
    except NoIndexError:
        return []
    return [reply.name for reply in replies]


async def describe_index(caller: RestCaller, body: b.IndexNameBody) -> Any:
    request = IndexRequest(**_collection(caller, body), index_name=body.index_name)
    return [_index_object(reply) for reply in await caller.perform("DescribeIndex", request)]


def _index_object(reply: IndexReply) -> dict[str, Any]:
    return {
        "indexName": reply.name,
        "fieldName": reply.field_name,
        "indexType": reply.params.get("index_type", ""),
        "metricType": reply.params.get("metric_type", ""),
        "mmap.enabled": reply.params.get("mmap.enabled", ""),
        "indexoffsetcache.enabled": reply.params.get("indexoffsetcache.enabled", ""),
        "warmup": reply.params.get("warmup", ""),
        "totalRows": reply.total_rows,
        "pendingRows": reply.pending_rows,
        "indexedRows": reply.indexed_rows,
        "indexState": _INDEX_STATES[reply.state],
        "failReason": reply.fail_reason,
        "minIndexVersion": 0,
        "maxIndexVersion": 0,
        "indexParams": pairs(reply.params),
    }


async def drop_index(caller: RestCaller, body: b.IndexNameBody) -> Any:
    await caller.perform("DropIndex", IndexRequest(**_collection(caller, body), index_name=body.index_name))
    return {}


async def alter_index(caller: RestCaller, body: b.IndexPropertiesBody) -> Any:
    changes: dict[str, Any] = {"index_name": body.index_name, "properties": texts(body.properties)}
    await caller.perform("AlterIndex", AlterPropertiesRequest(**_collection(caller, body), **changes))
    return {}


async def drop_index_properties(caller: RestCaller, body: b.IndexKeysBody) -> Any:
    changes: dict[str, Any] = {"index_name": body.index_name, "delete_keys": tuple(body.property_keys)}
    await caller.perform("AlterIndex", AlterPropertiesRequest(**_collection(caller, body), **changes))
    return {}


# --- aliases --------------------------------------------------------------------------------------------------------
async def list_aliases(caller: RestCaller, body: b.AliasesBody) -> Any:
    request = CollectionRequest(database=caller.database_of(body), collection=body.collection_name)
    return [reply.alias for reply in await caller.perform("ListAliases", request)]


async def describe_alias(caller: RestCaller, body: b.AliasBody) -> Any:
    request = AliasRequest(database=caller.database_of(body), alias=body.alias_name)
    reply = await caller.perform("DescribeAlias", request)
    return {"dbName": reply.database, "collectionName": reply.collection, "aliasName": reply.alias}


async def drop_alias(caller: RestCaller, body: b.AliasBody) -> Any:
    await caller.perform("DropAlias", AliasRequest(database=caller.database_of(body), alias=body.alias_name))
    return {}


async def create_alias(caller: RestCaller, body: b.NewAliasBody) -> Any:
    await caller.perform("CreateAlias", AliasRequest(**_collection(caller, body), alias=body.alias_name))
    return {}


async def alter_alias(caller: RestCaller, body: b.NewAliasBody) -> Any:
    await caller.perform("AlterAlias", AliasRequest(**_collection(caller, body), alias=body.alias_name))
    return {}


# --- databases ------------------------------------------------------------------------------------------------------
async def list_databases(caller: RestCaller, body: b.Body) -> Any:
    return [reply.name for reply in await caller.perform("ListDatabases", "")]


async def create_database(caller: RestCaller, body: b.DatabaseBody) -> Any:
    request = DatabaseRequest(database=body.db_name, properties=texts(body.properties))
    await caller.perform("CreateDatabase", request)
    return {}


async def drop_database(caller: RestCaller, body: b.DatabaseBody) -> Any:
    await caller.perform("DropDatabase", DatabaseRequest(database=body.db_name))
    return {}


async def alter_database(caller: RestCaller, body: b.DatabaseBody) -> Any:
    request = DatabaseRequest(database=body.db_name, properties=texts(body.properties))
    await caller.perform("AlterDatabase", request)
    return {}


async def drop_database_properties(caller: RestCaller, body: b.DatabaseKeysBody) -> Any:
    request = DatabaseRequest(database=body.db_name, delete_keys=tuple(body.property_keys))
    await caller.perform("AlterDatabase", request)
    return {}


async def describe_database(caller: RestCaller, body: b.DatabaseBody) -> Any:
    reply = await caller.perform("DescribeDatabase", DatabaseRequest(database=body.db_name))
    return {"dbName": reply.name, "dbID": reply.database_id, "properties": pairs(reply.properties)}
