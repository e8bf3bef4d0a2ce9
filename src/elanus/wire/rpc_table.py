"""The table of Milvus's RPCs, with each one's privilege, quota, decoder, handler and encoder.

gRPC dispatch, access control, rate limits, metrics and the coverage report all derive from it. A call without a handler
fails with code 10 in its own response type. A call without a row gets the gRPC status UNIMPLEMENTED, which clients rely
on to fall back to an older call when a 2.6 server lacks a newer one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.model.errors import UnsupportedError
from elanus.model.requests import CollectionRequest, SegmentInfo
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import Frontend
from elanus.quotas.rates import Quota
from elanus.wire import handlers
from elanus.wire.convert import (
    decode,
    decode_data,
    encode,
    encode_data,
    file_resources,
    imports,
    rbac,
    request_cache,
    resource_groups,
    row_policies,
    run_analyzer,
    schema_changes,
    snapshots,
)
from elanus.wire.proto import writer
from elanus.wire.rpc_spec import (
    ANYBODY,
    DESCRIBE_IF_NAMED,
    Call,
    Decode,
    Encode,
    RequiredPrivilege,
    needs,
    visible_collections,
    visible_databases,
    visible_sizes,
)
from elanus.wire.status import describe_status_of, in_response, status_of

_LISTED_ROWS_MAX: Final = 1 << 20
"""Limit on the failed rows listed for a rejected insert. The row count comes from the client and is untrusted."""


# --- small adapters -------------------------------------------------------------------------------------------------
def _done(request: Any, reply: Any) -> bytes:
    return encode.success()


def _of_reply(function: Callable[..., bytes], *first: Any) -> Encode:
    """Return an encoder that ignores the request."""
    return lambda request, reply: function(*first, reply)


def _segments_in_states(request: decode.SegmentsRequest, segments: tuple[SegmentInfo, ...]) -> bytes:
    states = request.states
    return encode.persistent_segments(segment for segment in segments if not states or segment.state in states)


def _constant(function: Callable[[], bytes]) -> Encode:
    return lambda request, reply: function()


def _collection(request_name: str) -> Decode:
    return partial(decode.collection, request_name)


def _own_database(request_name: str) -> Decode:
    """Return a decoder that ignores the connection's database, so that it is never implicitly changed or dropped."""
    return lambda data, database: decode.database(request_name, data, "")


def _refuse_description(request: Any, error: ElanusError) -> bytes:
    return in_response(1, describe_status_of(request, error))


def _refuse_metrics(request: Any, error: ElanusError) -> bytes:
    """Encode the error with an empty JSON document, because clients parse it before they check the status."""
    return in_response(1, status_of(error)) + writer.text(2, "{}")


def _refuse_rows(request: Any, error: ElanusError) -> bytes:
    """Encode the error of an insert or upsert, listing all its rows as failed."""
    refusal = in_response(1, status_of(error))
    if request is None or request.row_count > _LISTED_ROWS_MAX:
        return refusal
    return refusal + writer.chunk(4, encode_data.row_numbers(request.row_count))


async def _policy(frontend: Frontend, request: Any) -> Any:
    return await frontend.policy()


def _policy_change(
    name: str, privilege: str, decode_change: Decode, error_code: int, sign: Callable[[Any, str], Any] | None = None
) -> Call:
    """Return the row of a call that changes the RBAC policy. `error_code` is the deprecated code of its errors."""
    return Call(
        name,
        needs(privilege),
        Quota.NONE,
        decode_change,
        lambda frontend, request: frontend.change_policy(request),
        _done,
        mutates=True,
        refuse=partial(rbac.refused, 0, error_code),
        sign=sign,
    )


