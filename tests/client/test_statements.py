"""Prepared statements on a real server: they equal pymilvus's calls across changes, and obey what any request does."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
import msgspec
import numpy as np
import pytest
from pymilvus import DataType, MilvusClient, MilvusException
from pymilvus.grpc_gen import milvus_pb2

import elanus
from elanus.client import results, routes
from elanus.client.routes import SERVICE, frame_of
from elanus.http.direct_frames import STATEMENTS_MAX
from elanus.http.grpc import Status
from elanus.model.statements import STATEMENT_BYTES_MAX, Arguments
from elanus.wire.status import INTERNAL_CODE
from tests.client.test_equivalence import described
from tests.http.test_direct import DirectClient
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
READER = {"user": "reader", "password": "first-secret"}


def create_notes(client: Any, **options: Any) -> None:
    schema, indexes = client.create_schema(), client.prepare_index_params()
    schema.add_field("id", DataType.VARCHAR, is_primary=True, max_length=8)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("tenant", DataType.INT32, nullable=True)
    indexes.add_index("vector", "FLAT", metric_type="L2")
    client.create_collection("notes", schema=schema, index_params=indexes, **options)
    client.insert("notes", [note(key) for key in range(20)])


def note(key: int, turn: int = 0) -> dict[str, Any]:
    return {"id": f"ü{key}", "vector": [key, turn], "tenant": key % 4 or None}


def outcome(call: Callable[[], Any]) -> Any:
    try:
        return described(call())
    except grpc.RpcError as error:
        return error.code(), error.details()
    except MilvusException as error:
        return error.code, error.message


@pytest.fixture
def plain_replies(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the replies that came without protobuf, which only a bound plan gives."""
    counts, decode = Counter[str](), results._decode_plain
    monkeypatch.setattr(results, "_decode_plain", lambda reply: (counts.update(["plain"]), decode(reply))[1])
    return counts


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.extended)])
def test_statements_equal_pymilvus_across_changes(
    serve: Callable[..., LocalServer], plain_replies: Counter[str], seed: int
) -> None:
    rng, server = random.Random(seed), serve("--access")
    root = MilvusClient(server.uri, token="root:Milvus")
    create_notes(root, num_shards=2)
    root.create_user(*READER.values())
    root.create_role("readers")
    root.grant_role("reader", "readers")
    grant = ("readers", "CollectionReadOnly", "notes", "default")
    root.grant_privilege_v2(*grant)
    clients = elanus.connect(server.uri, **READER), MilvusClient(server.uri, **READER)

    def compare() -> list[Any]:
        seen = []
        for _ in range(6):
            x, fields = rng.random() * 20, rng.choice((["tenant"], ["tenant", "added"]))
            options = {"filter": "tenant != {n}", "filter_params": {"n": rng.randrange(4)}}
            for name, arguments in (
                ("search", {"data": [np.float32([x, 0])], "limit": 3, **options}),
                ("search", {"data": [[x, 1]], "limit": 3, "filter": f"tenant == {rng.randrange(4)}"}),
                ("get", {"ids": [f"ü{key}" for key in rng.sample(range(25), 2)]}),
                ("query", options),
            ):
                ours, theirs = (
                    outcome(partial(getattr(one, name), "notes", output_fields=fields, **arguments)) for one in clients
                )
                assert ours == theirs, (name, arguments, fields)
                seen.append(ours[0])
        return seen

    def revoke() -> None:
        root.revoke_privilege_v2(*grant)
        assert set(compare()) == {grpc.StatusCode.PERMISSION_DENIED}
        root.grant_privilege_v2(*grant)

    def restart() -> None:
        server.kill()
        serve("--access", "--port", server.address.rpartition(":")[2])
        root.load_collection("notes")

    def recreate() -> None:
        root.drop_collection("notes")
        create_notes(root)
        root.grant_privilege_v2(*grant)

    changes = [
        lambda: root.upsert("notes", [note(key, 1) for key in rng.sample(range(25), 5)]),
        lambda: root.delete("notes", filter=f"tenant == {rng.randrange(1, 4)}"),
        lambda: root.flush("notes"),
        lambda: root.add_collection_field("notes", "added", DataType.DOUBLE, nullable=True),
        *(revoke, restart, recreate),
    ]
    rng.shuffle(changes)
    for change in (compare, *changes):
        change()
        compare()
    assert plain_replies["plain"] > 30


