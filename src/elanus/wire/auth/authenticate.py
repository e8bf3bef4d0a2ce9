"""Who has shown which password.

A check of a password takes a core for tens of milliseconds, so it is made once for each user and password, and
remembered for as long as the policy has the same hash for the user. Checks are made one after another on one thread,
which rests after a wrong one. Who sends wrong passwords holds up nobody else: only so many checks wait for each user
and address, and one more is refused.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections import Counter
from hashlib import blake2b
from typing import Final, NamedTuple, TypeAlias, TypeVar

from elanus.access.authorize import Rights
from elanus.access.passwords import matches
from elanus.base.errors import OverloadedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.caller import Caller
from elanus.model.errors import NotAuthenticatedError

T = TypeVar("T")

REMEMBERED_MAX: Final = 4096
"""Passwords that were right; and as many that were wrong."""
WAITING_MAX: Final = 256
WAITING_EACH_MAX: Final = 4
"""For one user from one address; all names that no user has count as one."""
REST_S: Final = 0.2
"""After a wrong password, so that guesses take a fifth of a core at most."""
NO_HASH: Final = "$2b$10$8HsZ/OD9znLeKa9CYDYnLeQxLewN2ukKeYKljzXsxyqFSplBaVzxC"
"""Of nothing that anybody knows. Checked for a name that no user has, so that the time of an answer does not tell which
names there are."""

Source: TypeAlias = tuple[str, str]
"""User and address."""


class Credential(NamedTuple):
    """What a caller says to be."""

    user: str
    password: str

    def __repr__(self) -> str:
        return f"Credential({self.user!r})"


class Logins:
    """See the module's head."""

    def __init__(self, runtime: Runtime) -> None:
        self._compute = runtime.compute
        self._clock = runtime.clock
        self._secret = runtime.random.token().encode()
        """What the digests of passwords are keyed with."""
        self._right: dict[bytes, tuple[str, str]] = {}
        """User and hash, by the digest of what was sent."""
        self._wrong: dict[bytes, str] = {}
        """The hash that it did not match."""
        self._turn = asyncio.Lock()
        self._waiting: Counter[tuple[Source, bytes]] = Counter()

    async def user_of(self, caller: Caller, rights: Rights) -> str:
        """The user who calls. NotAuthenticatedError; OverloadedError when too many passwords wait to be checked."""
        digest = blake2b(caller.authorization.encode(), key=self._secret).digest()
        user, password_hash = self._right.get(digest, ("", ""))
        if password_hash and hash_of(user, rights) == password_hash:
            return user
        credential = credential_of(caller.authorization)
        password_hash = hash_of(credential.user, rights)
        if self._wrong.get(digest) != password_hash:
            source = (credential.user if password_hash else "", caller.address.rpartition(":")[0])
            await self._check((source, digest), credential, password_hash)
        if self._right.get(digest) != (credential.user, password_hash):
            raise NotAuthenticatedError("auth check failure, please check username and password are correct")
        return credential.user

    async def _check(self, key: tuple[Source, bytes], credential: Credential, password_hash: str) -> None:
        """Know whether the password is right. Those who wait with the same one are told together."""
        source, digest = key
        if key not in self._waiting:
            waiting = sum(one == source for one, _ in self._waiting)
            if waiting >= WAITING_EACH_MAX or len(self._waiting) >= WAITING_MAX:
                raise OverloadedError("too many passwords wait to be checked: try again")
        self._waiting[key] += 1
        try:
            async with self._turn:
                if self._wrong.get(digest) == password_hash or self._right.get(digest) == (
                    credential.user,
                    password_hash,
                ):
                    return
                if await self._compute.run_aside(matches, credential.password, password_hash or NO_HASH):
                    _remember(self._right, digest, (credential.user, password_hash))
                else:
                    _remember(self._wrong, digest, password_hash)
                    await self._clock.sleep(REST_S)
        finally:
            self._waiting[key] -= 1
            if not self._waiting[key]:
                del self._waiting[key]


def hash_of(user: str, rights: Rights) -> str:
    """Of the user's password; empty for a name that no user has."""
    known = rights.user(user)
    return "" if known is None else known.password_hash


def credential_of(authorization: str) -> Credential:
    """What a header says: `Bearer user:password`, `Basic` and the same in base64, or, as gRPC has it, base64 alone."""
    if not authorization:
        raise NotAuthenticatedError("missing authorization in header")
    scheme, _, token = authorization.partition(" ")
    try:
        sent = (token.lstrip() or scheme).encode("latin-1")
        text = (sent if scheme.lower() == "bearer" else b64decode(sent, validate=True)).decode()
    except ValueError as error:
        raise NotAuthenticatedError("invalid token format") from error
    user, colon, password = text.partition(":")
    if not colon:
        raise NotAuthenticatedError("auth check failure: there are no API keys, send user:password")
    return Credential(user, password)


def _remember(known: dict[bytes, T], digest: bytes, value: T) -> None:
    known.pop(digest, None)
    known[digest] = value
    if len(known) > REMEMBERED_MAX:
        del known[next(iter(known))]
