"""A server enforces the authorization decision on every gRPC call and REST path."""

from __future__ import annotations

import asyncio
import http.client
import json
from base64 import b64encode
from collections.abc import Iterator
from typing import Any, Final

import grpc
import grpc.aio
import pytest

from elanus.base.runtime.system import real_runtime
from elanus.model.errors import RequestError
from elanus.model.limiting_words import find_write_limit
from elanus.model.requests import CollectionReply, CollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.wire.auth.authenticate import Authenticator
from elanus.wire.auth.authorize import AccessGate
from elanus.wire.proto.messages import SERVICE
from elanus.wire.rest.paths import PATHS
from elanus.wire.rpc_table import CALLS
from tests.access.authorization_cases import PASSWORD, USERS, Known, decision, request_of
from tests.support.plain_wire import make_http_server

BODY: Final = {
    "dbName": "default",
    "collectionName": "books",
    "newCollectionName": "scrolls",
    "aliasName": "tomes",
    "partitionName": "p",
    "partitionNames": ["p"],
    "indexName": "i",
    "indexParams": [{"fieldName": "vector", "indexName": "i", "metricType": "L2"}],
    "fieldName": "vector",
    "fieldParams": {"mmap.enabled": "true"},
    "properties": {"a": "b"},
    "propertyKeys": ["a"],
    "dimension": 2,
    "filter": "id > 0",
    "id": 1,
    "userName": "somebody",
    "password": "password",
    "newPassword": "password2",
    "roleName": "r",
    "objectType": "Collection",
    "objectName": "books",
    "privilege": "Insert",
    "privilegeGroupName": "g",
    "privileges": ["Insert"],
    "name": "rg",
    "resource_groups": {},
    "sourceRgName": "a",
    "targetRgName": "b",
    "replicaNum": 1,
    "files": [["f.parquet"]],
    "jobID": 1,
    "jobId": "1",
    "function": {"name": "f", "type": "BM25"},
    "functionName": "f",
    "FunctionName": "f",
    "collectionID": 1,
    "text": ["t"],
    "search": [{"data": [[1.0, 2.0]], "annsField": "vector"}],
    "snapshotName": "s",
    "sourceCollectionName": "books",
    "targetCollectionName": "scrolls",
    "targetS3Path": "exports/books",
    "snapshotMetadataURI": "exports/books/backup/b.moment",
    "pinId": 1,
}


class Nothing:
    """A frontend that knows one schema and rejects everything else, so that authorized calls have no effect."""

    async def describe_collection(self, request: CollectionRequest) -> CollectionReply:
        fields = (
            FieldSchema(field_id=100, name="id", data_type=DataType.INT64, is_primary=True),
            FieldSchema(field_id=101, name="vector", data_type=DataType.FLOAT_VECTOR, type_params={"dim": "2"}),
        )
        return CollectionReply(
            database="default",
            database_id=1,
            collection_id=5,
            name="books",
            schema=CollectionSchema(name="books", fields=fields),
            shard_count=1,
            virtual_channels=(),
            physical_channels=(),
            aliases=("tomes",),
            consistency_level=ConsistencyLevel.BOUNDED,
            properties={},
            partitions=(),
            created_timestamp=1,
            updated_timestamp=1,
        )

    def __getattr__(self, name: str) -> Any:
        async def refuse(*arguments: Any) -> Any:
            raise RequestError("it passed the gate")

        return refuse


class Served:
    """A server and the calls that it observed."""

    def __init__(self) -> None:
        self.observed: list[str] = []
        self.reports: list[BaseException] = []
        runtime = real_runtime(lambda name, error: self.reports.append(error))
        frontend: Any = Nothing()
        self.server = make_http_server(
            frontend,
            runtime,
            report=self.reports.append,
            observe=lambda name, *_: self.observed.append(name),
            gate=AccessGate(Known(), Authenticator(runtime)),
        )
        self.runtime = runtime


@pytest.fixture(scope="module")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    made = asyncio.new_event_loop()
    yield made
    made.close()


@pytest.fixture(scope="module")
def served(loop: asyncio.AbstractEventLoop) -> Iterator[tuple[Served, int]]:
    async def start() -> tuple[Served, int]:
        made = Served()
        return made, (await made.server.start(("127.0.0.1:0",)))[0]

    made, port = loop.run_until_complete(start())
    yield made, port
    loop.run_until_complete(made.server.stop(0.0))
    made.runtime.close()
    assert not made.reports


