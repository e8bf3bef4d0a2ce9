"""The access check before each call: authentication, then RBAC authorization.

`access.authorize` makes the decision. This module supplies its inputs: the privilege from the RPC table and the objects
that the request names, with aliases resolved to their collections. A denial is the same whether or not the object
exists.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Protocol

from elanus.access.authorize import Rights
from elanus.access.grants import GrantQuestion
from elanus.access.policy import ANY
from elanus.access.privileges import PRIVILEGES, ObjectType, PrivilegeLevel
from elanus.model.caller import Caller
from elanus.model.errors import NotPermittedError
from elanus.model.requests import AddFieldRequest, CollectionRequest, Request
from elanus.model.schema import DEFAULT_DATABASE
from elanus.wire.auth.authenticate import Logins
from elanus.wire.auth.required_privileges import Need
from elanus.wire.rpc_spec import Call

_COLLECTION: Final = ("collection",)
_ADDING: Final = Need("AddCollectionField", _COLLECTION)


class Known(Protocol):
    """The proxy's view of access control."""

    def rights(self) -> Rights:
        """Return the rights of the newest policy. Raises UnavailableError if the cached policy may be stale."""
        ...

    async def place_of(self, request: CollectionRequest) -> tuple[str, str]:
        """Resolve a collection name, alias or id to (database, collection name).

        If there is no such collection, return the given names, or two empty strings for an id.
        """
        ...


class Subject(NamedTuple):
    """An object that a request refers to. `name` is `*` if the request names none."""

    database: str
    name: str
    collection_id: int = 0


class AccessGate:
    """The RBAC implementation of `wire.dispatch.Gate`."""

    def __init__(self, known: Known, logins: Logins) -> None:
        self._known = known
        self._logins = logins

    async def identify(self, caller: Caller) -> str:
        while True:
            rights = self._known.rights()
            user = await self._logins.user_of(caller, rights)
            if rights is self._known.rights():  # The policy did not change during the check.
                return user

    async def check(self, user: str, call: Call, request: Any) -> None:
        # Adding a field needs the same privilege through either RPC.
        need = _ADDING if isinstance(request, AddFieldRequest) else call.need
        if not need.privilege:
            return
        is_plain = need.fields == _COLLECTION and not need.into
        if is_plain and isinstance(request, CollectionRequest) and request.collection:
            # Fast path for searches and writes: the same check as below, in a third of the time.
            place = await self._known.place_of(request)
            if self._known.rights().allows(user, need.privilege, *place):
                return
        if isinstance(request, GrantQuestion) and self._known.rights().has_role(user, request.role):
            return  # Users may always list the grants of their own roles.
        for subject in subjects_of(need, request):
            if not await self._allows(user, need.privilege, subject):
                raise NotPermittedError(need.privilege, user, subject.database)

    async def _allows(self, user: str, privilege: str, subject: Subject) -> bool:
        """Return whether the user has the privilege on the subject. Users have all privileges on themselves."""
        database, name, collection_id = subject
        if PRIVILEGES[privilege].object_type is ObjectType.USER:
            if name == user:
                return True
        elif name != ANY:
            request = CollectionRequest(database=database, collection=name, collection_id=collection_id)
            database, name = await self._known.place_of(request)
        return self._known.rights().allows(user, privilege, database, name)

    def seen(self, user: str, call: Call, reply: Any) -> Any:
        return reply if call.seen is None else call.seen(self._known.rights(), user, reply)


def subjects_of(need: Need, request: Any) -> Iterator[Subject]:
    """Yield the objects that the request needs the privilege on.

    Cluster-level privileges are checked in the default database, so full rights in another database give no control
    over users or other databases.
    """
    is_about_cluster = not need.fields and PRIVILEGES[need.privilege].level is PrivilegeLevel.CLUSTER
    parts = [] if is_about_cluster else list(_parts(request))
    if not parts:
        yield Subject(DEFAULT_DATABASE, ANY)
    for part in parts:
        database = part.database or DEFAULT_DATABASE
        named = [name for field in need.fields for name in _names(getattr(part, field, ""))]
        for name in named:
            yield Subject(database, name)
        if not named:
            number = getattr(part, "collection_id", 0) if need.fields else 0
            yield Subject(database, "" if number else ANY, number)
        if need.into and getattr(part, need.into):
            yield Subject(getattr(part, need.into), ANY)


def _parts(request: Any) -> Iterator[Request]:
    """Yield the requests in a request value, which may be a nested tuple that also holds other values."""
    if isinstance(request, Request):
        yield request
    elif isinstance(request, tuple):
        for part in request:
            yield from _parts(part)


def _names(value: str | tuple[str, ...]) -> tuple[str, ...]:
    named = (value,) if isinstance(value, str) else value
    return tuple(name for name in named if name)
