"""Managing users, roles and grants through pymilvus with access control disabled, which Milvus also allows."""

from __future__ import annotations

from typing import Any

import grpc
import pytest
from pymilvus import MilvusClient, MilvusException
from pymilvus.grpc_gen import milvus_pb2, milvus_pb2_grpc

from elanus.testing.plugin import ElanusServer


@pytest.fixture
def client(elanus_server: ElanusServer) -> MilvusClient:
    return MilvusClient(elanus_server.uri)


def granted(client: MilvusClient, role: str, **more: Any) -> set[tuple[str, str, str, str]]:
    found = client.describe_role(role, **more)["privileges"]
    return {(one["object_type"], one["object_name"], one["db_name"], one["privilege"]) for one in found}


def test_users_and_roles(client: MilvusClient) -> None:
    client.create_user("ada", "secret-1", description="reads")
    client.update_password("ada", "secret-1", "secret-2")
    client.create_role("reader", description="may read")
    client.grant_role("ada", "reader")
    assert client.describe_user("ada") == {"user_name": "ada", "roles": ("reader",), "description": "reads"}
    assert (client.list_users(), client.list_roles()) == (["ada", "root"], ["admin", "public", "reader"])
    client.revoke_role("ada", "reader")
    client.drop_user("ada")
    assert client.describe_user("ada") == {}
    for code, call, arguments in (
        (1400, client.update_password, ("ada", "secret-1", "secret-2")),
        (1401, client.drop_role, ("admin",)),
        (1100, client.create_role, ("a role",)),
        (1402, client.create_privilege_group, ("9",)),
        (1100, client.grant_role, ("ada", "reader")),
    ):
        with pytest.raises(MilvusException) as raised:
            call(*arguments)
        assert raised.value.code == code, raised.value


def test_grants_of_both_apis_follow_their_collection(client: MilvusClient) -> None:
    client.create_collection("books", 2)
    client.create_role("reader")
    client.create_privilege_group("reading")
    client.add_privileges_to_group("reading", ["Search", "Query"])
    client.grant_privilege("reader", "Collection", "Insert", "books")
    client.grant_privilege_v2("reader", "reading", "books")
    client.grant_privilege_v2("reader", "DatabaseReadOnly", "*", db_name="shop")
    client.rename_collection("books", "novels")
    assert granted(client, "reader") == {
        ("Collection", "novels", "default", "Insert"),
        ("Global", "novels", "default", "reading"),
    }
    assert granted(client, "reader", db_name="shop") == {("Global", "*", "shop", "DatabaseReadOnly")}
    client.drop_collection("novels")
    assert granted(client, "reader") == set()
    client.drop_role("reader", force_drop=True)


def test_a_backup_is_restored(elanus_server: ElanusServer, client: MilvusClient) -> None:
    client.create_user("ada", "secret-1")
    client.create_role("reader")
    client.grant_role("ada", "reader")
    client.grant_privilege_v2("reader", "Search", "books")
    with grpc.insecure_channel(elanus_server.uri.removeprefix("http://")) as channel:
        calls = milvus_pb2_grpc.MilvusServiceStub(channel)
        backup = calls.BackupRBAC(milvus_pb2.BackupRBACMetaRequest()).RBAC_meta
        client.drop_user("ada")
        client.drop_role("reader", force_drop=True)
        request = milvus_pb2.RestoreRBACMetaRequest(RBAC_meta=backup)
        assert [calls.RestoreRBAC(request).code for _ in range(2)] == [0, 1100]
    client.update_password("ada", "secret-1", "secret-2")
    assert client.describe_user("ada")["roles"] == ("reader",)
    assert granted(client, "reader") == {("Collection", "books", "default", "Search")}