def tokens() -> dict[str, str]:
    """Return each caller's token; the caller '' sends none."""
    return {"": "", "wrong": "root:wrong-password", "unknown": f"nemo:{PASSWORD}"} | {
        user: f"{user}:{PASSWORD}" for user in USERS
    }


def test_grpc_enforces_authorization_decisions(loop: asyncio.AbstractEventLoop, served: tuple[Served, int]) -> None:
    async def outcome(channel: grpc.aio.Channel, name: str, token: str) -> grpc.StatusCode:
        metadata = (("authorization", b64encode(token.encode()).decode()),) if token else ()
        try:
            await channel.unary_unary(f"/{SERVICE}/{name}")(request_of(name).SerializeToString(), metadata=metadata)
        except grpc.aio.AioRpcError as error:
            return error.code()
        return grpc.StatusCode.OK

    async def call() -> list[str]:
        wrong = []
        async with grpc.aio.insecure_channel(f"127.0.0.1:{served[1]}") as channel:
            for user, token in tokens().items():
                for name in CALLS:
                    expected = grpc.StatusCode.UNAUTHENTICATED
                    if user in USERS:
                        expected = grpc.StatusCode.OK if decision(name, user) else grpc.StatusCode.PERMISSION_DENIED
                    if (got := await outcome(channel, name, token)) is not expected:
                        wrong.append(f"{name} by {user or 'nobody'}: {got}, not {expected}")
        return wrong

    wrong = loop.run_until_complete(call())
    assert not wrong, "\n".join(wrong)


BODIES: Final[dict[str, dict[str, Any]]] = {
    "entities/insert": {"data": [{"id": 1, "vector": [1.0, 2.0]}]},
    "entities/upsert": {"data": [{"id": 1, "vector": [1.0, 2.0]}]},
    "entities/search": {"data": [[1.0, 2.0]]},
    "collections/fields/add": {"schema": {"fieldName": "more", "dataType": "Int64", "nullable": True}},
    "collections/struct_fields/add": {
        "schema": {
            "fieldName": "s",
            "nullable": True,
            "fields": [{"fieldName": "part", "dataType": "Array", "elementDataType": "Int64"}],
        }
    },
    "collections/add_function_field": {
        "outputField": {"fieldName": "words", "dataType": "SparseFloatVector"},
        "indexParams": {"fieldName": "words", "indexType": "SPARSE_INVERTED_INDEX"},
    },
}
"""The fields that each path needs in addition to `BODY`."""


def body_for(path: str) -> dict[str, Any]:
    """Return a valid body. It has only those limits that the route takes, since some routes refuse others."""
    accepted = PATHS[path][0].__struct_encode_fields__
    members = BODY | BODIES.get(path, {})
    return {name: value for name, value in members.items() if name in accepted or not find_write_limit(name)}


OPEN_PATHS: Final = {
    "collections/describe": "whoever may see a collection is told what else they may know",
}


@pytest.mark.extended
def test_rest_enforces_authorization_decisions(loop: asyncio.AbstractEventLoop, served: tuple[Served, int]) -> None:
    server, port = served
    made: set[str] = set()

    def call() -> list[str]:
        wrong = []
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        for user, token in tokens().items():
            for path in PATHS:
                server.observed.clear()
                headers = {"Authorization": f"Bearer {token}"} if token else {}
                body = json.dumps(body_for(path))
                connection.request("POST", f"/v2/vectordb/{path}", body, headers)
                response = connection.getresponse()
                message = json.loads(response.read())
                made.update(server.observed)
                if user not in USERS:
                    expected = 401
                elif path in OPEN_PATHS:
                    expected = 200
                else:
                    expected = 200 if decision(server.observed[-1], user) else 403
                if response.status != expected:
                    wrong.append(f"{path} ({server.observed}) by {user or 'nobody'}: {response.status} {message}")
        return wrong

    wrong = loop.run_until_complete(loop.run_in_executor(None, call))
    assert not wrong, "\n".join(wrong)
    assert {"Insert", "Search", "Query", "CreateCredential", "DropCollection"} <= made
