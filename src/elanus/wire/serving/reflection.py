"""The gRPC server reflection service, from which tools such as grpcurl and Postman learn the API.

It describes only the public protocol definitions, so like the health service it needs no credentials.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool

from elanus.base import protobuf
from elanus.base.errors import CorruptedError
from elanus.base.protobuf import chunk, integer
from elanus.http.application import GrpcError
from elanus.http.grpc import Status
from elanus.wire.proto.messages import SERVICE, messages

PATHS: Final = tuple(
    f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo".encode() for version in ("v1", "v1alpha")
)
_SERVICES: Final = (SERVICE, "grpc.health.v1.Health")
_NOT_FOUND: Final = 5
# Field numbers of ServerReflectionRequest and ServerReflectionResponse.
_FILE_BY_NAME, _FILE_BY_SYMBOL, _FILE_BY_EXTENSION, _EXTENSIONS_OF_TYPE, _LIST_SERVICES = range(3, 8)
_ORIGINAL_REQUEST, _FILES, _EXTENSION_NUMBERS, _SERVICE_NAMES, _ERROR = 2, 4, 5, 6, 7


def respond(request: bytes) -> bytes:
    """Return the response to one ServerReflectionRequest. Raises GrpcError if the request is malformed."""
    try:
        result = _result(protobuf.fields(request))
    except KeyError:
        result = chunk(_ERROR, integer(1, _NOT_FOUND) + chunk(2, b"no such file, symbol or extension"))
    except CorruptedError, UnicodeDecodeError:
        raise GrpcError(Status.INVALID_ARGUMENT, "the reflection request cannot be parsed") from None
    return chunk(_ORIGINAL_REQUEST, request) + result


def _result(request: protobuf.Fields) -> bytes:
    """Return the response field for a request. Raises KeyError if it names something unknown."""
    if _LIST_SERVICES in request:
        return chunk(_SERVICE_NAMES, b"".join(chunk(1, chunk(1, name.encode())) for name in _SERVICES))
    pool = _pool()
    if _FILE_BY_NAME in request:
        return _files(pool.FindFileByName(protobuf.content(request, _FILE_BY_NAME).decode()))
    if _FILE_BY_SYMBOL in request:
        symbol = protobuf.content(request, _FILE_BY_SYMBOL).decode()
        service, _, method = symbol.rpartition(".")
        if service in _SERVICES and method in pool.FindServiceByName(service).methods_by_name:
            symbol = service  # the pool does not index methods
        return _files(pool.FindFileContainingSymbol(symbol))
    if _FILE_BY_EXTENSION in request:
        requested = protobuf.fields(protobuf.content(request, _FILE_BY_EXTENSION))
        return _files(_extensions(protobuf.content(requested, 1))[protobuf.number(requested, 2)].file)
    if _EXTENSIONS_OF_TYPE in request:
        name = protobuf.content(request, _EXTENSIONS_OF_TYPE)
        return chunk(_EXTENSION_NUMBERS, chunk(1, name) + b"".join(integer(2, one) for one in _extensions(name)))
    raise GrpcError(Status.INVALID_ARGUMENT, "the reflection request asks for nothing")


def _extensions(message: bytes) -> dict[int, Any]:
    """Return the extensions of a message type by field number."""
    return {one.number: one for one in _pool().FindAllExtensions(_pool().FindMessageTypeByName(message.decode()))}


@cache
def _files(file: Any) -> bytes:
    """Return the response field with a file's descriptor, followed by those of all its dependencies."""
    files = [file]
    for one in files:
        files += [dependency for dependency in one.dependencies if dependency not in files]
    return chunk(_FILES, b"".join(chunk(1, one.serialized_pb) for one in files))


@cache
def _pool() -> Any:
    pool = descriptor_pool.DescriptorPool()
    for file in (*messages().files, _health_file()):
        pool.AddSerializedFile(file)
    return pool


def _health_file() -> bytes:
    """Return the serialized descriptor of the standard health service."""
    field = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(
        name="grpc/health/v1/health.proto", package="grpc.health.v1", syntax="proto3"
    )
    request, response = ".grpc.health.v1.HealthCheckRequest", ".grpc.health.v1.HealthCheckResponse"
    file.message_type.add(name="HealthCheckRequest").field.add(
        name="service", number=1, label=field.LABEL_OPTIONAL, type=field.TYPE_STRING
    )
    message = file.message_type.add(name="HealthCheckResponse")
    statuses = message.enum_type.add(name="ServingStatus")
    for number, name in enumerate(("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")):
        statuses.value.add(name=name, number=number)
    message.field.add(
        name="status", number=1, label=field.LABEL_OPTIONAL, type=field.TYPE_ENUM, type_name=f"{response}.ServingStatus"
    )
    service = file.service.add(name="Health")
    service.method.add(name="Check", input_type=request, output_type=response)
    service.method.add(name="Watch", input_type=request, output_type=response, server_streaming=True)
    return bytes(file.SerializeToString())
