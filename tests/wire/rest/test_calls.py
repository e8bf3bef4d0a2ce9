"""The REST API's paths: behaviour and errors."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from elanus.wire.rest.elanus_paths import ELANUS_PATHS
from elanus.wire.rest.paths import PATHS
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow


def test_collection_lifecycle(rest: RestClient) -> None:
    named = {"collectionName": "day"}
    rest.data("collections/create", **named, dimension=2, params={"ttlSeconds": 3600})
    assert rest.data("collections/has", **named) == {"has": True}
    assert "day" in rest.data("collections/list")
    rest.data("partitions/create", **named, partitionName="p")
    assert rest.data("partitions/list", **named) == ["_default", "p"]
    rest.data("entities/insert", **named, partitionName="p", data=[{"id": n, "vector": [n, 1]} for n in range(5)])
    rest.data("entities/upsert", **named, data={"id": 9, "vector": [9, 1], "colour": "red"})
    assert rest.data("entities/delete", **named, filter="id in {ids}", exprParams={"ids": [0]}) == {"deleteCount": 1}
    counted = {"outputFields": ["count(*)"], "consistencyLevel": "Strong"}
    assert rest.data("entities/query", **named, **counted) == [{"count(*)": 5}]
    rest.data("collections/flush", **named)
    rest.data("aliases/create", **named, aliasName="today")
    assert rest.data("aliases/describe", aliasName="today")["collectionName"] == "day"
    assert rest.data("indexes/list", **named) == ["vector"]
    assert rest.data("indexes/describe", **named, indexName="vector")[0]["metricType"] == "COSINE"
    assert rest.data("collections/get_load_state", **named) == {"loadState": "LoadStateLoaded", "loadProgress": 100}
    rest.data("aliases/drop", aliasName="today")
    rest.data("collections/release", **named)
    rest.data("collections/rename", **named, newCollectionName="yesterday")
    rest.data("collections/drop", collectionName="yesterday")
    assert rest.ask("collections/describe", **named)["code"] == 100


REFUSED: dict[str, tuple[str, bytes, int]] = {
    "no body": ("collections/list", b"", 1801),
    "no JSON": ("collections/list", b"{'dbName': 1}", 1801),
    "a list": ("collections/list", b"[]", 1801),
    "deep nesting": ("entities/insert", b'{"collectionName":"x","data":' + b"[" * 100_000, 1801),
    "a wrong type": ("collections/has", b'{"collectionName": 5}', 1801),
    "a name missing": ("collections/has", b"{}", 1802),
    "an empty name": ("collections/has", b'{"collectionName": ""}', 1802),
    "no such collection": ("collections/describe", b'{"collectionName": "nobody"}', 100),
    "a huge number": ("entities/search", b'{"collectionName":"nobody","data":[[1]],"limit":1e400}', 1801),
    "no such level": ("entities/query", b'{"collectionName":"nobody","consistencyLevel":"strong"}', 1100),
    "no dimension": ("collections/create", b'{"collectionName": "x"}', 1100),
    "members of later versions": ("entities/search", b'{"collectionName":"x","data":[],"functionChains":[]}', 10),
}


@pytest.mark.parametrize("name", REFUSED)
def test_refusals(rest: RestClient, name: str) -> None:
    path, body, code = REFUSED[name]
    status, response = rest.send("POST", f"/v2/vectordb/{path}", body)
    assert (status, json.loads(response)["code"]) == (200, code), response


def test_unknown_paths_and_foreign_origins_are_rejected(rest: RestClient) -> None:
    assert rest.send("POST", "/v2/vectordb/nothing", b"{}")[0] == 404
    assert rest.send("GET", "/v2/vectordb/collections/list")[0] == 404
    assert rest.send("POST", "/v2/vectordb/collections/list", b"{}", Origin="http://elsewhere.example")[0] == 403
    assert rest.send("POST", "/v2/vectordb/collections/list", b"{}", Host="elsewhere.example")[0] == 403


def test_request_timeout(serve: Callable[..., LocalServer]) -> None:
    """A read worker has to wait for the schema, so there the request would time out before its write starts."""
    rest = RestClient(serve("--processes", "1").address)
    rest.data("collections/create", collectionName="slow", dimension=2)
    body = json.dumps({"collectionName": "slow", "data": [{"id": 1, "vector": [1, 2]}]}).encode()
    status, response = rest.send("POST", "/v2/vectordb/entities/insert", body, Request_Timeout="0.000001")
    assert (status, json.loads(response)) == (408, {"code": 10001, "message": "request timeout"})
    counted = {"outputFields": ["count(*)"], "consistencyLevel": "Strong"}
    rest.data("entities/upsert", collectionName="slow", data={"id": 2, "vector": [1, 2]})
    assert rest.data("entities/query", collectionName="slow", **counted) == [{"count(*)": 2}], "a write is carried out"


def test_imports(rest: RestClient) -> None:
    rest.data("collections/create", collectionName="filled", dimension=2)
    refused = rest.ask("jobs/import/create", collectionName="filled", files=[["a.txt"]])
    assert refused == {"code": 2100, "message": "unexpected file type, files=[a.txt]: importing data failed"}
    job_id = rest.data("jobs/import/create", collectionName="filled", files=[["missing.parquet"]])["jobId"]
    describe = partial(rest.data, "jobs/import/describe", jobId=job_id)
    wait_until(lambda: describe()["state"] in ("Completed", "Failed"))
    job = describe()
    assert (job["state"], job["importedRows"], "missing.parquet" in job["reason"]) == ("Failed", 0, True)
    (detail,) = job["details"]
    assert detail == {"fileName": "missing.parquet", **{name: job[name] for name in detail if name != "fileName"}}
    assert detail.keys() > {"importedRows", "fileSize", "completeTime"}
    (listed,) = rest.data("jobs/import/list", collectionName="filled")["records"]
    assert listed == {key: job[key] for key in ("jobId", "collectionName", "state", "progress", "reason")}
    assert rest.ask("jobs/import/describe", jobId="7")["code"] == 2100
    for path in ("jobs/external_collection/list", "jobs/external_collection/refresh"):
        assert rest.ask(path, jobId=job_id)["code"] == 10


def test_idempotency_key(rest: RestClient) -> None:
    def send(path: str, **body: object) -> Any:
        sent = json.dumps({"collectionName": "once", **body}).encode()
        return json.loads(rest.send("POST", f"/v2/vectordb/{path}", sent, Idempotency_Key="batch 3")[1])

    rest.data("collections/create", collectionName="once", dimension=2)
    first, second = (send("jobs/import/create", files=[["missing.parquet"]]) for _ in range(2))
    assert first == second and first["code"] == 0
    assert send("entities/insert", data=[{"id": 1, "vector": [1, 2]}])["code"] == 10


def test_resource_groups(rest: RestClient) -> None:
    default = "__default_resource_group"
    labels = {"node_labels": [{"key": "disk", "value": "fast"}]}
    config = {
        "requests": {"node_num": 1},
        "limits": {"node_num": 1},
        "transfer_from": [{"resource_group": default}],
        "transfer_to": [{"resource_group": default}],
        "node_filter": labels,
    }
    rest.data("resource_groups/create", name="g", config=config)
    assert rest.data("resource_groups/describe", name="g")["config"] == config
    rest.data("resource_groups/alter", resource_groups={"g": {**config, "node_filter": {}}})
    assert rest.data("resource_groups/list") == [default, "g"]
    rest.data("collections/create", collectionName="grouped", dimension=2)
    transfer = {"sourceRgName": default, "targetRgName": "g", "collectionName": "grouped", "replicaNum": 1}
    rest.data("resource_groups/transfer_replica", **transfer)
    described = rest.data("resource_groups/describe", name="g")
    assert (described["capacity"], described["num_loaded_replica"]) == (1, {"grouped": 1})
    assert len(described["nodes"]) == described["num_available_node"] == 1
    rest.data("collections/drop", collectionName="grouped")
    nothing = {"requests": {"node_num": 0}, "limits": {"node_num": 0}}
    rest.data("resource_groups/alter", resource_groups={"g": nothing})
    rest.data("resource_groups/drop", name="g")
    assert rest.ask("resource_groups/describe", name="g")["code"] == 300


def test_quick_setup_options(rest: RestClient) -> None:
    made = {"vectorFieldType": "SparseFloatVector", "consistencyLevel": "Strong", "properties": {"mmap.enabled": True}}
    rest.data("collections/create", collectionName="words", **made)
    described = rest.data("collections/describe", collectionName="words")
    schema_only = rest.data("collections/describe", collectionName="words", schemaOnly=True)
    assert schema_only == described | {"load": "", "indexes": []} != described
    assert (described["fields"][1]["type"], described["consistencyLevel"]) == ("SparseFloatVector", "Strong")
    assert {"key": "mmap.enabled", "value": "true"} in described["properties"]
    assert described["indexes"][0]["metricType"] == "IP"
    rest.data("entities/insert", collectionName="words", data=[{"id": 1, "vector": {"7": 0.5}}])
    assert rest.data("entities/search", collectionName="words", data=[{"7": 1}]) == [{"id": 1, "distance": 0.5}]


def test_quota_metrics_and_segment_info(rest: RestClient) -> None:
    rest.data("collections/create", collectionName="weighed", dimension=2)
    rest.data("entities/insert", collectionName="weighed", data=[{"id": 1, "vector": [1, 2]}])
    rest.data("collections/flush", collectionName="weighed")
    number = str(rest.data("collections/describe", collectionName="weighed")["collectionID"])

    def describe() -> Any:
        return json.loads(rest.data("quotacenter/describe"))["DataCoordMetrics"]

    wait_until(lambda: describe()["CollectionBinlogSize"].get(number))
    stored = describe()
    assert sum(stored["PartitionsBinlogSize"][number].values()) == stored["CollectionBinlogSize"][number]
    assert stored["TotalBinlogSize"] == sum(stored["CollectionBinlogSize"].values())
    (segment,) = rest.data("segments/describe", collectionID=int(number))["segmentInfos"]
    assert (segment["numRows"], segment["state"], segment["level"], segment["vChannel"][-2:]) == (1, 4, 2, "v0")


def test_a_huge_password_is_refused_for_its_length(rest: RestClient) -> None:
    answer = rest.ask("users/update_password", userName="root", password="a" * 100_000, newPassword="secret-1")
    assert "invalid password length: invalid parameter[100000 out of range" in answer["message"]


def test_users_roles_and_grants(rest: RestClient) -> None:
    rest.data("users/create", userName="ada", password="secret-1")
    rest.data("users/update_password", userName="ada", password="secret-1", newPassword="secret-2")
    assert (
        rest.ask("users/update_password", userName="ada", password="secret-1", newPassword="secret-3")["code"] == 1400
    )
    rest.data("roles/create", roleName="reader")
    rest.data("roles/alter", roleName="reader", description="reads books")
    assert rest.ask("roles/alter", roleName="nobody", description="reads books")["code"] != 0
    rest.data("users/grant_role", userName="ada", roleName="reader")
    assert rest.data("users/list") == ["ada", "root"]
    assert rest.data("users/describe", userName="ada") == ["reader"]
    assert rest.data("roles/list") == ["admin", "public", "reader"]
    rest.data("privilege_groups/create", privilegeGroupName="reading")
    rest.data("privilege_groups/add_privileges_to_group", privilegeGroupName="reading", privileges=["Search", "Query"])
    groups = rest.data("privilege_groups/list")["privilegeGroups"]
    assert {"privilegeGroupName": "reading", "privileges": "Query,Search"} in groups
    one = {"roleName": "reader", "objectType": "Collection", "objectName": "books", "privilege": "Insert"}
    wide = {"roleName": "reader", "privilege": "reading", "collectionName": "books", "dbName": "default"}
    rest.data("roles/grant_privilege", **one)
    rest.data("roles/grant_privilege_v2", **wide)
    shown = {"objectName": "books", "dbName": "default", "grantor": "root"}
    assert rest.data("roles/describe", roleName="reader") == [
        {"objectType": "Collection", "privilege": "Insert", **shown},
        {"objectType": "Global", "privilege": "reading", **shown},
    ]
    rest.data("roles/revoke_privilege", **one)
    rest.data("roles/revoke_privilege_v2", **wide)
    rest.data("users/revoke_role", userName="ada", roleName="reader")
    rest.data("roles/drop", roleName="reader")
    rest.data("privilege_groups/drop", privilegeGroupName="reading")
    rest.data("users/drop", userName="ada")
    assert rest.data("users/list") == ["root"]


def test_run_analyzer_returns_requested_details(rest: RestClient) -> None:
    def tokens(**request: Any) -> Any:
        return rest.data("common/run_analyzer", text=["Red"], **request)["results"][0]["tokens"]

    detail = {"token": "red", "startOffset": 0, "endOffset": 3, "position": 0, "positionLength": 1}
    assert tokens() == [{"token": "red"}]
    assert tokens(withDetail=True) == [detail]
    assert tokens(withHash=True)[0].keys() == {"token", "hash"}


def test_openapi_document_lists_every_path(rest: RestClient) -> None:
    from openapi_spec_validator import validate

    status, response = rest.send("GET", "/openapi.json")
    document: dict[str, Any] = json.loads(response)
    assert status == 200
    validate(document)
    assert set(document["paths"]) == {f"/v2/vectordb/{one}" for one in PATHS} | {
        f"/elanus/{one}" for one in ELANUS_PATHS
    }
    assert b"openapi.json" in rest.send("GET", "/docs")[1]


def test_version_1(rest: RestClient) -> None:
    def call(method: str, path: str, **body: Any) -> Any:
        status, response = rest.send(method, f"/v1/vector/{path}", json.dumps(body).encode() if body else b"")
        parsed = json.loads(response)
        assert (status, parsed["code"]) == (200, 200), response
        return parsed["data"]

    call("POST", "collections/create", collectionName="old", dimension=2)
    keys = call("POST", "insert", collectionName="old", data=[{"vector": [1, 2]}, {"vector": [5, 6]}])["insertIds"]
    assert call("POST", "search", collectionName="old", vector=[5, 6], limit=1)[0]["id"] == keys[1]
    call("POST", "delete", collectionName="old", id=keys[0])
    assert "old" in call("GET", "collections")
    described = call("GET", "collections/describe?collectionName=old")
    assert described["fields"][1]["type"] == "FloatVector(2)"
    assert described["indexes"] == [{"indexName": "vector_idx", "fieldName": "vector", "metricType": "L2"}]
    _, missing = rest.send("POST", "/v1/vector/collections/drop", b'{"collectionName": "nobody"}')
    assert json.loads(missing)["code"] == 100
