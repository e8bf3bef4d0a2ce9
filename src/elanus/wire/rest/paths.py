"""The routes of Milvus's RESTful API version 2, under `/v2/vectordb/`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.model.errors import UnsupportedError
from elanus.wire.rest import bodies as b
from elanus.wire.rest import ddl as d
from elanus.wire.rest import entities as e
from elanus.wire.rest import schema_changes as s
from elanus.wire.rest.administration import ADMINISTRATION, RestHandler
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.snapshots import SNAPSHOTS

_DDL_ROUTES: Final[Mapping[str, tuple[type, RestHandler]]] = {
    "collections/list": (b.Body, d.list_collections),
    "collections/has": (b.CollectionBody, d.has_collection),
    "collections/describe": (b.DescribeCollectionBody, d.describe_collection),
    "collections/get_stats": (b.CollectionBody, d.collection_statistics),
    "collections/get_load_state": (b.SomePartitionsBody, d.load_state),
    "collections/create": (b.CreateCollectionBody, d.create_collection),
    "collections/drop": (b.CollectionBody, d.drop_collection),
    "collections/truncate": (b.CollectionBody, d.truncate_collection),
    "collections/rename": (b.RenameBody, d.rename_collection),
    "collections/load": (b.CollectionBody, d.load_collection),
    "collections/refresh_load": (b.CollectionBody, d.refresh_load),
    "collections/release": (b.CollectionBody, d.release_collection),
    "collections/alter_properties": (b.PropertiesBody, d.alter_collection),
    "collections/drop_properties": (b.PropertyKeysBody, d.drop_collection_properties),
    "collections/compact": (b.CompactBody, d.compact),
    "collections/get_compaction_state": (b.JobBody, d.compaction_state),
    "collections/flush": (b.CollectionBody, d.flush),
    "collections/fields/add": (b.AddFieldBody, d.add_field),
    "collections/fields/drop": (s.DropFieldBody, s.drop_field),
    "collections/struct_fields/add": (s.AddStructBody, s.add_struct),
    "collections/add_function_field": (s.AddFunctionFieldBody, s.add_function_field),
    "collections/drop_function_field": (s.FunctionFieldBody, s.drop_function_field),
    "collections/fields/alter_properties": (b.FieldParamsBody, d.alter_field),
    "partitions/list": (b.CollectionBody, d.list_partitions),
    "partitions/has": (b.PartitionBody, d.has_partition),
    "partitions/get_stats": (b.PartitionBody, d.partition_statistics),
    "partitions/create": (b.PartitionBody, d.create_partition),
    "partitions/drop": (b.PartitionBody, d.drop_partition),
    "partitions/load": (b.PartitionsBody, d.load_partitions),
    "partitions/release": (b.PartitionsBody, d.release_partitions),
    "indexes/list": (b.CollectionBody, d.list_indexes),
    "indexes/describe": (b.IndexNameBody, d.describe_index),
    "indexes/create": (b.CreateIndexBody, d.create_index),
    "indexes/drop": (b.IndexNameBody, d.drop_index),
    "indexes/alter_properties": (b.IndexPropertiesBody, d.alter_index),
    "indexes/drop_properties": (b.IndexKeysBody, d.drop_index_properties),
    "aliases/list": (b.AliasesBody, d.list_aliases),
    "aliases/describe": (b.AliasBody, d.describe_alias),
    "aliases/create": (b.NewAliasBody, d.create_alias),
    "aliases/alter": (b.NewAliasBody, d.alter_alias),
    "aliases/drop": (b.AliasBody, d.drop_alias),
    "databases/list": (b.Body, d.list_databases),
    "databases/describe": (b.DatabaseBody, d.describe_database),
    "databases/create": (b.DatabaseBody, d.create_database),
    "databases/drop": (b.DatabaseBody, d.drop_database),
    "databases/alter": (b.DatabaseBody, d.alter_database),
    "databases/alter_properties": (b.DatabaseBody, d.alter_database),
    "databases/drop_properties": (b.DatabaseKeysBody, d.drop_database_properties),
}
_ENTITIES: Final[Mapping[str, tuple[type, RestHandler]]] = {
    "entities/insert": (b.InsertBody, e.insert),
    "entities/upsert": (b.UpsertBody, e.upsert),
    "entities/delete": (b.DeleteBody, e.delete),
    "entities/query": (b.QueryBody, e.query),
    "entities/get": (b.GetBody, e.get),
    "entities/search": (b.SearchBody, e.search),
    "entities/hybrid_search": (b.HybridBody, e.hybrid_search),
    "entities/advanced_search": (b.HybridBody, e.hybrid_search),
}
PATHS: Final[Mapping[str, tuple[type, RestHandler]]] = {
    **_DDL_ROUTES,
    **_ENTITIES,
    **SNAPSHOTS,
    **ADMINISTRATION,
    "jobs/import/get_progress": ADMINISTRATION["jobs/import/describe"],
}


def _refusing(what: str) -> tuple[type, RestHandler]:
    async def refuse(caller: RestCaller, body: Any) -> Any:
        raise UnsupportedError(what)

    return b.Body, refuse


_EXTERNAL: Final = _refusing("external collections (jobs/import/create brings files into ordinary ones)")
UNSERVED: Final[Mapping[str, tuple[type, RestHandler]]] = {
    "jobs/external_collection/refresh": _EXTERNAL,
    "jobs/external_collection/describe": _EXTERNAL,
    "jobs/external_collection/list": _EXTERNAL,
}
"""Milvus routes that are not supported. Their error names the alternative."""
