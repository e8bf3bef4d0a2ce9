"""The log on a message broker: a topic per pchannel, and no fencing but that of the log's own records.

Theory. Everybody sees a topic's messages in one order, and `acceptance` says which of them count. So a new owner
appends an OPEN with its term and reads up to it: what counted before is the log it goes on from, and what the old owner
appends later counts for nobody. There is no clock, no lease, and nothing is asked of the broker but order and
durability; what it offers by way of fencing goes by the order of calls and would throw out a newer term for a slow
older one.

Opening term t, in order
1. Append OPEN(t) with a token of its own.
2. Read from the topic's beginning up to it. The term is open if it is current there and was opened by this token; else
   FencedError: it, or a higher one, was opened before.
3. The entries found must lead from `replay_from` on, else the log and the meta store are not of one time.
4. `confirm`: in the meta store the term is still t. Only now may anything be appended.

Truncation goes by entries, never by single messages: the first message that a topic keeps is one that counted, and
holds a record below all that is needed, so that whoever begins there knows the term, and that nothing is missing.

Races met here
1. An old owner truncates while a new one reads what is below `replay_from`: the new one begins again.
2. A slow opener of a term that was superseded, and whose log may be truncated by then: `confirm` refuses it.
3. An answer is lost, or comes for a copy of the message: see `broker_writer`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import CorruptedError, FencedError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.wal.log import Confirm, Extent, OpenReport, TruncatedError
from elanus.wal.mq.client import Beginning, Broker, Offset, Topic
from elanus.wal.mq.fencing import CUT, WHOLE, Kind, Standing
from elanus.wal.mq.follower import BrokerFollower
from elanus.wal.mq.reader import Counting, Entry, append_note, entries_through, messages_through, records_of
from elanus.wal.mq.writer import BrokerWriter, Ownership

KEPT_BYTES_MAX: Final = 256 * MIB
"""Of what an open has read, so much is kept for the replay that follows."""
LANDMARKS_MAX: Final = 8192
_NO_REPLAY: Final = Position((1 << 63) - 1, 0)
"""Above every record, so that none is kept for later."""
BEGINNINGS_MAX: Final = 8
"""So often an opener begins again because the log was truncated under it."""


class Landmarks:
    """Where some entries begin, in order; every second one is forgotten when there are many."""

    def __init__(self) -> None:
        self._positions: list[Position] = []
        self._offsets: list[Offset] = []

    def add(self, position: Position, offset: Offset) -> None:
        """An entry that counts, above all others."""
        self._positions.append(position)
        self._offsets.append(offset)
        if len(self._positions) > LANDMARKS_MAX:
            del self._positions[1::2], self._offsets[1::2]

    def at_or_below(self, position: Position) -> Offset | None:
        """The last known entry that begins there."""
        place = bisect_right(self._positions, position)
        return self._offsets[place - 1] if place else None

    def cut(self, before: Position) -> Offset | None:
        """Forget what is below the last known entry that begins below `before`; where that one stands."""
        place = bisect_left(self._positions, before) - 1
        if place <= 0:
            return None
        del self._positions[:place], self._offsets[:place]
        return self._offsets[0]


@dataclass
class _Opened:
    """What an open knows of one pchannel's log."""

    topic: Topic
    beginning: Beginning
    landmarks: Landmarks = field(default_factory=Landmarks)
    kept: list[Entry] = field(default_factory=list)
    """The first entries that hold records above `replay_from`, without a gap."""
    replay_from: Position = ORIGIN
    first: Position | None = None
    last: Entry | None = None
    last_of_term: Entry | None = None
    """Of the term of `replay_from`."""
    knows_term: bool = False
    """That term was opened here, be it without a record."""
    messages: int = 0
    bytes_read: int = 0
    _kept_bytes: int = 0

    def saw(self, entry: Entry) -> None:
        """An entry that counts. CorruptedError when it is out of order."""
        if self.last is not None and entry.first <= self.last.first:
            raise CorruptedError(f"{self.topic.name}: {entry.first} stands behind {self.last.first}")
        self.first = self.first or entry.first
        self.last = entry
        if entry.first.term == self.replay_from.term:
            self.last_of_term = entry
        self.landmarks.add(entry.first, entry.offset)
        if entry.first <= self.replay_from:
            self.kept, self._kept_bytes = [], 0
        self._kept_bytes += entry.size
        if self._kept_bytes <= KEPT_BYTES_MAX:
            self.kept.append(entry)


