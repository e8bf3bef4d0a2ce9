"""What the audit log says about a call: its class, and the parts of its request that hold no secret and no row data."""

from __future__ import annotations

import re
from enum import Enum, StrEnum
from itertools import islice
from typing import Any, Final

import msgspec

from elanus.model.properties import ROW_SECURITY_PROPERTIES
from elanus.model.requests import AlterPropertiesRequest, CreateCollectionRequest, DeleteRequest, Request
from elanus.model.row_edits import EditRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.quotas.errors import RateLimitError
from elanus.wire.rpc_spec import Call
from elanus.wire.telemetry.shape import filter_shape

TEXT_CHARACTERS_MAX: Final = 512
ITEMS_MAX: Final = 64


class AuditClass(StrEnum):
    """The kinds of events among which `audit.classes` chooses."""

    LOGIN = "login"
    DENIED = "denied"
    ACCESS = "access"
    DDL = "ddl"
    ADMIN = "admin"
    WRITE = "write"
    READ = "read"


_PRIVILEGES_BY_CLASS: Final = {
    AuditClass.ACCESS: """CreateOwnership DropOwnership ManageOwnership UpdateUser BackupRBAC RestoreRBAC ManageRLS
        CreatePrivilegeGroup DropPrivilegeGroup OperatePrivilegeGroup""",
    AuditClass.ADMIN: """BackupStore RestoreStore ConfigureServer ExportSnapshot PinSnapshotData UnpinSnapshotData
        Compaction LoadBalance TransferNode TransferReplica CreateResourceGroup UpdateResourceGroups DropResourceGroup
        AddFileResource RemoveFileResource Import""",
    # Applications flush and load with every write or read.
    AuditClass.WRITE: "Insert Upsert Delete Flush",
    AuditClass.READ: "Load",
}
_CLASS_BY_PRIVILEGE: Final = {
    privilege: audit_class
    for audit_class, privileges in _PRIVILEGES_BY_CLASS.items()
    for privilege in privileges.split()
}
_CLASS_BY_CALL: Final = {
    **dict.fromkeys(("read_piece", "keep_moment", "keep_restore", "GetExportSnapshotState"), AuditClass.READ),
    **dict.fromkeys(("end_moment", "record_backup", "peek_moment"), AuditClass.READ),
    **dict.fromkeys(("write_part", "write_file", "copy_file"), AuditClass.WRITE),
}
"""The many small steps of a job whose start is logged."""

_LOGGED_FIELDS: Final = frozenset(
    (
        *("database", "collection", "collection_id", "collections", "partition", "partitions", "alias", "name"),
        *("new_name", "new_database", "field", "function", "struct", "part", "change", "index_name", "delete_keys"),
        *("user", "role", "grant", "object_type", "object_name", "privilege", "privileges", "revokes", "removes"),
        *(
            "backup",
            "users",
            "roles",
            "grants",
            "groups",
            "forced",
            "key_id",
            "lifetime_s",
            "actions",
            "is_restrictive",
        ),
        *("principal", "skip_rls", "source", "target", "node_count", "replica_count", "job_id", "restore_id"),
        *("keeps_keys", "keeps_outputs"),
    )
)
"""The fields of requests that are logged as they are. A field that is in none of these sets is never logged."""
_FILTER_FIELDS: Final = frozenset(("filter", "using", "check"))
_MAPPING_FIELDS: Final = frozenset(("properties", "tags", "configs"))
_REPLY_FIELDS: Final = ("insert_count", "upsert_count", "delete_count", "matched_count", "written_count", "key_id")
_HARMLESS_VALUE: Final = re.compile(r"true|false", re.IGNORECASE)


def classify(call: Call, request: Any) -> AuditClass:
    """Return a call's class. A call that changes something and is not listed is DDL, so that it is logged."""
    if isinstance(request, AlterPropertiesRequest) and request.changes_any(ROW_SECURITY_PROPERTIES):
        return AuditClass.ACCESS
    listed = _CLASS_BY_CALL.get(call.name) or _CLASS_BY_PRIVILEGE.get(call.need.privilege)
    return listed or (AuditClass.DDL if call.mutates else AuditClass.READ)


def is_edit_by_filter(request: Any, reply: Any, error: BaseException | None) -> bool:
    """Return whether a call may have deleted, updated or undeleted rows by a filter that is no list of keys."""
    if not isinstance(request, DeleteRequest | EditRequest) or isinstance(error, RateLimitError):
        return False
    if isinstance(request, EditRequest) and request.is_dry_run:
        return False
    return reply is None or not reply.is_by_keys


def describe_request(request: Any) -> dict[str, Any]:
    """Return the objects that a decoded request names, and what it does to them."""
    if isinstance(request, tuple):
        return {"requests": [describe_request(part) for part in request[:ITEMS_MAX]]}
    if not isinstance(request, msgspec.Struct):
        return {}
    # One call can be several operations: OperateUserRole is GiveRole or TakeRole.
    objects = {"operation": type(request).__name__.removesuffix("Request"), **_describe_struct(request)}
    if isinstance(request, Request):
        del objects["operation"]
        objects.setdefault("database", DEFAULT_DATABASE)
    if isinstance(request, CreateCollectionRequest):
        objects["collection"] = _describe_value(request.schema.name)
    if "principal" in objects:
        objects["rls_principal"] = objects.pop("principal")
    return objects


def describe_reply(reply: Any) -> dict[str, Any]:
    """Return the row counts of a write, or the id of a new API key."""
    return {name: value for name in _REPLY_FIELDS if (value := getattr(reply, name, None))}


def _describe_struct(struct: msgspec.Struct) -> dict[str, Any]:
    described: dict[str, Any] = {}
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if name in _LOGGED_FIELDS and value:
            described[name] = _describe_value(value)
        elif name in _FILTER_FIELDS and value:
            described[name] = filter_shape(value)
        elif name in _MAPPING_FIELDS and value:
            described[name] = {_describe_value(key): _mask(item) for key, item in islice(value.items(), ITEMS_MAX)}
    return described


def _describe_value(value: Any) -> Any:
    match value:
        case Enum():
            return value.name.lower()
        case str():
            return value[:TEXT_CHARACTERS_MAX]
        case int() | float():
            return value
        case msgspec.Struct():
            return _describe_struct(value)
        case tuple() | list():
            items = [_describe_value(item) for item in value[:ITEMS_MAX]]
            if len(value) > ITEMS_MAX:
                items.append(f"and {len(value) - ITEMS_MAX} more")
            return items
    return "?"


def _mask(value: Any) -> str:
    """Return a property's value if it is a switch. Any other may be a secret."""
    return value if isinstance(value, str) and _HARMLESS_VALUE.fullmatch(value) else "?"
