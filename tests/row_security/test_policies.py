"""Managing policies and tags: validation, limits, privileges, storage and the protocol version."""

from __future__ import annotations

import random
from typing import Any, cast

import msgspec
import pytest

from elanus.access.policy import FIRST_POLICY, Grant, Policy, Role, User
from elanus.access.row_policies import POLICIES_MAX, TAGS_MAX, with_policy
from elanus.meta.backup_manifest import BackupManifest, CollectionBackupManifest, encode_backup_manifest
from elanus.meta.catalog import put_principals
from elanus.meta.records import COLLECTIONS, FORMAT_VERSION, PRINCIPALS, Collection, decode
from elanus.meta.store import validate
from elanus.model.errors import NotPermittedError
from elanus.model.requests import AlterPropertiesRequest, QueryRequest
from elanus.model.row_policies import RowAccessDeniedError, RowAction, RowPolicy, RowSecurityLimitError
from elanus.nodes.cluster.protocol_version import OLDEST_VERSION
from elanus.testing.client import Client
from elanus.testing.harness.standalone import World, play
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.rpc_table import CALLS
from tests.row_security.reference import OWN, READS, RefusedError, Server, random_row

BY_LEVEL = "level == $current_principal_tags['level']"
BAD_EXPRESSIONS = {
    f"{OWN} or public == true": "one predicate",
    "level > 1": "one predicate",
    "level == weight": "expected a literal",
    "level == 1000": "not a value of the field level",
    "level == 'one'": "not a value of the field level",
    "level in $current_principal": "is one string",
    "level == $current_principal": "is one string",
    "$current_principal == $current_principal": "top-level field",
    "owner == {variable}": "the variables are",
    "owner == $current_user": "invalid row policy expression",
    "missing == 1": "top-level field",
    "teams[0] == 'a'": "top-level field",
    "teams == 'a'": "use array_contains",
    "array_contains(owner, 'a')": "use == or in",
    "vector == 1": "cannot test",
    "owner == '" + "a" * 5000 + "'": "at most 4096 bytes",
    "not " * 900 + "level": "invalid row policy expression",
}
BAD_TAGS = ({}, {"a": None}, {"a": True}, {"a": [1, "1"]}, {"a": [[1]]}, {"it's": 1}, {" ": 1}, {"a": "x" * 70_000})


async def _by_level(world: World) -> Server:
    """Create a protected collection in which `ada` sees the keys 1 and 4."""
    server, rng = Server(world), random.Random(0)
    await server.create(shards=1)
    await server.post("entities/insert", data=[random_row(rng, key, level=key % 3) for key in range(6)])
    await server.protect(False)
    await server.add_policy("by_level", BY_LEVEL, READS)
    await server.set_tags("ada", level=1)
    await server.protect()
    return server


def test_invalid_definitions_are_refused() -> None:
    async def scenario(world: World) -> None:
        server = await _by_level(world)

        async def refused(reason: str, path: str, **body: Any) -> None:
            with pytest.raises(RefusedError, match=reason):
                await server.post(path, **body)

        create, policy = "/elanus/row_policies/create", {"policyName": "p", "actions": ["query"]}
        for text, reason in BAD_EXPRESSIONS.items():
            await refused(f"1100: .*{reason}", create, **policy, usingExpr=text)
        await refused("using_expr is required by selected actions", create, **policy)
        await refused("check_expr is not used by selected actions", create, **policy, usingExpr=OWN, checkExpr=OWN)
        await refused("already exists", create, **policy | {"policyName": "by_level"}, usingExpr=OWN)
        await refused("does not exist", "/elanus/row_policies/update", **policy, usingExpr=OWN, policyType="permissive")
        for tags in BAD_TAGS:
            await refused("^1100", "/elanus/principals/set_tags", principalName="ada", tags=tags)
        many = {f"t{number}": 1 for number in range(TAGS_MAX)}
        await refused("^9: .*tags has reached the limit", "/elanus/principals/set_tags", principalName="ada", tags=many)
        await refused("at most 255 bytes", "entities/get", id=[1], rlsPrincipal="a" * 5000)
        await refused("used by the row policy by_level", "collections/fields/drop", fieldName="level")
        await refused("a property of collections", "databases/create", dbName="d", properties={"rls.enabled": True})
        await server.post("/elanus/row_policies/drop", policyName="missing")
        assert await server.ids("ada") == [1, 4]

    play(scenario)
    full = [RowPolicy(name=str(number), actions=(RowAction.QUERY,)) for number in range(POLICIES_MAX + 1)]
    with pytest.raises(RowSecurityLimitError):
        with_policy(full[1:], full[0], replaces=False)


