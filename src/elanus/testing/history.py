"""Records of all log entries and objects ever written, across all restarts of a test server.

`LogHistory` holds every record that was durable: acknowledged by an append, or read during recovery or by a follower.
It raises immediately if a position's content changes, if a replay misses a record, or if a record is acknowledged after
a successor has replayed the log without it. `ObjectHistory` raises if a key is written with different content. Together
they are the ground truth against which `testing.invariants` checks a running system.
"""

from __future__ import annotations

import zlib
from bisect import bisect_right, insort
from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from elanus.model.channel import ORIGIN, Position
from elanus.objects.store import Content, ObjectStore, buffers
from elanus.wal.log import (
    AppendProbingLog,
    BrokeredLog,
    BucketLog,
    Confirm,
    Extent,
    Follower,
    Log,
    LogWriter,
    PlacingWriter,
    ProvingWriter,
    RestartableLog,
    RollingWriter,
    SharedLog,
    StoredAt,
    TruncationNote,
)

if TYPE_CHECKING:
    from elanus.wal.log import Payload


class GuaranteeViolation(AssertionError):
    """A store violated a guarantee of its interface."""


class LogHistory:
    """Durable records by pchannel and position."""

    def __init__(self) -> None:
        self.records: dict[str, dict[Position, bytes]] = {}
        self.replayed: dict[str, int] = {}
        """The highest term whose owner has replayed the pchannel's log to the end."""
        self._order: dict[str, list[Position]] = {}

    def positions(self, pchannel: str) -> list[Position]:
        """Return all positions that were ever durable, in log order."""
        return self._order.setdefault(pchannel, [])

    def note(self, pchannel: str, position: Position, data: bytes) -> None:
        """Record a durable log record."""
        known = self.records.setdefault(pchannel, {})
        if known.setdefault(position, data) != data:
            raise GuaranteeViolation(f"T3: {pchannel} {position} was seen with two different contents")
        order = self.positions(pchannel)
        at = bisect_right(order, position)
        if at == 0 or order[at - 1] != position:
            insort(order, position)

    def forget_moved(self) -> None:
        """Keep only the latest position of each record, after a log migration has assigned new ones."""
        for pchannel, known in self.records.items():
            positions = {known[position]: position for position in self.positions(pchannel)}
            self.records[pchannel] = {position: data for data, position in positions.items()}
            self._order[pchannel] = sorted(positions.values())


class _RecordingWriter:
    """A log writer that adds acknowledged records to the history."""

    def __init__(self, writer: LogWriter, pchannel: str, history: LogHistory) -> None:
        self._writer = writer
        self._pchannel = pchannel
        self._history = history
        self.term = writer.term
        self.report = writer.report

    @property
    def end(self) -> Position:
        return self._writer.end

    async def append(self, records: Sequence[Payload]) -> Position:
        first = await self._writer.append(records)
        successor = self._history.replayed.get(self._pchannel, 0)
        if first.term < successor and first not in self._history.records.get(self._pchannel, ()):
            raise GuaranteeViolation(
                f"T3: {self._pchannel} {first} was acknowledged after term {successor} replayed the log without it"
            )
        for offset, record in enumerate(records):
            self._history.note(self._pchannel, first._replace(offset=offset), bytes(memoryview(record)))
        return first

    async def is_unfenced(self) -> bool:
        """Delegate to the wrapped writer if it is a `ProvingWriter`."""
        return isinstance(self._writer, ProvingWriter) and await self._writer.is_unfenced()

    def stored_at(self, position: Position) -> StoredAt | None:
        """Delegate to the wrapped writer if it is a `PlacingWriter`."""
        return self._writer.stored_at(position) if isinstance(self._writer, PlacingWriter) else None

    def roll(self) -> None:
        if isinstance(self._writer, RollingWriter):
            self._writer.roll()

    async def close(self) -> None:
        await self._writer.close()


class _RecordingFollower:
    """A follower that records what it reads; every later owner must replay those records or already have them."""

    def __init__(self, follower: Follower, pchannel: str, history: LogHistory) -> None:
        self._follower = follower
        self._pchannel = pchannel
        self._history = history
        self.at_end = follower.at_end
        self.close = follower.close

    @property
    def position(self) -> Position:
        return self._follower.position

    async def next(self) -> list[tuple[Position, memoryview]]:
        found = await self._follower.next()
        for position, data in found:
            self._history.note(self._pchannel, position, bytes(data))
        return found


