"""A policy needs `rls.enabled`, and a user who names another principal needs `ActAsPrincipal`."""

from __future__ import annotations

import base64
import json
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest
from pymilvus import MilvusClient

import elanus
from elanus.access.changes import CreateRole, CreateUser, GiveRole
from elanus.access.grants import ChangeGroup, ChangeWideGrant, CreateGroup
from elanus.access.identity import Identity
from elanus.access.policy import FIRST_POLICY, Grant, Policy, Role, User
from elanus.access.principals import list_confined_users
from elanus.access.privileges import GROUPS
from elanus.model.errors import CallerError, NotPermittedError, RequestError
from elanus.model.requests import QueryRequest
from elanus.model.row_policies import PutRowPolicyRequest, RowAction
from elanus.nodes.cluster.protocol_version import CHECKS_PRINCIPALS
from elanus.testing.client import Client, row
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import World, play
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.rpc_table import CALLS
from tests.access.served import ADA, ROOT, call, post, serve_books
from tests.row_security.reference import OWN, RefusedError, Server
from tests.row_security.test_served import KEYS, OWNERS, POINT, create, keys_of

OTHER = OWNERS[1]


def test_a_policy_is_created_only_once_the_property_is_set() -> None:
    async def scenario(world: World) -> None:
        server = Server(world)
        await server.create(shards=1)
        with pytest.raises(RefusedError, match=r"1100: .*rls\.enabled: set it to true"):
            await server.add_policy("own")
        assert await server.post("/elanus/row_policies/list") == []
        await server.protect(False)
        await server.add_policy("own")
        await server.post("collections/drop_properties", propertyKeys=["rls.enabled"])
        with pytest.raises(RefusedError, match=r"rls\.enabled"):
            await server.add_policy("second")
        stored = {"policyName": "own", "policyType": "permissive", "actions": ["query"], "usingExpr": OWN}
        await server.post("/elanus/row_policies/update", **stored)

    play(scenario)


def test_the_privilege_is_in_no_group() -> None:
    assert not any("ActAsPrincipal" in members for members in GROUPS.values())


async def _create_application(world: Any) -> None:
    """Create a protected collection with a row of `ada`, and the user `app`, who may do everything else with it."""
    client, proxy = Client(world), world.proxy
    await client.create(properties={"rls.enabled": "true"})
    own = "name == $current_principal"
    await proxy.put_row_policy(
        PutRowPolicyRequest(collection="c", name="own", actions=tuple(RowAction), using=own, check=own)
    )
    await client.insert([row(1, name="ada")], principal="ada")
    await proxy.change_policy(CreateRole(role=Role(name="apps")))
    await proxy.change_policy(CreateUser(user=User(name="app", password_hash=FIRST_POLICY.users[0].password_hash)))
    await proxy.change_policy(GiveRole(user="app", role="apps"))
    await proxy.change_policy(ChangeWideGrant(role="apps", privilege="CollectionAdmin", collection="c"))


def test_another_principal_needs_the_privilege_once_the_protocol_version_is_active() -> None:
    async def scenario(world: World) -> None:
        await _create_application(world)
        proxy = cast("Any", world.process.proxy)
        gate = AccessGate(proxy, cast("Any", None))

        async def count(user: str, principal: str) -> int:
            await proxy.access.fetch(1)
            request = QueryRequest(collection="c", filter="id >= 0", principal=principal)
            return len((await proxy.query(await gate.check(user, CALLS["Query"], request))).fields[0].column)

        proxy.protocol.active = CHECKS_PRINCIPALS - 1
        assert await count("app", "ada") == 1
        proxy.protocol.active = CHECKS_PRINCIPALS
        with pytest.raises(NotPermittedError, match=r"PrivilegeActAsPrincipal: .* name app as rls_principal"):
            await count("app", "ada")
        assert (await count("app", "app"), await count("root", "ada")) == (0, 1)
        with_token = Identity("oidc:kim", roles=("apps",), principal="ada")
        assert (await count(with_token, ""), await count(with_token, "ada")) == (1, 1)

        await proxy.change_policy(ChangeWideGrant(role="apps", privilege="ActAsPrincipal", collection="c"))
        assert await count("app", "ada") == 1
        with pytest.raises(CallerError, match="the token is for the principal ada"):
            await count(with_token, "bo")

    play(scenario)