_COLLECTIONS: Final = (
    Call(
        "CreateCollection", needs("CreateCollection"), Quota.COLLECTION, decode.create_collection,
        lambda frontend, request: frontend.create_collection(request), _done, mutates=True,
    ),
    Call(
        "DropCollection", needs("DropCollection", "collection"), Quota.COLLECTION, _collection("DropCollectionRequest"),
        lambda frontend, request: frontend.drop_collection(request), _done, mutates=True,
    ),
    Call(
        "HasCollection", needs("DescribeCollection", "collection"), Quota.NONE, _collection("HasCollectionRequest"),
        handlers.has_collection, _of_reply(encode.bool_response),
    ),
    Call(
        "DescribeCollection", needs("DescribeCollection", "collection"), Quota.NONE,
        _collection("DescribeCollectionRequest"),
        lambda frontend, request: frontend.describe_collection(request), _of_reply(encode.description),
        refuse=_refuse_description,
    ),
    Call(
        "BatchDescribeCollection", needs("DescribeCollection", "collection"), Quota.NONE, decode.batch_describe,
        handlers.describe_each, _of_reply(encode.descriptions),
    ),
    Call(
        "ShowCollections", ANYBODY, Quota.NONE, decode.show_collections,
        lambda frontend, request: frontend.list_collections(request),
        lambda request, reply: encode.collections(reply, request.only_loaded), seen=visible_collections,
    ),
    Call(
        "RenameCollection", needs("RenameCollection", "collection", into="new_database"), Quota.COLLECTION,
        decode.rename_collection,
        lambda frontend, request: frontend.rename_collection(request), _done, mutates=True,
    ),
    Call(
        "AlterCollection", needs("CreateCollection", "collection"), Quota.COLLECTION, decode.alter_collection,
        lambda frontend, request: frontend.alter_collection(request), _done, mutates=True,
    ),
    Call(
        "AlterCollectionField", needs("CreateCollection", "collection"), Quota.COLLECTION, decode.alter_field,
        lambda frontend, request: frontend.alter_collection(request), _done, mutates=True,
    ),
    Call(
        "AddCollectionField", needs("AddCollectionField", "collection"), Quota.COLLECTION, decode.add_field,
        lambda frontend, request: frontend.add_field(request), _done, mutates=True,
    ),
    Call(
        "AlterCollectionSchema", needs("AlterCollectionSchema", "collection"), Quota.COLLECTION,
        schema_changes.decode_alter_schema, schema_changes.apply_change, _constant(encode.status_only), mutates=True,
    ),
    Call(
        "AddCollectionStructField", needs("AddCollectionField", "collection"), Quota.COLLECTION,
        schema_changes.decode_add_struct, schema_changes.apply_change, _done, mutates=True,
    ),
    *(
        Call(
            name, needs("CreateCollection", "collection"), Quota.COLLECTION,
            partial(decode.change_function, f"{name}Request"),
            lambda frontend, request: frontend.change_function(request), _done, mutates=True,
        )
        for name in ("AddCollectionFunction", "AlterCollectionFunction", "DropCollectionFunction")
    ),
    Call(
        "TruncateCollection", needs("DropCollection", "collection"), Quota.COLLECTION,
        _collection("TruncateCollectionRequest"),
        lambda frontend, request: frontend.truncate_collection(request), _constant(encode.status_only), mutates=True,
    ),
    Call(
        "GetCollectionStatistics", needs("GetStatistics", "collection"), Quota.NONE,
        _collection("GetCollectionStatisticsRequest"),
        lambda frontend, request: frontend.collection_row_count(request),
        _of_reply(encode.statistics, "GetCollectionStatisticsResponse"),
    ),
    Call(
        "LoadCollection", needs("Load", "collection"), Quota.COLLECTION, decode.load_collection,
        lambda frontend, request: frontend.load(request), _done, mutates=True,
    ),
    Call(
        "ReleaseCollection", needs("Release", "collection"), Quota.COLLECTION, decode.release_collection,
        lambda frontend, request: frontend.release(request), _done, mutates=True,
    ),
    Call(
        "GetLoadingProgress", needs("GetLoadState", "collection"), Quota.NONE,
        partial(decode.load_state, "GetLoadingProgressRequest"),
        handlers.loading_progress, _of_reply(encode.loading_progress),
    ),
    Call(
        "GetLoadState", needs("GetLoadState", "collection"), Quota.NONE,
        partial(decode.load_state, "GetLoadStateRequest"),
        handlers.load_state, lambda request, reply: encode.load_state(reply.state),
    ),
)  # fmt: skip