def test_every_change_applies_to_the_next_request() -> None:
    async def scenario(world: World) -> None:
        server = await _by_level(world)
        assert (await server.ids("ada"), await server.ids("bo")) == ([1, 4], [])
        await server.set_tags("ada", level=2, other=[1.5])
        await server.set_tags("bo", level=0)
        assert (await server.ids("ada"), await server.ids("bo")) == ([2, 5], [0, 3])
        await server.post("/elanus/principals/delete_tags", principalName="ada", tagKeys=["level"])
        await server.post("/elanus/principals/delete_tags", principalName="bo")
        assert (await server.ids("ada"), await server.ids("bo")) == ([], [])
        assert await server.post("/elanus/principals/list") == ["ada"]
        assert await server.post("/elanus/principals/get_tags", principalName="ada") == {"other": [1.5]}

        await server.post(
            "collections/fields/add",
            schema={"fieldName": "new", "dataType": "Int64", "nullable": True, "defaultValue": 7},
        )
        await server.add_policy("new", "new == 7", READS)
        assert len(await server.ids("bo")) == 6
        await server.post("/elanus/row_policies/drop", policyName="new")
        assert (await server.ids("bo"), len(await server.ids())) == ([], 6)

        await server.post("collections/alter_properties", properties={"rls.force": True})
        with pytest.raises(RefusedError, match=r"skip_rls is not allowed when rls\.force is enabled"):
            await server.ids()
        with pytest.raises(RefusedError, match=r"rls\.force=true requires rls\.enabled=true"):
            await server.protect(False)
        await server.post("collections/drop_properties", propertyKeys=["rls.force", "rls.enabled"])
        assert len(await server.ids("bo")) == 6
        await server.protect()
        assert await server.ids("bo") == []

    play(scenario)


def test_policies_and_tags_survive_a_crash_and_follow_a_snapshot() -> None:
    async def scenario(world: World) -> None:
        server = await _by_level(world)
        await server.post("snapshots/create", snapshotName="s")
        await server.set_tags("ada", level=2)
        await world.crash(power_seed=1)
        assert await server.ids("ada") == [2, 5]
        job = await server.post(
            "snapshots/restore", snapshotName="s", sourceCollectionName="c", targetCollectionName="r"
        )
        while "Completed" not in str(await server.post("jobs/snapshot/describe", **job)):
            await world.sleep(0.5)
        await Client(world, "r").load()
        assert await server.ids("ada", collectionName="r") == [2, 5], "a restore has its source's current tags"
        with pytest.raises(RefusedError, match="rls_principal is required"):
            await server.post("entities/get", id=[1], collectionName="r")
        await server.post("collections/drop", collectionName="r")
        while len(await world.meta.range(PRINCIPALS)) > 1:
            await world.sleep(5)

    play(scenario)


def test_restored_tags_fit_the_limits_of_a_transaction() -> None:
    principals = {f"p{number}": {"tag": "x" * (60_000 if number < 50 else 1)} for number in range(400)}
    parts = list(put_principals(1, principals))
    for part in parts:
        validate(part.compares, part.operations)
    assert sum(len(part.operations) for part in parts) == len(principals)


def test_no_earlier_release_can_serve_a_protected_collection() -> None:
    async def scenario(world: World) -> None:
        server = Server(world)
        world.process.leader.context.protocol.active = OLDEST_VERSION  # The newest adds a higher format version.
        await server.create(shards=1)
        (before,) = await world.meta.range(COLLECTIONS)
        await server.protect()
        (after,) = await world.meta.range(COLLECTIONS)
        protected = CollectionBackupManifest(database="d", collection=decode(Collection, after.value, ""), manifests=())
        backup = encode_backup_manifest(BackupManifest(timestamp=1, collections=(protected,)))
        versions = [msgspec.msgpack.decode(data)[0] for data in (before.value, after.value, backup)]
        assert versions == [FORMAT_VERSION, 3, 3], "earlier releases refuse format 3"

    play(scenario)


def test_skipping_and_turning_off_need_their_privileges() -> None:
    granted = {"app": ["CollectionAdmin", "ActAsPrincipal"], "etl": ["Query", "SkipRLS"], "owner": []}
    policy = Policy(
        version=99,
        users=tuple(User(name=user, password_hash="x", roles=(user,)) for user in granted),
        roles=tuple(Role(name=user) for user in granted),
        grants=(
            *FIRST_POLICY.grants,
            Grant(role="owner", object_type="Global", object_name="*", privilege="CreateCollection"),
            *(
                Grant(role=user, object_type="Collection", object_name="c", privilege=privilege)
                for user, privileges in granted.items()
                for privilege in privileges
            ),
        ),
    )

    async def scenario(world: World) -> None:
        server, proxy = await _by_level(world), cast("Any", world.proxy)
        await proxy.access.fetch(1)
        await proxy.take_policy(policy)
        gate = AccessGate(proxy, cast("Any", None))

        async def count(user: str, **how: Any) -> int:
            request = QueryRequest(collection="c", filter="id >= 0", **how)
            return len((await proxy.query(await gate.check(user, CALLS["Query"], request))).fields[0].column)

        assert (await count("app", principal="ada"), await count("etl", skip_rls=True)) == (2, 6)
        with pytest.raises(NotPermittedError, match="PrivilegeSkipRLS"):
            await count("app", skip_rls=True)
        with pytest.raises(RowAccessDeniedError):
            await count("root")
        for change in ({"properties": {"rls.enabled": "false"}}, {"delete_keys": ("rls.force",)}):
            with pytest.raises(NotPermittedError, match="PrivilegeManageRLS"):
                await gate.check("owner", CALLS["AlterCollection"], AlterPropertiesRequest(collection="c", **change))
        await gate.check("owner", CALLS["AlterCollection"], AlterPropertiesRequest(collection="c", delete_keys=("a",)))
        await server.protect(False)
        assert await count("app", skip_rls=True) == 6

    play(scenario)
