"""What the operator lets models be: the addresses that a schema or a search may name, and the keys that providers want.

Whoever may create a collection writes the functions in its schema. So an address in one is called only where the
operator lists its origin, and a function names a key without ever seeing it. A provider's own address, which stands in
this package, needs no leave: without a key nobody is served there.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from elanus.base.addresses import Address, parse_address
from elanus.model.errors import RequestError

_PREFIX: Final = "MILVUS_"
_OLDER_PREFIX: Final = "MILVUSAI_"


@dataclass(frozen=True, slots=True)
class Allowance:
    """What the operator allows. `keys`: by the name of a provider, or one that functions give as `credential`, the
    parts of a key. Keys show in no representation of it."""

    origins: frozenset[str] = frozenset()
    keys: Mapping[str, Mapping[str, str]] = field(default_factory=dict, repr=False)
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)

    def named_address(self, text: str) -> Address:
        """An address that came with a schema or a request, if it may be called. RequestError."""
        try:
            address = parse_address(text)
        except ValueError:
            raise RequestError(f"endpoint: [{text}] is not a valid http/https link") from None
        if address.origin not in self.origins:
            raise RequestError(
                f"endpoint: [{text}] may not be called: the setting models.addresses of the server does not list "
                f"{address.origin}"
            )
        return address

    def key(self, provider: str, credential: str, parts: Mapping[str, str]) -> dict[str, str]:
        """The parts of a key, by name: those that functions call `credential`, or else the provider's own. `parts` says
        which environment variable holds each where the operator's file has none. A part that is nowhere is empty;
        RequestError for a credential that is nowhere."""
        if credential and credential not in self.keys:
            raise RequestError(f"credential [{credential}] is not in the file of the server's setting models.keys_file")
        known = self.keys.get(credential or provider)
        if known is not None:
            return {part: known.get(part, "") for part in parts}
        return {part: self._variable(variable) for part, variable in parts.items()}

    def _variable(self, name: str) -> str:
        older = _OLDER_PREFIX + name.removeprefix(_PREFIX)
        return self.environment.get(name) or self.environment.get(older) or ""
