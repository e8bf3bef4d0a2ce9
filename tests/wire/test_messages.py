"""Protobuf messages are loaded from the installed pymilvus without importing it, and coexist with its own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pymilvus
import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from pymilvus.grpc_gen import common_pb2, milvus_pb2, schema_pb2

from elanus.wire.proto.messages import load_messages, messages
from elanus.wire.proto.milvus3_messages import add_milvus3_definitions


def test_pymilvus_is_not_imported() -> None:
    code = (
        "import sys, elanus.wire.serving.http_server; from elanus.wire.proto.messages import messages; messages();"
        "print([name for name in ('pymilvus', 'pandas') if name in sys.modules])"
    )
    message = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert message.stdout.strip() == "[]"


def test_classes_are_separate_but_wire_compatible() -> None:
    theirs = milvus_pb2.ShowCollectionsRequest(db_name="d", collection_names=["a", "b"])
    ours = messages().ShowCollectionsRequest
    assert ours is not milvus_pb2.ShowCollectionsRequest
    assert ours.FromString(theirs.SerializeToString()).collection_names == ["a", "b"]
    assert "NoSuchMessage" not in messages()


def test_two_catalogues_can_coexist() -> None:
    directory = str(Path(pymilvus.__file__).parent / "grpc_gen")
    other = load_messages(directory)
    assert other.Status is not messages().Status
    assert set(other.methods) == set(messages().methods)


@pytest.mark.parametrize("theirs", [common_pb2, schema_pb2, milvus_pb2], ids=["common", "schema", "milvus"])
def test_backported_fields_match_newest_protocol(theirs: Any) -> None:
    if "search_aggregation" not in milvus_pb2.SearchRequest.DESCRIPTOR.fields_by_name:
        pytest.skip("the installed pymilvus lacks these fields")
    provided = FileDescriptorProto(package=theirs.DESCRIPTOR.package)
    add_milvus3_definitions(provided)
    assert provided.message_type
    for message in provided.message_type:
        known = theirs.DESCRIPTOR.message_types_by_name[message.name].fields_by_number
        for field in message.field:
            own = known[field.number]
            kind = FieldDescriptorProto.TYPE_INT32 if own.type == FieldDescriptorProto.TYPE_ENUM else own.type
            assert (field.name, field.type) == (own.name, kind)
            assert (field.label == FieldDescriptorProto.LABEL_REPEATED) == own.is_repeated
            assert field.type_name.removeprefix(".") == (own.message_type.full_name if own.message_type else "")
            choice = message.oneof_decl[field.oneof_index].name if field.HasField("oneof_index") else ""
            assert choice == (own.containing_oneof.name if own.containing_oneof else "").removeprefix(f"_{own.name}")
