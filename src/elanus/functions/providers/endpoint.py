"""Where a function's provider is asked, and as whom: of the function's parameters and what the operator allows."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from elanus.base.addresses import Address, parse_address
from elanus.functions.parameters import Parameters
from elanus.functions.providers.allowlist import Allowance
from elanus.functions.providers.http import Post, Sign
from elanus.functions.providers.retries import Provider
from elanus.model.errors import RequestError

API_KEY: Final = "apikey"
"""The part that most keys consist of, by its name in the operator's file."""
_HOST_PART: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address of a provider. `batch`: texts that one call may have."""

    provider: Provider
    url: str
    batch: int
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    sign: Sign | None = field(default=None, repr=False)

    def post(self, body: object) -> Post:
        """A call with this body."""
        return Post(self.url, self.headers, body, self.sign)


class Wanted:
    """What a function wants of its provider."""

    def __init__(self, provider: str, params: Mapping[str, str], allowance: Allowance) -> None:
        self.provider = provider
        self.params = Parameters(params)
        self._allowance = allowance

    @property
    def model(self) -> str:
        """The model that it names."""
        return self.params.text("model_name")

    @property
    def named_address(self) -> str:
        """The address that it names; empty: the provider's own."""
        return self.params.text("endpoint") or self.params.text("url")

    def optional_key(self) -> str:
        """A key for a server of the user's own, which may want none."""
        return self._key({API_KEY: f"MILVUS_{self.provider.upper()}_API_KEY"})[API_KEY]

    def key(self, variable: str) -> str:
        """The provider's key, which the environment has under that name if the operator's file has none."""
        return self.key_parts({API_KEY: variable})[API_KEY]

    def key_parts(self, parts: Mapping[str, str]) -> dict[str, str]:
        """The same for keys of several parts: the variable of each. RequestError names one that is missing."""
        found = self._key(parts)
        for part, variable in parts.items():
            if not found[part]:
                raise RequestError(
                    f"missing credentials config or configure the {variable} environment variable in the Milvus service"
                )
        return found

    def _key(self, parts: Mapping[str, str]) -> dict[str, str]:
        return self._allowance.key(self.provider, self.params.text("credential"), parts)

    def host_part(self, name: str, default: str = "") -> str:
        """A parameter that becomes a part of the provider's host, and can lead to no other."""
        text = self.params.text(name, default)
        if not _HOST_PART.fullmatch(text):
            raise RequestError(f"[{name} param's value: {text}] is not valid")
        return text

    def address(self, own_url: str) -> Address:
        """The provider's own, or the one that the function names, if the operator allows it."""
        own = parse_address(own_url)
        return self.address_named(own.target) if self.named_address else own

    def address_named(self, own_target: str) -> Address:
        """The same of a provider without an address of its own."""
        return joined(self._allowance.named_address(self.named_address), own_target)

    def endpoint(self, address: Address, batch: int, key: str) -> Endpoint:
        """At that address, with the key as most providers take it."""
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        return Endpoint(Provider(self.provider, address.origin, (key,) if key else ()), address.url, batch, headers)


def joined(named: Address, own_target: str) -> Address:
    """What is called at a named address: where it has no path, the provider's own; where it ends like that, itself;
    else what is below it (https://example.org/v1 becomes https://example.org/v1/embeddings)."""
    path, _, query = named.target.partition("?")
    last = own_target.partition("?")[0].rpartition("/")[2]
    if query or path.endswith(f"/{last}"):
        return named
    return named._replace(target=f"{path.rstrip('/')}/{last}" if path.strip("/") else own_target)


def without_empty(body: Mapping[str, Any]) -> dict[str, Any]:
    """What has a value: providers take an empty one for a wish, or refuse it."""
    return {name: value for name, value in body.items() if value not in (None, "", 0)}
