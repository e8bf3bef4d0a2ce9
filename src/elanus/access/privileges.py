"""The catalog of privileges: Milvus's names, their object types and levels, and the built-in groups.

`BackupStore` and `RestoreStore` are specific to Elanus and authorize `elanus backup` and `elanus restore`. They are in
no group, because the first can read everything and the second can add users. `MonitorServer` (nodes, resources and
settings), `ConfigureServer` (the log level) and `ActAsPrincipal` are specific to Elanus too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from types import MappingProxyType
from typing import Final, NamedTuple

from elanus.access.policy import ANY

ALL: Final = "All"
"""The name that stands for all privileges."""
ACT_AS_PRINCIPAL: Final = "ActAsPrincipal"
"""Lets a user of a protected collection name another principal than their own user name."""


class ObjectType(StrEnum):
    """The object type of a v1 grant."""

    GLOBAL = "Global"
    USER = "User"
    COLLECTION = "Collection"


class PrivilegeLevel(StrEnum):
    """The scope of a v2 grant."""

    CLUSTER = "cluster"
    DATABASE = "database"
    COLLECTION = "collection"


class Privilege(NamedTuple):
    """The object type and level of a privilege or built-in group."""

    object_type: ObjectType
    level: PrivilegeLevel


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# --- privileges -----------------------------------------------------------------------------------------------------
_OF_COLLECTIONS: Final = _names(
    """Load Release Compaction Insert Delete GetStatistics CreateIndex IndexDetail DropIndex Search Flush Query
    LoadBalance Import Upsert GetLoadingProgress GetLoadState CreatePartition DropPartition ShowPartitions HasPartition
    GetFlushState GetImportProgress ListImport AddCollectionField AlterCollectionSchema CreateSnapshot
    DropSnapshot DescribeSnapshot ListSnapshots RestoreSnapshot ViewRLS ManageRLS SkipRLS ActAsPrincipal"""
)
_OF_ROW_POLICIES: Final = _names("ViewRLS ManageRLS SkipRLS ActAsPrincipal")
"""They are in no group, so that no earlier grant lets a user bypass or change row policies."""
OF_SNAPSHOTS: Final = _names("CreateSnapshot DropSnapshot DescribeSnapshot ListSnapshots RestoreSnapshot")
_OF_USERS: Final = _names("UpdateUser SelectUser")
_GLOBAL: Final = _names(
    """CreateCollection DropCollection DescribeCollection ShowCollections CreateOwnership DropOwnership SelectOwnership
    ManageOwnership CreateResourceGroup DropResourceGroup DescribeResourceGroup ListResourceGroups TransferNode
    TransferReplica RenameCollection CreateDatabase DropDatabase ListDatabases FlushAll CreateAlias DropAlias
    DescribeAlias ListAliases UpdateResourceGroups AlterDatabase DescribeDatabase BackupRBAC RestoreRBAC
    CreatePrivilegeGroup DropPrivilegeGroup ListPrivilegeGroups OperatePrivilegeGroup AddFileResource RemoveFileResource
    ListFileResources UpdateReplicateConfiguration GetReplicateConfiguration
    PinSnapshotData UnpinSnapshotData ExportSnapshot RestoreExternalSnapshot BackupStore RestoreStore
    MonitorServer ConfigureServer"""
)


# --- built-in groups ------------------------------------------------------------------------------------------------
def _grown(*steps: str) -> tuple[frozenset[str], ...]:
    """Return cumulative groups, each of which includes the previous one."""
    groups: list[frozenset[str]] = []
    for step in steps:
        groups.append(_names(step).union(*groups[-1:]))
    return tuple(groups)


_COLLECTION: Final = _grown(
    """Query Search IndexDetail GetFlushState GetLoadState GetLoadingProgress HasPartition ShowPartitions
    DescribeCollection DescribeAlias GetStatistics ListAliases GetImportProgress ListImport""",
    """Load Release Insert Delete Upsert Import Flush Compaction LoadBalance CreateIndex DropIndex CreatePartition
    DropPartition AddCollectionField AlterCollectionSchema""",
    "CreateAlias DropAlias",
)
_DATABASE: Final = _grown("ShowCollections DescribeDatabase", "AlterDatabase", "CreateCollection DropCollection")
_CLUSTER: Final = _grown(
    """ListDatabases SelectOwnership SelectUser DescribeResourceGroup ListResourceGroups ListPrivilegeGroups
    GetReplicateConfiguration""",
    "FlushAll TransferNode TransferReplica UpdateResourceGroups",
    """BackupRBAC RestoreRBAC CreateDatabase DropDatabase CreateOwnership DropOwnership ManageOwnership
    CreateResourceGroup DropResourceGroup UpdateUser RenameCollection CreatePrivilegeGroup DropPrivilegeGroup
    OperatePrivilegeGroup UpdateReplicateConfiguration""",
)
_OLDER: Final = _grown(
    """Query Search IndexDetail GetFlushState GetLoadState GetLoadingProgress HasPartition ShowPartitions
    DescribeCollection DescribeAlias GetStatistics ListAliases ShowCollections ListDatabases DescribeDatabase""",
    """CreateIndex DropIndex CreatePartition DropPartition Load Release Insert Delete Upsert Import Flush Compaction
    LoadBalance RenameCollection CreateAlias DropAlias""",
    """CreateCollection DropCollection CreateOwnership DropOwnership SelectOwnership ManageOwnership UpdateUser
    SelectUser BackupRBAC RestoreRBAC CreateResourceGroup DropResourceGroup DescribeResourceGroup ListResourceGroups
    UpdateResourceGroups TransferNode TransferReplica CreateDatabase DropDatabase AlterDatabase FlushAll
    CreatePrivilegeGroup DropPrivilegeGroup ListPrivilegeGroups OperatePrivilegeGroup UpdateReplicateConfiguration
    GetReplicateConfiguration""",
)

GROUPS: Final[Mapping[str, frozenset[str]]] = MappingProxyType(
    {
        f"{prefix}{suffix}": members
        for prefix, groups in (
            ("Collection", _COLLECTION),
            ("Database", _DATABASE),
            ("Cluster", _CLUSTER),
            ("", _OLDER),
        )
        for suffix, members in zip(("ReadOnly", "ReadWrite", "Admin"), groups, strict=True)
    }
)
"""The members of each built-in group. Groups without a level in their name are legacy groups that mix levels."""

IMPLIED: Final[Mapping[str, frozenset[str]]] = MappingProxyType(
    {
        "Load": _names("GetLoadState GetLoadingProgress"),
        "Flush": _names("GetFlushState"),
        "AlterCollectionSchema": _names("AddCollectionField"),
    }
)
"""The privileges that each privilege implies."""


def _level(name: str) -> PrivilegeLevel:
    if name in _COLLECTION[-1] or name in _OF_ROW_POLICIES or name in OF_SNAPSHOTS:
        return PrivilegeLevel.COLLECTION
    return PrivilegeLevel.DATABASE if name in _DATABASE[-1] else PrivilegeLevel.CLUSTER


_TYPES: Final = (
    (ObjectType.COLLECTION, _OF_COLLECTIONS),
    (ObjectType.USER, _OF_USERS),
    (ObjectType.GLOBAL, _GLOBAL),
)
PRIVILEGES: Final[Mapping[str, Privilege]] = MappingProxyType(
    {name: Privilege(object_type, _level(name)) for object_type, names in _TYPES for name in sorted(names)}
)
"""All individual privileges by name."""


def expand_privilege(name: str, object_type: str, custom: Mapping[str, Iterable[str]]) -> frozenset[str]:
    """Return the privileges that granting `name` confers, or an empty set if it is unknown.

    `name` is a privilege, a built-in or `custom` group, or `*` for all privileges of the object type.
    """
    if name == ALL or (name == ANY and object_type == ObjectType.GLOBAL):
        return frozenset(PRIVILEGES)
    if name == ANY:
        return frozenset(one for one, about in PRIVILEGES.items() if about.object_type == object_type)
    members = {one for part in custom.get(name, (name,)) for one in GROUPS.get(part, (part,))}
    members.intersection_update(PRIVILEGES)
    return frozenset(members.union(*(IMPLIED.get(one, ()) for one in members)))
