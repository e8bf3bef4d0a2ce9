"""The base class of all Elanus errors, and the action each error asks of the caller.

Every error class has an `Action` and the numeric code that Milvus clients know it by. Server-side errors are defined
here, client errors in `model.errors`. `wire.status` converts an error to the status that the client receives.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from typing import ClassVar, Final, Self


class Action(Enum):
    """What the caller should do after receiving an error."""

    FIX_REQUEST = "fix the request"
    RETRY = "retry"
    ELSEWHERE = "retry on another node"
    UNKNOWN = "outcome unknown: read before writing again"
    CORRUPTED = "stop and repair the data"
    FENCED = "stop: a newer owner has taken over"
    UNSUPPORTED = "not supported"
    REPORT = "report it: internal server error"


TRANSIENT_ACTIONS: Final = frozenset({Action.RETRY, Action.ELSEWHERE, Action.UNKNOWN})
"""Actions of transient errors, which a background task retries later."""


class ElanusError(Exception):
    """Base of all typed errors. `code` is Milvus's merr code; the message is sent to the client."""

    code: ClassVar[int] = 65535
    action: ClassVar[Action] = Action.FIX_REQUEST

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message

    @classmethod
    def with_message(cls, message: str) -> Self:
        """Create an error of this class with exactly this message, bypassing the constructor."""
        error = cls.__new__(cls, message)
        error.message = message
        return error

    def copy(self) -> Self:
        """Return a copy for another caller, because each raise appends its traceback to the exception object."""
        return self.with_message(self.message)


class InvariantError(ElanusError):
    """An invariant was violated, so execution must not continue.

    It fails the request, job, loop step or shard that met it. Only in a task outside of those does the process exit.
    """

    code = 5
    action = Action.CORRUPTED


class UnforeseenError(ElanusError):
    """An operation hit an unexpected exception (see `base.runtime.error_isolation`) and may be partly applied."""

    code = 5
    action = Action.REPORT


class CorruptedError(ElanusError):
    """Stored bytes differ from what was written. The message names the file."""

    code = 5
    action = Action.CORRUPTED


class FencedError(ElanusError):
    """A higher term owns the resource; the former owner must never use it again."""

    code = 904
    action = Action.FENCED


class ReplacedError(FencedError):
    """Another process has taken over this server's store in a bucket. The server exits, and must not be restarted."""


class OutcomeUnknownError(ElanusError):
    """The write may or may not have happened. No SDK retries this code."""

    code = 5
    action = Action.UNKNOWN


class ReplyLostError(OutcomeUnknownError):
    """A call between roles was sent but no reply arrived.

    The call may have run, may still run, or may never run. Reads are simply retried.
    """


class UnavailableError(ElanusError):
    """The service is starting, moving or waiting for a dependency. Nothing was done; it is safe to retry."""

    code = 2
    action = Action.RETRY


class OverloadedError(ElanusError):
    """A bounded queue is full. Nothing was done."""

    code = 8
    action = Action.RETRY


class TooLargeError(ElanusError):
    """The task can never fit in this process's memory. Nothing was done; a smaller part may fit."""

    code = 3
    action = Action.ELSEWHERE


class DiskFullError(ElanusError):
    """The disk is full. Nothing was done; writes succeed again once space is freed."""

    code = 7
    action = Action.RETRY


class StorageError(ElanusError):
    """The disk or store returned an error other than 'full'. The affected handle is no longer usable."""

    code = 1001
    action = Action.RETRY


class NoHardLinksError(StorageError):
    """The file system does not support hard links. Nothing was done."""


class FileBusyError(StorageError):
    """A process has the file open or mapped, and the operating system bars the call meanwhile. Nothing was done."""


class QuarantinedError(ElanusError):
    """The shard or collection is not served, because its state may be wrong. Nothing was done.

    The message gives the cause and the way out.
    """

    code = 1001
    action = Action.FIX_REQUEST


class InUseError(ElanusError):
    """Another running process holds the directory or port; the message names it."""

    code = 5
    action = Action.FIX_REQUEST


def is_transient(error: ElanusError) -> bool:
    """Return whether the call may succeed if it is repeated later."""
    return error.action in TRANSIENT_ACTIONS


@contextmanager
def suppress_transient() -> Iterator[None]:
    """Run a best-effort block: a transient error ends the block silently, any other error propagates."""
    try:
        yield
    except ElanusError as error:
        if not is_transient(error):
            raise


def check(condition: bool, message: str) -> None:
    """Raise `InvariantError` unless `condition`; stays on in production, unlike `assert`."""
    if not condition:
        raise InvariantError(message)


QUOTED_CHARACTERS_MAX: Final = 1 << 16
MESSAGE_CHARACTERS_MAX: Final = 1 << 18
"""The longest error message in a response. Many quote a name, which may be as long as a request."""


def abbreviate(text: str, characters_max: int = QUOTED_CHARACTERS_MAX) -> str:
    """Return a client's text for an error message: without its middle, if it is very long."""
    if len(text) <= characters_max:
        return text
    half = characters_max // 2
    return f"{text[:half]} … {text[-half:]}"
