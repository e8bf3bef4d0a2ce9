"""Streams a WAL that only the primary process can access to its read workers.

A record is sent only after the primary has applied it, so a worker never shows data that the primary does not. The
newest records stay in memory until every follower has them; for large ones, followers get their file location instead.
A follower that is further behind is served from the log. The log is not truncated past what any follower still needs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from elanus.base.errors import FencedError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.wal.log import Confirm, Log, LogWriter, OpenReport, PlacingWriter, RollingWriter, StoredAt, TruncatedError

if TYPE_CHECKING:
    from elanus.wal.log import Payload


class StoredRecord(msgspec.Struct, frozen=True):
    """The file location of a large record. The file is retained while any follower still needs the record."""

    path: str
    offset: int
    size_bytes: int

    async def read(self, runtime: Runtime) -> bytes:
        """Read the record. Raises TruncatedError if the file was deleted because no follower needed it."""
        try:
            return await runtime.compute.run_io(runtime.files.read, self.path, self.offset, self.size_bytes)
        except FileNotFoundError:
            raise TruncatedError(f"{self.path} was truncated") from None


type Entry = tuple[Position, Payload | StoredRecord]

BUFFERED_BYTES_MAX: Final = 32 * MIB
"""Limit on a channel's buffered records. A single record may exceed it."""
CATCH_UP_BYTES_MAX: Final = 32 * MIB
"""Limit on one catch-up read from the log."""


class _Feed:
    """The buffer of one channel's newest records. It is empty while there are no followers."""

    def __init__(self) -> None:
        self.last = ORIGIN
        """The last record that was applied."""
        self.begins = ORIGIN
        """The buffer has every record after this one, through `last`."""
        self._followers: dict[str, Position] = {}
        self._buffered: deque[tuple[Position, Payload | StoredRecord, int]] = deque()
        self._size_bytes = 0
        self._durable: deque[tuple[Position, Sequence[Payload], StoredAt | None]] = deque()
        """Durable batches that are not applied yet."""
        self._more = asyncio.Event()

    def replayed(self, through: Position) -> None:
        """Reset the buffer after the log was reopened and fully replayed.

        The replay may include records that were never added here because their append had an unknown outcome.
        """
        self._durable.clear()
        self._buffered.clear()
        self._size_bytes = 0
        self.begins = self.last = through
        self._notify_waiters()

    def add(self, first: Position, records: Sequence[Payload], location: StoredAt | None) -> None:
        """Add a durable batch, stored contiguously at `location` if that is given."""
        self._durable.append((first, records, location))

    def applied(self, through: Position) -> None:
        """Publish the records through this position, which the primary has applied."""
        while self._durable and self._durable[0][0] <= through:
            first, records, location = self._durable.popleft()
            if first > self.last:
                self._keep(first, records, location)
        self.last = max(self.last, through)
        while self._size_bytes > BUFFERED_BYTES_MAX and len(self._buffered) > 1:
            self._drop_first()
        self._notify_waiters()

    def _keep(self, first: Position, records: Sequence[Payload], location: StoredAt | None) -> None:
        if not self._followers:
            return
        for offset, data in enumerate(records):
            size_bytes = memoryview(data).nbytes
            retained: Payload | StoredRecord = data
            if location is not None:
                retained = StoredRecord(*location, size_bytes)
                location, size_bytes = location._replace(offset=location.offset + size_bytes), 0
            self._buffered.append((first._replace(offset=offset), retained, size_bytes))
            self._size_bytes += size_bytes

    def has(self, follower: str, through: Position) -> None:
        """Register that the follower has all records through this position."""
        if not self._followers:
            self.begins = self.last
        self._followers[follower] = through
        self._drop_read()

    def leave(self, follower: str) -> None:
        """Remove a follower and wake its waiting call."""
        if self._followers.pop(follower, None) is not None:
            self._drop_read()
            self._notify_waiters()

    def check(self, follower: str) -> None:
        """Raise FencedError if the follower was removed."""
        if follower not in self._followers:
            raise FencedError(f"{follower} no longer follows the log")

    def needed_from(self, position: Position) -> Position:
        """Return the lowest of `position` and all followers' positions."""
        return min((position, *self._followers.values()))

    def above(self, position: Position) -> list[Entry]:
        """Return the buffered records after `position`."""
        return [(at, data) for at, data, _ in self._buffered if at > position]

    async def more(self) -> None:
        """Wait for the next change."""
        await self._more.wait()

    def _drop_read(self) -> None:
        """Drop the records that all followers have."""
        through = self.needed_from(self.last)
        while self._buffered and self._buffered[0][0] <= through:
            self._drop_first()

    def _drop_first(self) -> None:
        self.begins, _, size_bytes = self._buffered.popleft()
        self._size_bytes -= size_bytes

    def _notify_waiters(self) -> None:
        more, self._more = self._more, asyncio.Event()
        more.set()


