"""Encodes requests of millions of items without building an object for each, which protobuf's own classes would."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any

import msgspec
from google.protobuf.descriptor import FieldDescriptor

from elanus.base.protobuf import chunk, integer, varint
from elanus.wire.proto.messages import messages


class Repeated:
    """A list of `count` equal items."""

    def __init__(self, item: Any, count: int) -> None:
        self.item, self.count = item, count


@dataclass(frozen=True)
class Request:
    """A REST `route` with its body, or a gRPC method with its message's fields. An integer names an unknown field."""

    route: str
    members: dict[Any, Any]
    is_grpc: bool = False

    def encode(self) -> bytes:
        if self.is_grpc:
            return encode_message(messages().methods[self.route].request.DESCRIPTOR, self.members)
        return encode_json(self.members)


def encode_json(value: Any) -> bytes:
    def expand(items: Repeated) -> msgspec.Raw:
        return msgspec.Raw(b"[%b]" % ((encode_json(items.item) + b",") * items.count)[:-1])

    return msgspec.json.encode(value, enc_hook=expand)


def encode_message(descriptor: Any, members: dict[Any, Any]) -> bytes:
    parts = []
    for name, value in members.items():
        if isinstance(name, int):
            parts.append(integer(name, 0) * value.count)
            continue
        field = descriptor.fields_by_name[name]
        if isinstance(value, dict) and field.is_repeated:  # a map, or Milvus's pairs
            value = [{"key": key, "value": item} for key, item in value.items()]
        if isinstance(value, Repeated):
            parts.append(_encode_items(field, [value.item], value.count))
        else:
            parts.append(_encode_items(field, value if isinstance(value, list) else [value], 1))
    return b"".join(parts)


def _encode_items(field: Any, items: list[Any], repeats: int) -> bytes:
    if field.message_type is not None:
        return b"".join([chunk(field.number, encode_message(field.message_type, item)) for item in items]) * repeats
    if field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
        return (
            b"".join([chunk(field.number, item.encode() if isinstance(item, str) else item) for item in items])
            * repeats
        )
    if field.type == FieldDescriptor.TYPE_DOUBLE:
        return chunk(field.number, struct.pack(f"<{len(items)}d", *items) * repeats)
    if field.is_repeated:
        return chunk(field.number, b"".join(map(varint, items)) * repeats)
    return integer(field.number, items[0])
