"""Google Cloud authentication with a service account key, which is exchanged for one-hour access tokens."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any, Final

from elanus.functions.providers.http import Sign, connection_pool, proxy_for
from elanus.model.errors import FunctionUnavailableError, RequestError

_SCOPES: Final = ("https://www.googleapis.com/auth/cloud-platform",)
_TOKEN_S_MAX: Final = 10.0


def google_signer(account: str) -> Sign:
    """Return a function that computes the Authorization header. `account` is the key's JSON in Base64, or its path."""
    held: list[Any] = []

    def sign(url: str, body: bytes) -> Mapping[str, str]:
        if not held:
            held.append(_credentials(account))
        if not held[0].valid:
            _refresh(held[0])
        return {"Authorization": f"Bearer {held[0].token}"}

    return sign


def _credentials(account: str) -> Any:
    try:
        from google.oauth2 import service_account
    except ImportError:
        raise RequestError(
            "provider vertexai needs the library google-auth on the server: pip install 'elanus[vertexai]'"
        ) from None
    try:
        parts = json.loads(base64.b64decode(account, validate=True))
    except ValueError:
        parts = None
    make = service_account.Credentials
    try:
        if parts is not None:
            return make.from_service_account_info(parts, scopes=_SCOPES)
        return make.from_service_account_file(account, scopes=_SCOPES)
    except OSError, ValueError:
        # The library's errors may quote part of the key.
        raise RequestError(
            "the server's key for vertexai is neither a service account key nor the path of one"
        ) from None


def _refresh(credentials: Any) -> None:
    """Fetch a new access token."""
    from google.auth.exceptions import GoogleAuthError
    from google.auth.transport.urllib3 import Request

    def request(url: str, **options: Any) -> Any:
        return Request(connection_pool(proxy_for(url), timeout=_TOKEN_S_MAX))(url, **options)

    try:
        credentials.refresh(request)
    except GoogleAuthError as error:
        raise FunctionUnavailableError(
            f"call service failed, could not get a Google access token: {type(error).__name__}"
        ) from None
