"""Decodes REST request bodies as leniently as Go's `encoding/json`, which Milvus uses.

A null body or member counts as absent, names match in any case, unknown members are ignored, anything after the first
JSON value is ignored, and half of a surrogate pair becomes U+FFFD. Invalid UTF-8 is still rejected, because replacing
it would silently damage text in another encoding. Most bodies need none of this and are decoded in one pass.

Routes that read or delete, and all below `/elanus/`, refuse a limit that would be ignored (`checked_members`).
"""

from __future__ import annotations

import json
import re
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from elanus.model.errors import UnsupportedError
from elanus.wire.rest.caller import BadFormatError, MissingError
from elanus.wire.rest.checked_members import CheckedMembers

_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_MISSING_WORDS: Final = ("missing required field", "of length >= 1")
_UNSERVED: Final = frozenset(
    name.lower()
    for name in (
        *("orderByFields", "searchAggregation", "functionChains", "highlighter", "writeCondition"),
        *("externalSource", "externalField"),
    )
)
"""Members from later Milvus versions that change a call's meaning. A body type without them rejects them."""


def body_of(kind: type, data: bytes, check: CheckedMembers | None = None) -> Any:
    """Parse a body of type `kind`, with this `check` of its members.

    Raises RestError if it is invalid, UnsupportedError for unsupported members, and BadParameterError for a limit.
    """
    if not data.strip():
        raise BadFormatError("the request body should be nil, however {} is valid")
    try:
        try:
            return _decoder(kind).decode(data)
        except msgspec.DecodeError:
            value = _first_value(data)
            return msgspec.convert(_normalize(_shape(kind), {} if value is None else value, check), kind)
    except msgspec.ValidationError as error:
        if any(words in str(error) for words in _MISSING_WORDS):
            raise MissingError(error) from error
        raise BadFormatError(f"error: {error}") from error
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadFormatError(f"error: {error}") from error


def _first_value(data: bytes) -> Any:
    """Decode the first JSON value in `data`. Raises DecodeError or ValueError if there is none."""
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError:
        text = data.decode().lstrip(" \t\r\n")
        value, _ = json.JSONDecoder().raw_decode(text)
        repaired = _SURROGATE.sub("\ufffd", json.dumps(value, ensure_ascii=False))
        return msgspec.json.decode(repaired)  # Rejects NaN and Infinity, which `json` accepts.


@cache
def _decoder(kind: type) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


@cache
def _shape(kind: type) -> inspect.Type:
    return inspect.type_info(kind)


def _normalize(info: inspect.Type, value: Any, check: CheckedMembers | None) -> Any:
    """Normalize member names to those of the type, recursively, and drop null and unknown members."""
    if isinstance(info, inspect.UnionType):
        for one in info.types:
            value = _normalize(one, value, check)
    elif isinstance(info, inspect.StructType) and isinstance(value, dict):
        return _members(info, value, check)
    elif isinstance(info, inspect.ListType) and isinstance(value, list) and _is_typed(info.item_type):
        return [_normalize(info.item_type, one, check) for one in value if one is not None]
    elif isinstance(info, inspect.DictType) and isinstance(value, dict) and _is_typed(info.value_type):
        return {name: _normalize(info.value_type, one, check) for name, one in value.items() if one is not None}
    return value


def _is_typed(info: inspect.Type) -> bool:
    """Return whether items of this type are options. Rows and vectors are data, and keep their nulls."""
    return not isinstance(info, inspect.AnyType | inspect.DictType)


def _members(info: inspect.StructType, value: dict[str, Any], check: CheckedMembers | None) -> dict[str, Any]:
    known = {field.encode_name.lower(): field for field in info.fields}
    for name in value:
        if name.lower() in _UNSERVED and name.lower() not in known:
            raise UnsupportedError(name)
    if check is not None:
        value = check.rename(value, [field.encode_name for field in info.fields])
    members = {}
    for name, member in value.items():
        field = known.get(name.lower())
        if field is not None and member is not None:
            members[field.encode_name] = _normalize(field.type, member, check)
    return members
