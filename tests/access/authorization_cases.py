"""Helpers for authorization tests: users with privileges of every scope, a request for every call, and two decision
functions.

One is the server's; the other is a reference that reads the protocol's own options and scans the grants.
"""

from __future__ import annotations

import dataclasses
from functools import cache
from types import SimpleNamespace
from typing import Any, Final, cast

import bcrypt
from pymilvus.grpc_gen import common_pb2, milvus_pb2

from elanus.access.authorize import Authorizer
from elanus.access.policy import ADMIN, FIRST_POLICY, Grant, Policy, Role, User
from elanus.model.errors import CallerError
from elanus.model.requests import CollectionRequest
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.proto.messages import messages
from elanus.wire.rest.imports import ABORT, COMMIT
from elanus.wire.rpc_table import CALLS
from tests.access.test_authorize import allows

PASSWORD: Final = "right-password"
GRANTED: Final = {
    "nothing": None,
    "another": ("default", "films"),
    "elsewhere": ("shop", "*"),
    "collection": ("default", "books"),
    "database": ("default", "*"),
    "cluster": ("*", "*"),
}
"""Each user, and the object on which the user has all privileges.

All other requests name the collection `books` or its alias `tomes`.
"""
STRICTER: Final = {
    "HasCollection": "DescribeCollection",
    "GetFlushAllState": "FlushAll",
    "GetPersistentSegmentInfo": "GetStatistics",
    "GetQuerySegmentInfo": "GetStatistics",
    "GetPartitionStatistics": "GetStatistics",
    "GetReplicas": "DescribeCollection",
    "GetImportState": "GetImportProgress",
    "ListImportTasks": "ListImport",
    "GetRestoreSnapshotState": "RestoreSnapshot",
}
"""Calls that reveal collections but are open to every user in Milvus, and the privilege that Elanus requires."""
LATER: Final = {"AlterCollectionSchema": "AlterCollectionSchema", "AddCollectionStructField": "AddCollectionField"}
"""Calls that the installed protocol may lack, and the privilege that Milvus 3 requires."""
FLOAT_VECTOR: Final = 101
"""The wire type of a query vector."""
NAMING: Final = ("collection_name", "collection_names", "collectionName", "oldName", "alias")
VALUES: Final[dict[str, Any]] = {
    "db_name": "default",
    "dbName": "default",
    "collection_name": "books",
    "collectionName": "books",
    "oldName": "books",
    "newName": "scrolls",
    "alias": "tomes",
    "username": "somebody",
    "user_name": "somebody",
    "partition_name": "p",
    "field_name": "f",
    "index_name": "i",
    "tags": "{}",
}


def policy() -> Policy:
    password_hash = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4)).decode()
    users = [User(name=name, password_hash=password_hash, roles=(name,)) for name in (*GRANTED, ADMIN)]
    grants = [
        Grant(role=name, object_type="Global", object_name=on[1], privilege="All", database=on[0])
        for name, on in GRANTED.items()
        if on is not None
    ]
    return Policy(
        version=2,
        users=(User(name="root", password_hash=password_hash), *users),
        roles=(*FIRST_POLICY.roles, *(Role(name=name) for name in GRANTED)),
        grants=(*FIRST_POLICY.grants, *grants),
    )


POLICY: Final = policy()
USERS: Final = [user.name for user in POLICY.users]


# --- the reference
# -------------------------------------------------------------------------------------------------------
PROTOCOL: Final = milvus_pb2.DESCRIPTOR.services_by_name["MilvusService"].methods_by_name
"""The calls that the installed pymilvus knows. Version 3 knows them all."""


def reference(name: str, user: str) -> bool:
    """Decide a call from the protocol's own privilege options and the names in the request."""
    message = request_of(name)
    if name in LATER:
        return allows(POLICY, user, LATER[name], "default", "books")
    options = PROTOCOL[name].input_type.GetOptions()
    needed = options.Extensions[common_pb2.privilege_ext_obj]
    privilege = STRICTER.get(name) or common_pb2.ObjectPrivilege.Name(needed.object_privilege).removeprefix("Privilege")
    if name not in STRICTER and not options.HasExtension(common_pb2.privilege_ext_obj):
        return True
    named = [getattr(message, field) for field in NAMING if hasattr(message, field)] if CALLS[name].is_served else []
    flat = [one for value in named for one in ([value] if isinstance(value, str) else value) if one]
    if name in ("GetImportState", "GetRestoreSnapshotState"):  # Every job is one of `books`.
        flat = ["books"]
    if name in ("CreateCollection", "OperatePrivilegeV2", "PinSnapshotData", "ExportSnapshot") or not flat:
        flat = ["*"]
    return all(allows(POLICY, user, privilege, "default", "books" if one == "tomes" else one) for one in flat)


@cache
def request_of(name: str) -> Any:
    """Return a request that names the collection `books`."""
    message = messages().methods[name].request()
    for field in message.DESCRIPTOR.fields:
        value = VALUES.get(field.name)
        if field.name == "collection_names" or (field.name == "collection_name" and field.is_repeated):
            getattr(message, field.name).append("books")
        elif value is not None and field.type == field.TYPE_STRING and not field.is_repeated:
            setattr(message, field.name, value)
        elif field.name == "partition_names":
            getattr(message, field.name).append("p")
    if name in ("CreateCollection", "AddCollectionField"):
        kind = messages().CollectionSchema if name == "CreateCollection" else messages().FieldSchema
        message.schema = kind(name="books").SerializeToString()
    if name == "AlterCollectionSchema":
        message.action.drop_request.field_name = "f"
    if name == "UpdateRowPolicy":
        message.policy_type = 1
    if name == "Search":
        query = messages().PlaceholderValue(tag="$0", type=FLOAT_VECTOR, values=[b"\0" * 8])
        message.placeholder_group = messages().PlaceholderGroup(placeholders=[query]).SerializeToString()
        message.nq = 1
    if name == "GetMetrics":
        message.request = '{"metric_type": "system_info"}'
    return message


# --- authorization ---
class Known:
    """A stub of the proxy's policy and alias cache."""

    def rights(self) -> Authorizer:
        return RIGHTS

    async def resolve(self, request: CollectionRequest) -> tuple[str, str, int]:
        is_books = request.collection == "tomes" or request.collection_id
        return request.database or "default", "books" if is_books else request.collection, 1

    async def import_jobs(self, request: Any) -> tuple[Any]:
        return (SimpleNamespace(database="default", collection_id=1, source_id=1),)

    snapshot_restores = import_jobs


RIGHTS: Final = Authorizer(POLICY)


IMPORT_JOB_CALLS: Final = {call.name: call for call in (COMMIT, ABORT)}
"""Only REST has them. Their request is that of GetImportState."""
GATE: Final = AccessGate(Known(), cast("Any", None))


def decision(name: str, user: str, database: str = "") -> bool:
    """Return the authorization decision, which never has to wait here."""
    if name in IMPORT_JOB_CALLS:
        call = dataclasses.replace(CALLS["GetImportState"], need=IMPORT_JOB_CALLS[name].need)
        name = call.name
    else:
        call = CALLS[name]
    request = call.decode(request_of(name).SerializeToString(), database)
    try:
        GATE.check(user, call, request).send(None)
    except StopIteration:
        return True
    except CallerError:
        return False
    raise AssertionError("the gate waits")
