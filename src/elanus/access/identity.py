"""Who an authenticated caller is."""

from __future__ import annotations

from math import inf
from typing import Final

EXTERNAL_PREFIX: Final = "oidc:"
"""Starts the name of every user of an identity provider. No local user's name has a colon."""


class Identity(str):
    """A user's name, with what its credential adds.

    It is a string because every check takes a user's name. Convert it with `str` before it is stored or sent.
    """

    key_id: str
    """The API key that the caller sent, if any."""
    roles: tuple[str, ...] | None
    """The roles that an OIDC token gives. None for a local user, whose roles the policy has."""
    principal: str
    """The only principal for which the caller may read and write rows, if the credential fixes one."""
    expires_ms: float
    """When the credential must be verified again."""

    def __new__(
        cls,
        name: str,
        *,
        key_id: str = "",
        roles: tuple[str, ...] | None = None,
        principal: str = "",
        expires_ms: float = inf,
    ) -> Identity:
        identity = super().__new__(cls, name)
        identity.key_id = key_id
        identity.roles = roles
        identity.principal = principal
        identity.expires_ms = expires_ms
        return identity
