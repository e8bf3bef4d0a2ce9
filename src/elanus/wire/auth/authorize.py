"""The gate before each call: who calls, and whether they may.

The decision is `access.decide`'s; here stands what it is asked: the privilege that the table names, and the objects
that the request names, an alias standing for its collection. A refusal is the same whether an object is there or not.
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
    """What the proxy knows of access control."""

    def rights(self) -> Rights:
        """Those of the newest policy. UnavailableError where it may have changed unheard."""
        ...

    async def place_of(self, request: CollectionRequest) -> tuple[str, str]:
        """Database and name of the collection, whether its name, an alias or its number was given. Where there is none,
        what was given, and two empty texts for a number."""
        ...


class Subject(NamedTuple):
    """An object that a request names; `name` is `*` where it names none."""

    database: str
    name: str
    collection_id: int = 0


class AccessGate:
    """Implements `wire.calls.Gate`."""

    def __init__(self, known: Known, logins: Logins) -> None:
        self._known = known
        self._logins = logins

    async def identify(self, caller: Caller) -> str:
        while True:
            rights = self._known.rights()
            user = await self._logins.user_of(caller, rights)
            if rights is self._known.rights():  # The password was not changed while it was checked.
                return user

    async def check(self, user: str, call: Call, request: Any) -> None:
        # To add a field takes the same privilege by either call.
        need = _ADDING if isinstance(request, AddFieldRequest) else call.need
        if not need.privilege:
            return
        is_plain = need.fields == _COLLECTION and not need.into
        if is_plain and isinstance(request, CollectionRequest) and request.collection:
            # As below, in a third of the time: searches and writes come this way.
            place = await self._known.place_of(request)
            if self._known.rights().allows(user, need.privilege, *place):
                return
        if isinstance(request, GrantQuestion) and self._known.rights().has_role(user, request.role):
            return  # Everybody may know what their own roles may do.
        for subject in subjects_of(need, request):
            if not await self._allows(user, need.privilege, subject):
                raise NotPermittedError(need.privilege, user, subject.database)

    async def _allows(self, user: str, privilege: str, subject: Subject) -> bool:
        """Everybody may do everything about themselves."""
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
    """What the request is about, one by one. What is about the whole cluster is decided in the default database:
    whoever was granted everything in another one has no say about users or other databases."""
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
    """The requests in a request value, which may be a tuple of them and of other things."""
    if isinstance(request, Request):
        yield request
    elif isinstance(request, tuple):
        for part in request:
            yield from _parts(part)


def _names(value: str | tuple[str, ...]) -> tuple[str, ...]:
    named = (value,) if isinstance(value, str) else value
    return tuple(name for name in named if name)
