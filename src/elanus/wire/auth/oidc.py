"""Verifies the tokens of an OpenID Connect provider, and maps their claims to an identity. Wraps PyJWT."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from elanus.access.identity import EXTERNAL_PREFIX, Identity
from elanus.access.policy import ANY
from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.wire.auth.login_failure import LoginFailure, LoginReason

ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""Only asymmetric ones: with another, whoever knows the public key could sign."""
FETCH_INTERVAL_S_MIN: Final = 5.0
"""Tokens that name an unknown signing key cause at most one fetch in this time."""
REFRESH_S: Final = 300.0
VERIFIED_MS_MAX: Final = 60_000
"""A token is verified again after this long, since its signing key may have been withdrawn."""
CLOCK_SKEW_S: Final = 60
"""How far the issuer's clock may be ahead. It does not extend a token's life."""
WORD_LIST_CLAIMS: Final = ("scope", "scp")
"""OAuth defines these as lists of words. In any other claim, a string is one name, which may contain spaces."""
_UNPROVEN_TEXT: Final = "auth check failure, the token is neither user:password, an API key nor the OIDC issuer's"


@dataclass(frozen=True, slots=True)
class OidcOptions:
    """See the settings `access.oidc_*`. `roles` has pairs of a value of the roles claim, or `*`, and a role.

    `required_claims` has pairs of a claim and a value; a claim with several needs one of them. Without an `audience`,
    they name the client instead. `splits_roles` makes any roles claim a list of words.
    """

    issuer: str
    audience: str
    user_claim: str = "sub"
    roles_claim: str = "roles"
    roles: tuple[tuple[str, str], ...] = ()
    principal_claim: str = ""
    required_claims: tuple[tuple[str, str], ...] = ()
    splits_roles: bool = False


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
            header = jwt.get_unverified_header(token)
        except (jwt.PyJWTError, RecursionError) as error:
            raise LoginFailure(LoginReason.MALFORMED, _UNPROVEN_TEXT) from error
        keys = await self._find_keys(header.get("kid"))
        if (algorithm := header.get("alg")) not in ALGORITHMS:
            raise LoginFailure(LoginReason.BAD_SIGNATURE, _UNPROVEN_TEXT)
        for key in keys:
            try:
                # PyJWT verifies only the signature: it would compare times with a clock that is not the injected one.
                payload = jwt.PyJWS().decode(token, jwt.Key.load(key, algorithm), ALGORITHMS)
            except jwt.PyJWTError, TypeError:  # TypeError: the key is for another algorithm.
                continue
            return _map_claims(_parse_claims(payload), self._options, self._runtime.clock.now_ms())
        raise LoginFailure(LoginReason.BAD_SIGNATURE, _UNPROVEN_TEXT)

    async def _find_keys(self, key_id: str | None) -> list[Any]:
        """Return the public keys with this id, which need not be unique, or all if the token names none."""
        if all(key_id not in (None, key.key_id) for key in self._keys):
            await self.refresh_keys()
        if not self._keys:
            raise UnavailableError("the OIDC issuer's keys could not be fetched; the server's log has the reason")
        matching = [key.key for key in self._keys if key_id in (None, key.key_id)]
        if not matching:
            raise LoginFailure(LoginReason.UNKNOWN_SIGNING_KEY, _UNPROVEN_TEXT)
        return matching


def parse_keys(key_set: str) -> list[Any]:
    """Return the public signing keys of a JSON Web Key Set. Raises UnavailableError if it is malformed."""
    import jwt

    try:
        keys = jwt.PyJWKSet.from_json(key_set).keys
    except (jwt.PyJWTError, ValueError, TypeError, AttributeError) as error:
        raise UnavailableError(f"not a JSON Web Key Set: {error}") from error
    return [key for key in keys if key.key_type != "oct" and key.public_key_use in (None, "sig")]


def _parse_claims(payload: bytes) -> dict[str, Any]:
    try:
        claims = json.loads(payload)
    except ValueError, RecursionError:
        claims = None
    if not isinstance(claims, dict):
        raise LoginFailure(LoginReason.MALFORMED, _UNPROVEN_TEXT)
    return claims


