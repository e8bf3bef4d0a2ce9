"""Milvus's protobuf messages, loaded from the installed `pymilvus` without importing it.

`import pymilvus` costs 0.3 s and 100 MB, and the default descriptor pool holds each message name only once per process.
So we parse the generated `*_pb2.py` files of the installed pymilvus, extract the serialized descriptors from their
syntax trees, and build the message classes in a private pool. This does not interfere with a pymilvus of any version
that is imported in the same process. Definitions that an older pymilvus lacks are added (`milvus3_messages`).

`messages()` returns the registry, which is built on first use. Its request classes have only the fields that this
server reads (`request_fields`).
"""

from __future__ import annotations

import ast
import importlib
import os
from dataclasses import dataclass
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from elanus.base.errors import InvariantError
from elanus.wire.proto.milvus3_messages import add_milvus3_definitions
from elanus.wire.proto.request_fields import READ, is_harmless

SERVICE: Final = "milvus.proto.milvus.MilvusService"
STATUS: Final = "milvus.proto.common.Status"
_ROOT_FILE: Final = "milvus.proto"
_GOOGLE_PREFIX: Final = "google/protobuf/"
_LOG_PACKAGE: Final = "milvus.proto.msg"
"""Package of Milvus's internal WAL messages, some of which have the same names as requests."""


@dataclass(frozen=True, slots=True)
class ServiceMethod:
    """One RPC of the service: its request and response classes, and whether it streams."""

    name: str
    request: Any
    response: Any
    streaming: bool


class Messages:
    """The message classes by unqualified name, and the service's methods.

    `unread` maps (message, field number) to the name of each request field that was removed from the classes.
    `files` are the serialized file descriptors with all their fields, each after its dependencies.
    """

    def __init__(
        self,
        classes: dict[str, Any],
        methods: dict[str, ServiceMethod],
        enums: dict[str, dict[str, int]],
        unread: dict[tuple[str, int], str],
        files: tuple[bytes, ...],
    ) -> None:
        self.files = files
        self._classes = classes
        vars(self).update(classes)  # Spares each request the calls of `__getattr__`.
        self.methods = methods
        self.enums = enums
        self.unread = unread

    def __getattr__(self, name: str) -> Any:
        try:
            return self._classes[name]
        except KeyError:
            raise AttributeError(f"the installed pymilvus has no message {name}") from None

    def __contains__(self, name: str) -> bool:
        return name in self._classes


@cache
def messages() -> Messages:
    """Return the message registry of the installed pymilvus."""
    return load_messages(_generated_directory())


def load_messages(directory: str) -> Messages:
    """Build a message registry from the `*_pb2.py` files in `directory`."""
    pool = descriptor_pool.DescriptorPool()
    files = _files(directory, _ROOT_FILE, set())
    unread: dict[tuple[str, int], str] = {}
    complete: list[bytes] = []
    for file in files:
        add_milvus3_definitions(file)
        complete.append(file.SerializeToString())
        unread |= _leave_out_unread(file)
        pool.AddSerializedFile(file.SerializeToString())
    classes: dict[str, Any] = {}
    enums: dict[str, dict[str, int]] = {}
    for file in files:
        if file.name.startswith(_GOOGLE_PREFIX):
            continue
        prefix = f"{file.package}." if file.package else ""
        for message in file.message_type:
            descriptor = pool.FindMessageTypeByName(prefix + message.name)
            classes[message.name] = message_factory.GetMessageClass(descriptor)
            for inner in descriptor.nested_types:
                classes.setdefault(inner.name, message_factory.GetMessageClass(inner))
        for enum in file.enum_type:
            enums[enum.name] = {value.name: value.number for value in enum.value}
    methods = {
        method.name: ServiceMethod(
            method.name,
            message_factory.GetMessageClass(method.input_type),
            message_factory.GetMessageClass(method.output_type),
            method.client_streaming or method.server_streaming,
        )
        for method in pool.FindServiceByName(SERVICE).methods
    }
    return Messages(classes, methods, enums, unread, tuple(complete))


def _generated_directory() -> str:
    spec = find_spec("pymilvus")
    if spec is None or not spec.submodule_search_locations:
        raise InvariantError("the pymilvus package, whose message definitions the wire needs, is not installed")
    return os.path.join(spec.submodule_search_locations[0], "grpc_gen")


def _files(directory: str, name: str, seen: set[str]) -> list[Any]:
    """Return the descriptors of a file and its imports, dependencies first."""
    if name in seen:
        return []
    seen.add(name)
    serialized = (
        _google_descriptor(name) if name.startswith(_GOOGLE_PREFIX) else _serialized_descriptor(directory, name)
    )
    file = descriptor_pb2.FileDescriptorProto.FromString(serialized)
    return [*(found for dependency in file.dependency for found in _files(directory, dependency, seen)), file]


def _leave_out_unread(file: Any) -> dict[tuple[str, int], str]:
    """Remove the request fields that are neither read nor harmless from a file. Return their names."""
    if file.package == _LOG_PACKAGE:
        return {}
    return {
        (message.name, field.number): field.name
        for message in file.message_type
        if message.name in READ
        for field in _narrow(message)
    }


def _narrow(message: Any) -> list[Any]:
    """Remove such fields from one message's descriptor and return them."""
    retained: list[Any] = []
    left_out: list[Any] = []
    for field in message.field:
        is_retained = field.name in READ[message.name] or is_harmless(message.name, field.name)
        (retained if is_retained else left_out).append(field)
    choices = sorted({field.oneof_index for field in retained if field.HasField("oneof_index")})
    for field in retained:
        if field.HasField("oneof_index"):
            field.oneof_index = choices.index(field.oneof_index)
    names = [message.oneof_decl[index] for index in choices]
    del message.field[:], message.oneof_decl[:]
    message.field.extend(retained)
    message.oneof_decl.extend(names)
    return left_out


def _google_descriptor(name: str) -> bytes:
    module = importlib.import_module(name.removesuffix(".proto").replace("/", ".") + "_pb2")
    serialized: bytes = module.DESCRIPTOR.serialized_pb
    return serialized


def _serialized_descriptor(directory: str, name: str) -> bytes:
    """Return the argument of the `AddSerializedFile(b'…')` call in the generated file."""
    path = os.path.join(directory, name.removesuffix(".proto") + "_pb2.py")
    source = SourceFileLoader(name, path).get_data(path)
    for statement in ast.parse(source).body:
        if not (isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Call)):
            continue
        function, arguments = statement.value.func, statement.value.args
        if isinstance(function, ast.Attribute) and function.attr == "AddSerializedFile" and len(arguments) == 1:
            serialized = ast.literal_eval(arguments[0])
            if isinstance(serialized, bytes):
                return serialized
    raise InvariantError(f"{path} holds no serialized descriptor")
