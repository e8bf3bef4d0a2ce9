"""A log that only its owner can reach, followed by mirrors all the same: the owner tells them what is in it.

A record is told once the owner has applied it: so no mirror ever shows what the owner does not. The newest ones stay in
memory until every follower has them; of large ones he is told where they are stored. One that is further behind is
given what the log holds. As long as somebody follows, the log keeps what he lacks.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from elanus.base.errors import FencedError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.wal.log import Confirm, Log, LogWriter, OpenReport, PlacingWriter, StoredAt, TruncatedError

if TYPE_CHECKING:
    from elanus.wal.log import Payload


class StoredRecord(msgspec.Struct, frozen=True):
    """Where the bytes of a large record stand. The file stays as long as a follower lacks the record."""

    path: str
    offset: int
    size_bytes: int

    async def read(self, runtime: Runtime) -> bytes:
        """The bytes. TruncatedError when nobody lacks them any more."""
        try:
            return await runtime.compute.run_io(runtime.files.read, self.path, self.offset, self.size_bytes)
        except FileNotFoundError:
            raise TruncatedError(f"{self.path} was truncated") from None


if TYPE_CHECKING:
    Entry: TypeAlias = tuple[Position, Payload | StoredRecord]

KEPT_BYTES_MAX: Final = 32 * MIB
"""Of a channel's newest records; one record may be larger."""
PIECE_BYTES_MAX: Final = 32 * MIB
"""Of what is read from the log at once."""


class _Feed:
    """The newest records of one channel. Nothing is kept while nobody follows."""

    def __init__(self) -> None:
        self.last = ORIGIN
        """The last record that was applied."""
        self.begins = ORIGIN
        """Every record above this one, through `last`, is here."""
        self._followers: dict[str, Position] = {}
        self._kept: deque[tuple[Position, Payload | StoredRecord, int]] = deque()
        self._size_bytes = 0
        self._durable: deque[tuple[Position, Sequence[Payload], StoredAt | None]] = deque()
        """Batches that are yet to be applied."""
        self._more = asyncio.Event()

    def replayed(self, through: Position) -> None:
        """The log was opened, and all that is in it is applied, also what was never added here, as its writer did not
        know whether the log has it."""
        self._durable.clear()
        self._kept.clear()
        self._size_bytes = 0
        self.begins = self.last = through
        self._tell()

    def add(self, first: Position, records: Sequence[Payload], place: StoredAt | None) -> None:
        """These are durable, and stand one after another at that place."""
        self._durable.append((first, records, place))

    def applied(self, through: Position) -> None:
        """Everything through that record is applied."""
        while self._durable and self._durable[0][0] <= through:
            first, records, place = self._durable.popleft()
            if first > self.last:
                self._keep(first, records, place)
        self.last = max(self.last, through)
        while self._size_bytes > KEPT_BYTES_MAX and len(self._kept) > 1:
            self._drop_first()
        self._tell()

    def _keep(self, first: Position, records: Sequence[Payload], place: StoredAt | None) -> None:
        if not self._followers:
            return
        for offset, data in enumerate(records):
            size_bytes = memoryview(data).nbytes
            kept: Payload | StoredRecord = data
            if place is not None:
                kept = StoredRecord(*place, size_bytes)
                place, size_bytes = place._replace(offset=place.offset + size_bytes), 0
            self._kept.append((first._replace(offset=offset), kept, size_bytes))
            self._size_bytes += size_bytes

    def has(self, follower: str, through: Position) -> None:
        """The follower has everything through that record."""
        if not self._followers:
            self.begins = self.last
        self._followers[follower] = through
        self._drop_read()

    def leave(self, follower: str) -> None:
        """It follows no longer; a call of it that waits here ends."""
        if self._followers.pop(follower, None) is not None:
            self._drop_read()
            self._tell()

    def check(self, follower: str) -> None:
        """FencedError when it has left."""
        if follower not in self._followers:
            raise FencedError(f"{follower} follows the log no longer")

    def needed_from(self, position: Position) -> Position:
        """The last record through which all followers have the log, or `position` if that is lower."""
        return min((position, *self._followers.values()))

    def above(self, position: Position) -> list[Entry]:
        """What is here above that record."""
        return [(at, data) for at, data, _ in self._kept if at > position]

    async def more(self) -> None:
        """Return when anything has changed."""
        await self._more.wait()

    def _drop_read(self) -> None:
        """Drop what all have."""
        through = self.needed_from(self.last)
        while self._kept and self._kept[0][0] <= through:
            self._drop_first()

    def _drop_first(self) -> None:
        self.begins, _, size_bytes = self._kept.popleft()
        self._size_bytes -= size_bytes

    def _tell(self) -> None:
        more, self._more = self._more, asyncio.Event()
        more.set()


class _FedWriter:
    """`log.LogWriter` that tells of what it has written."""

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
        place = self._writer.stored_at(first) if isinstance(self._writer, PlacingWriter) else None
        self._feed.add(first, records, place)
        return first

    async def close(self) -> None:
        await self._writer.close()


class FedLog:
    """`log.Log` over another one, for followers who reach this process. See the module's head.

    A follower has a name that no other one ever had. What it says it has, it must not ask for again."""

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
        await self._log.truncate(pchannel, self._feed(pchannel).needed_from(before))

    def replayed(self, pchannel: str, through: Position) -> None:
        """Told by the owner when it has opened the log and applied all that is in it, before it appends anything."""
        self._feed(pchannel).replayed(through)

    def applied(self, pchannel: str, through: Position) -> None:
        """Told by the owner when it has applied a batch, before anybody hears of it; it ends with that record."""
        self._feed(pchannel).applied(through)

    # --- for followers ----------------------------------------------------------------------------------------------
    async def next(self, follower: str, pchannel: str, after: Position) -> list[Entry]:
        """The next records above `after`, at least one; waits for them. The follower has all others. TruncatedError;
        FencedError when it has left meanwhile."""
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
            if position > through or size_bytes > PIECE_BYTES_MAX:
                break
            found.append((position, data))
            size_bytes += data.nbytes
        return found

    def last(self, pchannel: str) -> Position:
        """The last record that was applied: none above it was acknowledged."""
        return self._feed(pchannel).last

    def leave(self, follower: str) -> None:
        """It follows no channel any longer."""
        for feed in self._feeds.values():
            feed.leave(follower)
