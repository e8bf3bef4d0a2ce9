"""The REST routes of row-level security, and the principal that the other routes' requests carry."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any, Final, Literal

import msgspec

from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest, RowRequest
from elanus.model.row_policies import (
    DeleteTagsRequest,
    PrincipalRequest,
    PutRowPolicyRequest,
    RowAction,
    RowPolicy,
    RowPolicyRequest,
    SetTagsRequest,
)
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route

_ACTIONS: Final = {action.label.replace("_", ""): action for action in RowAction}


class RowPolicyNameBody(b.CollectionBody, frozen=True, kw_only=True):
    """A request about one row policy."""

    policy_name: b.Text


class RowPolicyBody(RowPolicyNameBody, frozen=True, kw_only=True):
    """A row policy.

    The `actions` are `query`, `query_iterator`, `search`, `search_iterator`, `hybrid_search`, `insert`, `upsert` and
    `delete`. `usingExpr` selects the stored rows that they may see, and `checkExpr` the rows that they may write.
    """

    actions: list[str]
    policy_type: Literal["permissive", "restrictive"] = "permissive"
    using_expr: str = ""
    check_expr: str = ""
    description: str = ""


class RowPolicyUpdateBody(RowPolicyBody, frozen=True, kw_only=True):
    """The whole new definition of a row policy. Its type has no default, which could widen a restrictive policy."""

    policy_type: Literal["permissive", "restrictive"]


class PrincipalBody(b.CollectionBody, frozen=True, kw_only=True):
    """A request about one principal's tags."""

    principal_name: b.Text


class PrincipalTagsBody(PrincipalBody, frozen=True, kw_only=True):
    """Tags to add or overwrite: strings, numbers, or lists of either."""

    tags: b.Params


class PrincipalTagKeysBody(PrincipalBody, frozen=True, kw_only=True):
    """Tags to delete; all if `tagKeys` is empty."""

    tag_keys: list[str] = []


class RowPolicyInfo(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A stored row policy."""

    policy_name: str
    policy_type: str
    actions: list[str]
    using_expr: str
    check_expr: str
    description: str


def as_principal(caller: RestCaller, body: Any) -> RestCaller:
    """Return the caller whose reads and writes have the body's `rlsPrincipal` and `skipRls`, if it sets them."""
    if not isinstance(body, b.RowsBody) or not (body.rls_principal or body.skip_rls):
        return caller

    def run(call: Any, operation: Any, request: Any) -> Awaitable[Any]:
        if isinstance(request, RowRequest):
            request = msgspec.structs.replace(request, principal=body.rls_principal, skip_rls=body.skip_rls)
        reply: Awaitable[Any] = call(operation, request)
        return reply

    return dataclasses.replace(caller, perform=partial(run, caller.perform), make=partial(run, caller.make))


def _target(caller: RestCaller, body: b.CollectionBody) -> dict[str, Any]:
    return {"database": caller.database_of(body), "collection": body.collection_name}


def _action(name: str) -> RowAction:
    action = _ACTIONS.get(name.replace("_", "").lower())
    if action is None:
        raise BadParameterError(f"{name} is not an action; use {', '.join(one.label for one in RowAction)}")
    return action


async def _put(caller: RestCaller, body: RowPolicyBody) -> Any:
    request = PutRowPolicyRequest(
        **_target(caller, body),
        name=body.policy_name,
        actions=tuple(map(_action, body.actions)),
        using=body.using_expr,
        check=body.check_expr,
        is_restrictive=body.policy_type == "restrictive",
        description=body.description,
        replaces=isinstance(body, RowPolicyUpdateBody),
    )
    await caller.perform("UpdateRowPolicy" if request.replaces else "CreateRowPolicy", request)
    return {}


async def _drop(caller: RestCaller, body: RowPolicyNameBody) -> Any:
    await caller.perform("DropRowPolicy", RowPolicyRequest(**_target(caller, body), name=body.policy_name))
    return {}


async def _list(caller: RestCaller, body: b.CollectionBody) -> list[RowPolicyInfo]:
    policies: tuple[RowPolicy, ...] = await caller.perform(
        "ListRowPolicies", CollectionRequest(**_target(caller, body))
    )
    return [
        RowPolicyInfo(
            policy_name=one.name,
            policy_type="restrictive" if one.is_restrictive else "permissive",
            actions=[action.label for action in one.actions],
            using_expr="" if one.using is None else one.using.text,
            check_expr="" if one.check is None else one.check.text,
            description=one.description,
        )
        for one in policies
    ]


async def _set_tags(caller: RestCaller, body: PrincipalTagsBody) -> Any:
    request = SetTagsRequest(**_target(caller, body), principal=body.principal_name, tags=body.tags)
    await caller.perform("SetRLSPrincipalTags", request)
    return {}


async def _get_tags(caller: RestCaller, body: PrincipalBody) -> Any:
    request = PrincipalRequest(**_target(caller, body), principal=body.principal_name)
    return await caller.perform("GetRLSPrincipalTags", request)


async def _delete_tags(caller: RestCaller, body: PrincipalTagKeysBody) -> Any:
    request = DeleteTagsRequest(**_target(caller, body), principal=body.principal_name, keys=tuple(body.tag_keys))
    await caller.perform("DeleteRLSPrincipalTags", request)
    return {}


async def _list_principals(caller: RestCaller, body: b.CollectionBody) -> Any:
    return await caller.perform("ListRLSPrincipals", CollectionRequest(**_target(caller, body)))


ROW_POLICY_PATHS: Final[Mapping[str, Route]] = {
    "row_policies/create": Route(RowPolicyBody, _put, "Create a row policy."),
    "row_policies/update": Route(RowPolicyUpdateBody, _put, "Replace a row policy."),
    "row_policies/drop": Route(RowPolicyNameBody, _drop, "Drop a row policy, if it exists."),
    "row_policies/list": Route(b.CollectionBody, _list, "List a collection's row policies.", list[RowPolicyInfo]),
    "principals/set_tags": Route(PrincipalTagsBody, _set_tags, "Add or overwrite tags of a principal."),
    "principals/get_tags": Route(PrincipalBody, _get_tags, "Return a principal's tags.", dict[str, Any]),
    "principals/delete_tags": Route(PrincipalTagKeysBody, _delete_tags, "Delete some or all tags of a principal."),
    "principals/list": Route(b.CollectionBody, _list_principals, "List the principals that have tags.", list[str]),
}
