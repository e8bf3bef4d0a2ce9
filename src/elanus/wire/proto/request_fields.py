"""The allowlist of request fields that this server reads, by message.

`messages` removes all other fields of these messages from its classes, so a decoder cannot read an unlisted field, and
`parse` rejects a request that sets one, because ignoring it would answer a different question. When a decoder starts to
read a field, add it to `READ`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_COLLECTION: Final = "db_name collection_name"
_PARTITION: Final = "db_name collection_name partition_name"
_PROPERTIES: Final = "properties delete_keys"
_FRESHNESS: Final = "guarantee_timestamp travel_timestamp consistency_level use_default_consistency"
_LOADING: Final = "replica_number resource_groups refresh load_fields skip_load_dynamic_field"
_PRINCIPAL: Final = "rls_principal skip_rls"
_WRITING: Final = f"base partition_name fields_data num_rows schema_timestamp {_PRINCIPAL}"


def _each(names: str, fields: str) -> dict[str, str]:
    """Map each of several messages to the same fields."""
    return dict.fromkeys(names.split(), fields)


_READ: Final[Mapping[str, str]] = {
    # collections
    "CreateCollectionRequest": f"base {_COLLECTION} schema shards_num consistency_level properties num_partitions",
    **_each("DropCollectionRequest HasCollectionRequest TruncateCollectionRequest", _COLLECTION),
    **_each("GetCollectionStatisticsRequest ListAliasesRequest ReleaseCollectionRequest", _COLLECTION),
    "DescribeCollectionRequest": f"{_COLLECTION} collectionID",
    "BatchDescribeCollectionRequest": f"{_COLLECTION} collectionID",
    "ShowCollectionsRequest": "db_name type collection_names",
    "RenameCollectionRequest": "db_name oldName newName newDBName",
    "AlterCollectionRequest": f"{_COLLECTION} collectionID {_PROPERTIES}",
    "AlterCollectionFieldRequest": f"{_COLLECTION} field_name {_PROPERTIES}",
    "AddCollectionFieldRequest": f"{_COLLECTION} collectionID schema",
    "AddCollectionFunctionRequest": f"{_COLLECTION} collectionID functionSchema",
    "AlterCollectionFunctionRequest": f"{_COLLECTION} collectionID function_name functionSchema",
    "DropCollectionFunctionRequest": f"{_COLLECTION} collectionID function_name",
    "AddCollectionStructFieldRequest": f"{_COLLECTION} collectionID struct_array_field_schema",
    "AlterCollectionSchemaRequest": f"{_COLLECTION} collectionID action",
    "Action": "add_request drop_request",
    "AddRequest": "field_infos func_schema do_physical_backfill",
    "FieldInfo": "field_schema index_name extra_params",
    "DropRequest": "field_name field_id function_name drop_function_output_fields",
    "LoadCollectionRequest": f"{_COLLECTION} {_LOADING}",
    **_each("GetLoadingProgressRequest GetLoadStateRequest", f"{_COLLECTION} partition_names"),
    # partitions, aliases, databases
    **_each("CreatePartitionRequest DropPartitionRequest", _PARTITION),
    **_each("HasPartitionRequest GetPartitionStatisticsRequest", _PARTITION),
    "ShowPartitionsRequest": f"{_COLLECTION} collectionID partition_names type",
    "LoadPartitionsRequest": f"{_COLLECTION} partition_names {_LOADING}",
    "ReleasePartitionsRequest": f"{_COLLECTION} partition_names",
    **_each("CreateAliasRequest AlterAliasRequest", f"{_COLLECTION} alias"),
    **_each("DropAliasRequest DescribeAliasRequest", "db_name alias"),
    "CreateDatabaseRequest": "db_name properties",
    "AlterDatabaseRequest": f"db_name {_PROPERTIES}",
    **_each("DropDatabaseRequest DescribeDatabaseRequest", "db_name"),
    "ListDatabasesRequest": "",
    # indexes
    "CreateIndexRequest": f"{_COLLECTION} field_name extra_params index_name",
    "AlterIndexRequest": f"{_COLLECTION} index_name extra_params delete_keys",
    **_each("DropIndexRequest DescribeIndexRequest", f"{_COLLECTION} field_name index_name"),
    **_each("GetIndexStateRequest GetIndexBuildProgressRequest", f"{_COLLECTION} field_name index_name"),
    "GetIndexStatisticsRequest": f"{_COLLECTION} index_name",
    # writes and reads
    "InsertRequest": f"{_COLLECTION} {_WRITING}",
    "UpsertRequest": f"{_COLLECTION} {_WRITING} partial_update field_ops write_condition",
    "FieldPartialUpdateOp": "field_name op path",
    "WriteCondition": "field op on_missing",
    "DeleteRequest": f"{_PARTITION} expr consistency_level expr_template_values {_PRINCIPAL}",
    "SearchRequest": f"{_COLLECTION} partition_names dsl placeholder_group ids output_fields search_params nq "
    f"expr_template_values function_score highlighter search_aggregation "
    f"function_chains {_FRESHNESS} {_PRINCIPAL}",
    "SearchAggregationSpec": "fields size search_size metrics order top_hits sub_aggregation",
    "FunctionChain": "stage ops",
    "FunctionChainOp": "op expr outputs params",
    "FunctionChainExpr": "name args params",
    "FunctionChainExprArg": "column literal",
    "FunctionChainColumnArg": "name",
    "FunctionParamValue": "bool_value int64_value double_value string_value array_value object_value bytes_value",
    "FunctionParamArray": "values",
    "FunctionParamObject": "fields",
    "MetricAggSpec": "op field_name",
    "OrderSpec": "key direction null_first",
    "TopHitsSpec": "size sort",
    "SortSpec": "field_name direction null_first",
    "Highlighter": "type params",
    "HybridSearchRequest": f"{_COLLECTION} partition_names requests rank_params output_fields function_score "
    f"function_chains {_FRESHNESS} {_PRINCIPAL}",
    "QueryRequest": f"{_COLLECTION} partition_names expr output_fields query_params expr_template_values "
    f"{_FRESHNESS} {_PRINCIPAL}",
    "PlaceholderGroup": "placeholders",
    "PlaceholderValue": "type values",
    "FunctionScore": "functions params",
    "TemplateValue": "bool_val int64_val float_val string_val array_val bytes_val",
    "TemplateArrayValue": "bool_data long_data double_data string_data array_data json_data",
    # flush, compaction, segments
    "FlushRequest": "db_name collection_names",
    "GetFlushStateRequest": f"{_COLLECTION} segmentIDs flush_ts",
    "FlushAllRequest": "db_name flush_targets",
    "GetFlushAllStateRequest": "db_name flush_targets flush_all_ts flush_all_tss",
    "FlushAllTarget": "db_name collection_names",
    "ManualCompactionRequest": f"{_COLLECTION} collectionID majorCompaction l0Compaction target_size",
    "GetCompactionStateRequest": "compactionID",
    "GetCompactionPlansRequest": f"{_COLLECTION} collection_id compactionID",
    "GetPersistentSegmentInfoRequest": "dbName collectionName states",
    "GetQuerySegmentInfoRequest": "dbName collectionName",
    "GetReplicasRequest": f"{_COLLECTION} collectionID",
    "GetMetricsRequest": "request",
    "ImportRequest": f"{_PARTITION} files options",
    "GetImportStateRequest": "task",
    "ListImportTasksRequest": f"{_COLLECTION} limit",
    # snapshots
    "CreateSnapshotRequest": f"{_COLLECTION} name description compaction_protection_seconds",
    **_each("DropSnapshotRequest DescribeSnapshotRequest", f"{_COLLECTION} name"),
    **_each("ListSnapshotsRequest ListRestoreSnapshotJobsRequest", _COLLECTION),
    "PinSnapshotDataRequest": f"{_COLLECTION} name ttl_seconds",
    "UnpinSnapshotDataRequest": "pin_id",
    "RestoreSnapshotRequest": f"{_COLLECTION} name target_db_name target_collection_name",
    **_each("GetRestoreSnapshotStateRequest GetExportSnapshotStateRequest", "job_id"),
    "ExportSnapshotRequest": f"{_COLLECTION} name target_s3_path",
    "RestoreExternalSnapshotRequest": "db_name target_collection_name snapshot_metadata_uri",
    "AddFileResourceRequest": "name path",
    "RemoveFileResourceRequest": "name",
    "RunAnalyzerRequest": f"{_COLLECTION} analyzer_params placeholder with_detail with_hash field_name analyzer_names",
    # resource groups
    "CreateResourceGroupRequest": "resource_group config",
    "UpdateResourceGroupsRequest": "resource_groups",
    **_each("DropResourceGroupRequest DescribeResourceGroupRequest", "resource_group"),
    "ListResourceGroupsRequest": "",
    "TransferNodeRequest": "source_resource_group target_resource_group num_node",
    "LoadBalanceRequest": "src_nodeID dst_nodeIDs sealed_segmentIDs collectionName db_name",
    "TransferReplicaRequest": "source_resource_group target_resource_group collection_name num_replica db_name",
    "ResourceGroupConfig": "requests limits transfer_from transfer_to node_filter",
    "ResourceGroupLimit": "node_num",
    "ResourceGroupTransfer": "resource_group",
    "ResourceGroupNodeFilter": "node_labels",
    # access control
    "CreateCredentialRequest": "username password description",
    "UpdateCredentialRequest": "username oldPassword newPassword description",
    "DeleteCredentialRequest": "username",
    "ListCredUsersRequest": "",
    "SelectUserRequest": "user include_role_info",
    "CreateRoleRequest": "entity",
    "AlterRoleRequest": "role_name description",
    "DropRoleRequest": "role_name force_drop",
    "SelectRoleRequest": "role include_user_info",
    "OperateUserRoleRequest": "username role_name type",
    "OperatePrivilegeRequest": "entity type",
    "OperatePrivilegeV2Request": f"role grantor type {_COLLECTION}",
    "SelectGrantRequest": "entity",
    **_each("CreatePrivilegeGroupRequest DropPrivilegeGroupRequest", "group_name"),
    "ListPrivilegeGroupsRequest": "",
    "OperatePrivilegeGroupRequest": "group_name privileges type",
    "BackupRBACMetaRequest": "",
    "RestoreRBACMetaRequest": "RBAC_meta",
    "RBACMeta": "users roles grants privilege_groups",
    "UserInfo": "user password roles",
    "PrivilegeGroupInfo": "group_name privileges",
    "GrantEntity": "role object object_name grantor db_name",
    "GrantorEntity": "user privilege",
    "RoleEntity": "name description",
    **_each("UserEntity ObjectEntity PrivilegeEntity", "name"),
    # row-level security
    **_each(
        "CreateRowPolicyRequest UpdateRowPolicyRequest",
        f"{_COLLECTION} policy_name policy_type actions roles using_expr check_expr description",
    ),
    "DropRowPolicyRequest": f"{_COLLECTION} policy_name",
    "ListRowPoliciesRequest": _COLLECTION,
    "SetRLSPrincipalTagsRequest": f"{_COLLECTION} principal_name tags",
    "GetRLSPrincipalTagsRequest": f"{_COLLECTION} principal_name",
    "DeleteRLSPrincipalTagsRequest": f"{_COLLECTION} principal_name tag_keys",
    "ListRLSPrincipalsRequest": f"{_COLLECTION} count",
    # schemas
    "CollectionSchema": "name description fields enable_dynamic_field functions struct_array_fields",
    "FieldSchema": "name description data_type element_type type_params default_value is_primary_key autoID nullable "
    "is_dynamic is_partition_key is_clustering_key is_function_output element_nullable",
    "StructArrayFieldSchema": "name description fields type_params nullable",
    "FunctionSchema": "name description type input_field_names output_field_names params",
    "ValueField": "bool_data int_data long_data float_data double_data string_data bytes_data timestamptz_data",
    # columns
    "FieldData": "type field_name scalars vectors struct_arrays is_dynamic valid_data",
    "StructArrayField": "fields",
    "ScalarField": "bool_data int_data long_data float_data double_data string_data bytes_data array_data json_data "
    "geometry_data timestamptz_data geometry_wkt_data valid_data",
    "VectorField": "dim float_vector binary_vector float16_vector bfloat16_vector sparse_float_vector int8_vector "
    "vector_array valid_data",
    "ArrayArray": "data element_type",
    "VectorArray": "data",
    "SparseFloatArray": "contents dim",
    **_each("BoolArray IntArray LongArray FloatArray DoubleArray StringArray BytesArray JSONArray", "data"),
    **_each("GeometryArray GeometryWktArray TimestamptzArray TemplateArrayValueArray", "data"),
    "IDs": "int_id str_id",
    "KeyValuePair": "key value",
}

HARMLESS: Final[Mapping[str, str]] = {
    "base": "the client's metadata about the message",
    "hash_keys": "the server computes them",
    "not_return_all_meta": "ignoring it withholds nothing from the client",
    "SearchRequest.dsl_type": "there is one filter language",
    "DescribeIndexRequest.timestamp": "a lower bound for the rows to count; the reply covers all rows",
    "GetIndexStatisticsRequest.timestamp": "as for DescribeIndexRequest",
    "GetReplicasRequest.with_shard_nodes": "they are always returned",
    "load_params": "load priorities, which change no result",
    "ManualCompactionRequest.timetravel": "Milvus ignores it since 2.3",
    "ImportRequest.channel_names": "the server knows them",
    "ImportRequest.row_based": "implied by the file names",
    "PlaceholderValue.tag": "there is one placeholder",
    "PlaceholderValue.element_level": "implied by the type of the values",
    "created_utc_timestamps": "taken from the server's clock",
    "modified_utc_timestamps": "taken from the server's clock",
    "OperatePrivilegeRequest.version": "implied by the call",
    "AlterDatabaseRequest.db_id": "the name identifies the database, as in Milvus",
    "CollectionSchema.autoID": "taken from the primary key field",
    "CollectionSchema.dbName": "taken from the request",
    "CollectionSchema.version": "assigned by the server",
    "CollectionSchema.external_spec": "only describes external_source; the Java client always sends it",
    "fieldID": "assigned by the server",
    "FieldSchema.state": "the server knows it",
    "FieldSchema.index_params": "indexes are created by their own calls",
    "FunctionSchema.id": "assigned by the server",
    "FunctionSchema.input_field_ids": "the names identify the fields",
    "FunctionSchema.output_field_ids": "the names identify the fields",
    "FunctionChain.name": "a label for the client",
    "FunctionChainOp.inputs": "implied by the parameters",
    "FieldData.field_id": "the name identifies the field",
    "VectorArray.dim": "implied by the rows",
    "VectorArray.element_type": "implied by the rows",
}
"""Fields that are accepted and ignored, with the reason. A name without a message applies to all messages."""

READ: Final[Mapping[str, frozenset[str]]] = {message: frozenset(names.split()) for message, names in _READ.items()}
"""The fields that decoders read, by message."""


def is_harmless(message: str, field: str) -> bool:
    """Return whether the field may be present although it is not read."""
    return field in HARMLESS or f"{message}.{field}" in HARMLESS