def _map_claims(claims: Mapping[str, Any], options: OidcOptions, now_ms: int) -> Identity:
    """Return the identity that a genuine token gives. Raises LoginFailure."""
    user = _read_name(claims, options.user_claim)
    principal = _read_name(claims, options.principal_claim) if options.principal_claim else ""
    roles_claim = _read_claim(claims, options.roles_claim)
    is_word_list = options.splits_roles or options.roles_claim in WORD_LIST_CLAIMS
    roles = _map_roles(roles_claim, options.roles, is_word_list=is_word_list)

    def refuse(reason: LoginReason, text: str) -> LoginFailure:
        identity = Identity(EXTERNAL_PREFIX + user if user else "")
        return LoginFailure(reason, f"auth check failure, the OIDC token is refused: {text}", identity)

    if claims.get("iss") != options.issuer:
        raise refuse(LoginReason.WRONG_ISSUER, "its issuer is not this server's")
    if options.audience and options.audience not in _as_list(claims.get("aud")):
        raise refuse(LoginReason.WRONG_AUDIENCE, f"it is not for the audience {options.audience}")
    expires_s, starts_s = claims.get("exp"), claims.get("nbf", 0)
    if not isinstance(expires_s, int | float) or not isinstance(starts_s, int | float):
        raise refuse(LoginReason.INVALID_CLAIM, "its times are missing, or are not numbers")
    if not now_ms / 1000 < expires_s:
        raise refuse(LoginReason.TOKEN_EXPIRED, "it has expired")
    if not starts_s - CLOCK_SKEW_S <= now_ms / 1000:
        raise refuse(LoginReason.NOT_YET_VALID, "it is not valid yet")
    if not user or (options.principal_claim and not principal):
        claim = options.principal_claim if user else options.user_claim
        raise refuse(LoginReason.INVALID_CLAIM, f"its claim {claim} is missing, or is not a name")
    for name in dict(options.required_claims):
        values = _as_list(_read_claim(claims, name))
        if not any((name, claim_text(value)) in options.required_claims for value in values):
            raise refuse(LoginReason.CLAIM_MISMATCH, f"its claim {name} lacks the required value")
    if options.roles and not roles:
        reason = f"no value of its claim {options.roles_claim} is mapped to a role"
        if not is_word_list and isinstance(roles_claim, str) and len(roles_claim.split()) > 1:
            reason += "; it counts as one name, unless the setting access.oidc_split_roles makes it a list of words"
        raise refuse(LoginReason.NO_ROLE, reason)
    expires_ms = min(1000 * expires_s, now_ms + VERIFIED_MS_MAX)
    return Identity(EXTERNAL_PREFIX + user, roles=roles, principal=principal, expires_ms=expires_ms)


def _map_roles(claim: Any, mappings: tuple[tuple[str, str], ...], *, is_word_list: bool) -> tuple[str, ...]:
    """Return the roles for a list of names, an object keyed by names, or a string."""
    if isinstance(claim, dict):
        groups = [name for name, value in claim.items() if value is not None and value is not False]
    elif is_word_list and isinstance(claim, str) and claim not in dict(mappings):
        groups = claim.split()
    else:
        groups = _as_list(claim)
    return tuple(role for group, role in mappings if group == ANY or group in groups)


def _as_list(claim: Any) -> list[Any]:
    if claim is None:
        return []
    return claim if isinstance(claim, list) else [claim]


def claim_text(value: Any) -> str:
    """Return a claim's value as a setting spells it: a string as it is, and anything else in JSON."""
    return value if isinstance(value, str) else json.dumps(value)


def _read_claim(claims: Mapping[str, Any], name: str) -> Any:
    """Return the claim with this name, or else at this dotted path, whose names may have dots themselves; or None."""
    if name in claims:
        return claims[name]
    for outer, nested in claims.items():
        is_on_path = isinstance(nested, dict) and name.startswith(f"{outer}.")
        if is_on_path and (value := _read_claim(nested, name.removeprefix(f"{outer}."))) is not None:
            return value
    return None


def _read_name(claims: Mapping[str, Any], claim: str) -> str:
    """Return a claim that is a name, or else an empty string."""
    name = _read_claim(claims, claim)
    return name if isinstance(name, str) and name.strip() and name.isprintable() else ""
