"""Milvus's rules for passwords and user names, and bcrypt hashes in Milvus's format.

Hashing or verifying a password takes tens of milliseconds of CPU, so run it on a thread.
"""

from __future__ import annotations

import re
from base64 import b64encode
from typing import Final

import bcrypt

from elanus.base.errors import ElanusError
from elanus.model.errors import BadParameterError

DEFAULT_ROOT_PASSWORD: Final = "Milvus"
PASSWORD_BYTES_MIN: Final = 6
PASSWORD_BYTES_MAX: Final = 72
"""bcrypt ignores anything longer."""
USER_NAME_LENGTH_MAX: Final = 32
COST: Final = 10
"""The bcrypt cost: the base-two logarithm of the number of rounds."""

_HASH: Final = re.compile(r"\$2[aby]\$(0[4-9]|1[0-4])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}\Z")
"""A bcrypt hash with an affordable cost (4 to 14). The salt's last character encodes only two bits."""
_LETTER: Final = re.compile(r"[A-Za-z]")
_USER_NAME: Final = re.compile(r"[A-Za-z0-9_.\-]+\Z")
_USUAL: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_OF_BCRYPT: Final = b"./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"


class PasswordLengthError(BadParameterError):
    """The password is too short or too long."""

    def __init__(self, length: int) -> None:
        bounds = f"[{length} out of range {PASSWORD_BYTES_MIN} <= value <= {PASSWORD_BYTES_MAX}]"
        ElanusError.__init__(self, f"invalid password length: invalid parameter{bounds}")


def hash_password(password: str, salt: bytes) -> str:
    """Return the bcrypt hash of a password. `salt` is 16 random bytes."""
    text = b64encode(salt).rstrip(b"=").translate(bytes.maketrans(_USUAL, _OF_BCRYPT))
    return bcrypt.hashpw(password.encode(), b"$2b$%02d$%s" % (COST, text)).decode()


def matches(password: str, password_hash: str) -> bool:
    """Verify a password against its hash. Nothing matches an empty hash."""
    sent = password.encode()
    if not password_hash or len(sent) > PASSWORD_BYTES_MAX or b"\0" in sent:
        return False
    return bcrypt.checkpw(sent, password_hash.encode())


def is_hash(text: str) -> bool:
    """Return whether `text` is a bcrypt hash that passwords can be verified against."""
    return _HASH.match(text) is not None


def check_password(password: str) -> None:
    """Raise PasswordLengthError if the password is too short or too long."""
    length = len(password.encode())
    if not PASSWORD_BYTES_MIN <= length <= PASSWORD_BYTES_MAX:
        raise PasswordLengthError(length)


def check_user_name(name: str) -> None:
    """Require a letter followed by letters, digits and `_.-`, with at most 32 characters in total."""
    if not name:
        raise BadParameterError("the user name must not be empty")
    if len(name) > USER_NAME_LENGTH_MAX:
        raise BadParameterError(
            f"invalid user name {name}, it has {len(name)} characters and may have at most {USER_NAME_LENGTH_MAX}"
        )
    if not _LETTER.match(name):
        raise BadParameterError(f"invalid user name {name}, the first character must be a letter, but got {name[0]}")
    if not _USER_NAME.match(name):
        raise BadParameterError(
            f"invalid user name {name}, it can only contain letters, numbers, underscores, dots and hyphens"
        )