class _FedWriter:
    """A `LogWriter` that adds each durable batch to the feed."""

    def __init__(self, writer: LogWriter, feed: _Feed) -> None:
        self._writer = writer
        self._feed = feed

    @property
    def term(self) -> int:
        return self._writer.term

    @property
    def end(self) -> Position:
        return self._writer.end

    @property
    def report(self) -> OpenReport:
        return self._writer.report

    async def append(self, records: Sequence[Payload]) -> Position:
        first = await self._writer.append(records)
        location = self._writer.stored_at(first) if isinstance(self._writer, PlacingWriter) else None
        self._feed.add(first, records, location)
        return first

    def roll(self) -> None:
        if isinstance(self._writer, RollingWriter):
            self._writer.roll()

    async def close(self) -> None:
        await self._writer.close()


class FeedingLog:
    """A `Log` wrapper that also serves followers connected to this process.

    Follower names must never be reused. A follower must not request records again that it has reported as received.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self._feeds: dict[str, _Feed] = {}

    def _feed(self, pchannel: str) -> _Feed:
        return self._feeds.setdefault(pchannel, _Feed())

    # --- log.Log ----------------------------------------------------------------------------------------------------
    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        return _FedWriter(await self._log.open(pchannel, term, replay_from, confirm), self._feed(pchannel))

    def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        return self._log.read(pchannel, after)

    async def truncate(self, pchannel: str, before: Position) -> None:
        await self._log.truncate(pchannel, self.needed_from(pchannel, before))

    def needed_from(self, pchannel: str, position: Position) -> Position:
        """Return how far the followers let a truncation at `position` go."""
        return self._feed(pchannel).needed_from(position)

    def replayed(self, pchannel: str, through: Position) -> None:
        """Record that the owner has opened and replayed the log. Call it before the first append."""
        self._feed(pchannel).replayed(through)

    def applied(self, pchannel: str, through: Position) -> None:
        """Record that the owner has applied the batch that ends at `through`.

        Call it before acknowledging the batch.
        """
        self._feed(pchannel).applied(through)

    # --- for followers ----------------------------------------------------------------------------------------------
    async def next(self, follower: str, pchannel: str, after: Position) -> list[Entry]:
        """Wait for and return the next records after `after`, which also acknowledges all earlier ones.

        Raises TruncatedError if they were deleted, and FencedError if the follower was removed meanwhile.
        """
        feed = self._feed(pchannel)
        feed.has(follower, after)
        while True:
            feed.check(follower)
            if after < feed.begins:
                through = feed.last
                if found := await self._stored(pchannel, after, through):
                    return found
                after = through
            elif found := feed.above(after):
                return found
            else:
                await feed.more()

    async def _stored(self, pchannel: str, after: Position, through: Position) -> list[Entry]:
        found: list[Entry] = []
        size_bytes = 0
        async for position, data in self._log.read(pchannel, after):
            if position > through or size_bytes > CATCH_UP_BYTES_MAX:
                break
            found.append((position, data))
            size_bytes += data.nbytes
        return found

    def last(self, pchannel: str) -> Position:
        """Return the last applied position. No later record has been acknowledged."""
        return self._feed(pchannel).last

    def leave(self, follower: str) -> None:
        """Remove a follower from all channels."""
        for feed in self._feeds.values():
            feed.leave(follower)
