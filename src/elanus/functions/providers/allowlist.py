"""The operator's policy for model providers: the allowed endpoints, the allowed local models and the API keys.

Any user who can create a collection can define functions in its schema. So an endpoint in a schema or search is called
only if the operator has allowed its origin, and a function refers to a key by name without seeing it. The built-in
provider endpoints need no allowlist entry, because they serve no request without a key.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

from elanus.base.addresses import Address, parse_address
from elanus.functions.provider_keys import mask_url
from elanus.model.errors import RequestError

_PREFIX: Final = "MILVUS_"
_OLDER_PREFIX: Final = "MILVUSAI_"


@dataclass(frozen=True, slots=True)
class ProviderPolicy:
    """The allowed origins and the credentials.

    `keys` maps a provider's name, or a name that functions pass as `credential`, to the parts of a key. Secrets are
    excluded from the repr.
    """

    origins: frozenset[str] = frozenset()
    keys: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    local_models: tuple[str, ...] = ("*",)
    """Patterns for the hub names and directories from which models may be loaded."""

    def check_local_model(self, name: str) -> None:
        """Raise RequestError unless a model may be loaded from this hub repository or directory."""
        if not any(fnmatchcase(name, pattern) for pattern in self.local_models):
            raise RequestError(
                f"local model [{name}] may not be loaded: the setting models.allowed of the server does not list it"
            )

    def named_address(self, text: str) -> Address:
        """Parse an endpoint from a schema or request. Raises RequestError if it is invalid or not allowed."""
        try:
            address = parse_address(text)
        except ValueError:
            raise RequestError(f"endpoint: [{mask_url(text)}] is not a valid http/https link") from None
        if address.origin not in self.origins:
            raise RequestError(
                f"endpoint: [{mask_url(text)}] may not be called: the setting models.addresses of the server does not "
                f"list {address.origin}"
            )
        return address

    def key(self, provider: str, credential: str, parts: Mapping[str, str]) -> dict[str, str]:
        """Return the parts of the key named `credential`, or else of the provider's default key.

        `parts` maps each part to the environment variable to use if the keys file has no entry. A missing part is
        empty. Raises RequestError for an unknown `credential`.
        """
        if credential and credential not in self.keys:
            raise RequestError(f"credential [{credential}] is not in the file of the server's setting models.keys_file")
        known = self.keys.get(credential or provider)
        if known is not None:
            return {part: known.get(part, "") for part in parts}
        return {part: self._variable(variable) for part, variable in parts.items()}

    def _variable(self, name: str) -> str:
        older = _OLDER_PREFIX + name.removeprefix(_PREFIX)
        return self.environment.get(name) or self.environment.get(older) or ""
