"""Milvus 3.0's additions to the messages that this server uses, for older pymilvus versions.

`messages` adds them to the installed definitions where they are missing. So a request means the same whichever pymilvus
is installed with the server, and an unsupported field is rejected by name.

A field is written as its number, type and name. `repeated` before the type makes it a list, and `map` a map with string
keys. A name of the form `group.name` is a member of the oneof `group`. Enums are written as int32, which has the same
encoding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import Any, Final

from google.protobuf.descriptor_pb2 import FieldDescriptorProto

ROOT_PACKAGE: Final = "milvus.proto"
_PRINCIPAL: Final = "string rls_principal, {} bool skip_rls"
_COLLECTION: Final = "1 common.MsgBase base, 2 string db_name, 3 string collection_name, 4 int64 collectionID"
_NAMED: Final = "1 common.MsgBase base, 2 string db_name, 3 string collection_name"
_SNAPSHOT: Final = "1 common.MsgBase base, 2 string name, 3 string db_name, 4 string collection_name"
_JOB: Final = (
    "1 int64 job_id, 2 string snapshot_name, 3 string db_name, 4 string collection_name, "
    "5 int32 state, 6 int32 progress, 7 string reason, 8 uint64 start_time, 9 uint64 time_cost"
)
_ROW_POLICY: Final = (
    f"{_NAMED}, 4 string policy_name, 5 repeated int32 actions, 6 repeated string roles, 7 string using_expr, "
    "8 string check_expr, 9 string description, 10 int32 policy_type"
)
MILVUS3_FIELDS: Final[Mapping[str, str]] = {
    # writes
    "milvus.InsertRequest": f"10 {_PRINCIPAL.format(11)}",
    "milvus.UpsertRequest": f"12 {_PRINCIPAL.format(13)}, 14 milvus.WriteCondition write_condition",
    "milvus.WriteCondition": "1 string field, 2 int32 op, 3 int32 on_missing",
    "milvus.DeleteRequest": f"9 string namespace, 10 {_PRINCIPAL.format(11)}",
    "schema.FieldPartialUpdateOp": "3 string path",
    # reads
    "milvus.QueryRequest": f"15 {_PRINCIPAL.format(16)}",
    "milvus.SearchRequest": "23 common.SearchAggregationSpec search_aggregation, "
    f"24 repeated schema.FunctionChain function_chains, 25 {_PRINCIPAL.format(26)}",
    "milvus.HybridSearchRequest": f"15 repeated schema.FunctionChain function_chains, 16 {_PRINCIPAL.format(17)}",
    "schema.TemplateValue": "6 bytes val.bytes_val",
    "common.SearchAggregationSpec": "1 repeated string fields, 2 int64 size, 3 map common.MetricAggSpec metrics, "
    "4 repeated common.OrderSpec order, 5 common.TopHitsSpec top_hits, 6 common.SearchAggregationSpec sub_aggregation, "
    "7 int64 search_size",
    "common.MetricAggSpec": "1 string op, 2 string field_name",
    "common.OrderSpec": "1 string key, 2 string direction, 3 bool null_first",
    "common.TopHitsSpec": "1 int64 size, 2 repeated common.SortSpec sort",
    "common.SortSpec": "1 string field_name, 2 string direction, 3 bool null_first",
    "schema.FunctionChain": "1 string name, 2 int32 stage, 3 repeated schema.FunctionChainOp ops",
    "schema.FunctionChainOp": "1 string op, 2 schema.FunctionChainExpr expr, 3 repeated string inputs, "
    "4 repeated string outputs, 5 map schema.FunctionParamValue params",
    "schema.FunctionChainExpr": "1 string name, 2 repeated schema.FunctionChainExprArg args, "
    "3 map schema.FunctionParamValue params",
    "schema.FunctionChainExprArg": "1 schema.FunctionChainColumnArg arg.column, "
    "2 schema.FunctionParamValue arg.literal",
    "schema.FunctionChainColumnArg": "1 string name",
    "schema.FunctionParamValue": "1 bool value.bool_value, 2 int64 value.int64_value, 3 double value.double_value, "
    "4 string value.string_value, 5 schema.FunctionParamArray value.array_value, "
    "6 schema.FunctionParamObject value.object_value, 7 bytes value.bytes_value",
    "schema.FunctionParamArray": "1 repeated schema.FunctionParamValue values",
    "schema.FunctionParamObject": "1 map schema.FunctionParamValue fields",
    # responses
    "schema.SearchResultData": "17 repeated schema.FieldData group_by_field_values, "
    "18 repeated schema.AggBucket agg_buckets, 19 repeated int64 agg_topks",
    "schema.AggBucket": "1 repeated schema.BucketKeyEntry key, 2 int64 count, 3 map schema.MetricValue metrics, "
    "4 repeated schema.AggHit hits, 5 repeated schema.AggBucket sub_groups",
    "schema.BucketKeyEntry": "1 int64 field_id, 2 string field_name, 3 int64 value.int_val, 4 string value.string_val, "
    "5 bool value.bool_val",
    "schema.MetricValue": "1 int64 value.int_val, 2 double value.double_val, 3 string value.string_val, "
    "4 bool value.bool_val",
    "schema.AggHit": "1 int64 pk.int_pk, 2 string pk.str_pk, 3 float score, 4 repeated schema.AggHitField fields",
    "schema.AggHitField": "1 int64 field_id, 2 string field_name, 3 int64 value.int_val, 4 bool value.bool_val, "
    "5 float value.float_val, 6 double value.double_val, 7 string value.string_val, 8 bytes value.bytes_val",
    # schemas and columns
    "schema.CollectionSchema": "11 string external_source, 12 string external_spec, 13 bool do_physical_backfill, "
    "14 repeated int64 file_resource_ids",
    "schema.FieldSchema": "17 string external_field, 18 schema.TypeSchema type_schema, 19 bool element_nullable",
    "schema.TypeSchema": "1 int32 kind.leaf_type, 2 schema.TypeSchema kind.array_element, "
    "3 repeated common.KeyValuePair type_params, 4 bool nullable",
    "schema.StructArrayFieldSchema": "6 bool nullable, 7 string external_field",
    "schema.ValueField": "9 int32 data.date_data, 10 int64 data.time_data",
    "schema.ScalarField": "13 schema.MolArray data.mol_data, 14 schema.MolSmilesArray data.mol_smiles_data, "
    "15 schema.DateArray data.date_data, 16 schema.TimeArray data.time_data, 17 repeated bool valid_data",
    "schema.MolArray": "1 repeated bytes data",
    "schema.MolSmilesArray": "1 repeated string data",
    "schema.DateArray": "1 repeated int32 data",
    "schema.TimeArray": "1 repeated int64 data",
    "schema.VectorField": "9 repeated bool valid_data",
    # schema changes
    "milvus.AlterCollectionSchemaRequest": f"{_COLLECTION}, 5 milvus.AlterCollectionSchemaRequest.Action action",
    "milvus.AlterCollectionSchemaRequest.Action": "1 milvus.AlterCollectionSchemaRequest.AddRequest op.add_request, "
    "2 milvus.AlterCollectionSchemaRequest.DropRequest op.drop_request",
    "milvus.AlterCollectionSchemaRequest.AddRequest": "1 repeated milvus.AlterCollectionSchemaRequest.FieldInfo "
    "field_infos, 2 repeated schema.FunctionSchema func_schema, 3 bool do_physical_backfill",
    "milvus.AlterCollectionSchemaRequest.FieldInfo": "1 schema.FieldSchema field_schema, 2 string index_name, "
    "3 repeated common.KeyValuePair extra_params",
    "milvus.AlterCollectionSchemaRequest.DropRequest": "1 string identifier.field_name, 2 int64 identifier.field_id, "
    "3 string identifier.function_name, 4 bool drop_function_output_fields",
    "milvus.AlterCollectionSchemaResponse": "1 common.Status alter_status",
    "milvus.AddCollectionStructFieldRequest": f"{_COLLECTION}, "
    "5 schema.StructArrayFieldSchema struct_array_field_schema",
    # administration
    "milvus.GetCompactionPlansRequest": "2 string db_name, 3 string collection_name, 4 int64 collection_id",
    "milvus.GetPersistentSegmentInfoRequest": "4 repeated int32 states",
    # row-level security
    "milvus.CreateRowPolicyRequest": _ROW_POLICY,
    "milvus.UpdateRowPolicyRequest": _ROW_POLICY,
    "milvus.RowPolicy": "8 int32 policy_type",
    "milvus.SetRLSPrincipalTagsRequest": f"{_NAMED}, 4 string principal_name, 5 string tags",
    "milvus.GetRLSPrincipalTagsRequest": f"{_NAMED}, 4 string principal_name",
    "milvus.GetRLSPrincipalTagsResponse": "1 common.Status status, 2 string tags, 3 string db_name, "
    "4 string collection_name, 5 string principal_name",
    "milvus.DeleteRLSPrincipalTagsRequest": f"{_NAMED}, 4 string principal_name, 5 repeated string tag_keys",
    "milvus.ListRLSPrincipalsRequest": f"{_NAMED}, 4 bool count",
    "milvus.ListRLSPrincipalsResponse": "1 common.Status status, 2 repeated string principal_names, 3 string db_name, "
    "4 string collection_name, 5 int64 principal_cnt",
    # snapshots
    "milvus.CreateSnapshotRequest": "1 common.MsgBase base, 2 string name, 3 string description, 4 string db_name, "
    "5 string collection_name, 6 int64 compaction_protection_seconds",
    "milvus.DropSnapshotRequest": _SNAPSHOT,
    "milvus.DescribeSnapshotRequest": _SNAPSHOT,
    "milvus.ListSnapshotsRequest": _NAMED,
    "milvus.SnapshotSummary": "1 string name, 2 int64 create_ts, 3 string description, 4 int64 create_utc_ts",
    "milvus.ListSnapshotsResponse": "1 common.Status status, 2 repeated string snapshots, "
    "3 repeated milvus.SnapshotSummary snapshot_summaries",
    "milvus.DescribeSnapshotResponse": "1 common.Status status, 2 string name, 3 string description, "
    "4 string collection_name, 5 repeated string partition_names, 6 int64 create_ts, 7 string s3_location",
    "milvus.PinSnapshotDataRequest": f"{_SNAPSHOT}, 5 int64 ttl_seconds",
    "milvus.PinSnapshotDataResponse": "1 common.Status status, 2 int64 pin_id",
    "milvus.UnpinSnapshotDataRequest": "1 common.MsgBase base, 2 int64 pin_id",
    "milvus.RestoreSnapshotRequest": f"{_SNAPSHOT}, 5 bool rewrite_data, 6 string target_db_name, "
    "7 string target_collection_name",
    "milvus.RestoreSnapshotResponse": "1 common.Status status, 2 int64 job_id",
    "milvus.RestoreSnapshotInfo": _JOB,
    "milvus.GetRestoreSnapshotStateRequest": "1 common.MsgBase base, 2 int64 job_id",
    "milvus.GetRestoreSnapshotStateResponse": "1 common.Status status, 2 milvus.RestoreSnapshotInfo info",
    "milvus.ListRestoreSnapshotJobsRequest": _NAMED,
    "milvus.ListRestoreSnapshotJobsResponse": "1 common.Status status, 2 repeated milvus.RestoreSnapshotInfo jobs",
    "milvus.ExportSnapshotRequest": f"{_SNAPSHOT}, 5 string target_s3_path, 6 string external_spec",
    "milvus.ExportSnapshotResponse": "1 common.Status status, 2 string snapshot_metadata_uri, 3 int64 job_id",
    "milvus.ExportSnapshotInfo": f"{_JOB}, 10 int64 total_files, 11 int64 copied_files, "
    "12 string snapshot_metadata_uri, 13 int64 total_bytes",
    "milvus.GetExportSnapshotStateRequest": "1 common.MsgBase base, 2 int64 job_id",
    "milvus.GetExportSnapshotStateResponse": "1 common.Status status, 2 milvus.ExportSnapshotInfo info",
    "milvus.RestoreExternalSnapshotRequest": "1 common.MsgBase base, 2 string db_name, "
    "3 string target_collection_name, 4 string snapshot_metadata_uri, 5 string external_spec",
    "milvus.RestoreExternalSnapshotResponse": "1 common.Status status, 2 int64 job_id",
}
"""Fields by `package.Message`, or by `package.Outer.Inner` for a nested message, which must follow its parent."""
MILVUS3_CALLS: Final = (
    "AlterCollectionSchema AddCollectionStructField "
    "CreateSnapshot DropSnapshot ListSnapshots DescribeSnapshot RestoreSnapshot GetRestoreSnapshotState "
    "ListRestoreSnapshotJobs PinSnapshotData UnpinSnapshotData "
    "ExportSnapshot GetExportSnapshotState RestoreExternalSnapshot "
    "UpdateRowPolicy SetRLSPrincipalTags GetRLSPrincipalTags DeleteRLSPrincipalTags ListRLSPrincipals"
)
"""The added RPCs that are served. Each returns `<name>Response` if that exists, else a plain `Status`."""


def add_milvus3_definitions(file: Any) -> None:
    """Add the missing messages, fields and RPCs to a file descriptor."""
    package = file.package.rpartition(".")[2]
    found = {message.name: message for message in file.message_type}
    found |= {f"{name}.{inner.name}": inner for name, outer in found.items() for inner in outer.nested_type}
    for path, fields in MILVUS3_FIELDS.items():
        owner, _, name = path.partition(".")
        if owner != package:
            continue
        if name not in found:
            outer, _, inner = name.rpartition(".")
            found[name] = found[outer].nested_type.add(name=inner) if outer else file.message_type.add(name=inner)
        message = found[name]
        known = {field.number for field in message.field}
        for field in fields.split(", "):
            number, *words = field.split()
            if int(number) not in known:
                _add_field(f".{file.package}.{name}", message, int(number), words)
    for service in file.service:
        _add_calls(service, {message.name for message in file.message_type})


def _add_calls(service: Any, names: Set[str]) -> None:
    known = {method.name for method in service.method}
    for name in MILVUS3_CALLS.split():
        if name not in known:
            reply = f"milvus.{name}Response" if f"{name}Response" in names else "common.Status"
            package = f".{ROOT_PACKAGE}"
            service.method.add(
                name=name, input_type=f"{package}.milvus.{name}Request", output_type=f"{package}.{reply}"
            )


def _add_field(full_name: str, message: Any, number: int, words: Sequence[str]) -> None:
    *repeated, kind, position = words
    choice, _, name = position.rpartition(".")
    field = message.field.add(name=name, number=number)
    field.label = FieldDescriptorProto.LABEL_REPEATED if repeated else FieldDescriptorProto.LABEL_OPTIONAL
    if choice:
        field.oneof_index = _choice_index(message, choice)
    if repeated == ["map"]:
        entry = message.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
        entry.options.map_entry = True
        for position_in_entry, entry_words in enumerate((("string", "key"), (kind, "value")), 1):
            _add_field(f"{full_name}.{entry.name}", entry, position_in_entry, entry_words)
        field.type, field.type_name = FieldDescriptorProto.TYPE_MESSAGE, f"{full_name}.{entry.name}"
    elif "." in kind:
        field.type, field.type_name = FieldDescriptorProto.TYPE_MESSAGE, f".{ROOT_PACKAGE}.{kind}"
    else:
        field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")


def _choice_index(message: Any, name: str) -> int:
    """Return the index of a oneof in the message, adding it if it is new."""
    names = [one.name for one in message.oneof_decl]
    if name not in names:
        message.oneof_decl.add(name=name)
        return len(names)
    return names.index(name)
