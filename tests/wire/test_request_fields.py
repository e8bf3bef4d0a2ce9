"""Every request field that a client can set is read, rejected, or ignored for a stated reason.

Requests are built with the installed pymilvus's classes, and their fields are found by walking its descriptors. A field
counts as read if setting it changes the decoded result of some sample.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import pytest
from google.protobuf.message import DecodeError
from pymilvus.grpc_gen import common_pb2, milvus_pb2, schema_pb2

from elanus.access.restore import RestorePolicy
from elanus.base.errors import ElanusError
from elanus.model.errors import UnsupportedError
from elanus.model.requests import NewUserRequest
from elanus.model.types import DataType
from elanus.wire.convert import decode, decode_data
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse, parse_rows
from elanus.wire.proto.request_fields import HARMLESS, READ, is_harmless
from elanus.wire.rpc_table import CALLS

type Decoder = Callable[[bytes, str], Any]
ERROR = "refused:"
QUERIES = common_pb2.PlaceholderGroup(placeholders=[{"type": 101, "values": [b"1234"]}]).SerializeToString()
SEARCH = milvus_pb2.SearchRequest(placeholder_group=QUERIES)
COLUMNS = [{"fields_data": [{"type": kind, "field_name": "f"}]} for kind in DataType]
SAMPLES: dict[str, list[dict[str, Any]]] = {
    "InsertRequest": COLUMNS,
    "UpsertRequest": COLUMNS,
    "SearchRequest": [{"placeholder_group": QUERIES}],
    "HybridSearchRequest": [{"requests": [SEARCH]}],
    "PlaceholderGroup": [{"placeholders": [{"type": 101, "values": [b"1234"]}]}],
    "CollectionSchema": [{"fields": [{"data_type": kind}]} for kind in DataType],
    "FieldSchema": [{"data_type": kind} for kind in DataType],
    "AlterCollectionFieldRequest": [{"field_name": "f"}],
    "LoadPartitionsRequest": [{"partition_names": ["p"]}],
    "ReleasePartitionsRequest": [{"partition_names": ["p"]}],
    "FlushRequest": [{"collection_names": ["c"]}],
    "BatchDescribeCollectionRequest": [{"collection_name": ["c"]}, {"collectionID": [1]}],
    "GetMetricsRequest": [{"request": '{"metric_type": "system_info"}'}],
    "GetCompactionPlansRequest": [{}, {"collection_name": "c"}],
}
"""For each message, the fields that must be set for the others to matter; an older pymilvus may lack them."""
COUNTS_ELSEWHERE = {"RoleEntity.description"}
"""Read only when a role is created; other requests use just the role's name."""


def create_collection(schema: bytes, database: str) -> Any:
    return decode.create_collection(milvus_pb2.CreateCollectionRequest(schema=schema).SerializeToString(), database)


def add_field(schema: bytes, database: str) -> Any:
    return decode.add_field(milvus_pb2.AddCollectionFieldRequest(schema=schema).SerializeToString(), database)


def search(group: bytes, database: str) -> Any:
    return decode_data.search(milvus_pb2.SearchRequest(placeholder_group=group).SerializeToString(), database)


def requests() -> dict[str, tuple[Any, Decoder]]:
    """Return the class and decoder of every non-empty request, and of messages that requests embed as bytes."""
    service = milvus_pb2.DESCRIPTOR.services_by_name["MilvusService"].methods_by_name
    found = {
        name: (getattr(milvus_pb2, service[name].input_type.name), call.decode)
        for name, call in CALLS.items()
        if call.decode not in (decode.nothing, decode.connect) and name in service
    }
    return found | {
        "schema": (schema_pb2.CollectionSchema, create_collection),
        "field": (schema_pb2.FieldSchema, add_field),
        "placeholders": (common_pb2.PlaceholderGroup, search),
    }


def is_map(field: Any) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def give(message: Any, field: Any) -> None:
    """Set a field to a non-default value."""
    if is_map(field):
        value = field.message_type.fields_by_name["value"]
        if value.message_type is None:
            getattr(message, field.name)["k"] = plain_value(value)
        else:
            give(getattr(message, field.name)["k"], telling(value.message_type))
    elif field.message_type is not None:
        held = getattr(message, field.name)
        give(held.add() if field.is_repeated else held, telling(field.message_type))
    elif field.is_repeated:
        getattr(message, field.name).append(plain_value(field))
    else:
        setattr(message, field.name, plain_value(field))


def telling(descriptor: Any) -> Any:
    """Return a field that makes the message non-empty."""
    return next((one for one in descriptor.fields if not is_harmless(descriptor.name, one.name)), descriptor.fields[0])


