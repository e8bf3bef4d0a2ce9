"""Verifies the tokens of an OpenID Connect provider, and maps their claims to an identity. Wraps PyJWT."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from elanus.access.identity import EXTERNAL_PREFIX, Identity
from elanus.access.policy import ANY
from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.model.errors import NotAuthenticatedError

ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""Only asymmetric ones: with another, whoever knows the public key could sign."""
FETCH_INTERVAL_S_MIN: Final = 5.0
"""Tokens that name an unknown signing key cause at most one fetch in this time."""
REFRESH_S: Final = 300.0
VERIFIED_MS_MAX: Final = 60_000
"""A token is verified again after this long, since its signing key may have been withdrawn."""
CLOCK_SKEW_S: Final = 60
"""How far the issuer's clock may be ahead. It does not extend a token's life."""


@dataclass(frozen=True, slots=True)
class OidcOptions:
    """See the settings `access.oidc_*`. `roles` has pairs of a value of the roles claim, or `*`, and a role."""

    issuer: str
    audience: str
    user_claim: str = "sub"
    roles_claim: str = "roles"
    roles: tuple[tuple[str, str], ...] = ()
    principal_claim: str = ""


class OidcVerifier:
    """Holds one issuer's signing keys."""

    def __init__(self, runtime: Runtime, events: Events, options: OidcOptions, fetch_keys: Callable[[], str]) -> None:
        """`fetch_keys` blocks, and returns a JSON Web Key Set or raises UnavailableError."""
        self._runtime = runtime
        self._events = events
        self._options = options
        self._fetch_keys = fetch_keys
        self._keys: list[Any] = []
        self._fetched_s = -inf
        self._fetching = asyncio.Lock()

    async def refresh_keys(self) -> None:
        """Fetch the signing keys, unless that was just tried. After a failure, the last keys stay in use."""
        clock = self._runtime.clock
        async with self._fetching:
            if clock.monotonic_s() - self._fetched_s < FETCH_INTERVAL_S_MIN:
                return
            try:
                self._keys = await self._runtime.compute.run_io(lambda: parse_keys(self._fetch_keys()))
            except UnavailableError as error:
                self._events.warning("access.oidc_keys_unavailable", error=error.message)
            finally:
                self._fetched_s = clock.monotonic_s()

    async def verify(self, token: str) -> Identity:
        """Return a token's identity. Raises NotAuthenticatedError, or UnavailableError while no keys are known."""
        import jwt

        try:
            key = await self._find_key(jwt.get_unverified_header(token).get("kid"))
            claims = jwt.decode(
                token,
                key,
                ALGORITHMS,
                audience=self._options.audience,
                issuer=[self._options.issuer],
                # PyJWT would compare the times with the system's clock, not the injected one.
                options={
                    "require": ["exp", "aud", "iss"],
                    "verify_exp": False,
                    "verify_nbf": False,
                    "verify_iat": False,
                },
            )
        except (jwt.PyJWTError, TypeError, RecursionError) as error:  # TypeError: the key is for another algorithm.
            raise _refuse(str(error)) from error
        return _map_claims(claims, self._options, self._runtime.clock.now_ms())

    async def _find_key(self, key_id: str | None) -> Any:
        """Return the public key with this id. A token may omit the id if the issuer has one key."""
        if all(key_id not in (None, key.key_id) for key in self._keys):
            await self.refresh_keys()
        if not self._keys:
            raise UnavailableError("the OIDC issuer's keys could not be fetched; the server's log has the reason")
        matching = [key for key in self._keys if key_id in (None, key.key_id)]
        if len(matching) != 1:
            raise _refuse("it names none of the issuer's keys")
        return matching[0].key


def parse_keys(key_set: str) -> list[Any]:
    """Return the public signing keys of a JSON Web Key Set. Raises UnavailableError if it is malformed."""
    import jwt

    try:
        keys = jwt.PyJWKSet.from_json(key_set).keys
    except (jwt.PyJWTError, ValueError, TypeError, AttributeError) as error:
        raise UnavailableError(f"not a JSON Web Key Set: {error}") from error
    return [key for key in keys if key.key_type != "oct" and key.public_key_use in (None, "sig")]


def _map_claims(claims: Mapping[str, Any], options: OidcOptions, now_ms: int) -> Identity:
    expires_s = claims["exp"]
    starts_s = claims.get("nbf", 0)
    if not isinstance(expires_s, int | float) or not isinstance(starts_s, int | float):
        raise _refuse("its times are not numbers")
    if not starts_s - CLOCK_SKEW_S <= now_ms / 1000 < expires_s:
        raise _refuse("it has expired, or is not valid yet")
    groups = _read_claim(claims, options.roles_claim)
    if not isinstance(groups, list):
        groups = [groups]
    principal = ""
    if options.principal_claim:
        principal = _read_name(claims, options.principal_claim)
    return Identity(
        EXTERNAL_PREFIX + _read_name(claims, options.user_claim),
        roles=tuple(role for group, role in options.roles if group == ANY or group in groups),
        principal=principal,
        expires_ms=min(1000 * expires_s, now_ms + VERIFIED_MS_MAX),
    )


def _read_claim(claims: Mapping[str, Any], name: str) -> Any:
    """Return the claim with this name, or else at this dotted path, or None."""
    if name in claims:
        return claims[name]
    outer, _, rest = name.partition(".")
    nested = claims.get(outer)
    return _read_claim(nested, rest) if isinstance(nested, dict) else None


def _read_name(claims: Mapping[str, Any], claim: str) -> str:
    name = _read_claim(claims, claim)
    if not isinstance(name, str) or not name.strip() or not name.isprintable():
        raise _refuse(f"its claim {claim} is missing, or is not a name")
    return name


def _refuse(reason: str) -> NotAuthenticatedError:
    return NotAuthenticatedError(f"auth check failure, the OIDC token is refused: {reason}")
