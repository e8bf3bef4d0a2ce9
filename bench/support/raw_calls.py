"""Servers with one indexed collection, and calls that are serialized in advance so that only the server is measured."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import grpc
import numpy as np
from pymilvus import DataType, MilvusClient
from pymilvus.client.prepare import Prepare
from tests.support.launcher import name_root_password

from bench.support.server_process import Server, free_ports
from bench.systems.client import first_answer
from bench.systems.milvus import AS_ROOT, TOKEN, Milvus

NAME: Final = "plain"
INSERTED: Final = "inserted"
ROWS: Final = 20_000
DIM: Final = 384
MESSAGE_BYTES_MAX: Final = 512 << 20
MARK: Final = b"7777777777"
"""A placeholder in filters that makes each request unique."""
_SERVICE: Final = "/milvus.proto.milvus.MilvusService/"


@dataclass(frozen=True)
class Call:
    """A gRPC method and its serialized request. `MARK` in it is replaced by another number at each send.

    With `variants`, that number picks one of them to send instead.
    """

    method: str
    request: bytes
    variants: tuple[bytes, ...] = ()


def sender(port: int, call: Call) -> tuple[grpc.Channel, Callable[[int], bytes]]:
    """Return a new channel, and a function that sends the call with a number in place of `MARK`."""
    sizes = ("grpc.max_send_message_length", "grpc.max_receive_message_length")
    options = [("grpc.use_local_subchannel_pool", 1), *((name, MESSAGE_BYTES_MAX) for name in sizes)]
    channel = grpc.insecure_channel(f"127.0.0.1:{port}", options=options)
    method = channel.unary_unary(_SERVICE + call.method)
    marked = MARK in call.request

    def send(number: int) -> bytes:
        request = call.request.replace(MARK, b"%d" % (10 ** (len(MARK) - 1) + number)) if marked else call.request
        request = call.variants[number % len(call.variants)] if call.variants else request
        return bytes(method(request, timeout=120, metadata=AS_ROOT))

    return channel, send


def start(stack: ExitStack, source: Path | None, *options: str) -> tuple[Server, int]:
    """Start a server on a temporary directory, from this code or that in `source`. Return it and its port."""
    directory = Path(stack.enter_context(TemporaryDirectory(prefix="elanus-heavy-")))
    (port,) = free_ports(1)
    options = (*options, "--data", str(directory / "data"), "--port", str(port), "--metrics-port", "-1")
    environment = {} if source is None else {"PYTHONPATH": str(source.resolve())}
    environment |= name_root_password(options)
    command = (sys.executable, "-m", "elanus", "serve", *options)
    server = stack.enter_context(Server(command, directory / "server.log", environment, directory))
    first_answer(Milvus(port), 60)
    return server, port


def fill(port: int, vectors: np.ndarray) -> None:
    """Create one flushed and indexed collection to search, and an empty one for inserts."""
    client = MilvusClient(f"http://127.0.0.1:{port}", token=TOKEN)
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("source", DataType.INT64)
    schema.add_field("title", DataType.VARCHAR, max_length=64)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIM)
    index = client.prepare_index_params()
    index.add_index("vector", index_type="HNSW", metric_type="COSINE", params={"M": 16, "efConstruction": 100})
    for name in (NAME, INSERTED):
        client.create_collection(name, schema=schema, index_params=index, consistency_level="Bounded")
    for first in range(0, ROWS, 5000):
        client.insert(NAME, rows_of(vectors, first, first + 5000))
    client.flush(NAME)
    while client.describe_index(NAME, "vector")["pending_index_rows"]:
        time.sleep(0.1)
    client.close()


def rows_of(vectors: np.ndarray, start: int, stop: int) -> list[dict[str, Any]]:
    """Return rows with these keys, reusing vectors if there are too few."""
    return [
        {"id": row, "source": row % 3, "title": f"x{row}", "vector": vectors[row % len(vectors)]}
        for row in range(start, stop)
    ]


def search_call(vectors: np.ndarray, limit: int, collection: str = NAME, **more: Any) -> Call:
    """Return a search call with one query per vector."""
    param = {"metric_type": "COSINE", "params": {}}
    request = Prepare.search_requests_with_expr(collection, "vector", param, limit, data=list(vectors), **more)
    return Call("Search", request.SerializeToString())


def varied(calls: Sequence[Call]) -> Call:
    """Return a call that sends these requests in turn."""
    return Call(calls[0].method, calls[0].request, tuple(call.request for call in calls))


def query_call(filter_text: str, fields: Sequence[str], **more: Any) -> Call:
    """Return a query call."""
    return Call("Query", Prepare.query_request(NAME, filter_text, list(fields), [], **more).SerializeToString())


def insert_call(port: int, rows: list[dict[str, Any]]) -> Call:
    """Return a call that inserts these rows into the collection that `fill` left empty."""
    with closing(MilvusClient(f"http://127.0.0.1:{port}", token=TOKEN)) as client:
        fields = client.describe_collection(INSERTED)["fields"]
    return Call("Insert", Prepare.row_insert_param(INSERTED, rows, "", fields).SerializeToString())