class RecordingLog:
    """A `log.Log` that adds durable records to the history."""

    def __init__(self, log: Log, history: LogHistory) -> None:
        self._log = log
        self._history = history
        self._terms: dict[str, int] = {}
        if isinstance(log, RestartableLog):  # A node treats only a log that has these as one on a broker.
            self.find_loss = log.find_loss
            self.find_unsafe_retention = log.find_unsafe_retention
            self.topic_name = log.topic_name
            self.restart = partial(self._restart, log)

    async def _restart(self, log: RestartableLog, pchannel: str, term: int, confirm: Confirm) -> LogWriter:
        writer = await log.restart(pchannel, term, confirm)
        self._terms[pchannel] = term
        return _RecordingWriter(writer, pchannel, self._history)

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        writer = await self._log.open(pchannel, term, replay_from, confirm)
        self._terms[pchannel] = term
        return _RecordingWriter(writer, pchannel, self._history)

    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        term = self._terms.get(pchannel, 0)
        # An owner that was superseded while opening the log does not see its successor's records.
        known = [one for one in self._history.positions(pchannel) if one.term <= term]
        seen = []
        async for position, data in self._log.read(pchannel, after):
            seen.append(position)
            self._history.note(pchannel, position, bytes(data))
            yield position, data
        # Records that a predecessor acknowledged in the meantime also precede this term.
        known += [one for one in self._history.positions(pchannel) if one.term < term]
        missing = {one for one in known if one > after} - set(seen)
        if missing:
            raise GuaranteeViolation(f"T3: {pchannel} lost acknowledged records: {sorted(missing)[:3]}")
        self._history.replayed[pchannel] = max(self._history.replayed.get(pchannel, 0), term)

    async def extent(self, pchannel: str) -> Extent:
        """Delegate to the wrapped `SharedLog`."""
        assert isinstance(self._log, SharedLog)
        return await self._log.extent(pchannel)

    def follow(self, pchannel: str, after: Position) -> Follower:
        """Delegate to the wrapped `SharedLog`, recording what the follower reads."""
        assert isinstance(self._log, SharedLog)
        return _RecordingFollower(self._log.follow(pchannel, after), pchannel, self._history)

    async def check_broker(self) -> None:
        if isinstance(self._log, BrokeredLog):
            await self._log.check_broker()

    async def check_reads(self) -> None:
        if isinstance(self._log, AppendProbingLog):
            await self._log.check_reads()
        else:
            await self.check_broker()

    async def check_appends(self, pchannels: Iterable[str] = ()) -> None:
        if isinstance(self._log, AppendProbingLog):
            await self._log.check_appends(pchannels)

    def replay_horizon(self, pchannel: str) -> Position:
        return self._log.replay_horizon(pchannel) if isinstance(self._log, BucketLog) else ORIGIN

    def annotate_truncation(self, pchannel: str, note: TruncationNote) -> None:
        if isinstance(self._log, BucketLog):
            self._log.annotate_truncation(pchannel, note)

    async def truncate(self, pchannel: str, before: Position) -> None:
        await self._log.truncate(pchannel, before)


class ObjectHistory:
    """The CRC-32 and size of every object ever written, by key."""

    def __init__(self) -> None:
        self.contents: dict[str, tuple[int, int]] = {}
        self.deleted: set[str] = set()

    def note(self, key: str, data: Content) -> None:
        """Record an object that is about to be written."""
        if "/truncated/" in key:  # A stalled owner may bring a deleted marker back, with a note of its own.
            data = b""
        state = size = 0
        for view in buffers(data):
            state, size = zlib.crc32(view, state), size + view.nbytes
        if self.contents.setdefault(key, (state, size)) != (state, size):
            raise GuaranteeViolation(f"T9: {key} is written again with different content")


class RecordingObjects:
    """A `store.ObjectStore` that records puts and deletes."""

    def __init__(self, store: ObjectStore, history: ObjectHistory) -> None:
        self._store = store
        self._history = history
        self.get = store.get
        self.get_range = store.get_range
        self.list = store.list
        self.stat = store.stat
        self.map = store.map
        self.local_path = store.local_path

    async def put(self, key: str, data: Content) -> None:
        self._history.note(key, data)
        await self._store.put(key, data)

    async def delete(self, key: str) -> None:
        self._history.deleted.add(key)
        await self._store.delete(key)
