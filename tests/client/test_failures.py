"""What both clients do when a server refuses, stalls, closes connections or lacks the direct protocol.

The server is Elanus's HTTP layer with scripted methods, which records every request that it runs.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from pymilvus import FieldOp, MilvusException
from pymilvus.grpc_gen import common_pb2, milvus_pb2

import elanus
from elanus.client.routes import SERVICE
from elanus.http import http1
from elanus.http.application import GrpcCall, GrpcError, Method
from elanus.http.direct import DirectConnection
from elanus.http.grpc import Status
from tests.http.sites import Served, delayed_link, serving

pytestmark = pytest.mark.slow
STALL, DROP = "stall", "drop"


class ScriptedServer:
    """Answers each write by the next entry of `script`, or else with success."""

    def __init__(self, served: Served) -> None:
        self.served = served
        self.script: list[Any] = []
        self.transports: list[str] = []
        """For each write that was run, "direct" or "grpc"."""
        methods: Any = served.server._host.site.methods
        methods[f"{SERVICE}Connect".encode()] = Method(self._connect)
        methods[f"{SERVICE}DescribeCollection".encode()] = Method(self._describe)
        for name in ("Insert", "Upsert"):
            methods[f"{SERVICE}{name}".encode()] = Method(self._insert)

    async def _connect(self, message: bytes, call: GrpcCall) -> bytes:
        return b""

    async def _describe(self, message: bytes, call: GrpcCall) -> bytes:
        name = milvus_pb2.DescribeCollectionRequest.FromString(message).collection_name
        kinds = {"is_primary_key": True, "autoID": name == "automatic", "is_partition_key": name == "tenants"}
        schema = {"fields": [{"name": "id", "data_type": "Int64", **kinds}]}
        return bytes(milvus_pb2.DescribeCollectionResponse(schema=schema).SerializeToString())

    async def _insert(self, message: bytes, call: GrpcCall) -> bytes:
        self.transports.append("direct" if type(call).__module__.endswith("direct") else "grpc")
        step = self.script.pop(0) if self.script else common_pb2.Status()
        if isinstance(step, GrpcError):
            raise step
        if step in (STALL, DROP):
            if step == DROP:
                self.on_direct_connections(DirectConnection.cut)
            await self.served._hold(b"", call)
        return bytes(milvus_pb2.MutationResult(status=step, insert_cnt=1).SerializeToString())

    def on_direct_connections(self, action: Callable[[DirectConnection], None]) -> None:
        for connection in tuple(self.served.server._host.connections):
            if isinstance(connection, DirectConnection):
                action(connection)


class Caller:
    """Calls a synchronous or an asynchronous client."""

    def __init__(self, runner: asyncio.Runner, port: int, is_async: bool) -> None:
        self._runner = runner
        uri = f"http://127.0.0.1:{port}"
        self.client: Any = self._result((elanus.connect_async if is_async else elanus.connect)(uri, dedicated=True))

    def _result(self, value: Any) -> Any:
        return self._runner.run(value) if inspect.iscoroutine(value) else value

    def insert(self, **options: Any) -> Any:
        return self._result(self.client.insert("notes", {"id": 1}, **options))["insert_count"]

    def call(self, method: str, *args: Any, **options: Any) -> Any:
        return self._result(getattr(self.client, method)(*args, **options))

    def close(self) -> None:
        self._result(self.client.close())


@pytest.fixture
def server() -> Iterator[ScriptedServer]:
    with serving() as served:
        yield ScriptedServer(served)


@pytest.fixture(params=["sync", "async"])
def connect(server: ScriptedServer, request: pytest.FixtureRequest) -> Iterator[Callable[..., Caller]]:
    callers: list[Caller] = []
    with asyncio.Runner() as runner:

        def made(port: int = server.served.port) -> Caller:
            callers.append(Caller(runner, port, request.param == "async"))
            assert callers[-1].insert() == 1  # with the schema cached, the next call takes the fast path
            return callers[-1]

        yield made
        for caller in callers:
            caller.close()


def test_a_refused_call_runs_once(server: ScriptedServer, connect: Callable[..., Caller]) -> None:
    caller = connect()
    server.script = [common_pb2.Status(code=1100, reason="no"), GrpcError(Status.PERMISSION_DENIED, "not you")]
    with pytest.raises(MilvusException) as refused:
        caller.insert()
    assert (refused.value.code, refused.value.message) == (1100, "no")
    with pytest.raises(grpc.RpcError) as denied:
        caller.insert()
    assert (denied.value.code(), denied.value.details()) == (grpc.StatusCode.PERMISSION_DENIED, "not you")
    assert server.transports == ["direct"] * 3


def test_a_rate_limited_call_is_retried_unless_told_not_to(
    server: ScriptedServer, connect: Callable[..., Caller]
) -> None:
    caller = connect()
    server.script = [common_pb2.Status(code=8, reason="slow down")] * 2
    assert caller.insert() == 1
    assert server.transports == ["direct"] * 4
    server.script = [common_pb2.Status(code=8, reason="slow down")]
    with pytest.raises(MilvusException, match="slow down"):
        caller.insert(retry_on_rate_limit=False)


def test_a_timeout_cancels_the_call(server: ScriptedServer, connect: Callable[..., Caller]) -> None:
    caller = connect()
    server.script = [STALL]
    with pytest.raises(grpc.RpcError) as late:
        caller.insert(timeout=0.3)
    assert late.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    server.served.until(lambda: server.served.ended == server.served.begun)
    server.script = []
    assert caller.insert() == 1


@pytest.mark.parametrize("action", [DirectConnection.retire, DirectConnection.cut])
def test_a_write_after_the_server_closed_the_connection_runs_once(
    server: ScriptedServer, connect: Callable[..., Caller], action: Callable[[DirectConnection], None]
) -> None:
    caller = connect()
    server.served.until(lambda: server.on_direct_connections(action) is None)
    server.served.until(lambda: True)
    assert caller.insert(retry_times=0) == 1
    assert server.transports == ["direct"] * 2


def test_a_write_whose_connection_broke_is_resent_only_if_that_adds_nothing(
    server: ScriptedServer, connect: Callable[..., Caller]
) -> None:
    caller = connect()
    appending = {"field_ops": {"tags": FieldOp.array_append()}}
    adding = [("insert", "tenants", {}), ("upsert", "automatic", {}), ("upsert", "notes", appending)]
    for method, name, options in adding:
        server.script, server.transports = [DROP], []
        with pytest.raises(MilvusException, match=r"outcome of \w+ is unknown"):
            caller.call(method, name, {"id": 1}, **options)
        assert len(server.transports) == 1
    for method, name in ("insert", "notes"), ("upsert", "tenants"):
        server.script, server.transports = [DROP], []
        caller.call(method, name, {"id": 1})
        assert len(server.transports) == 2
    server.script = [DROP]
    with pytest.raises(MilvusException, match="Retry run out"):
        caller.insert(retry_times=0)


def test_a_server_without_the_protocol_is_asked_once(
    server: ScriptedServer, connect: Callable[..., Caller], monkeypatch: pytest.MonkeyPatch
) -> None:
    request: list[Any] = []
    monkeypatch.setattr(http1, "_is_direct_upgrade", request.append)
    caller = connect()
    assert [caller.insert(), caller.insert()] == [1, 1]
    assert (server.transports, len(request), caller.client.is_direct) == (["grpc"] * 3, 1, False)


def test_a_port_that_speaks_only_http2_is_called_through_grpc(
    server: ScriptedServer, connect: Callable[..., Caller], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http1.Http1Connection, "data_received", lambda connection, data: connection.cut())
    assert connect().insert() == 1
    assert server.transports == ["grpc"] * 2


def test_a_tcp_relay_passes_the_protocol(server: ScriptedServer, connect: Callable[..., Caller]) -> None:
    with delayed_link(server.served, 0.001) as port:
        caller = connect(port)
        assert caller.insert() == 1
        caller.close()
    assert server.transports == ["direct"] * 2


def test_the_http_proxy_of_the_environment_is_used(
    server: ScriptedServer, connect: Callable[..., Caller], monkeypatch: pytest.MonkeyPatch
) -> None:
    tunnels: list[bytes] = []

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tunnels.append((await reader.readuntil(b"\r\n\r\n")).split()[1])
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", server.served.port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer), return_exceptions=True)

    proxy = server.served.run(asyncio.start_server(tunnel, "127.0.0.1", 0))
    monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
    monkeypatch.setenv("no_grpc_proxy", "")
    assert connect().insert() == 1
    assert server.transports == ["direct"] * 2
    assert tunnels == [b"127.0.0.1:%d" % server.served.port] * 2  # gRPC's and ours
    server.served.loop.call_soon_threadsafe(proxy.close)
