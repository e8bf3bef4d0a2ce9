"""Reads the catalog of any Milvus server for a copy, and recreates its databases, aliases and roles on another.

Every step can be repeated. What the target already has is kept.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.copying import (
    ROW_SECURITY_FAULT,
    TEMPORARY_PREFIX,
    CopyError,
    describe_lost_dynamic_inputs,
    describe_lost_inputs,
    describe_refused_inputs,
    describe_refused_prompts,
)
from elanus.model.properties import ROW_SECURITY_PROPERTY, is_enabled, normalize_denials
from elanus.wire.proto.messages import messages

_TTL_PROPERTY: Final = "collection.ttl.seconds"
_BUILT_IN_GROUPS: Final = frozenset(
    level + access for level in ("Collection", "Database", "Cluster") for access in ("ReadOnly", "ReadWrite", "Admin")
)


class CollectionPlan(NamedTuple):
    """A collection to copy. `row_count` is approximate, and `notes` say what will not arrive as it is."""

    name: str
    row_count: int
    aliases: Sequence[str]
    notes: Sequence[str]


class DatabasePlan(NamedTuple):
    """A database to copy."""

    name: str
    properties: Mapping[str, str]
    collections: Sequence[CollectionPlan]


class Grant(NamedTuple):
    """A privilege or privilege group on an object."""

    privilege: str
    object_type: str
    object_name: str
    database: str


class AccessPlan(NamedTuple):
    """The custom privilege groups with their privileges, the roles with their grants, the users with their roles."""

    groups: Mapping[str, Sequence[str]] = {}
    roles: Mapping[str, Sequence[Grant]] = {}
    users: Mapping[str, Sequence[str]] = {}


def plan_database(
    source: Any,
    name: str,
    *,
    keeps_auto_id: bool,
    keeps_extra_inputs: bool = True,
    applies_prompts: bool = True,
    keeps_dynamic_inputs: bool = True,
) -> DatabasePlan:
    """Describe the database of the client `source`. The flags say what the target accepts."""
    collections = []
    for collection in sorted(source.list_collections()):
        if collection.startswith(TEMPORARY_PREFIX):
            continue
        try:
            described = source.describe_collection(collection)
            notes = list(_find_losses(described, bool(source.list_indexes(collection)), keeps_auto_id))
            if not keeps_extra_inputs:
                schema, _ = MilvusServer(source).describe(collection)
                refusal = describe_refused_inputs(schema)
                notes += [f"cannot move: it {refusal}"] if refusal else describe_lost_inputs(schema)
            elif not keeps_dynamic_inputs:
                notes += describe_lost_dynamic_inputs(MilvusServer(source).describe(collection)[0])
            if not applies_prompts:
                schema, _ = MilvusServer(source).describe(collection)
                if refusal := describe_refused_prompts(schema):
                    notes.append(f"cannot move: it {refusal}")
            row_count = int(source.get_collection_stats(collection)["row_count"])
        except call_errors() as error:
            collections.append(CollectionPlan(collection, 0, (), [f"cannot be described: {describe_error(error)}"]))
        else:
            collections.append(CollectionPlan(collection, row_count, sorted(described.get("aliases", ())), notes))
    return DatabasePlan(name, _read_properties(source, name), collections)


def _find_losses(described: Mapping[str, Any], has_index: bool, keeps_auto_id: bool) -> Iterator[str]:
    properties = described.get("properties", {})
    if is_enabled(properties, ROW_SECURITY_PROPERTY):
        yield f"cannot move: it {ROW_SECURITY_FAULT}"
    if not has_index:
        yield "has no index, so its rows cannot be read; if it has any, create an index on the source first"
    if properties.get(_TTL_PROPERTY, "0") not in ("0", "-1"):
        yield "the TTL of its rows starts again"
    if described.get("auto_id") and not keeps_auto_id:
        yield "keeps its keys but loses auto_id, since the target accepts no keys for such a collection"


def _call_if_offered(client: Any, method: str, **fields: str) -> Any:
    """Return the call's response, which is empty if the server is too old to have the call."""
    request = getattr(messages(), f"{method}Request")(**fields)
    try:
        reply = MilvusServer(client).call(method, request.SerializeToString())
    except call_errors() as error:
        if "UNIMPLEMENTED" not in describe_error(error):
            raise
        reply = b""
    return getattr(messages(), f"{method}Response").FromString(reply)


def _read_properties(client: Any, database: str) -> dict[str, str]:
    pairs = _call_if_offered(client, "DescribeDatabase", db_name=database).properties
    return normalize_denials({pair.key: pair.value for pair in pairs})  # As the target stores them.


def copy_properties(target: Any, plan: DatabasePlan) -> None:
    """Give the target's database the source's properties. Raises CopyError if it has one with another value."""
    existing = _read_properties(target, plan.name)
    if missing := {key: value for key, value in plan.properties.items() if key not in existing}:
        target.alter_database_properties(plan.name, missing)
    if conflicts := [key for key, value in plan.properties.items() if existing.get(key, value) != value]:
        raise CopyError(f"the target has other values for {', '.join(conflicts)}")


def copy_alias(target: Any, collection: str, alias: str) -> None:
    """Create an alias unless the collection has it. Raises MilvusException if another collection does."""
    if alias not in target.describe_collection(collection).get("aliases", ()):
        target.create_alias(collection, alias)


def plan_access(source: Any, databases: Sequence[str]) -> AccessPlan:
    """Describe the server's privilege groups, roles and users."""
    roles = {role: _read_grants(source, role, databases) for role in source.list_roles() if role != "admin"}
    users = {user: source.describe_user(user).get("roles", ()) for user in source.list_users() if user != "root"}
    return AccessPlan(_read_groups(source), roles, users)


def _read_groups(client: Any) -> dict[str, list[str]]:
    return {
        group.group_name: sorted(privilege.name for privilege in group.privileges)
        for group in _call_if_offered(client, "ListPrivilegeGroups").privilege_groups
        if group.group_name not in _BUILT_IN_GROUPS
    }


def _read_grants(client: Any, role: str, databases: Sequence[str]) -> list[Grant]:
    grants = {
        Grant(grant["privilege"], grant["object_type"], grant["object_name"], grant.get("db_name") or database)
        for database in ("*", *databases)
        for grant in client.describe_role(role, db_name=database)["privileges"]
    }
    return sorted(grants)


def copy_group(target: Any, group: str, privileges: Sequence[str]) -> None:
    """Create a privilege group. Raises CopyError if the target has another one of that name."""
    existing = _read_groups(target).get(group)
    if existing is None:
        target.create_privilege_group(group)
    if existing and existing != list(privileges):
        raise CopyError("the target has a group of this name with other privileges")
    if privileges and not existing:
        target.add_privileges_to_group(group, list(privileges))


def copy_grant(target: Any, plan: AccessPlan, role: str, grant: Grant) -> None:
    """Give a role one of its grants. Raises CopyError if it names a group that differs on the target."""
    if grant.privilege in plan.groups and _read_groups(target).get(grant.privilege) != plan.groups[grant.privilege]:
        raise CopyError("its privilege group was not copied")
    if grant.privilege in plan.groups or grant.privilege in _BUILT_IN_GROUPS:
        target.grant_privilege_v2(role, grant.privilege, grant.object_name, grant.database)
    else:
        target.grant_privilege(role, grant.object_type, grant.privilege, grant.object_name, grant.database)
