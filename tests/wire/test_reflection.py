"""gRPC server reflection, used as grpcurl uses it."""

from __future__ import annotations

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory

from elanus.base.protobuf import chunk, content, contents, fields, integer, number
from elanus.http.application import GrpcError
from elanus.wire.proto.messages import SERVICE
from elanus.wire.serving.reflection import PATHS, respond
from tests.wire.wire_serving import serving


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
def test_a_client_without_definitions_can_call_every_listed_service(path: bytes) -> None:
    with serving(kind="http") as served, grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
        reflect = channel.stream_stream(path.decode())
        (listed,) = reflect(iter([chunk(7, b"*")]), timeout=20)
        names = [content(fields(one), 1) for one in contents(fields(content(fields(listed), 6)), 1)]
        assert names == [SERVICE.encode(), b"grpc.health.v1.Health"]
        pool = descriptor_pool.DescriptorPool()
        for response in reflect(iter([chunk(4, name) for name in names]), timeout=20):
            waiting = list(contents(fields(content(fields(response), 4)), 1))
            added: set[bytes] = set()
            while ready := [file for file in waiting if set(contents(fields(file), 3)) <= added]:
                added |= {pool.AddSerializedFile(file).name.encode() for file in ready}
                waiting = [file for file in waiting if file not in ready]
            assert not waiting

        def call(service: str, name: str) -> object:
            response = message_factory.GetMessageClass(
                pool.FindServiceByName(service).methods_by_name[name].output_type
            )
            return response.FromString(channel.unary_unary(f"/{service}/{name}")(b"", timeout=20))

        assert str(call("grpc.health.v1.Health", "Check")).strip() == "status: SERVING"
        assert "version" in str(call(SERVICE, "GetVersion"))


@pytest.mark.parametrize(
    ("request_", "field"),
    [
        (chunk(3, b"schema.proto"), 4),
        (chunk(4, f"{SERVICE}.Search".encode()), 4),
        (chunk(4, b"milvus.proto.milvus.SearchRequest"), 4),
        (chunk(5, chunk(1, b"google.protobuf.MessageOptions") + integer(2, 1001)), 4),
        (chunk(6, b"google.protobuf.MessageOptions"), 5),
    ],
)
def test_lookups(request_: bytes, field: int) -> None:
    response = fields(respond(request_))
    assert content(response, 2) == request_
    assert content(response, field)


@pytest.mark.parametrize("request_", [chunk(3, b"no.proto"), chunk(4, f"{SERVICE}.No".encode()), chunk(6, b"No")])
def test_unknown_names_are_not_found(request_: bytes) -> None:
    assert number(fields(content(fields(respond(request_)), 7)), 1) == grpc.StatusCode.NOT_FOUND.value[0]


@pytest.mark.parametrize("request_", [b"", b"\xff", integer(4, 1), chunk(3, b"\xff")])
def test_malformed_requests_are_rejected(request_: bytes) -> None:
    with pytest.raises(GrpcError):
        respond(request_)