_PARTITIONS: Final = (
    Call(
        "CreatePartition", needs("CreatePartition", "collection"), Quota.PARTITION,
        partial(decode.partition, "CreatePartitionRequest"),
        lambda frontend, request: frontend.create_partition(request), _done, mutates=True,
    ),
    Call(
        "DropPartition", needs("DropPartition", "collection"), Quota.PARTITION,
        partial(decode.partition, "DropPartitionRequest"),
        lambda frontend, request: frontend.drop_partition(request), _done, mutates=True,
    ),
    Call(
        "HasPartition", needs("HasPartition", "collection"), Quota.NONE,
        partial(decode.partition, "HasPartitionRequest"),
        handlers.has_partition, _of_reply(encode.bool_response),
    ),
    Call(
        "ShowPartitions", needs("ShowPartitions", "collection"), Quota.NONE, decode.show_partitions,
        lambda frontend, request: frontend.list_partitions(request[0]),
        lambda request, reply: encode.partitions(reply, request[1]),
    ),
    Call(
        "LoadPartitions", needs("Load", "collection"), Quota.PARTITION, decode.load_partitions,
        lambda frontend, request: frontend.load(request), _done, mutates=True,
    ),
    Call(
        "ReleasePartitions", needs("Release", "collection"), Quota.PARTITION, decode.release_partitions,
        lambda frontend, request: frontend.release(request), _done, mutates=True,
    ),
    Call(
        "GetPartitionStatistics", needs("GetStatistics", "collection"), Quota.NONE,
        partial(decode.partition, "GetPartitionStatisticsRequest"),
        lambda frontend, request: frontend.partition_row_count(request),
        _of_reply(encode.statistics, "GetPartitionStatisticsResponse"),
    ),
    Call(
        "CreateAlias", needs("CreateAlias", "collection"), Quota.COLLECTION,
        partial(decode.alias, "CreateAliasRequest"),
        lambda frontend, request: frontend.create_alias(request), _done, mutates=True,
    ),
    Call(
        "AlterAlias", needs("CreateAlias", "collection", "alias"), Quota.COLLECTION,
        partial(decode.alias, "AlterAliasRequest"),
        lambda frontend, request: frontend.alter_alias(request), _done, mutates=True,
    ),
    Call(
        "DropAlias", needs("DropAlias", "alias"), Quota.COLLECTION, partial(decode.alias, "DropAliasRequest"),
        lambda frontend, request: frontend.drop_alias(request), _done, mutates=True,
    ),
    Call(
        "DescribeAlias", needs("DescribeAlias", "alias"), Quota.NONE, partial(decode.alias, "DescribeAliasRequest"),
        lambda frontend, request: frontend.describe_alias(request), _of_reply(encode.alias),
    ),
    Call(
        "ListAliases", needs("ListAliases", "collection"), Quota.NONE, _collection("ListAliasesRequest"),
        lambda frontend, request: frontend.list_aliases(request),
        lambda request, reply: encode.aliases(request.database or DEFAULT_DATABASE, request.collection, reply),
    ),
    Call(
        "CreateDatabase", needs("CreateDatabase"), Quota.DATABASE, _own_database("CreateDatabaseRequest"),
        lambda frontend, request: frontend.create_database(request), _done, mutates=True,
    ),
    Call(
        "DropDatabase", needs("DropDatabase"), Quota.DATABASE, _own_database("DropDatabaseRequest"),
        lambda frontend, request: frontend.drop_database(request), _done, mutates=True,
    ),
    Call(
        "AlterDatabase", needs("AlterDatabase"), Quota.DATABASE, _own_database("AlterDatabaseRequest"),
        lambda frontend, request: frontend.alter_database(request), _done, mutates=True,
    ),
    Call(
        "DescribeDatabase", needs("DescribeDatabase"), Quota.NONE, partial(decode.database, "DescribeDatabaseRequest"),
        lambda frontend, request: frontend.describe_database(request), _of_reply(encode.database),
    ),
    Call(
        "ListDatabases", ANYBODY, Quota.NONE, decode.list_databases,
        lambda frontend, request: frontend.list_databases(), _of_reply(encode.databases), seen=visible_databases,
    ),
)  # fmt: skip

