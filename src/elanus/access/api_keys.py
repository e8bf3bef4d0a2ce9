"""API keys: their tokens, and the changes that add and revoke them.

A token is `elk_<key id>_<secret>`. The secret has 256 random bits, so a fast hash protects it. Keys are part of their
user in the policy, which gives them its distribution, its revocation guarantee and its backups.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Final

import msgspec

from elanus.access.changes import user_of, with_user
from elanus.access.errors import UserNotFoundError
from elanus.access.policy import ApiKey, Policy
from elanus.base.runtime.interfaces import Random
from elanus.model.errors import BadParameterError

TOKEN_PREFIX: Final = "elk_"
KEYS_PER_USER_MAX: Final = 32
KEYS_MAX: Final = 2048
"""With their descriptions, this many take well under half of the policy's one record."""
DESCRIPTION_BYTES_MAX: Final = 128
_KEY_ID_LENGTH: Final = 16
_SECRET_PARTS: Final = 4
"""Each has 64 bits."""


def generate_token(random: Random) -> str:
    secret = "".join(random.token() for _ in range(_SECRET_PARTS))
    return f"{TOKEN_PREFIX}{random.token()}_{secret}"


def parse_key_id(text: str) -> str:
    """Return the key id, which is no secret, of a token or of an id."""
    return text.removeprefix(TOKEN_PREFIX)[:_KEY_ID_LENGTH]


def hash_token(token: str) -> str:
    return sha256(token.encode()).hexdigest()


class NewKeyRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A client's request for a key. With a `lifetime_s` of 0, it never expires."""

    user: str
    description: str = ""
    lifetime_s: float = 0


class AddKey(msgspec.Struct, frozen=True, kw_only=True):
    """Gives a user a key. Idempotent."""

    user: str
    key: ApiKey

    def apply(self, policy: Policy) -> Policy:
        owner = user_of(policy, self.user)
        if owner is None:
            raise UserNotFoundError
        if self.key in owner.keys:
            return policy
        if len(self.key.description.encode()) > DESCRIPTION_BYTES_MAX or not self.key.description.isprintable():
            raise BadParameterError(f"an API key's description is one line of at most {DESCRIPTION_BYTES_MAX} bytes")
        if len(owner.keys) >= KEYS_PER_USER_MAX or sum(len(user.keys) for user in policy.users) >= KEYS_MAX:
            raise BadParameterError(
                f"a user may have {KEYS_PER_USER_MAX} API keys, and a store {KEYS_MAX}: revoke unused or expired ones"
            )
        return with_user(policy, msgspec.structs.replace(owner, keys=(*owner.keys, self.key)))


class RevokeKey(msgspec.Struct, frozen=True, kw_only=True):
    """Removes a key. Idempotent."""

    key_id: str

    def apply(self, policy: Policy) -> Policy:
        for user in policy.users:
            remaining = tuple(key for key in user.keys if key.key_id != self.key_id)
            if remaining != user.keys:
                return with_user(policy, msgspec.structs.replace(user, keys=remaining))
        return policy
