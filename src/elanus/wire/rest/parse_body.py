"""Bodies of requests into values.

A body is taken as Milvus takes it: a member that is null counts as left out, names may differ in case, and members that
a call does not have are passed over. Most bodies have nothing of the kind and are decoded at once; only the others are
put right first.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from elanus.model.errors import UnsupportedError
from elanus.wire.rest.caller import BadFormatError, MissingError

_MISSING_WORDS: Final = ("missing required field", "of length >= 1")
_UNSERVED: Final = frozenset(
    name.lower()
    for name in (
        *("orderByFields", "searchAggregation", "functionChains", "highlighter", "writeCondition"),
        *("externalSource", "externalField"),
    )
)
"""Members of later versions that change what a call means, refused where a body has no such member."""


def body_of(kind: type, data: bytes) -> Any:
    """The body as its type. RestError says what is missing or wrong, UnsupportedError what is not served."""
    if not data.strip():
        raise BadFormatError("the request body should be nil, however {} is valid")
    try:
        try:
            return _decoder(kind).decode(data)
        except msgspec.ValidationError:
            return msgspec.convert(_meant(_shape(kind), msgspec.json.decode(data)), kind)
    except msgspec.ValidationError as error:
        if any(words in str(error) for words in _MISSING_WORDS):
            raise MissingError(error) from error
        raise BadFormatError(f"error: {error}") from error
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadFormatError(f"error: {error}") from error


@cache
def _decoder(kind: type) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


@cache
def _shape(kind: type) -> inspect.Type:
    return inspect.type_info(kind)


def _meant(info: inspect.Type, value: Any) -> Any:
    """What the type calls the members of objects, and no other ones."""
    if isinstance(info, inspect.UnionType):
        for one in info.types:
            value = _meant(one, value)
    elif isinstance(info, inspect.StructType) and isinstance(value, dict):
        return _members(info, value)
    elif isinstance(info, inspect.ListType) and isinstance(value, list) and _has_members(info.item_type):
        return [_meant(info.item_type, one) for one in value]
    elif isinstance(info, inspect.DictType) and isinstance(value, dict) and _has_members(info.value_type):
        return {name: _meant(info.value_type, one) for name, one in value.items()}
    return value


def _has_members(info: inspect.Type) -> bool:
    kinds = info.types if isinstance(info, inspect.UnionType) else (info,)
    return any(isinstance(kind, inspect.StructType) for kind in kinds)


def _members(info: inspect.StructType, value: dict[str, Any]) -> dict[str, Any]:
    known = {field.encode_name.lower(): field for field in info.fields}
    found = {}
    for name, member in value.items():
        field = known.get(name.lower())
        if field is not None:
            if member is not None:
                found[field.encode_name] = _meant(field.type, member)
        elif name.lower() in _UNSERVED:
            raise UnsupportedError(name)
    return found
