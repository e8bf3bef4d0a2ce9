"""Converts the requests and responses of the calls of row-level security."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest
from elanus.model.row_policies import (
    DeleteTagsRequest,
    PrincipalRequest,
    PutRowPolicyRequest,
    RowAction,
    RowPolicy,
    RowPolicyRequest,
    SetTagsRequest,
    Tags,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse

_UNKNOWN, _PERMISSIVE, _RESTRICTIVE = 0, 1, 2
_TAGS: Final = msgspec.json.Decoder(dict[str, Any])


class ListPrincipalsRequest(CollectionRequest, frozen=True, kw_only=True):
    """Lists the principals that have tags, or only counts them."""

    counts: bool = False


def _target(message: Any, database: str) -> dict[str, Any]:
    return {"database": message.db_name or database, "collection": message.collection_name}


def decode_put(request_name: str, data: bytes, database: str) -> PutRowPolicyRequest:
    """Decode a CreateRowPolicy or UpdateRowPolicy request. Only the first has a default type."""
    message, replaces = parse(request_name, data), request_name == "UpdateRowPolicyRequest"
    if message.roles:
        raise BadParameterError("roles must be empty: a row policy applies to every principal")
    if message.policy_type not in (_PERMISSIVE, _RESTRICTIVE) and (replaces or message.policy_type != _UNKNOWN):
        raise BadParameterError("policy_type must be permissive or restrictive")
    try:
        actions = tuple(map(RowAction, message.actions))
    except ValueError:
        raise BadParameterError("an action of the row policy is not known") from None
    return PutRowPolicyRequest(
        **_target(message, database),
        name=message.policy_name,
        actions=actions,
        using=message.using_expr,
        check=message.check_expr,
        is_restrictive=message.policy_type == _RESTRICTIVE,
        description=message.description,
        replaces=replaces,
    )


def decode_drop(data: bytes, database: str) -> RowPolicyRequest:
    message = parse("DropRowPolicyRequest", data)
    return RowPolicyRequest(**_target(message, database), name=message.policy_name)


def decode_list(data: bytes, database: str) -> CollectionRequest:
    return CollectionRequest(**_target(parse("ListRowPoliciesRequest", data), database))


def decode_set_tags(data: bytes, database: str) -> SetTagsRequest:
    message = parse("SetRLSPrincipalTagsRequest", data)
    try:
        tags = _TAGS.decode(message.tags)
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadParameterError(f"tags must be a JSON object: {error}") from None
    return SetTagsRequest(**_target(message, database), principal=message.principal_name, tags=tags)


def decode_get_tags(data: bytes, database: str) -> PrincipalRequest:
    message = parse("GetRLSPrincipalTagsRequest", data)
    return PrincipalRequest(**_target(message, database), principal=message.principal_name)


def decode_delete_tags(data: bytes, database: str) -> DeleteTagsRequest:
    message = parse("DeleteRLSPrincipalTagsRequest", data)
    keys = tuple(message.tag_keys)
    return DeleteTagsRequest(**_target(message, database), principal=message.principal_name, keys=keys)


def decode_list_principals(data: bytes, database: str) -> ListPrincipalsRequest:
    message = parse("ListRLSPrincipalsRequest", data)
    return ListPrincipalsRequest(**_target(message, database), counts=message.count)


def _response(name: str, request: CollectionRequest, **fields: Any) -> bytes:
    database = request.database or DEFAULT_DATABASE
    message = getattr(messages(), name)(status={}, db_name=database, collection_name=request.collection, **fields)
    data: bytes = message.SerializeToString()
    return data


def encode_policies(request: CollectionRequest, policies: Iterable[RowPolicy]) -> bytes:
    shown = [
        {
            "policy_name": one.name,
            "policy_type": _RESTRICTIVE if one.is_restrictive else _PERMISSIVE,
            "actions": list(map(int, one.actions)),
            "using_expr": "" if one.using is None else one.using.text,
            "check_expr": "" if one.check is None else one.check.text,
            "description": one.description,
            "created_at": one.created_ms // 1000,
        }
        for one in policies
    ]
    return _response("ListRowPoliciesResponse", request, policies=shown)


def encode_tags(request: PrincipalRequest, tags: Tags) -> bytes:
    text = msgspec.json.encode(tags).decode()
    return _response("GetRLSPrincipalTagsResponse", request, principal_name=request.principal, tags=text)


def encode_principals(request: ListPrincipalsRequest, names: Sequence[str]) -> bytes:
    listed = () if request.counts else names
    return _response("ListRLSPrincipalsResponse", request, principal_names=listed, principal_cnt=len(names))