def test_during_an_upgrade_the_status_names_the_users_and_no_group_takes_the_privilege() -> None:
    async def scenario(world: ClusterWorld) -> None:
        async def list_warnings() -> list[str]:
            warnings = (await world.proxy.status_report()).warnings
            return [warning.message for warning in warnings if warning.kind == "principals_not_checked"]

        await _create_application(world)
        assert await list_warnings() == []
        protocol = cast("Any", world.members[world.active].process.coordinator).leader.context.protocol
        protocol.active = protocol.newest = CHECKS_PRINCIPALS - 1
        await world.proxy.change_policy(CreateGroup(name="acting"))
        (message,) = await list_warnings()
        assert message.endswith("themselves: app")
        with pytest.raises(RequestError, match="can be granted to a role now"):
            await world.proxy.change_policy(ChangeGroup(name="acting", privileges=("ActAsPrincipal",)))
        await world.proxy.change_policy(ChangeWideGrant(role="apps", privilege="ActAsPrincipal", collection="c"))
        assert await list_warnings() == []

    play_cluster(scenario, ClusterOptions(access=True))


def test_only_users_of_a_protected_collection_without_the_privilege_are_listed() -> None:
    granted = {
        "reader": [("Search", "c")],
        "everywhere": [("Insert", "*"), ("ActAsPrincipal", "c")],
        "acting": [("Query", "*"), ("ActAsPrincipal", "c"), ("ActAsPrincipal", "d")],
        "elsewhere": [("Query", "open")],
        "loader": [("Load", "c")],
        "admin": [],
    }
    grants = tuple(
        Grant(role=role, object_type="Collection", object_name=name, privilege=privilege)
        for role, pairs in granted.items()
        for privilege, name in pairs
    )
    policy = Policy(users=tuple(User(name=name, password_hash="x", roles=(name,)) for name in granted), grants=grants)
    assert list_confined_users(policy, [("default", "c"), ("default", "d")]) == ["everywhere", "reader"]


@pytest.mark.extended
@pytest.mark.skipif(not hasattr(MilvusClient, "create_row_policy"), reason="needs pymilvus 3")
def test_every_way_in_checks_the_principal(tmp_path: Path) -> None:
    search, query = {"data": [POINT], "annsField": "vector", "limit": 9}, {"filter": "id >= 0"}
    written = {"data": [{"id": 99, "owner": OTHER, "vector": POINT}]}
    content = base64.b64encode(json.dumps(written["data"][0]).encode()).decode()
    bodies: dict[str, dict[str, Any]] = {
        "entities/search": search,
        "entities/hybrid_search": {"search": [search], "rerank": {"strategy": "rrf"}, "limit": 9},
        "entities/query": query,
        "entities/get": {"id": [1]},
        "entities/insert": written,
        "entities/upsert": written,
        "entities/delete": query,
        "jobs/import/create": {"files": [["rows.json"]], "options": {"rls_principal": OTHER}},
        "/v1/vector/query": query,
        "/elanus/map": {"field": "vector"},
        "/elanus/files/export": {"format": "jsonl"},
        "/elanus/files/import": {"fileName": "rows.jsonl", "content": content},
        "/elanus/explain/search": search,
        "/elanus/explain/query": query,
        "/elanus/update": {**query, "set": {"owner": OTHER}},
        "/elanus/undelete": {**query, "source": "c"},
    }
    with serve_books(tmp_path) as server, closing(MilvusClient(server.uri, token=ROOT)) as root:
        create(root)
        root.create_alias("c", "notes")
        root.grant_privilege_v2("reader", "CollectionAdmin", "*", "default")
        root.grant_privilege_v2("reader", "ActAsPrincipal", "books", "default")
        for route, body in bodies.items():
            who = {} if "options" in body else {"rlsPrincipal": OTHER}
            response = post(server, route, ADA, collectionName="notes", **body, **who)
            assert "ActAsPrincipal" in response["message"], (route, response)
        with closing(elanus.connect(server.uri, token=ADA)) as ada:
            for _ in range(4):  # The later calls use a prepared statement.
                assert keys_of(ada.query("c", "id >= 0", rls_principal="ada")) == KEYS["ada"]
            with pytest.raises(Exception, match="ActAsPrincipal"):
                ada.query("c", "id >= 0", rls_principal=OTHER)
            with pytest.raises(Exception, match="ActAsPrincipal"):
                elanus.read(ada, "c", rls_principal=OTHER).read_all()
            call(server, "roles/grant_privilege_v2", roleName="reader", privilege="ActAsPrincipal", collectionName="c")
            assert keys_of(ada.query("notes", "id >= 0", rls_principal=OTHER)) == KEYS[OTHER]