_INDEXES: Final = (
    Call(
        "CreateIndex", needs("CreateIndex", "collection"), Quota.INDEX, decode.create_index,
        lambda frontend, request: frontend.create_index(request), _done, mutates=True,
    ),
    Call(
        "AlterIndex", needs("CreateIndex", "collection"), Quota.INDEX, decode.alter_index,
        lambda frontend, request: frontend.alter_collection(request), _done, mutates=True,
    ),
    Call(
        "DropIndex", needs("DropIndex", "collection"), Quota.INDEX, partial(decode.index, "DropIndexRequest"),
        lambda frontend, request: frontend.drop_index(request), _done, mutates=True,
    ),
    Call(
        "DescribeIndex", needs("IndexDetail", "collection"), Quota.NONE, partial(decode.index, "DescribeIndexRequest"),
        lambda frontend, request: frontend.describe_index(request),
        _of_reply(encode.indexes, "DescribeIndexResponse"),
    ),
    Call(
        "GetIndexStatistics", needs("IndexDetail", "collection"), Quota.NONE,
        partial(decode.index, "GetIndexStatisticsRequest"),
        lambda frontend, request: frontend.describe_index(request),
        _of_reply(encode.indexes, "GetIndexStatisticsResponse"),
    ),
    Call(
        "GetIndexState", needs("IndexDetail", "collection"), Quota.NONE, partial(decode.index, "GetIndexStateRequest"),
        handlers.some_indexes, _of_reply(encode.index_state),
    ),
    Call(
        "GetIndexBuildProgress", needs("IndexDetail", "collection"), Quota.NONE,
        partial(decode.index, "GetIndexBuildProgressRequest"),
        handlers.some_indexes, _of_reply(encode.index_progress),
    ),
)  # fmt: skip

_RESOURCE_GROUPS: Final = (
    Call(
        "GetReplicas", needs("DescribeCollection", "collection"), Quota.NONE, resource_groups.replicas_of,
        lambda frontend, request: frontend.replicas(request), _of_reply(resource_groups.replicas),
    ),
    Call(
        "CreateResourceGroup", needs("CreateResourceGroup"), Quota.NONE, resource_groups.create,
        lambda frontend, request: frontend.create_resource_group(request), _done, mutates=True,
    ),
    Call(
        "UpdateResourceGroups", needs("UpdateResourceGroups"), Quota.NONE, resource_groups.update,
        lambda frontend, request: frontend.update_resource_groups(request), _done, mutates=True,
    ),
    Call(
        "DropResourceGroup", needs("DropResourceGroup"), Quota.NONE,
        partial(resource_groups.decode_group_name, "DropResourceGroupRequest"),
        lambda frontend, request: frontend.drop_resource_group(request), _done, mutates=True,
    ),
    Call(
        "DescribeResourceGroup", needs("DescribeResourceGroup"), Quota.NONE,
        partial(resource_groups.decode_group_name, "DescribeResourceGroupRequest"),
        lambda frontend, request: frontend.describe_resource_group(request), _of_reply(resource_groups.description),
    ),
    Call(
        "ListResourceGroups", needs("ListResourceGroups"), Quota.NONE, decode.nothing,
        lambda frontend, request: frontend.list_resource_groups(), _of_reply(resource_groups.names),
    ),
    Call(
        "TransferNode", needs("TransferNode"), Quota.NONE, resource_groups.transfer_nodes,
        lambda frontend, request: frontend.transfer_nodes(request), _done, mutates=True,
    ),
    Call(
        "TransferReplica", needs("TransferReplica", "collection"), Quota.NONE, resource_groups.transfer_replicas,
        lambda frontend, request: frontend.transfer_replicas(request), _done, mutates=True,
    ),
    Call(
        "LoadBalance", needs("LoadBalance", "collection"), Quota.NONE, resource_groups.move_segments,
        lambda frontend, request: frontend.move_segments(request), _done, mutates=True,
    ),
)  # fmt: skip

