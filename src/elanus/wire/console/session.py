"""The route that tells callers who they are and what they may do."""

from __future__ import annotations

from typing import Any

from elanus.access.authorize import Authorizer
from elanus.access.identity import Identity
from elanus.access.policy import ANY
from elanus.access.privileges import PRIVILEGES, PrivilegeLevel
from elanus.model.schema import DEFAULT_DATABASE
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rpc_spec import ANYBODY, internal_call


class SessionBody(b.Body, frozen=True, kw_only=True):
    """The scope of the privileges: a collection, or by default the whole database."""

    collection_name: str = ""


class Session(b.Members, frozen=True, kw_only=True):
    """The caller's name and privileges. Without access control, the name is empty and every privilege is listed.

    `principal` is set if the caller's token fixes the principal of row policies.
    """

    user: str
    privileges: list[str]
    principal: str = ""


async def describe_session(caller: RestCaller, body: SessionBody) -> Any:
    """Return the caller's `Session`. It comes from the grants alone, so it does not reveal what exists."""
    database = caller.database_of(body) or DEFAULT_DATABASE
    scopes = {
        PrivilegeLevel.CLUSTER: (DEFAULT_DATABASE, ANY),
        PrivilegeLevel.DATABASE: (database, ANY),
        PrivilegeLevel.COLLECTION: (database, body.collection_name or ANY),
    }

    async def unrestricted(*_: Any) -> Session:
        return Session(user="", privileges=sorted(PRIVILEGES))

    def granted(privileges: Authorizer, user: str, session: Session) -> Session:
        names = [name for name in session.privileges if privileges.allows(user, name, *scopes[PRIVILEGES[name].level])]
        return Session(user=str(user), privileges=names, principal=user.principal if isinstance(user, Identity) else "")

    return await caller.make(internal_call("DescribeSession", ANYBODY, unrestricted, seen=granted), None)
