"""Sets up OpenID Connect from the settings, and fetches the issuer's signing keys."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from elanus.app.config.oidc_rules import parse_required_claims, parse_roles
from elanus.app.config.settings import AccessSettings, SettingsError
from elanus.base.addresses import is_http_url, is_loopback
from elanus.base.errors import UnavailableError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import Events
from elanus.functions.providers.http import connection_pool, proxy_for
from elanus.wire.auth.oidc import REFRESH_S, OidcOptions, OidcVerifier, parse_keys

FETCH_S_MAX: Final = 5.0
DOCUMENT_BYTES_MAX: Final = MIB
CLIENT_CLAIMS: Final = ("client_id", "azp")


class _Discovery(msgspec.Struct):
    issuer: str
    jwks_uri: str


def start_oidc(runtime: Runtime, events: Events, access: AccessSettings) -> OidcVerifier | None:
    """Return the verifier of the configured issuer, if any, and keep its keys fresh. Raises SettingsError."""
    configured = read_oidc_settings(access)
    if configured is None:
        return None
    verifier = OidcVerifier(runtime, events, *configured)
    Loop(runtime, "OIDC keys", verifier.refresh_keys, LoopSchedule(REFRESH_S), events).start(at_once=True)
    return verifier


def read_oidc_settings(access: AccessSettings) -> tuple[OidcOptions, Callable[[], str]] | None:
    """Return the options and the function that fetches the keys, or None without an issuer. Raises SettingsError."""
    required_claims = parse_required_claims(access.oidc_required_claims)
    if not access.oidc_issuer:
        others = (access.oidc_audience, access.oidc_principal_claim, access.oidc_roles, access.oidc_keys_file)
        if any(others) or required_claims:
            raise SettingsError("the settings access.oidc_* need access.oidc_issuer")
        return None
    if not access.oidc_audience and not any(name in CLIENT_CLAIMS for name, _ in required_claims):
        raise SettingsError(
            "set access.oidc_audience, so that tokens for other services are refused; if the issuer's tokens have no "
            "audience, require client_id or azp in access.oidc_required_claims"
        )
    if find_spec("jwt") is None or find_spec("cryptography") is None:
        raise SettingsError("access.oidc_issuer needs the extra `oidc`: pip install 'pyjwt[crypto]'")
    if access.oidc_keys_file:
        fetch_keys = partial(_read_keys, access.oidc_keys_file)
        try:
            parse_keys(fetch_keys())
        except UnavailableError as error:
            raise SettingsError(f"access.oidc_keys_file: {error.message}") from error
    elif _is_secure(access.oidc_issuer):
        fetch_keys = partial(_download_keys, access.oidc_issuer)
    else:
        raise SettingsError("access.oidc_issuer must be an https:// URL, unless access.oidc_keys_file has its keys")
    options = OidcOptions(
        issuer=access.oidc_issuer,
        audience=access.oidc_audience,
        user_claim=access.oidc_user_claim,
        roles_claim=access.oidc_roles_claim,
        roles=parse_roles(access.oidc_roles),
        principal_claim=access.oidc_principal_claim,
        required_claims=required_claims,
        splits_roles=access.oidc_split_roles,
    )
    return options, fetch_keys


def _is_secure(url: str) -> bool:
    if not is_http_url(url):
        return False
    parts = urlsplit(url)
    return parts.scheme == "https" or is_loopback(parts.hostname or "")


def _read_keys(path: str) -> str:
    try:
        return Path(path).read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise UnavailableError(f"{path} cannot be read: {error}") from error


def _download_keys(issuer: str) -> str:
    """Return the key set that the issuer's discovery document names. Raises UnavailableError."""
    url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
    try:
        discovery = msgspec.json.decode(_download(url), type=_Discovery)
    except msgspec.MsgspecError as error:
        raise UnavailableError(f"{url}: {error}") from error
    if discovery.issuer != issuer:
        raise UnavailableError(f"the issuer calls itself {discovery.issuer}; set access.oidc_issuer to exactly that")
    if not _is_secure(discovery.jwks_uri):
        raise UnavailableError(f"the issuer's keys are at {discovery.jwks_uri}, which is not an https:// URL")
    return _download(discovery.jwks_uri)


def _download(url: str) -> str:
    """Return a document, through the environment's proxy and without following redirects. Raises UnavailableError."""
    import urllib3

    try:
        with (
            connection_pool(proxy_for(url)) as pool,
            pool.request("GET", url, timeout=FETCH_S_MAX, retries=False, preload_content=False) as response,
        ):
            if response.status != 200:
                raise UnavailableError(f"{url}: HTTP status {response.status}")
            return bytes(response.read(DOCUMENT_BYTES_MAX)).decode()
    except (urllib3.exceptions.HTTPError, UnicodeDecodeError) as error:
        raise UnavailableError(f"{url}: {error}") from error