_DATA: Final = (
    Call(
        "Insert", needs("Insert", "collection"), Quota.INSERT, decode_data.insert,
        lambda frontend, request: frontend.insert(request), _of_reply(encode_data.mutation),
        mutates=True, refuse=_refuse_rows,
    ),
    Call(
        "Upsert", needs("Upsert", "collection"), Quota.UPSERT, decode_data.upsert,
        lambda frontend, request: frontend.upsert(request), _of_reply(encode_data.mutation),
        mutates=True, refuse=_refuse_rows,
    ),
    Call(
        "Delete", needs("Delete", "collection"), Quota.DELETE, decode_data.delete,
        lambda frontend, request: frontend.delete(request), _of_reply(encode_data.mutation), mutates=True,
    ),
    Call(
        "Search", needs("Search", "collection"), Quota.SEARCH, request_cache.search,
        lambda frontend, request: frontend.search(request), _of_reply(encode_data.search),
    ),
    Call(
        "HybridSearch", needs("Search", "collection"), Quota.SEARCH, decode_data.hybrid_search,
        lambda frontend, request: frontend.hybrid_search(request), _of_reply(encode_data.search),
    ),
    Call(
        "Query", needs("Query", "collection"), Quota.QUERY, request_cache.query,
        lambda frontend, request: frontend.query(request), _of_reply(encode_data.query),
    ),
)  # fmt: skip

