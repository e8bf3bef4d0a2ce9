"""Read-only tailing of the message queue WAL.

To prove that nothing was acknowledged beyond what it has read, a follower appends a mark, a message that is never
accepted. Once it reads its own mark, it has read everything that was in the topic when the mark was sent. The end
offset that a broker reports proves nothing, because a replaced partition leader may report a stale one.

A follower must not pass over records that the broker has lost. It raises TruncatedError if the topic's offsets go back,
if the topic lacks the follower's term or the OPEN of a later one, or if an owner has restarted the log.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import Broker, Offset, Topic, TopicReader, UnsafeTopicError, find_topic
from elanus.wal.mq.fencing import CUT, RESTART, WHOLE, Claim, Kind
from elanus.wal.mq.format import decode_message
from elanus.wal.mq.reader import Entry, EntryAssembler, append_control_message, batch_start, records_of


class BrokerFollower:
    """A `Follower` for a topic. `next` and `at_end` share one reader, and cancelling either loses no message."""

    def __init__(self, runtime: Runtime, broker: Broker, pchannel: str, after: Position) -> None:
        self._runtime = runtime
        self._broker = broker
        self._pchannel = pchannel
        self._position = after
        self._reading = asyncio.Lock()
        self._topic: Topic | None = None
        self._reader: TopicReader | None = None
        self._closed = False
        self._counting: EntryAssembler
        self._whole = False
        """Whether no needed record is missing: the topic was never truncated, or its first entry is early enough."""
        self._passed: Offset | None = None
        """The last message read. Its entry may still be queued in `_entries`."""
        self._entries: deque[Entry] = deque()
        self._found: list[tuple[Position, memoryview]] = []
        self._loss = ""
        """Why the messages after `_entries` do not continue the log."""

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> list[tuple[Position, memoryview]]:
        await self._read_until(lambda: bool(self._found))
        found, self._found = self._found, []
        self._position = found[-1][0]
        return found

    async def at_end(self) -> bool:
        if not self._found:
            topic = await self._begin()
            passed = self._passed
            mark = await append_control_message(topic, Kind.MARK)
            if passed is not None and mark <= passed:
                raise TruncatedError(f"{topic.name}: the broker has lost its messages from {mark} on")
            await self._read_until(lambda: bool(self._found) or self._has_read(mark))
            if not self._found and self._counting.standing.term < self._position.term:
                raise TruncatedError(f"{topic.name}: the broker has lost term {self._position.term}")
        return not self._found

    async def close(self) -> None:
        self._closed = True
        if self._reader is not None:
            await self._reader.close()

    def _has_read(self, mark: Offset) -> bool:
        return self._passed is not None and self._passed >= mark and not self._entries

    async def _read_until(self, done: Callable[[], bool]) -> None:
        while not done():
            await self._begin()
            async with self._reading:
                if not done():
                    await self._read()

    async def _begin(self) -> Topic:
        if self._topic is not None:
            return self._topic
        async with self._reading:
            if self._topic is None:
                try:
                    topic = await find_topic(self._broker, self._pchannel, is_in_use=self._position != ORIGIN)
                    beginning = await topic.beginning()
                except UnsafeTopicError as error:  # The operator may mend that, so it must not end the process.
                    raise UnavailableError(error.message) from error
                if self._closed:  # `close` has run, so a reader opened now would leak
                    raise UnavailableError(f"{self._pchannel}: the follower was closed")
                self._whole = not beginning.cut
                self._counting = EntryAssembler(topic.name, CUT if beginning.cut else WHOLE)
                self._reader = topic.read(beginning.offset)
                self._topic = topic
            return self._topic

    async def _read(self) -> None:
        """Read one step. Messages are saved in `_entries` before the next await, so cancellation loses none."""
        assert self._topic is not None and self._reader is not None
        if not self._entries:
            if self._loss:
                raise TruncatedError(self._loss)
            for offset, data in await self._reader.next():
                if self._follows_loss(decode_message(data, self._topic.name).claim):
                    self._loss = f"{self._topic.name}: the broker has lost records before {offset}"
                    break
                entry = self._counting.take(offset, data)
                if entry is not None:
                    self._entries.append(entry)
                self._passed = offset
        while self._entries:
            entry = self._entries[0]
            if not self._whole and entry.first > batch_start(self._position):
                raise TruncatedError(
                    f"{self._pchannel}: records between {self._position} and {entry.first} were truncated"
                )
            self._whole = True
            records = await records_of(self._runtime, self._pchannel, self._topic, entry)
            self._entries.popleft()
            last = self._found[-1][0] if self._found else self._position
            self._found += [one for one in records if one[0] > last]

    def _follows_loss(self, claim: Claim) -> bool:
        """Return whether a message shows that records between the follower's position and itself may be missing."""
        if claim.term <= max(self._position.term, self._counting.standing.term):
            return False
        return claim.kind == Kind.DATA or (claim.kind == Kind.OPEN and claim.number == RESTART)
