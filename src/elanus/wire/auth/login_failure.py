"""Why a login failed. The operator always learns it, and the caller once its credential has proved genuine."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from elanus.access.identity import Identity
from elanus.model.errors import NotAuthenticatedError


class LoginReason(StrEnum):
    """The reason codes of the log and the audit log."""

    NO_CREDENTIAL = "no_credential"
    MALFORMED = "malformed_credential"
    UNKNOWN_USER = "unknown_user"
    WRONG_PASSWORD = "wrong_password"
    UNKNOWN_KEY = "unknown_key"
    UNKNOWN_SIGNING_KEY = "unknown_signing_key"
    BAD_SIGNATURE = "bad_signature"
    KEY_EXPIRED = "key_expired"
    TOKEN_EXPIRED = "token_expired"
    NOT_YET_VALID = "token_not_yet_valid"
    WRONG_ISSUER = "wrong_issuer"
    WRONG_AUDIENCE = "wrong_audience"
    INVALID_CLAIM = "invalid_claim"
    CLAIM_MISMATCH = "claim_mismatch"
    NO_ROLE = "no_role"


_UNPROVEN: Final = frozenset(
    (
        *(LoginReason.NO_CREDENTIAL, LoginReason.MALFORMED, LoginReason.UNKNOWN_USER, LoginReason.WRONG_PASSWORD),
        *(LoginReason.UNKNOWN_KEY, LoginReason.UNKNOWN_SIGNING_KEY, LoginReason.BAD_SIGNATURE),
    )
)
"""Anyone can cause these, so telling them apart would reveal which users and keys exist."""


class LoginFailure(NotAuthenticatedError):
    """A refused credential. `identity` is whom it names, if it is genuine and the header does not show that."""

    reason = LoginReason.MALFORMED
    identity: Identity | None = None

    def __init__(self, reason: LoginReason, message: str, identity: Identity | None = None) -> None:
        self.reason = reason
        self.identity = identity
        super().__init__(f"{message} ({reason})" if self.is_genuine else message)

    @property
    def is_genuine(self) -> bool:
        """Whether the credential has proved genuine, so that the message gives the reason."""
        return self.reason not in _UNPROVEN