_MAINTENANCE: Final = (
    Call(
        "Flush", needs("Flush", "collections"), Quota.FLUSH, decode.flush,
        lambda frontend, request: frontend.flush(request),
        lambda request, reply: encode.flushed(request.database or DEFAULT_DATABASE, reply), mutates=True,
    ),
    Call(
        "GetFlushState", needs("GetFlushState", "collection"), Quota.NONE, decode.flush_state,
        lambda frontend, request: frontend.flush_state(request), _of_reply(encode.flush_state),
        is_settled=handlers.is_flush_settled,
    ),
    Call(
        "FlushAll", needs("FlushAll"), Quota.FLUSH, decode.flush_all,
        handlers.flush_all, _of_reply(encode.flushed_all), mutates=True,
    ),
    Call(
        "GetFlushAllState", needs("FlushAll"), Quota.NONE, decode.flush_all_state,
        handlers.flush_all_state, _of_reply(encode.flush_all_state),
        is_settled=handlers.is_flush_all_settled,
    ),
    Call(
        "ManualCompaction", needs("Compaction", "collection"), Quota.COMPACTION, decode.compact,
        lambda frontend, request: frontend.compact(request), _of_reply(encode.compaction), mutates=True,
    ),
    Call(
        "GetCompactionState", ANYBODY, Quota.NONE, partial(decode.compaction_id, "GetCompactionStateRequest"),
        lambda frontend, request: frontend.compaction_state(request), _of_reply(encode.compaction_state),
        is_settled=handlers.is_compaction_settled,
    ),
    Call(
        "GetCompactionStateWithPlans", DESCRIBE_IF_NAMED, Quota.NONE, decode.compaction_plans,
        handlers.compaction_plans, _of_reply(encode.compaction_plans),
    ),
    Call(
        "GetPersistentSegmentInfo", needs("GetStatistics", "collection"), Quota.NONE,
        decode.persistent_segments,
        lambda frontend, request: frontend.list_segments(request.about_same(CollectionRequest)), _segments_in_states,
    ),
    Call(
        "GetQuerySegmentInfo", needs("GetStatistics", "collection"), Quota.NONE,
        partial(decode.segments, "GetQuerySegmentInfoRequest"),
        handlers.loaded_segments, _of_reply(encode.loaded_segments),
    ),
    Call(
        "Import", needs("Import", "collection"), Quota.IMPORT, imports.decode_import,
        lambda frontend, request: frontend.begin_import(request), _of_reply(imports.import_response), mutates=True,
    ),
    Call(
        "GetImportState", needs("GetImportProgress"), Quota.NONE, imports.decode_job,
        lambda frontend, request: frontend.import_jobs(request), _of_reply(imports.state),
    ),
    Call(
        "ListImportTasks", needs("ListImport", "collection"), Quota.NONE, imports.decode_jobs,
        lambda frontend, request: frontend.import_jobs(request), _of_reply(imports.states),
    ),
    Call(
        "Connect", ANYBODY, Quota.NONE, decode.connect,
        handlers.connect, lambda request, reply: encode.connected(*reply),
    ),
    Call(
        "AllocTimestamp", ANYBODY, Quota.NONE, decode.nothing,
        lambda frontend, request: frontend.allocate_timestamp(), _of_reply(encode.timestamp),
    ),
    Call(
        "RunAnalyzer", DESCRIBE_IF_NAMED, Quota.NONE, run_analyzer.request, run_analyzer.analysis, run_analyzer.results,
    ),
    Call(
        "AddFileResource", needs("AddFileResource"), Quota.NONE, file_resources.decode_add,
        lambda frontend, request: frontend.add_file_resource(request), _done, mutates=True,
    ),
    Call(
        "RemoveFileResource", needs("RemoveFileResource"), Quota.NONE, file_resources.decode_remove,
        lambda frontend, request: frontend.remove_file_resource(request), _done, mutates=True,
    ),
    Call(
        "ListFileResources", needs("ListFileResources"), Quota.NONE, decode.nothing,
        lambda frontend, request: frontend.list_file_resources(), _of_reply(file_resources.encode_list),
    ),
    Call("GetVersion", ANYBODY, Quota.NONE, decode.nothing, handlers.nothing, _constant(encode.version)),
    Call(
        "CheckHealth", ANYBODY, Quota.NONE, decode.nothing,
        handlers.health, lambda request, reply: encode.health(*reply),
    ),
    Call(
        "GetMetrics", ANYBODY, Quota.NONE, decode.metrics, handlers.metrics, _of_reply(encode.metrics),
        refuse=_refuse_metrics, seen=visible_sizes,
    ),
    Call(
        "GetComponentStates", ANYBODY, Quota.NONE, decode.nothing, handlers.nothing, _constant(encode.component_states),
    ),
)  # fmt: skip

