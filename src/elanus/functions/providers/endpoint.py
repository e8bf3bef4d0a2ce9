"""Resolves a provider's endpoint and credentials from a function's parameters and the operator's allowlist."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from elanus.base.addresses import Address, parse_address
from elanus.functions.parameters import Parameters
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.functions.providers.http import Post, Sign
from elanus.functions.providers.retries import Provider
from elanus.model.errors import RequestError

API_KEY: Final = "apikey"
"""Name of the only part of most keys in the operator's keys file."""
_MISSING_KEY: Final = "missing credentials config or configure the {} environment variable in the Milvus service"
_HOST_PART: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A provider's URL, authentication and limits per call: `batch` texts and `tokens_max` tokens (0: no limit)."""

    provider: Provider
    url: str
    batch: int
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    sign: Sign | None = field(default=None, repr=False)
    tokens_max: int = 0

    def post(self, body: object) -> Post:
        """Return a request with this body."""
        return Post(self.url, self.headers, body, self.sign)


class ProviderConfig:
    """A function's provider configuration."""

    def __init__(self, provider: str, params: Mapping[str, str], allowance: ProviderPolicy) -> None:
        self.provider = provider
        self.params = Parameters(params)
        self._allowance = allowance
        self._key_variable = ""

    @property
    def model(self) -> str:
        """The configured model name."""
        return self.params.text("model_name")

    @property
    def named_address(self) -> str:
        """The configured endpoint; empty for the provider's default."""
        return self.params.text("endpoint") or self.params.text("url")

    def optional_key(self) -> str:
        """Return the API key for a self-hosted server, or "" if there is none."""
        return self._key({API_KEY: f"MILVUS_{self.provider.upper()}_API_KEY"})[API_KEY]

    def key(self, variable: str) -> str:
        """Return the provider's API key from the keys file, or else from the environment `variable`.

        A configured endpoint may be the user's own server, which needs none.
        """
        self._key_variable = variable
        if self.named_address:
            return self._key({API_KEY: variable})[API_KEY]
        return self.key_parts({API_KEY: variable})[API_KEY]

    def key_parts(self, parts: Mapping[str, str]) -> dict[str, str]:
        """Like `key`, for a key of several parts, each with its variable. Raises RequestError if one is missing."""
        found = self._key(parts)
        for part, variable in parts.items():
            if not found[part]:
                raise RequestError(_MISSING_KEY.format(variable))
        return found

    def _key(self, parts: Mapping[str, str]) -> dict[str, str]:
        return self._allowance.key(self.provider, self.params.text("credential"), parts)

    def host_part(self, name: str, default: str = "") -> str:
        """Return a parameter for use as a host name label, validated so that it cannot select another host."""
        text = self.params.text(name, default)
        if not _HOST_PART.fullmatch(text):
            raise RequestError(f"[{name} param's value: {text}] is not valid")
        return text

    def address(self, own_url: str) -> Address:
        """Return the configured endpoint, which must be allowed, or else the provider's default `own_url`."""
        own = parse_address(own_url)
        return self.address_named(own.target) if self.named_address else own

    def address_named(self, own_target: str) -> Address:
        """Return the configured endpoint, which must be allowed, completed with the provider's path."""
        return complete_address(self._allowance.named_address(self.named_address), own_target)

    def batch_size(self, limit: int) -> int:
        """Return the texts per call: the provider's `limit`, or `max_client_batch_size` if that is smaller."""
        return min(limit, self.params.count("max_client_batch_size", limit))

    def endpoint(self, address: Address, batch: int, key: str, tokens_max: int = 0) -> Endpoint:
        """Return an endpoint that sends the key as a bearer token."""
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        missing_key_text = _MISSING_KEY.format(self._key_variable) if self._key_variable and not key else ""
        provider = Provider(self.provider, address.origin, (key,) if key else (), missing_key_text)
        return Endpoint(provider, address.url, self.batch_size(batch), headers, tokens_max=tokens_max)


def complete_address(named: Address, own_target: str) -> Address:
    """Complete a configured address with the provider's path.

    An address without a path gets the whole path. One with a query, or that already ends in the last component, is
    unchanged. Any other gets that component appended: https://example.org/v1 becomes https://example.org/v1/embeddings.
    """
    path, _, query = named.target.partition("?")
    last = own_target.partition("?")[0].rpartition("/")[2]
    if query or path.endswith(f"/{last}"):
        return named
    return named._replace(target=f"{path.rstrip('/')}/{last}" if path.strip("/") else own_target)


def without_empty(body: Mapping[str, Any]) -> dict[str, Any]:
    """Drop empty values, which providers would either take literally or reject."""
    return {name: value for name, value in body.items() if value not in (None, "", 0)}
