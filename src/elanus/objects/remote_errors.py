"""Parses a remote object store's error reply out of obstore's message, and decides whether a retry can help."""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final, NamedTuple

MESSAGE_LENGTH_MAX: Final = 300
_STATUS: Final = re.compile(r"status(?: code:)? (\d{3}) ")
_CODE: Final = re.compile(r"(?:<Code>|\(code: )([\w.]+)")
_MESSAGE: Final = re.compile(r"<Message>([^<\n]+)")
_BODY: Final = re.compile(r"404 Not Found:(.*)", re.DOTALL)
_VARYING_WORD: Final = re.compile(r"[\w/.%+=-]*[\d/%][\w/.%+=-]*")
"""A key, a request id or a time."""
_CERTIFICATE_FAULT: Final = re.compile(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)")
_CAUSE: Final = re.compile(r'(?:message|error): "([^"\n]+)"|^\s*([A-Z]\w+),$', re.MULTILINE)
"""A text or a bare variant in Rust's nested debug output."""

MISSING_CODES: Final = frozenset(("NoSuchKey", "BlobNotFound"))
"""How S3, Google Cloud Storage and Azure say that an object does not exist."""

_TRANSIENT_STATUSES: Final = frozenset((404, 408, 409, 425, 429, 499))
"""The client errors that may pass. A gateway answers 404 while the store behind it restarts."""
_TRANSIENT_CODES: Final = frozenset(
    (
        "BadDigest",
        "IDPCommunicationError",
        "IncompleteBody",
        "KMS.ThrottlingException",
        "Md5Mismatch",
        "RequestTimeout",
        "Throttling",
        "ThrottlingException",
        "XAmzContentSHA256Mismatch",
    )
)
"""Errors with status 400 that are caused by the link or by load."""
_EXPIRY: Final = re.compile(
    r"ExpiredToken|TokenRefreshRequired|RequestExpired|RequestTimeTooSkewed|(token|request) (has|is) expired"
    r"|date header too old|not valid in the specified time frame",
    re.IGNORECASE,
)
"""How stores say that credentials have expired, or that a clock is off. Azure does that only in a detail."""
_ARCHIVED_CODES: Final = ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated")
_REGION: Final = "set AWS_REGION to the bucket's region"
_KEYS: Final = "check the access key and its secret"
_PERMISSIONS: Final = "check the permissions of these credentials, and the bucket's policy"
_REMEDIES: Final = {
    "AccessDenied": _PERMISSIONS,
    "AuthenticationFailed": _KEYS,
    "AuthorizationHeaderMalformed": _REGION,
    "AuthorizationPermissionMismatch": _PERMISSIONS,
    "BlobArchived": "rehydrate the blob to an online tier",
    "BlobBeingRehydrated": "try again once the blob is online",
    "ContainerNotFound": "create the container, or correct its name",
    "ExpiredToken": "renew the session's credentials",
    "InvalidAccessKeyId": _KEYS,
    "InvalidCertificate": "name the file of its certificate authority in AWS_CA_BUNDLE or SSL_CERT_FILE",
    "InvalidObjectState": "restore the object from its archive storage class",
    "InvalidToken": "check AWS_SESSION_TOKEN",
    "NoSuchBucket": "create the bucket, or correct its name",
    "PermanentRedirect": _REGION,
    "RequestTimeTooSkewed": "correct this machine's clock",
    "SignatureDoesNotMatch": _KEYS,
}
"""What to do about each permanent error."""


class ErrorReply(NamedTuple):
    """A failed request. `status` is 0 and `code` is empty if the store did not send them."""

    status: int
    code: str
    message: str
    wording: str = ""
    """What tells one sender's 404 from another's: its code, or else its body without the words that vary."""
    has_expired: bool = False
    """Whether the credentials or the request's time are refused as too old."""

    @property
    def is_permanent(self) -> bool:
        """Whether the store did nothing, and will answer a retry in the same way."""
        if self.lacks_bucket or self.is_archived:
            return True
        if self.code in _TRANSIENT_CODES or self.status in _TRANSIENT_STATUSES:
            return False
        is_client_error = HTTPStatus.BAD_REQUEST <= self.status < HTTPStatus.INTERNAL_SERVER_ERROR
        return is_client_error or self.status == HTTPStatus.NOT_IMPLEMENTED or self.code in _REMEDIES

    @property
    def is_missing_from_batch(self) -> bool:
        """Whether this is how Azure reports a missing object, inside its successful reply to a batch of deletes."""
        return not self.status and self.code == "404"

    @property
    def is_archived(self) -> bool:
        """Whether the object is offline. Azure says so with the status of a conflict."""
        return self.code in _ARCHIVED_CODES

    @property
    def lacks_bucket(self) -> bool:
        return self.code in ("NoSuchBucket", "ContainerNotFound")

    @property
    def may_lack_first_byte(self) -> bool:
        """Whether this is how a store answers the read of a range of an empty, archived or transcoded object."""
        if self.status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE or self.is_archived:
            return True
        return not self.status and "range" in self.message.lower()

    @property
    def may_need_checksum(self) -> bool:
        """Whether this is how S3 refuses a put without a checksum under Object Lock."""
        return self.code in ("InvalidRequest", "MissingContentMD5")

    @property
    def may_be_unsupported(self) -> bool:
        """Whether this is how S3-compatible stores refuse a call that they lack."""
        statuses = (HTTPStatus.BAD_REQUEST, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
        return self.status in statuses and self.is_permanent and self.code not in _REMEDIES

    def describe(self) -> str:
        """Return the reason on one line, with its remedy if one is known."""
        reason = ": ".join(part for part in (self.code, self.message) if part)
        return f"{reason}; {_REMEDIES[self.code]}" if self.code in _REMEDIES else reason


def parse_error_reply(error: Exception) -> ErrorReply:
    """Parse an error of obstore, which has the status and the body only in its message."""
    text, _, causes = str(error).partition("\n\nDebug source:")
    if "redirect without LOCATION" in text:
        return ErrorReply(HTTPStatus.MOVED_PERMANENTLY, "PermanentRedirect", "the bucket is in another region")
    status, code, message = (_first_group(pattern, text) for pattern in (_STATUS, _CODE, _MESSAGE))
    if not status and (fault := _first_group(_CERTIFICATE_FAULT, causes)):
        return ErrorReply(0, "InvalidCertificate", f"the store's TLS certificate is not trusted ({fault})")
    if not message and not code:
        message = " ".join(text.split())
    message = message[:MESSAGE_LENGTH_MAX].rstrip(".")
    if not status and (cause := _find_innermost_cause(causes)) not in message:
        message = f"{message}: {cause}"
    body = " ".join(_VARYING_WORD.sub("", _first_group(_BODY, text)).split())
    has_expired = _EXPIRY.search(text) is not None
    return ErrorReply(int(status or 0), code, message, code or body[:MESSAGE_LENGTH_MAX], has_expired)


def _find_innermost_cause(causes: str) -> str:
    matches = _CAUSE.findall(causes)
    return "".join(matches[-1])[:MESSAGE_LENGTH_MAX] if matches else ""


def _first_group(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[1] if match else ""