_SNAPSHOTS: Final = (
    Call(
        "CreateSnapshot", needs("CreateSnapshot", "collection"), Quota.NONE, snapshots.decode_create,
        lambda frontend, request: frontend.create_snapshot(request), _done, mutates=True,
    ),
    Call(
        "DropSnapshot", needs("DropSnapshot", "collection"), Quota.NONE,
        partial(snapshots.decode_snapshot, "DropSnapshotRequest"),
        lambda frontend, request: frontend.drop_snapshot(request), _done, mutates=True,
    ),
    Call(
        "DescribeSnapshot", needs("DescribeSnapshot", "collection"), Quota.NONE,
        partial(snapshots.decode_snapshot, "DescribeSnapshotRequest"), snapshots.describe,
        _of_reply(snapshots.description),
    ),
    Call(
        "ListSnapshots", needs("ListSnapshots", "collection"), Quota.NONE, snapshots.decode_list,
        lambda frontend, request: frontend.list_snapshots(request), _of_reply(snapshots.names),
    ),
    Call(
        "PinSnapshotData", needs("PinSnapshotData"), Quota.NONE, snapshots.decode_pin,
        lambda frontend, request: frontend.pin_snapshot(request), _of_reply(snapshots.pin), mutates=True,
    ),
    Call(
        "UnpinSnapshotData", needs("UnpinSnapshotData"), Quota.NONE, snapshots.decode_unpin,
        lambda frontend, request: frontend.unpin_snapshot(request), _done, mutates=True,
    ),
    Call(
        "RestoreSnapshot", needs("RestoreSnapshot", "collection", into="new_database"), Quota.NONE,
        snapshots.decode_restore,
        lambda frontend, request: frontend.restore_snapshot(request), _of_reply(snapshots.restore_response),
        mutates=True,
    ),
    Call(
        "ExportSnapshot", needs("ExportSnapshot"), Quota.NONE, snapshots.decode_export,
        lambda frontend, request: frontend.export_snapshot(request), _of_reply(snapshots.export_response), mutates=True,
    ),
    Call(
        "GetExportSnapshotState", needs("ExportSnapshot"), Quota.NONE, snapshots.export_job,
        lambda frontend, request: frontend.snapshot_export(request), _of_reply(snapshots.export_state),
    ),
    Call(
        "RestoreExternalSnapshot", needs("RestoreExternalSnapshot"), Quota.NONE, snapshots.decode_restore_external,
        lambda frontend, request: frontend.restore_external_snapshot(request),
        _of_reply(snapshots.external_restore_response), mutates=True,
    ),
    Call(
        "GetRestoreSnapshotState", needs("RestoreSnapshot"), Quota.NONE, snapshots.job,
        lambda frontend, request: frontend.snapshot_restores(request), _of_reply(snapshots.state),
    ),
    Call(
        "ListRestoreSnapshotJobs", needs("RestoreSnapshot", "collection"), Quota.NONE, snapshots.jobs,
        lambda frontend, request: frontend.snapshot_restores(request), _of_reply(snapshots.states),
    ),
)  # fmt: skip

_ACCESS: Final = (
    Call(
        "CreateCredential", needs("CreateOwnership"), Quota.NONE, rbac.decode_create_user,
        lambda frontend, request: frontend.create_user(request), _done, mutates=True,
        refuse=partial(rbac.refused, 0, 29),
    ),
    Call(
        "UpdateCredential", needs("UpdateUser", "user"), Quota.NONE, rbac.decode_update_user,
        lambda frontend, request: frontend.update_user(request), _done, mutates=True,
        refuse=partial(rbac.refused, 0, 30), sign=rbac.changed_by,
    ),
    Call("ListCredUsers", needs("SelectOwnership"), Quota.NONE, decode.nothing, _policy, _of_reply(rbac.user_names)),
    Call("SelectUser", needs("SelectUser", "user"), Quota.NONE, rbac.user, _policy, rbac.users),
    Call("SelectRole", needs("SelectOwnership"), Quota.NONE, rbac.role, _policy, rbac.roles),
    Call(
        "SelectGrant", needs("SelectOwnership"), Quota.NONE, rbac.decode_select_grants,
        rbac.find_grants, _of_reply(rbac.grants), refuse=partial(rbac.refused, 1, 42),
    ),
    Call(
        "ListPrivilegeGroups", needs("ListPrivilegeGroups"), Quota.NONE, decode.nothing,
        _policy, _of_reply(rbac.groups),
    ),
    Call("BackupRBAC", needs("BackupRBAC"), Quota.NONE, decode.nothing, _policy, _of_reply(rbac.backup)),
    _policy_change("DeleteCredential", "DropOwnership", rbac.decode_drop_user, 31),
    _policy_change("CreateRole", "CreateOwnership", rbac.decode_create_role, 35),
    _policy_change("AlterRole", "CreateOwnership", rbac.decode_alter_role, 1),
    _policy_change("DropRole", "DropOwnership", rbac.decode_drop_role, 36),
    _policy_change("OperateUserRole", "ManageOwnership", rbac.user_role, 37),
    _policy_change("OperatePrivilege", "ManageOwnership", rbac.decode_grant, 41, rbac.granted_by),
    _policy_change("OperatePrivilegeV2", "ManageOwnership", rbac.decode_wide_grant, 41, rbac.granted_by),
    _policy_change("CreatePrivilegeGroup", "CreatePrivilegeGroup", rbac.decode_create_group, 58),
    _policy_change("DropPrivilegeGroup", "DropPrivilegeGroup", rbac.decode_drop_group, 59),
    _policy_change("OperatePrivilegeGroup", "OperatePrivilegeGroup", rbac.decode_change_group, 61),
    _policy_change("RestoreRBAC", "RestoreRBAC", rbac.restore, 1),
)  # fmt: skip