class BrokerLog:
    """`log.SharedLog` on the topics of a broker."""

    def __init__(self, runtime: Runtime, broker: Broker) -> None:
        self._runtime = runtime
        self._broker = broker
        self._writers: dict[str, BrokerWriter] = {}
        self._opened: dict[str, _Opened] = {}

    # --- opening ----------------------------------------------------------------------------------------------------
    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> BrokerWriter:
        topic = await self._broker.topic(pchannel)
        token = int(self._runtime.random.token(), 16)
        own = await append_note(topic, Kind.OPEN, term, token)
        try:
            opened, standing = await self._read_up_to(own, topic, replay_from)
            if (standing.term, standing.opener) != (term, token):
                raise FencedError(f"{pchannel}: term {standing.term} was opened, so term {term} may not")
            last_of_term, opened.last_of_term = opened.last_of_term, None
            _check_whole(opened, await self._last_record(pchannel, topic, last_of_term))
            last, opened.last = opened.last, None
            end = await self._last_record(pchannel, topic, last) or ORIGIN
        except CorruptedError:
            await confirm()  # a newer owner may have truncated the log meanwhile
            raise
        await confirm()
        newer = self._writers.get(pchannel)
        if newer is not None and newer.term > term:
            raise FencedError(f"{pchannel}: term {term} was fenced by term {newer.term} while it was opening")
        report = OpenReport(files=opened.messages, bytes_read=opened.bytes_read)
        ownership = Ownership(self._runtime, topic, standing, own)
        writer = BrokerWriter(self._runtime, pchannel, ownership, topic, (end, report), opened.landmarks.add)
        self._opened[pchannel], self._writers[pchannel] = opened, writer
        return writer

    async def _read_up_to(self, own: Offset, topic: Topic, replay_from: Position) -> tuple[_Opened, Standing]:
        """What counts up to the own OPEN, and the standing with it. CorruptedError."""
        for _ in range(BEGINNINGS_MAX):
            opened = _Opened(topic, await topic.beginning(), replay_from=replay_from)
            try:
                return opened, await self._count(own, opened)
            except TruncatedError:
                continue
        raise StorageError(f"{topic.name}: is truncated again and again while it is read")

    async def _count(self, own: Offset, opened: _Opened) -> Standing:
        topic, beginning = opened.topic, opened.beginning
        counting = Counting(topic.name, CUT if beginning.cut else WHOLE)
        async with aclosing(messages_through(topic, beginning.offset, own)) as messages:
            async for offset, data in messages:
                opened.messages += 1
                opened.bytes_read += len(data)
                opened.knows_term |= counting.standing.term == opened.replay_from.term
                entry = counting.take(offset, data)
                if entry is not None:
                    opened.saw(entry)
        return counting.standing

    async def _last_record(self, pchannel: str, topic: Topic, entry: Entry | None) -> Position | None:
        return None if entry is None else (await records_of(self._runtime, pchannel, topic, entry))[-1][0]

    async def extent(self, pchannel: str) -> Extent:
        """See SharedLog."""
        topic = await self._broker.topic(pchannel)
        mark = await append_note(topic, Kind.MARK)
        opened, standing = await self._read_up_to(mark, topic, _NO_REPLAY)
        begins = opened.first if opened.beginning.cut else None
        return Extent(standing.term, begins or ORIGIN)

    # --- reading ----------------------------------------------------------------------------------------------------
    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        writer, opened = self._of(pchannel)
        end, last = writer.end, writer.last
        kept, opened.kept = opened.kept, []
        if after < opened.replay_from:
            kept = []
        for entry in kept:
            for record in await records_of(self._runtime, pchannel, opened.topic, entry):
                if after < record[0] <= end:
                    yield record
                    after = record[0]
        if after >= end:
            return
        start = opened.landmarks.at_or_below(after)
        if start is None and opened.beginning.cut:
            raise TruncatedError(f"{pchannel}: records above {after} were truncated")
        standing = WHOLE if start is None else CUT
        async with aclosing(entries_through(opened.topic, standing, start or opened.beginning.offset, last)) as entries:
            async for entry in entries:
                for record in await records_of(self._runtime, pchannel, opened.topic, entry):
                    if after < record[0] <= end:
                        yield record

    def follow(self, pchannel: str, after: Position) -> BrokerFollower:
        """See SharedLog."""
        return BrokerFollower(self._runtime, self._broker, pchannel, after)

    # --- truncation -------------------------------------------------------------------------------------------------
    async def truncate(self, pchannel: str, before: Position) -> None:
        opened = self._of(pchannel)[1]
        offset = opened.landmarks.cut(before)
        if offset is not None:
            opened.beginning = Beginning(offset, cut=True)
            await opened.topic.truncate(offset)

    def _of(self, pchannel: str) -> tuple[BrokerWriter, _Opened]:
        if pchannel not in self._writers:
            raise StorageError(f"{pchannel}: a log is read and truncated after it was opened")
        return self._writers[pchannel], self._opened[pchannel]


def _check_whole(opened: _Opened, last: Position | None) -> None:
    """CorruptedError unless the log holds all from `replay_from` on; `last` is its last record of that term. What other
    terms left says nothing: openers that were refused here leave an OPEN, too."""
    name, first, replay_from = opened.topic.name, opened.first, opened.replay_from
    if opened.beginning.cut and (first is None or first > replay_from):
        kept = "nothing is" if first is None else f"only records from {first} on are"
        raise CorruptedError(f"{name}: {kept} kept, {replay_from} is needed: it forgets, or the meta store is older")
    next_one = Position(replay_from.term, 0 if last is None else last.sequence + 1)
    if not opened.knows_term or replay_from > next_one:
        raise CorruptedError(
            f"{name}: lacks {replay_from}, from which it must be replayed: it is another log, or older"
        )
