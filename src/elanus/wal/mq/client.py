"""What the log on a broker (`wal.broker`) asks of a broker's client: messages of one topic, in one order for everybody.

Nothing is asked about who may append, about copies of a message, or about messages whose answer was lost: the rule over
the messages (`wal.acceptance`) settles that. Two things an adapter must not do: reorder the messages of one sender as
long as none of them fails, and lose one that it said was appended.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import NamedTuple, Protocol

from elanus.base.errors import Action, StorageError


class UnsafeTopicError(StorageError):
    """The broker may lose what it acknowledged; the message says which setting to change. Nothing was done."""

    code = 1001
    action = Action.UNSUPPORTED


class Offset(NamedTuple):
    """Where a message stands in its topic; compares in the topic's order."""

    run: int
    """Pulsar's ledger; 0 where messages are numbered through."""
    number: int

    def follows(self, other: Offset) -> bool:
        """Whether certainly no message stands between the two."""
        return self.run == other.run and self.number == other.number + 1


class Beginning(NamedTuple):
    """The first message that the topic keeps."""

    offset: Offset
    cut: bool
    """There was one before it. The first one kept is then the one that `Topic.truncate` was given."""


class TopicReader(Protocol):
    """Reads a topic message by message."""

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        """The next messages, at least one; waits for them as long as it takes. A caller that is cancelled loses none.

        TruncatedError when some of them were deleted. After StorageError the call may be repeated.
        """
        ...

    async def close(self) -> None:
        """Give back what the reader holds. Idempotent."""
        ...


class Topic(Protocol):
    """The messages of one pchannel."""

    name: str
    """For messages to the operator."""
    message_bytes_max: int

    def append(self, message: bytes) -> Awaitable[Offset | None]:
        """Append a message; where it stands, once it is durable, or None when the broker does not say.

        Not a coroutine: messages are sent in the order of the calls, however late their answers are awaited. Every
        failure means that the message may be there, or may come to be there later: OutcomeUnknownError, StorageError.
        """
        ...

    async def beginning(self) -> Beginning:
        """Where the topic begins now; where the first message will stand if it has none. StorageError."""
        ...

    def read(self, start: Offset) -> TopicReader:
        """Read from the message at `start` on, inclusive."""
        ...

    async def truncate(self, before: Offset) -> None:
        """Let the messages below `before` go. StorageError."""
        ...


class Broker(Protocol):
    """All topics of one store."""

    async def topic(self, pchannel: str) -> Topic:
        """The topic of a pchannel, made if need be. UnsafeTopicError if it may forget; StorageError."""
        ...