def plain_value(field: Any) -> Any:
    if field.enum_type is not None:
        return field.enum_type.values[-1].number
    if field.type == field.TYPE_BOOL:
        return True
    return {field.TYPE_STRING: "x", field.TYPE_BYTES: b"x"}.get(field.type, 7)


def reached(message: Any, field: Any) -> Any:
    """Return the message in a field, or the first if it is repeated, creating it if needed."""
    held = getattr(message, field.name)
    if is_map(field):
        return held["k"]
    if field.is_repeated:
        return held[0] if held else held.add()
    held.SetInParent()
    return held


def shown(value: Any) -> str:
    """Return a representation that includes the passwords that `repr` hides."""
    return f"{value!r} {msgspec.to_builtins(value) if isinstance(value, NewUserRequest | RestorePolicy) else ''}"


def outcome(decoder: Decoder, message: Any) -> str:
    """Return the decoded request as text, or an ERROR."""
    try:
        # Ignore addresses and the pattern number that repeated searches get.
        return re.sub(r" at 0x\w+|pattern=\d+", "", shown(decoder(message.SerializeToString(), "")))
    except (ElanusError, DecodeError) as error:
        return f"{ERROR} {error}"


def outcomes(kind: Any, decoder: Decoder, way: tuple[Any, ...], field: Any) -> list[tuple[str, str]]:
    """Return each sample's decoded result without and with the field."""
    found = []
    for sample in SAMPLES.get(kind.DESCRIPTOR.name, [{}]):
        request = kind(**{name: value for name, value in sample.items() if name in kind.DESCRIPTOR.fields_by_name})
        target = request
        for step in way:
            target = reached(target, step)
        before = outcome(decoder, request)
        give(target, field)
        found.append((before, outcome(decoder, request)))
    return found


def ignored(kind: Any, decoder: Decoder, way: tuple[Any, ...], descriptor: Any) -> Iterator[str]:
    """Yield the fields, at any depth, that are accepted and have no effect without a listed reason."""
    for field in descriptor.fields:
        name = f"{descriptor.name}.{field.name}"
        found = outcomes(kind, decoder, way, field)
        is_read = any(before != after for before, after in found)
        if is_harmless(descriptor.name, field.name):
            assert not is_read, f"{name} is listed as harmless, but is read"
        elif not is_read:
            is_refused = all(after.startswith(ERROR) for _, after in found)
            yield from () if is_refused or name in COUNTS_ELSEWHERE else (name,)
        elif field.message_type is not None and not all(name in after for _, after in found):
            held = field.message_type.fields_by_name["value"].message_type if is_map(field) else field.message_type
            if held is not None and held not in [descriptor, *(step.containing_type for step in way)]:
                yield from ignored(kind, decoder, (*way, field), held)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(requests()))
def test_no_field_is_ignored(name: str) -> None:
    kind, decoder = requests()[name]
    assert list(ignored(kind, decoder, (), kind.DESCRIPTOR)) == []


def test_listed_names_are_those_of_the_protocol() -> None:
    catalogue = messages()
    for message, names in READ.items():
        assert names == names & set(getattr(catalogue, message).DESCRIPTOR.fields_by_name), message
    assert not [name for name in HARMLESS if "." in name and name.split(".")[0] not in READ]


def test_the_id_beside_a_database_name_changes_nothing() -> None:
    """The Node.js client has a field for it; Milvus uses the name."""
    request = milvus_pb2.AlterDatabaseRequest(db_name="d", db_id="7")
    assert parse("AlterDatabaseRequest", request.SerializeToString()).db_name == "d"


@pytest.mark.parametrize("read", [parse, parse_rows])
@pytest.mark.parametrize("padding", [0, 100_000], ids=["small", "large"])
def test_unread_fields_are_rejected_at_any_depth_and_size(read: Callable[[str, bytes], Any], padding: int) -> None:
    request = milvus_pb2.SearchRequest(collection_name="c", dsl="x" * padding)
    request.expr_template_values["k"].array_val.long_data.data.append(1)
    whole = partial(read, "SearchRequest")
    assert whole(request.SerializeToString()).collection_name == "c"
    assert whole(request.SerializeToString() + b"\x82\x01\x00\xd8\x3e\x00").collection_name == "c"
    request.search_params.add(key="a").MergeFromString(b"\xd8\x3e\x01")
    with pytest.raises(UnsupportedError, match="field 1003 of KeyValuePair"):
        whole(request.SerializeToString())
    del request.search_params[:]
    request.expr_template_values["k"].array_val.long_data.MergeFromString(b"\xd8\x3e\x01")
    with pytest.raises(UnsupportedError, match="field 1003 of LongArray"):
        whole(request.SerializeToString())
    request.namespace = "n"
    with pytest.raises(UnsupportedError, match=r"SearchRequest\.namespace"):
        whole(request.SerializeToString())
