"""The REST routes that create, list and revoke API keys."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec

from elanus.access.api_keys import NewKeyRequest, RevokeKey, parse_key_id
from elanus.access.authorize import Authorizer
from elanus.access.policy import ApiKey
from elanus.model.errors import BadParameterError
from elanus.model.history import format_time
from elanus.model.requests import UserRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import Frontend
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import ANYBODY, internal_call, needs

LIFETIME_S_MAX: Final = 100 * 365 * 86_400


class NewKeyBody(b.Members, frozen=True, kw_only=True):
    """A key with the privileges of the user. Without `expiresInSeconds`, it is valid until it is revoked."""

    user_name: b.Text
    description: str = ""
    expires_in_seconds: Annotated[float, msgspec.Meta(ge=1, le=LIFETIME_S_MAX)] | None = None


class KeysBody(b.Members, frozen=True, kw_only=True):
    """The keys of one user, or by default all that the caller may see."""

    user_name: str = ""


class KeyBody(b.Members, frozen=True, kw_only=True):
    """A key, by its id or its whole token."""

    key_id: b.Text


class KeyDescription(b.Members, frozen=True, kw_only=True, omit_defaults=True):
    """An API key. `expires` is empty if it never does. Only the call that creates it returns its `token`."""

    key_id: str
    user_name: str
    description: str
    created: str
    expires: str
    token: str = ""


def _describe(user: str, key: ApiKey, token: str = "") -> KeyDescription:
    return KeyDescription(
        key_id=key.key_id,
        user_name=user,
        description=key.description,
        created=format_time(key.created_ms),
        expires=format_time(key.expires_ms) if key.expires_ms else "",
        token=token,
    )


async def _create(frontend: Frontend, request: NewKeyRequest) -> KeyDescription:
    key, token = await frontend.create_key(request)
    return _describe(request.user, key, token)


async def _list(frontend: Frontend, request: UserRequest) -> list[KeyDescription]:
    users = [user for user in (await frontend.policy()).users if request.user in ("", user.name)]
    return [_describe(user.name, key) for user in users for key in user.keys]


def _filter_visible(privileges: Authorizer, user: str, keys: list[KeyDescription]) -> list[KeyDescription]:
    return [
        key
        for key in keys
        if key.user_name == user or privileges.allows(user, "SelectUser", DEFAULT_DATABASE, key.user_name)
    ]


async def _revoke(frontend: Frontend, request: RevokeKey) -> None:
    policy = await frontend.policy()
    # Even for an absent key: an earlier attempt may have removed it without waiting for every proxy.
    await frontend.change_policy(request)
    if request.apply(policy) is policy:
        raise BadParameterError(f"there is no API key with the id {request.key_id}; `elanus keys list` shows the ids")


# The gate has rules of its own for these two requests.
_CREATE: Final = internal_call("CreateApiKey", needs("UpdateUser"), _create, mutates=True)
_REVOKE: Final = internal_call("RevokeApiKey", needs("UpdateUser"), _revoke, mutates=True)
_LIST: Final = internal_call("ListApiKeys", ANYBODY, _list, seen=_filter_visible)


async def create_key(caller: RestCaller, body: NewKeyBody) -> Any:
    request = NewKeyRequest(user=body.user_name, description=body.description, lifetime_s=body.expires_in_seconds or 0)
    return await caller.make(_CREATE, request)


async def list_keys(caller: RestCaller, body: KeysBody) -> Any:
    return await caller.make(_LIST, UserRequest(user=body.user_name))


async def revoke_key(caller: RestCaller, body: KeyBody) -> Any:
    await caller.make(_REVOKE, RevokeKey(key_id=parse_key_id(body.key_id)))
    return {}


API_KEY_PATHS: Final[Mapping[str, Route]] = {
    "keys/create": Route(NewKeyBody, create_key, "Create an API key.", KeyDescription),
    "keys/list": Route(KeysBody, list_keys, "List API keys.", list[KeyDescription]),
    "keys/revoke": Route(KeyBody, revoke_key, "Revoke an API key."),
}
