"""Converts the requests and responses of the file resource calls."""

from __future__ import annotations

from collections.abc import Iterable

from elanus.model.file_resources import FileResource
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse


def decode_add(data: bytes, database: str) -> FileResource:
    message = parse("AddFileResourceRequest", data)
    return FileResource(message.name, message.path)


def decode_remove(data: bytes, database: str) -> FileResource:
    return FileResource(parse("RemoveFileResourceRequest", data).name)


def encode_list(resources: Iterable[FileResource]) -> bytes:
    shown = [{"name": one.name, "path": one.path} for one in resources]
    data: bytes = messages().ListFileResourcesResponse(status={}, resources=shown).SerializeToString()
    return data