def test_statements_are_counted_logged_and_limited(
    serve: Callable[..., LocalServer], plain_replies: Counter[str]
) -> None:
    server = serve("--set", "monitoring.request_log=all")
    client = elanus.connect(server.uri)
    create_notes(client)
    for key in range(5):
        assert client.search("notes", [[key, 0]], limit=1)[0][0].id == f"ü{key}"
    assert plain_replies["plain"] >= 3
    assert sum("Search" in line for line in server.errors().splitlines()) == 5
    client.alter_collection_properties("notes", {"collection.searchRate.max.vps": "0"})
    with pytest.raises(MilvusException, match="quota exceeded"):
        client.search("notes", [[1, 0]], limit=1)


def test_more_shapes_than_slots_and_a_server_without_statements(
    serve: Callable[..., LocalServer], plain_replies: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    uri = serve().uri
    create_notes(MilvusClient(uri))

    def search_all(client: Any) -> None:
        for limit in (1, 1, 2, 2, 3, 3, 1, 2, 3):
            assert len(client.search("notes", [[0, 0]], limit=limit)[0]) == limit

    monkeypatch.setattr(routes, "SLOTS", routes.SLOTS[:2])
    search_all(elanus.connect(uri, dedicated=True))
    assert plain_replies.pop("plain") >= 5
    monkeypatch.setattr(routes, "SLOTS", (b"?",))  # The server takes that for an unknown method, as earlier ones do.
    search_all(elanus.connect(uri, dedicated=True))
    assert not plain_replies


def test_bad_frames_are_refused_without_an_internal_error(serve: Callable[..., LocalServer]) -> None:
    rng, server = random.Random(1), serve()
    create_notes(MilvusClient(server.uri))
    params = [{"key": "topk", "value": "2"}]
    statements = {
        "Search": milvus_pb2.SearchRequest(collection_name="notes", search_params=params, consistency_level="Bounded"),
        "Query": milvus_pb2.QueryRequest(collection_name="notes", consistency_level="Bounded"),
    }
    valid = msgspec.msgpack.encode(Arguments("tenant in {n}", 0, None, {"n": [1, 2]}, "", bytes(8), 1))
    address: Any = SimpleNamespace(port=int(server.address.rpartition(":")[2]))
    with closing(DirectClient(address)) as client:

        def call(head: str, message: bytes) -> tuple[int, bytes]:
            client.socket.sendall(frame_of(head.encode(), message))
            response = client.read()
            assert response is not None
            return response

        assert call("0", valid)[0] == call(f"{STATEMENTS_MAX}={SERVICE}Query", b"")[0] == Status.UNIMPLEMENTED
        assert call(f"0={SERVICE}Insert", b"")[0] == Status.UNIMPLEMENTED
        for message in (b"\xff", bytes(STATEMENT_BYTES_MAX + 1)):
            assert call(f"0={SERVICE}Query", message)[0] == Status.INVALID_ARGUMENT
        for name, request in statements.items():
            assert call(f"0={SERVICE}{name}", request.SerializeToString()) == (0, b"")
            for _ in range(1000):
                arguments = bytearray(valid)
                for _ in range(rng.randint(1, 3)):
                    arguments[rng.randrange(len(valid))] = rng.choice((rng.randrange(256), 0, 0x7F, 0x90, 0xC0, 0xFF))
                status, body = call("0", bytes(arguments[: rng.choice((None, None, rng.randrange(len(valid))))]))
                if status:
                    assert body == b"the request cannot be parsed"
                elif body[0] == 0x0A:
                    assert milvus_pb2.BoolResponse.FromString(body).status.code != INTERNAL_CODE, arguments
    assert "Traceback" not in server.errors()
