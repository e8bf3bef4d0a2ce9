"""Reads a caller's credentials from the request headers, and verifies a password, API key or OIDC token.

Verifying a password takes tens of milliseconds of CPU time, so each (user, password) pair is verified once and cached
for as long as the user's hash in the policy is unchanged. Verifications run serially on one thread, which pauses after
a wrong password. The queue is bounded per user and address, and further attempts are rejected, so a client that sends
wrong passwords cannot starve others.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b
from hmac import compare_digest
from math import inf
from typing import Final, NamedTuple

from elanus.access.api_keys import TOKEN_PREFIX, hash_token, parse_key_id
from elanus.access.authorize import Authorizer
from elanus.access.identity import Identity
from elanus.access.passwords import DEFAULT_ROOT_PASSWORD, matches
from elanus.access.policy import ROOT
from elanus.base.errors import OverloadedError
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Runtime
from elanus.http.application import Peer
from elanus.http.grpc import seconds_of
from elanus.model.caller import Caller
from elanus.model.errors import NotAuthenticatedError
from elanus.wire.auth.login_failure import LoginFailure, LoginReason
from elanus.wire.auth.oidc import OidcVerifier


def caller_of(headers: Iterable[tuple[bytes, bytes]], peer: Peer, now_s: float) -> Caller:
    """Return the caller of a gRPC request. `now_s` is the monotonic time from which its timeout counts."""
    database = authorization = traceparent = user_agent = b""
    tracestate = ""
    deadline_s = inf
    for name, value in headers:
        if name == b"dbname":
            database = value
        elif name == b"authorization":
            authorization = value
        elif name == b"traceparent":
            traceparent = value
        elif name == b"grpc-timeout":
            deadline_s = now_s + (seconds_of(value) or inf)
        elif name == b"user-agent":
            user_agent = value
        elif name == b"tracestate":  # It may be split over several headers.
            tracestate += f"{',' if tracestate else ''}{value.decode('latin-1')}"
    return Caller(
        database=database.decode("latin-1"),
        authorization=authorization.decode("latin-1"),
        address=peer.address,
        certificate=peer.subject,
        deadline_s=deadline_s,
        traceparent=traceparent.decode("latin-1"),
        tracestate=tracestate,
        connection_id=id(peer),
        overlooks_refusals=b"grpc-node" in user_agent,
    )


CACHED_CREDENTIALS_MAX: Final = 4096
"""Size of the cache of correct passwords, and of the cache of wrong ones."""
WAITING_MAX: Final = 256
WAITING_EACH_MAX: Final = 4
"""Limit on queued verifications per user and address. All unknown user names count as one user."""
FAILURE_DELAY_S: Final = 0.2
"""Pause after a wrong password, which limits guessing to a fifth of a core."""
NO_HASH: Final = "$2b$10$8HsZ/OD9znLeKa9CYDYnLeQxLewN2ukKeYKljzXsxyqFSplBaVzxC"
"""Hash of an unknown password.