_ROW_POLICIES: Final = (
    *(
        Call(
            name, needs("ManageRLS", "collection"), Quota.NONE, partial(row_policies.decode_put, f"{name}Request"),
            lambda frontend, request: frontend.put_row_policy(request), _done, mutates=True,
        )
        for name in ("CreateRowPolicy", "UpdateRowPolicy")
    ),
    Call(
        "DropRowPolicy", needs("ManageRLS", "collection"), Quota.NONE, row_policies.decode_drop,
        lambda frontend, request: frontend.drop_row_policy(request), _done, mutates=True,
    ),
    Call(
        "ListRowPolicies", needs("ViewRLS", "collection"), Quota.NONE, row_policies.decode_list,
        lambda frontend, request: frontend.list_row_policies(request), row_policies.encode_policies,
    ),
    Call(
        "SetRLSPrincipalTags", needs("ManageRLS", "collection"), Quota.NONE, row_policies.decode_set_tags,
        lambda frontend, request: frontend.set_principal_tags(request), _done, mutates=True,
    ),
    Call(
        "DeleteRLSPrincipalTags", needs("ManageRLS", "collection"), Quota.NONE, row_policies.decode_delete_tags,
        lambda frontend, request: frontend.delete_principal_tags(request), _done, mutates=True,
    ),
    Call(
        "GetRLSPrincipalTags", needs("ViewRLS", "collection"), Quota.NONE, row_policies.decode_get_tags,
        lambda frontend, request: frontend.principal_tags(request), row_policies.encode_tags,
    ),
    Call(
        "ListRLSPrincipals", needs("ViewRLS", "collection"), Quota.NONE, row_policies.decode_list_principals,
        lambda frontend, request: frontend.list_principals(request.about_same(CollectionRequest)),
        row_policies.encode_principals,
    ),
)  # fmt: skip

_UNSERVED: Final = (
    ("ListIndexedSegment", ANYBODY, Quota.NONE),
    ("DescribeSegmentIndexData", ANYBODY, Quota.NONE),
    ("CalcDistance", ANYBODY, Quota.NONE),
    ("RegisterLink", ANYBODY, Quota.NONE),
    ("ReplicateMessage", ANYBODY, Quota.NONE),
    ("UpdateReplicateConfiguration", needs("UpdateReplicateConfiguration"), Quota.NONE),
    ("GetReplicateConfiguration", needs("GetReplicateConfiguration"), Quota.NONE),
)
"""Unsupported calls of Milvus 2.6, as (name, privilege, quota)."""

ABSENT: Final = frozenset(
    {
        # streaming, or the response has no Status
        "Dummy", "GetReplicateInfo", "CreateReplicateStream", "DumpMessages",
        # a 2.6 server has no handler for them
        "AddUserTags", "DeleteUserTags", "GetUserTags", "ListUsersWithTag",
    }
)  # fmt: skip
"""Calls of the 2.6 protocol that return UNIMPLEMENTED, as do all later calls that are not in `CALLS`."""


def _unserved(name: str, need: RequiredPrivilege, quota: Quota) -> Call:
    async def refuse(frontend: Frontend, request: Any) -> None:
        raise UnsupportedError(name)

    return Call(name, need, quota, decode.nothing, refuse, _done, is_served=False)


CALLS: Final[Mapping[str, Call]] = {
    call.name: call
    for call in (
        *_COLLECTIONS,
        *_PARTITIONS,
        *_INDEXES,
        *_RESOURCE_GROUPS,
        *_DATA,
        *_MAINTENANCE,
        *_SNAPSHOTS,
        *_ACCESS,
        *_ROW_POLICIES,
        *(_unserved(*row) for row in _UNSERVED),
    )
}
"""Every call that this server handles, by name."""
