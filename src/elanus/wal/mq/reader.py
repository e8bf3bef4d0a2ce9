"""Reassembles a topic's messages into accepted entries. Shared by all readers of the message queue WAL."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final, NamedTuple

from elanus.base.errors import OutcomeUnknownError, StorageError
from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.wal.mq.client import Offset, Topic
from elanus.wal.mq.fencing import FencingState, Kind, accept
from elanus.wal.mq.format import decode_entry, decode_message, encode_control_message

MARKS_MAX: Final = 8
INLINE_BYTES_MAX: Final = 64 * KIB
"""Up to this size, computing checksums is cheaper than switching threads."""


async def append_control_message(topic: Topic, kind: Kind, term: int = 0, token: int = 0, number: int = 0) -> Offset:
    """Append an OPEN or MARK. Return its offset, or a later one if the broker reports none. Raises StorageError."""
    for _ in range(MARKS_MAX):
        try:
            reported = await topic.append(encode_control_message(kind, term, token, number))
        except OutcomeUnknownError as error:
            raise StorageError(error.message) from None
        if reported is not None:
            return reported
        kind, term, token, number = Kind.MARK, 0, 0, 0
    raise StorageError(f"{topic.name}: the broker does not report message offsets")


def just_before(first: Position) -> Position:
    """Return the position from which a replay starts with a batch's first record, when no earlier record is left."""
    return first._replace(offset=-1)


def batch_start(position: Position) -> Position:
    """Return the first position of the batch that a topic must hold for a replay from `position`."""
    return position._replace(offset=0)


class Entry(NamedTuple):
    """Accepted consecutive batches of one term."""

    first: Position
    offset: Offset
    """Offset of the entry's first message."""
    bodies: tuple[memoryview, ...]

    @property
    def size(self) -> int:
        """Size in bytes."""
        return sum(map(len, self.bodies))


class EntryAssembler:
    """Applies the acceptance rule to messages in order, and joins the accepted ones into entries."""

    def __init__(self, name: str, standing: FencingState) -> None:
        self.standing = standing
        self._name = name
        self._bodies: list[memoryview] = []
        self._offset = Offset(0, 0)

    def take(self, offset: Offset, data: bytes) -> Entry | None:
        """Process a message and return the entry that it completes, if any. Raises CorruptedError."""
        claim, first_sequence, part, part_count, body = decode_message(data, self._name)
        moved = accept(self.standing, claim)
        if moved is None:
            return None
        self.standing = moved
        if part == 0:
            self._bodies, self._offset = [], offset
        if claim.kind != Kind.DATA or part != len(self._bodies):  # or reading started inside an entry
            return None
        self._bodies.append(body)
        if len(self._bodies) < part_count:
            return None
        return Entry(Position(claim.term, first_sequence, 0), self._offset, tuple(self._bodies))


async def messages_through(topic: Topic, start: Offset, last: Offset) -> AsyncGenerator[tuple[Offset, bytes]]:
    """Yield the messages from `start` to the existing `last`, inclusive. Raises TruncatedError or StorageError."""
    reader = topic.read(start)
    try:
        while True:
            for offset, data in await reader.next():
                if offset <= last:
                    yield offset, data
                if offset >= last:
                    return
    finally:
        await reader.close()


async def entries_through(topic: Topic, standing: FencingState, start: Offset, last: Offset) -> AsyncGenerator[Entry]:
    """Yield the complete entries between two offsets."""
    counting = EntryAssembler(topic.name, standing)
    async with aclosing(messages_through(topic, start, last)) as messages:
        async for offset, data in messages:
            entry = counting.take(offset, data)
            if entry is not None:
                yield entry


async def records_of(runtime: Runtime, pchannel: str, topic: Topic, entry: Entry) -> list[tuple[Position, memoryview]]:
    """Verify and return an entry's records, off the event loop if it is large. Raises CorruptedError."""
    arguments = (pchannel, entry.first[:2], entry.bodies, topic.name)
    if entry.size <= INLINE_BYTES_MAX:
        return decode_entry(*arguments)
    return await runtime.compute.run_io(decode_entry, *arguments)