It is checked for unknown users, so that response times do not reveal which users exist.
"""

type Source = tuple[str, str]
"""A user name and a client address."""


class Credential(NamedTuple):
    """The user name and password that a client sent."""

    user: str
    password: str

    def __repr__(self) -> str:
        return f"Credential({self.user!r})"


class _Verified(NamedTuple):
    """A verified credential. `stored_hash` is the hash in the policy that it matched; a token of OIDC has none."""

    identity: Identity
    stored_hash: str = ""


class Authenticator:
    """Authenticates callers against the policy's passwords and API keys, and an OIDC issuer if there is one."""

    def __init__(self, runtime: Runtime, oidc: OidcVerifier | None = None) -> None:
        self._oidc = oidc
        self._compute = runtime.compute
        self._clock = runtime.clock
        self._secret = runtime.random.token().encode()
        """Random key for the digests under which credentials are cached."""
        self._verified: LruCache[bytes, _Verified] = LruCache(CACHED_CREDENTIALS_MAX)
        """Verified credentials by digest of the authorization header."""
        self._wrong: LruCache[bytes, str] = LruCache(CACHED_CREDENTIALS_MAX)
        """For the digest of a rejected header, the password hash that it failed to match."""
        self._lock = asyncio.Lock()
        self._waiting: Counter[tuple[Source, bytes]] = Counter()
        self._root_hash = ""
        self._is_root_hash_default = True

    def cached_user_of(self, caller: Caller, privileges: Authorizer) -> Identity | None:
        """Return the caller's identity if its credential has been verified, and has not changed or expired since."""
        verified = self._verified.peek(self._digest(caller))
        if verified is None or verified.stored_hash != _stored_hash(verified.identity, privileges):
            return None
        expires_ms = verified.identity.expires_ms
        if expires_ms != inf and self._clock.now_ms() >= expires_ms:
            return None
        return verified.identity

    async def user_of(self, caller: Caller, privileges: Authorizer) -> Identity:
        """Return the authenticated user.

        Raises NotAuthenticatedError for wrong credentials, and OverloadedError if too many verifications are queued.
        """
        if identity := self.cached_user_of(caller, privileges):
            return identity
        token = _decode_token(caller.authorization)
        if ":" in token:
            return await self._verify_password(caller, privileges)
        if self._oidc is None or token.startswith(TOKEN_PREFIX):
            verified = self._verify_key(token, privileges)
        else:
            verified = _Verified(await self._oidc.verify(token))
        return self._verified.put(self._digest(caller), verified).identity

    async def has_default_password(self, privileges: Authorizer) -> bool:
        """Return whether root has the default password. Each of its hashes is verified once."""
        root_hash = hash_of(ROOT, privileges)
        if root_hash != self._root_hash:
            async with self._lock:
                if root_hash != self._root_hash:
                    is_default = await self._compute.run_aside(matches, DEFAULT_ROOT_PASSWORD, root_hash)
                    self._root_hash, self._is_root_hash_default = root_hash, is_default
        return self._is_root_hash_default

    def _digest(self, caller: Caller) -> bytes:
        return blake2b(caller.authorization.encode(), key=self._secret).digest()

    def _verify_key(self, token: str, privileges: Authorizer) -> _Verified:
        user, key = privileges.find_key(parse_key_id(token))
        if key is None or not compare_digest(key.digest, hash_token(token)):
            raise LoginFailure(
                LoginReason.UNKNOWN_KEY, "auth check failure, please check api key is correct, or send user:password"
            )
        identity = Identity(user, key_id=key.key_id, expires_ms=key.expires_ms or inf)
        if self._clock.now_ms() >= identity.expires_ms:
            message = "auth check failure, the API key has expired: create another"
            raise LoginFailure(LoginReason.KEY_EXPIRED, message, identity)
        return _Verified(identity, key.digest)

    async def _verify_password(self, caller: Caller, privileges: Authorizer) -> Identity:
        digest = self._digest(caller)
        credential = credential_of(caller.authorization)
        password_hash = hash_of(credential.user, privileges)
        if self._wrong.peek(digest) != password_hash:
            source = (credential.user if password_hash else "", caller.address.rpartition(":")[0])
            await self._check((source, digest), credential, password_hash)
        identity = self.cached_user_of(caller, privileges)
        if identity is None:
            reason = LoginReason.WRONG_PASSWORD if password_hash else LoginReason.UNKNOWN_USER
            raise LoginFailure(reason, "auth check failure, please check username and password are correct")
        return identity

    async def _check(self, key: tuple[Source, bytes], credential: Credential, password_hash: str) -> None:
        """Verify a password and cache the result. Concurrent callers with the same credential share one check."""
        source, digest = key
        verified = _Verified(Identity(credential.user), password_hash)
        if key not in self._waiting:
            waiting = sum(one == source for one, _ in self._waiting)
            if waiting >= WAITING_EACH_MAX or len(self._waiting) >= WAITING_MAX:
                raise OverloadedError("too many password checks are waiting; try again")
        self._waiting[key] += 1
        try:
            async with self._lock:
                if self._wrong.peek(digest) == password_hash or self._verified.peek(digest) == verified:
                    return
                if await self._compute.run_aside(matches, credential.password, password_hash or NO_HASH):
                    self._verified.put(digest, verified)
                else:
                    self._wrong.put(digest, password_hash)
                    await self._clock.sleep(FAILURE_DELAY_S)
        finally:
            self._waiting[key] -= 1
            if not self._waiting[key]:
                del self._waiting[key]


def hash_of(user: str, privileges: Authorizer) -> str:
    """Return the user's password hash, or "" for an unknown user."""
    known = privileges.user(user)
    return "" if known is None else known.password_hash


def _stored_hash(identity: Identity, privileges: Authorizer) -> str:
    """Return the policy's hash of the identity's API key or password, or "" if it has none."""
    if not identity.key_id:
        return hash_of(identity, privileges)
    user, key = privileges.find_key(identity.key_id)
    return key.digest if key is not None and user == identity else ""


def _decode_token(authorization: str) -> str:
    """Return a header's token: `Bearer <token>`, `Basic <base64>`, or bare base64 as gRPC sends it."""
    if not authorization:
        raise LoginFailure(LoginReason.NO_CREDENTIAL, "missing authorization in header")
    scheme, _, token = authorization.partition(" ")
    try:
        sent = (token.lstrip() or scheme).encode("latin-1")
        return (sent if scheme.lower() == "bearer" else b64decode(sent, validate=True)).decode()
    except ValueError as error:
        raise LoginFailure(LoginReason.MALFORMED, "invalid token format") from error


def credential_of(authorization: str) -> Credential:
    """Parse an authorization header whose token is `user:password`."""
    user, colon, password = _decode_token(authorization).partition(":")
    if not colon:
        raise LoginFailure(LoginReason.MALFORMED, "auth check failure: the token is not user:password")
    return Credential(user, password)


def read_claimed_identity(authorization: str) -> Identity:
    """Return the user or key id that a refused header names, without any secret. The name may be empty."""
    try:
        token = _decode_token(authorization)
    except NotAuthenticatedError:
        return Identity("")
    user, colon, _ = token.partition(":")
    if user.startswith(TOKEN_PREFIX):
        return Identity("", key_id=parse_key_id(user))
    return Identity(user if colon else "")
