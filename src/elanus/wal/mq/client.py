"""The interface that the message queue WAL (`wal.mq.log`) needs from a broker client: totally ordered topics.

It makes no demands about who may append, duplicate messages or lost acknowledgements; the rule in `fencing` handles
those. An adapter must guarantee two things: it does not reorder one sender's messages as long as none fails, and it
does not lose an acknowledged message. An operator's mistake can break the second, so `WatchableTopic` lets an owner
notice that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from elanus.base.errors import Action, StorageError


class UnsafeTopicError(StorageError):
    """The broker may lose acknowledged messages. The error says which setting to change. Nothing was written."""

    code = 1001
    action = Action.UNSUPPORTED


class Offset(NamedTuple):
    """The offset of a message in its topic. Compares in topic order."""

    run: int
    """Pulsar's ledger id; 0 for brokers that number messages consecutively."""
    number: int

    def follows(self, other: Offset) -> bool:
        """Return whether this offset certainly follows `other` directly."""
        return self.run == other.run and self.number == other.number + 1


class FirstMessage(NamedTuple):
    """The first message that the topic retains."""

    offset: Offset
    cut: bool
    """Whether the topic was truncated. The first message is then the one passed to `Topic.truncate`."""


class TopicReader(Protocol):
    """A sequential reader of a topic."""

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        """Return the next one or more messages, waiting indefinitely. Cancellation loses no message.

        Raises TruncatedError if some of them were deleted. The call may be retried after StorageError.
        """
        ...

    async def close(self) -> None:
        """Release the reader's resources. A `next` that would go on to use them raises UnavailableError. Idempotent."""
        ...


class Topic(Protocol):
    """The messages of one pchannel."""

    name: str
    """The topic's name, for error messages."""
    message_bytes_max: int

    def append(self, message: bytes) -> Awaitable[Offset | None]:
        """Append a message. Once it is durable, the result is its offset, or None if the broker reports none.

        This is not a coroutine: messages are sent in call order, however late the results are awaited. After any
        failure (OutcomeUnknownError, StorageError) the message may be in the topic or may appear there later.
        """
        ...

    async def beginning(self) -> FirstMessage:
        """Return the topic's current start; if it is empty, the offset of its first message. Raises StorageError."""
        ...

    def read(self, start: Offset) -> TopicReader:
        """Return a reader that starts at `start`, inclusive."""
        ...

    async def truncate(self, before: Offset) -> None:
        """Allow the messages before `before` to be deleted. Raises StorageError."""
        ...


@runtime_checkable
class WatchableTopic(Protocol):
    """What a `Topic` adds that can be inspected without appending. Both calls raise StorageError."""

    async def bounds(self) -> tuple[Offset, Offset] | None:
        """Return the first retained offset and the one after the last message, which may be stale.

        Return None if the broker answers that this topic, or what retains its messages, was deleted.
        """
        ...

    async def unsafe_retention(self) -> str:
        """Return by which settings the broker will delete or refuse messages, and what to set; else empty."""
        ...


class Broker(Protocol):
    """All topics of one store."""

    async def topic(self, pchannel: str) -> Topic:
        """Return a pchannel's topic, creating it if needed.

        Raises UnsafeTopicError if it may lose messages, and StorageError if the broker fails.
        """
        ...


@runtime_checkable
class ResumingBroker(Protocol):
    """What a `Broker` adds that tells a topic in use from a new one."""

    async def topic_in_use(self, pchannel: str) -> Topic:
        """Like `topic`, but accept an unsafe retention, and create again whatever was deleted.

        To refuse a topic that a store already depends on would stop its writes and save no record.
        """
        ...


async def find_topic(broker: Broker, pchannel: str, *, is_in_use: bool) -> Topic:
    """Return a pchannel's topic. `is_in_use` says that the store has written to it. Raises like `Broker.topic`."""
    if is_in_use and isinstance(broker, ResumingBroker):
        return await broker.topic_in_use(pchannel)
    return await broker.topic(pchannel)
