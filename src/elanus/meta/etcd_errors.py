"""Classifies etcd errors by what they prove about the failed request.

A transaction is validated by the member that receives it, committed by a quorum, and then validated again and applied
by every member. A validation error proves that nothing was written. After the request has been proposed, an error
proves nothing. One error is special: etcd 3.4 to 3.6 also return "database space exceeded" for a transaction that was
just applied, if it pushed the store over its quota.

Errors are identified by etcd's message text, because errors with different meanings share status codes. An unlisted
error is `OPEN`, the conservative choice.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

import grpc

from elanus.base.errors import DiskFullError, ElanusError, OverloadedError, StorageError, UnavailableError
from elanus.meta.store import CompactedError, LeaseGoneError, MetaLimitError


class RequestOutcome(Enum):
    """What an error proves about the request."""

    REFUSED = "It was not executed and never will be; retrying is pointless."
    AGAIN = "It was not executed and never will be; a retry may succeed."
    TOKEN = "Like AGAIN, after the client has reauthenticated."
    SETTLED = "It was executed or never will be; a read that starts now shows which."
    OPEN = "It was executed, will be, or never will be."


class ErrorClassification(NamedTuple):
    """One etcd error: its text (`words`), what it proves and why, the error class to raise, and advice to add."""

    words: str
    outcome: RequestOutcome
    kind: type[ElanusError]
    why: str
    remedy: str = ""

    def message(self, details: str) -> str:
        """Return the error message for the caller."""
        message = details.removeprefix("etcdserver: ")
        return f"etcd: {message}; {self.remedy}" if self.remedy else f"etcd: {message}"


_NO_SPACE: Final = (
    "etcd has run out of space: compact and defragment it or raise its --quota-backend-bytes, then run "
    "'etcdctl alarm disarm'"
)
_CORRUPT: Final = "its members hold different data; see etcd's documentation on data corruption"
_USER: Final = "give a user that may read and write below the prefix"
_PROPOSED: Final = "the member stopped waiting for a request that it had proposed"
NO_AUTHENTICATION: Final = "authentication is not enabled"
"""etcd's reply to an authentication request when it accepts all requests without a token."""

CLASSIFICATIONS: Final = (
    ErrorClassification(
        "database space exceeded", RequestOutcome.SETTLED, DiskFullError, "see the module docstring", _NO_SPACE
    ),
    # Checked before the request is proposed, or by every member before it changes anything.
    ErrorClassification(
        "requested lease not found", RequestOutcome.REFUSED, LeaseGoneError, "leases are looked up before the first put"
    ),
    ErrorClassification("required revision has been compacted", RequestOutcome.REFUSED, CompactedError, "a read"),
    ErrorClassification(
        "request is too large", RequestOutcome.REFUSED, MetaLimitError, "measured before it is proposed"
    ),
    ErrorClassification(
        "grpc: received message", RequestOutcome.REFUSED, MetaLimitError, "too large for the member to receive"
    ),
    ErrorClassification("too many operations", RequestOutcome.REFUSED, MetaLimitError, "counted before it is proposed"),
    ErrorClassification(
        "corrupt cluster", RequestOutcome.REFUSED, StorageError, "no member executes anything", _CORRUPT
    ),
    ErrorClassification(
        "too many requests", RequestOutcome.AGAIN, OverloadedError, "the member lags behind and proposes nothing new"
    ),
    ErrorClassification(
        "no leader", RequestOutcome.AGAIN, UnavailableError, "checked first, because of the 'hasleader' header"
    ),
    ErrorClassification(
        "proposal dropped",
        RequestOutcome.AGAIN,
        UnavailableError,
        "there is no leader, or leadership is being transferred",
    ),
    ErrorClassification("not capable", RequestOutcome.AGAIN, UnavailableError, "the member has just started"),
    ErrorClassification(
        "not supported for learner", RequestOutcome.AGAIN, UnavailableError, "the member is not a voter yet"
    ),
    # Checked before the request is proposed, and by every member before it evaluates the compares.
    ErrorClassification(
        "invalid auth token", RequestOutcome.TOKEN, StorageError, "simple tokens do not survive a member's restart"
    ),
    ErrorClassification(
        "revision of auth store is old",
        RequestOutcome.TOKEN,
        StorageError,
        "users or roles changed after the token was issued",
    ),
    ErrorClassification(
        "user name is empty", RequestOutcome.TOKEN, StorageError, "no token, and authentication is on", _USER
    ),
    ErrorClassification(
        "authentication failed", RequestOutcome.REFUSED, StorageError, "unknown user or wrong password", _USER
    ),
    ErrorClassification(
        "permission denied", RequestOutcome.REFUSED, StorageError, "the user's roles do not allow it", _USER
    ),
    # Returned after the request was proposed. A read-only request can still be retried.
    ErrorClassification("request timed out", RequestOutcome.OPEN, UnavailableError, _PROPOSED),
    ErrorClassification("request canceled", RequestOutcome.OPEN, UnavailableError, _PROPOSED),
    ErrorClassification("server stopped", RequestOutcome.OPEN, UnavailableError, _PROPOSED),
    ErrorClassification("leader changed", RequestOutcome.OPEN, UnavailableError, "the quorum did not confirm a read"),
)
"""Every error that etcd 3.4, 3.5 and 3.6 return for a transaction, read, lease or watch."""

_REFUSING_CODES: Final = (
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.UNAUTHENTICATED,
    grpc.StatusCode.UNIMPLEMENTED,
)
"""Status codes that etcd uses only for validation failures. They cover the remaining invalid requests."""


def classify_error(code: grpc.StatusCode, details: str) -> ErrorClassification:
    """Return the classification of an error, falling back on its status code if its text is not listed."""
    for meaning in CLASSIFICATIONS:
        if meaning.words in details:
            return meaning
    if code in _REFUSING_CODES:
        return ErrorClassification(details, RequestOutcome.REFUSED, StorageError, "rejected by validation")
    return ErrorClassification(details, RequestOutcome.OPEN, UnavailableError, "nothing is known")
