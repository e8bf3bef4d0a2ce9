"""An in-memory WAL, shared by all roles of one process: for tests, the simulator and throwaway stores.

It gives every guarantee of `wal.log` except surviving the process. `pause` simulates the latency until a run of batches
is durable. If it raises an ElanusError, their outcome is reported as unknown (and they are not written).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from elanus.base.errors import CorruptedError, ElanusError, FencedError, StorageError
from elanus.base.runtime.interfaces import Tasks
from elanus.base.runtime.tasks import wait_shielded
from elanus.model.channel import ORIGIN, Position
from elanus.wal.append.admission import LogBatch
from elanus.wal.append.serial import AppendQueue, Outcome
from elanus.wal.log import Confirm, Extent, OpenReport, TruncatedError

if TYPE_CHECKING:
    from elanus.wal.log import Payload

type Pause = Callable[[], Awaitable[None]]


async def _at_once() -> None:
    """Do nothing: the default `pause`."""


@dataclass(slots=True)
class _Channel:
    claimed: int = 0
    opened: set[int] = field(default_factory=lambda: {0})
    """Terms that had a writer, plus 0 for the start of the log."""
    writer: MemoryWriter | None = None
    positions: list[Position] = field(default_factory=list)
    records: list[bytes] = field(default_factory=list)
    before: Position = ORIGIN
    """The last truncated record."""
    grown: asyncio.Future[None] | None = None

    @property
    def end(self) -> Position:
        return self.positions[-1] if self.positions else self.before

    def next_of(self, term: int) -> Position:
        """Return the position that the term's next record would get."""
        index = bisect_left(self.positions, Position(term + 1, 0))
        last = self.positions[index - 1] if index else self.before
        return Position(term, last.sequence + 1 if last.term == term else 0)

    def still(self, term: int) -> None:
        """Raise FencedError unless `term` is still the highest claimed term."""
        if self.claimed != term:
            raise FencedError(f"term {term} was fenced by term {self.claimed} while it was opening")

    def wait_grown(self) -> asyncio.Future[None]:
        """Return a future that completes at the next append."""
        if self.grown is None or self.grown.done():
            self.grown = asyncio.get_running_loop().create_future()
        return self.grown

    def store(self, first: Position, records: Sequence[bytes]) -> None:
        if self.grown is not None and not self.grown.done():
            self.grown.set_result(None)
        self.positions.extend(first._replace(offset=offset) for offset in range(len(records)))
        self.records.extend(records)


class MemoryWriter:
    """A `LogWriter` for an in-memory channel."""

    def __init__(self, channel: _Channel, term: int, tasks: Tasks, pause: Pause) -> None:
        self._channel = channel
        self._term = term
        self._pause = pause
        self._queue = AppendQueue(tasks, f"log-append-{term}", self._write)

    @property
    def term(self) -> int:
        return self._term

    @property
    def end(self) -> Position:
        return self._channel.end

    @property
    def report(self) -> OpenReport:
        return OpenReport()

    async def append(self, records: Sequence[Payload]) -> Position:
        return Position(self._term, await self._queue.put(records), 0)

    async def close(self) -> None:
        await self._queue.wait_idle()
        self._queue.end(StorageError(f"the log of term {self._term} is closed"))

    async def is_unfenced(self) -> bool:
        return self._channel.claimed == self._term

    async def fence(self, term: int) -> None:
        """Reject further writes and wait until none is in flight."""
        self._queue.end(FencedError(f"term {self._term} was fenced by term {term}"))
        await self._queue.wait_idle()

    async def _write(self, batches: Sequence[LogBatch]) -> Outcome:
        try:
            await self._pause()
        except ElanusError as error:
            return Outcome(0, len(batches), error)
        for batch in batches:
            first = Position(self._term, batch.sequence, 0)
            self._channel.store(first, [bytes(memoryview(record)) for record in batch.records])
        return Outcome(len(batches))


class MemoryFollower:
    """A `Follower` for an in-memory channel."""

    def __init__(self, channel: _Channel, after: Position) -> None:
        self._channel = channel
        self._position = after

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> list[tuple[Position, memoryview]]:
        while True:
            grown = self._channel.wait_grown()
            self._check_not_truncated()
            start = bisect_right(self._channel.positions, self._position)
            positions, records = self._channel.positions[start:], self._channel.records[start:]
            if positions:
                self._position = positions[-1]
                return [(position, memoryview(record)) for position, record in zip(positions, records, strict=True)]
            await wait_shielded(grown)

    async def at_end(self) -> bool:
        self._check_not_truncated()
        return bisect_right(self._channel.positions, self._position) == len(self._channel.positions)

    def _check_not_truncated(self) -> None:
        if self._channel.before > self._position:
            raise TruncatedError(f"records up to {self._channel.before} were truncated")

    async def close(self) -> None:
        """Do nothing: there is no read-ahead."""


class MemoryLog:
    """An in-memory `SharedLog`. It is also the storage, so it outlives the roles that open it."""

    def __init__(self, tasks: Tasks, pause: Pause = _at_once) -> None:
        self._tasks = tasks
        self._pause = pause
        self._channels: dict[str, _Channel] = {}

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> MemoryWriter:
        channel = self._channels.setdefault(pchannel, _Channel())
        if term <= channel.claimed:
            raise FencedError(f"{pchannel}: cannot open term {term}: term {channel.claimed} was opened already")
        channel.claimed = term
        if channel.writer is not None:
            await channel.writer.fence(term)
            channel.still(term)
        if channel.before > ORIGIN and channel.before >= replay_from:
            raise CorruptedError(f"{pchannel}: records up to {channel.before} are gone, {replay_from} is needed")
        if replay_from.term not in channel.opened or replay_from > channel.next_of(replay_from.term):
            raise CorruptedError(f"{pchannel}: lacks {replay_from}, from which it must be replayed")
        await confirm()
        channel.still(term)
        channel.opened.add(term)
        channel.writer = MemoryWriter(channel, term, self._tasks, self._pause)
        return channel.writer

    async def extent(self, pchannel: str) -> Extent:
        channel = self._channels.get(pchannel, _Channel())
        return Extent(channel.claimed, channel.positions[0] if channel.before > ORIGIN else ORIGIN)

    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        channel = self._channels.get(pchannel)
        if channel is None or channel.writer is None:
            raise StorageError(f"{pchannel}: the log must be opened before it is read")
        if channel.before > after:
            raise TruncatedError(f"{pchannel}: records up to {channel.before} were truncated")
        start = bisect_right(channel.positions, after)
        found = list(zip(channel.positions[start:], channel.records[start:], strict=True))
        for position, record in found:
            yield position, memoryview(record)

    def follow(self, pchannel: str, after: Position) -> MemoryFollower:
        return MemoryFollower(self._channels.setdefault(pchannel, _Channel()), after)

    async def truncate(self, pchannel: str, before: Position) -> None:
        channel = self._channels.get(pchannel)
        if channel is None or channel.writer is None:
            raise StorageError(f"{pchannel}: the log must be opened before it is truncated")
        # Retain the last record, as the file WAL retains its newest file: a used log is never empty.
        count = min(bisect_left(channel.positions, before), max(0, len(channel.positions) - 1))
        if count:
            channel.before = channel.positions[count - 1]
            del channel.positions[:count], channel.records[:count]
