"""No route below `/elanus/`, no read or write, and no method of the client drops a word that limits a request."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from pymilvus import AnnSearchRequest, MilvusException, RRFRanker
from pymilvus.exceptions import ParamError
from pymilvus.grpc_gen import milvus_pb2

import elanus
from elanus.client.factory import PlainClient
from elanus.model.errors import BadParameterError
from elanus.model.limiting_words import find_limit, fold_name
from elanus.wire.rest.checked_members import CheckedMembers
from elanus.wire.rest.elanus_paths import ELANUS_PATHS
from elanus.wire.rest.parse_body import body_of
from elanus.wire.serving import backup_http
from tests.wire.rest.rest_client import RestClient

WORDS_BY_VALUE: list[tuple[Any, str]] = [
    ("id == 1", "filter Filter expr where query_filter queryFilter filters fitler filtr exrp pre_filter expression"),
    ([1], "ids pks"),
    (True, "dryRun dry_run dry-run DRYRUN dryrn dry_rnu is_dry_run preview"),
    (90, "expires expiresIn expires_in_seconds expiresInSecond expiry ttl ttl_seconds expires_at exprires"),
    ("north", "partition partition_name partitionName partiton_name"),
    (["north"], "partitions partition_names partitionNames partiton_names"),
    ("10m", "asOf as_of asof as_off time timestamp before until travel_timestamp"),
]
WORDS = {word: value for value, words in WORDS_BY_VALUE for word in words.split()}
REQUIRED = {
    "set": {"a": 1},
    "asOf": "1h",
    "search": [{"data": [[1, 1]]}],
    "id": 7,
    "content": "",
    "message": "",
    "method": "Search",
    "actions": ["query"],
    "tags": {"a": "b"},
    "policyType": "permissive",
}


def post(rest: RestClient, route: str, **body: Any) -> dict[str, Any]:
    return json.loads(rest.send("POST", f"/elanus/{route}", json.dumps(body).encode())[1])


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[Any]:
    with elanus.connect(f"http://{address}") as connected:
        connected.create_collection("notes", 2, consistency_level="Strong")
        connected.insert("notes", [{"id": key, "vector": [1, key], "tenant": "ab"[key % 2]} for key in range(4)])
        yield connected


@pytest.mark.parametrize("route", ELANUS_PATHS)
def test_every_route_honours_or_refuses_every_word(route: str, rest: RestClient) -> None:
    kind = ELANUS_PATHS[route].body
    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    names = {fold_name(name): name for name in fields}
    for word, value in WORDS.items():
        name = names.get("filter" if word == "expr" else fold_name(word))
        body = {other: REQUIRED.get(other, "x") for other, field in fields.items() if field.required and other != name}
        if name is None:
            assert f"{word} would have no effect" in post(rest, route, **body, **{word: value})["message"]
        else:
            parsed = body_of(kind, json.dumps(body | {word: value}).encode(), CheckedMembers())
            assert getattr(parsed, fields[name].name) == value
    reply = json.loads(rest.send("POST", f"/elanus/{route}?dry_run=true", b"{}")[1])
    assert "put it in the body" in reply["message"]


def test_backup_routes_refuse_every_word(rest: RestClient) -> None:
    examples = {int: 1, str: "x", bytes: b"x"}
    for route, path in backup_http.PATHS.items():
        fields = msgspec.structs.fields(path.argument) if hasattr(path.argument, "__struct_fields__") else ()
        body = {field.encode_name: examples.get(field.type, ()) for field in fields if field.required}
        for word in WORDS.keys() - {field.encode_name for field in fields}:
            status, reply = rest.send("POST", f"/elanus/{route}", msgspec.msgpack.encode(body | {word: WORDS[word]}))
            assert status == backup_http.REFUSED and BadParameterError.__name__.encode() in reply, (route, word)


def methods_of(client: Any) -> Iterator[tuple[str, Any]]:
    for name in dir(type(client)):
        if not name.startswith("_") and inspect.isfunction(inspect.getattr_static(client, name)):
            yield name, getattr(client, name)


async def check_methods(client: Any) -> None:
    """Call each method with each word that is not its parameter. A call that got past the check would lack others."""
    for name, method in methods_of(client):
        parameters = inspect.signature(method).parameters
        if name in ("explain", "why_not") or len(parameters) == 0:
            continue
        for word in WORDS.keys() - parameters.keys():
            if (name, word) not in (("delete", "pks"), ("describe_index", "timestamp")):
                with pytest.raises(ParamError, match=f"{name} does not take {word}"):
                    result = method(**{word: WORDS[word]})
                    if inspect.isawaitable(result):
                        await result


@pytest.mark.slow
def test_every_client_method_honours_or_refuses_every_word(client: Any, address: str) -> None:
    async def check_all() -> None:
        await check_methods(client)
        with PlainClient(f"http://{address}") as plain:
            await check_methods(plain)
        async with await elanus.connect_async(f"http://{address}") as asynchronous:
            await check_methods(asynchronous)

    asyncio.run(check_all())
    for word in WORDS.keys() - {"filter", "ids", "partition_names"}:
        with pytest.raises(ParamError, match=f"argument {word};"):
            client.explain("notes", [[1, 1]], **{word: WORDS[word]})
        with pytest.raises(ParamError, match=f"argument {word};"):
            client.why_not("notes", [[1, 1]], id=1, **{word: WORDS[word]})


def test_refusals_give_the_right_name(client: Any, rest: RestClient) -> None:
    searches = [AnnSearchRequest([[1, 1]], "vector", {}, limit=10)]
    for advice, call in {
        "use filter": lambda: client.search("notes", [[1, 1]], where="id == 1"),
        "AnnSearchRequest": lambda: client.hybrid_search("notes", searches, RRFRanker(), filter="id == 1"),
        "use partition_name": lambda: client.delete("notes", filter="id >= 0", partition_names=["north"]),
        "use dry_run": lambda: client.update("notes", "id >= 0", {"tenant": "z"}, dryRun=True),
    }.items():
        with pytest.raises(ParamError, match=advice):
            call()
    assert "use expiresInSeconds" in post(rest, "keys/create", userName="root", expires="90d")["message"]
    nested = post(rest, "explain/hybrid_search", collectionName="notes", search=[{"data": [[1, 1]], "where": "id > 1"}])
    assert "use filter" in nested["message"]


def test_spellings_of_a_limit_never_cancel_each_other(client: Any, rest: RestClient) -> None:
    update = {"collection_name": "notes", "set": {"tenant": "z"}}
    for members in (
        {"filter": "", "expr": "id == 1", "dryRun": False, "dry_run": True},
        {"expr": "id == 1", "filter": "", "dry_run": True, "dryRun": False},
    ):
        assert post(rest, "update", **update, **members)["data"]["matched"] == 1
    assert "given twice" in post(rest, "update", **update, filter="id >= 0", expr="id == 1")["message"]
    assert client.query("notes", "tenant == 'z'") == []


def test_other_unknown_names_and_empty_limits_are_accepted(client: Any, rest: RestClient) -> None:
    reply = post(rest, "history", collectionName="notes", comment="x", dryRun=False, filter="", partitionNames=[])
    assert reply["code"] == 0 and "comment" in reply["warnings"][0]
    assert "warnings" not in post(rest, "history", collection_name="notes")
    assert rest.ask("entities/query", collectionName="notes", where="", comment="x")["code"] == 0
    with pytest.warns(RuntimeWarning, match="colour"):
        assert len(client.get("notes", [1], colour="red", filter="", as_of=None)) == 1
    harmless = """timeout timezone time_fields retry_times guarantee_timestamp filter_params exprParams num_partitions
        partition_key_field is_partition_key partition_key_isolation partial_update export requestId description"""
    assert [name for name in harmless.split() if find_limit(name)] == []


@pytest.mark.usefixtures("client")
def test_routes_of_milvus_that_read_or_write_drop_no_limit(rest: RestClient) -> None:
    def send(path: str, **body: Any) -> dict[str, Any]:
        path = path if path.startswith("/") else f"/v2/vectordb/{path}"
        return json.loads(rest.send("POST", path, json.dumps({"collectionName": "notes", **body}).encode())[1])

    search, everything = {"data": [[1, 1]]}, {"filter": "id >= 0"}
    rows = {"data": [{"id": 1, "vector": [1, 1]}]}
    for advice, path, body in [
        ("use partitionNames", "entities/search", search | {"partition_names": ["north"]}),
        ("into searchParams", "entities/search", search | {"radius": 1}),
        ("own filter", "entities/search", search | {"searchParams": {"expr": "id == 1"}}),
        ("use filter", "entities/search", search | {"search_params": {"filter": "id == 1"}}),
        (
            "own filter",
            "entities/hybrid_search",
            {"search": [search], "rerank": {"strategy": "rrf", "params": everything}},
        ),
        ("takes no filter", "entities/get", {"id": [1]} | everything),
        ("takes no limit", "entities/delete", everything | {"limit": 1}),
        ("use dbName", "entities/delete", everything | {"db_name": "other"}),
        ("use partitionName", "entities/insert", rows | {"partitionNames": ["north"]}),
        ("takes no dry run", "entities/upsert", rows | {"dryRun": True}),
        ("in the body", "entities/delete?dryRun=true", everything),
        ("takes no partition", "/v1/vector/delete", everything | {"partitionName": "north"}),
        ("takes no partition", "collections/truncate", {"partitionName": "north"}),
        ("takes no dry run", "collections/drop", {"dryRun": True}),
        ("takes no filter", "collections/get_stats", everything),
    ]:
        assert advice in send(path, **body)["message"], (path, body)
    assert send("/v1/vector/delete", id=[0], filter="id > 0")["code"] == 200
    assert [row["id"] for row in send("entities/query", expr="id < 2", comment="x")["data"]] == [0, 1]
    assert "no effect" not in send("roles/drop", roleName="none", dbName="default").get("message", "")
    assert send("partitions/list", partitionNames=["north"])["code"] == 0  # The Node.js client's type requires it.


def test_parameters_of_a_read_hold_no_limit(client: Any) -> None:
    for params in ({"expr": "id == 1"}, {"params": {"partition_names": ["north"]}}, {"params": {"rangeFilter": 1}}):
        for _ in range(2):  # The second call is a prepared statement.
            with pytest.raises(MilvusException, match="no effect in the search parameters"):
                client.search("notes", [[1, 1]], search_params=params)
    harmless = {"params": {"filter": "", "expr": None, "filter_threshold": 0.5, "radius": -1, "range_filter": 2}}
    assert len(client.search("notes", [[1, 1]], search_params=harmless)[0]) == 4
    with pytest.raises(ParamError, match="delete does not take limit"):
        client.delete("notes", filter="id >= 0", limit=1)

    stub = client._get_connection()._stub
    query = milvus_pb2.QueryRequest(collection_name="notes", expr="id >= 0", travel_timestamp=1)
    assert "travel_timestamp" in stub.Query(query).status.reason
    query.travel_timestamp = 0
    query.query_params.add(key="partition_names", value="north")
    assert "no effect in the query parameters" in stub.Query(query).status.reason
