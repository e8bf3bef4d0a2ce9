"""The message queue WAL: one topic per pchannel, fenced only by the log's own messages.

All clients see a topic's messages in the same order, and `fencing` defines which of them are accepted. A new owner
appends an OPEN with its term and reads up to it. The messages accepted before it are the log that it continues, and
whatever the old owner appends later is ignored by all readers. This needs no clock or lease, only order and durability
from the broker. Broker-side producer fencing is not used: it goes by call order, so a slow older term could evict a
newer one.

Opening term t:

1. Append OPEN(t) with a unique token.
2. Read from the topic's start up to that message. The term is open if it is then current and was opened by this token.
   Otherwise it or a higher term was opened before: FencedError.
3. Check that the entries cover everything from `replay_from` on. Otherwise the log and the meta store are out of sync.
4. `confirm` that the meta store's term is still t. Only then may anything be appended.

Truncation cuts at entry boundaries. The first retained message is an accepted one and holds a record before all that
are needed, so a reader that starts there knows the term and that nothing is missing.

A broker may also lose messages, by an operator's mistake. Step 3 then fails. An owner that has flushed all that it had
may `restart` the log, which omits that step (`nodes.streaming.wal_loss`). A loss from the middle of a term does not
fail step 3, but the open reports it where it can be proven (`holes`).

Races that are handled:

1. An old owner truncates while a new one reads records before `replay_from`. The new one starts over.
2. A slow open of a superseded term finds a log that may be truncated by then. `confirm` rejects it.
3. An acknowledgement is lost, or refers to a duplicate of the message. See `writer`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import CorruptedError, FencedError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.wal.log import Confirm, Extent, OpenReport, RecordsLostError, TruncatedError
from elanus.wal.mq.client import Broker, FirstMessage, Offset, Topic, WatchableTopic, find_topic
from elanus.wal.mq.fencing import CUT, RESTART, WHOLE, Claim, FencingState, Kind
from elanus.wal.mq.follower import BrokerFollower
from elanus.wal.mq.format import decode_message
from elanus.wal.mq.holes import HoleFinder
from elanus.wal.mq.probes import BrokerProbes
from elanus.wal.mq.reader import (
    Entry,
    EntryAssembler,
    append_control_message,
    batch_start,
    entries_through,
    messages_through,
    records_of,
)
from elanus.wal.mq.survey import TopicSurvey
from elanus.wal.mq.writer import BrokerWriter, Ownership

REPLAY_CACHE_BYTES_MAX: Final = 256 * MIB
"""Limit on the entries that an open caches for the replay that follows."""
OFFSET_INDEX_ENTRIES_MAX: Final = 8192
_NO_REPLAY: Final = Position((1 << 63) - 1, 0)
"""A position after every record, so that none is cached for replay."""
OPEN_ATTEMPTS_MAX: Final = 8
"""Number of times that an open starts over because of concurrent truncation."""


class OffsetIndex:
    """A sparse index from WAL positions to topic offsets. It drops every second entry when it grows too large."""

    def __init__(self) -> None:
        self._positions: list[Position] = []
        self._offsets: list[Offset] = []

    def add(self, position: Position, offset: Offset) -> None:
        """Add an accepted entry, which must follow all others."""
        self._positions.append(position)
        self._offsets.append(offset)
        if len(self._positions) > OFFSET_INDEX_ENTRIES_MAX:
            del self._positions[1::2], self._offsets[1::2]

    def at_or_below(self, position: Position) -> Offset | None:
        """Return the offset of the last indexed entry that starts at or before `position`."""
        index = bisect_right(self._positions, position)
        return self._offsets[index - 1] if index else None

    def cut(self, before: Position) -> Offset | None:
        """Return the offset of the last indexed entry that starts before `before`, and drop all earlier entries."""
        index = bisect_left(self._positions, before) - 1
        if index <= 0:
            return None
        del self._positions[:index], self._offsets[:index]
        return self._offsets[0]


@dataclass
class _OpenState:
    """What an open has learned about one pchannel's log."""

    topic: Topic
    beginning: FirstMessage
    landmarks: OffsetIndex = field(default_factory=OffsetIndex)
    buffered: list[Entry] = field(default_factory=list)
    """The first consecutive entries with records after `replay_from`, cached for the replay."""
    replay_from: Position = ORIGIN
    needed_from: Position = ORIGIN
    """`replay_from`, or the position of a later truncation."""
    first_offset: Offset | None = None
    """That of the first message that the open read."""
    first: Position | None = None
    last: Entry | None = None
    last_of_term: Entry | None = None
    """The last entry in the term of `replay_from`."""
    knows_term: bool = False
    """Whether that term was opened in this log, even if it has no record."""
    own_claim: Claim | None = None
    """That of the last message that the open read, which it had appended itself."""
    holes: HoleFinder = field(init=False)
    messages: int = 0
    bytes_read: int = 0
    buffered_bytes_max: int = REPLAY_CACHE_BYTES_MAX
    _buffered_bytes: int = 0

    def __post_init__(self) -> None:
        self.holes = HoleFinder(self.replay_from)

    def saw(self, entry: Entry) -> None:
        """Record an accepted entry. Raises CorruptedError if it is out of order."""
        if self.last is not None and entry.first <= self.last.first:
            raise CorruptedError(f"{self.topic.name}: entries out of order: {entry.first} follows {self.last.first}")
        self.first = self.first or entry.first
        self.last = entry
        if entry.first.term == self.replay_from.term:
            self.last_of_term = entry
        self.landmarks.add(entry.first, entry.offset)
        if entry.first <= self.replay_from:
            self.buffered, self._buffered_bytes = [], 0
        self._buffered_bytes += entry.size
        if self._buffered_bytes <= self.buffered_bytes_max:
            self.buffered.append(entry)


class BrokerLog:
    """A `SharedLog` on the topics of a message broker."""

    def __init__(self, runtime: Runtime, broker: Broker) -> None:
        self._runtime = runtime
        self._broker = broker
        self._writers: dict[str, BrokerWriter] = {}
        self._opened: dict[str, _OpenState] = {}
        self._probes = BrokerProbes(broker)

    async def check_broker(self) -> None:
        await self.check_reads()
        await self.check_appends()

    async def check_reads(self) -> None:
        await self._probes.read()

    async def check_appends(self, pchannels: Iterable[str] = ()) -> None:
        await self._probes.append(pchannels)

    # --- opening ----------------------------------------------------------------------------------------------------
    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> BrokerWriter:
        with self._probes.watch(pchannel):
            return await self._open(pchannel, term, replay_from, confirm)

    async def restart(self, pchannel: str, term: int, confirm: Confirm) -> BrokerWriter:
        with self._probes.watch(pchannel):
            return await self._open(pchannel, term, Position(term, 0), confirm, restarts=True)

    async def _open(
        self, pchannel: str, term: int, replay_from: Position, confirm: Confirm, *, restarts: bool = False
    ) -> BrokerWriter:
        topic = await find_topic(self._broker, pchannel, is_in_use=replay_from != ORIGIN)
        token = int(self._runtime.random.token(), 16)
        own = await append_control_message(topic, Kind.OPEN, term, token, RESTART if restarts else 0)
        try:
            opened, standing = await self._read_up_to(own, topic, replay_from)
            if (standing.term, standing.opener) != (term, token):
                raise FencedError(f"{pchannel}: cannot open term {term}: term {standing.term} was opened already")
            last_of_term, opened.last_of_term = opened.last_of_term, None
            if not restarts:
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
        report = OpenReport(
            files=opened.messages,
            bytes_read=opened.bytes_read,
            hole=opened.holes.describe_loss(),
            lacks_open=bool(opened.holes.unopened_terms),
        )
        ownership = Ownership(self._runtime, topic, standing, own, opened.own_claim)
        writer = BrokerWriter(
            self._runtime, pchannel, ownership, topic, (end, report), opened.landmarks.add, watch=self._probes.watch
        )
        self._opened[pchannel], self._writers[pchannel] = opened, writer
        return writer

    async def _read_up_to(self, own: Offset, topic: Topic, replay_from: Position) -> tuple[_OpenState, FencingState]:
        """Read the topic up to our own message.

        Return what was accepted and the rule's state. Raises CorruptedError.
        """
        for _ in range(OPEN_ATTEMPTS_MAX):
            opened = _OpenState(topic, await topic.beginning(), replay_from=replay_from, needed_from=replay_from)
            opened.buffered_bytes_max = self._runtime.memory.buffer_bytes(REPLAY_CACHE_BYTES_MAX)
            try:
                return opened, await self._count(own, opened)
            except TruncatedError:
                continue
        raise StorageError(f"{topic.name}: was truncated repeatedly while it was being read")

    async def _count(self, own: Offset, opened: _OpenState) -> FencingState:
        topic, beginning = opened.topic, opened.beginning
        counting = EntryAssembler(topic.name, CUT if beginning.cut else WHOLE)
        async with aclosing(messages_through(topic, beginning.offset, own)) as messages:
            async for offset, data in messages:
                opened.first_offset = opened.first_offset or offset
                opened.messages += 1
                opened.bytes_read += len(data)
                opened.knows_term |= counting.standing.term == opened.replay_from.term
                entry = counting.take(offset, data)
                if entry is not None:
                    opened.saw(entry)
                message = decode_message(data, topic.name)
                opened.holes.take(message, counting.standing)
                opened.own_claim = message.claim
        return counting.standing

    async def _last_record(self, pchannel: str, topic: Topic, entry: Entry | None) -> Position | None:
        return None if entry is None else (await records_of(self._runtime, pchannel, topic, entry))[-1][0]

    async def extent(self, pchannel: str) -> Extent:
        topic = await self._broker.topic(pchannel)
        mark = await append_control_message(topic, Kind.MARK)
        opened, standing = await self._read_up_to(mark, topic, _NO_REPLAY)
        begins = opened.first if opened.beginning.cut else None
        return Extent(standing.term, begins or ORIGIN)

    def survey(self, pchannel: str) -> TopicSurvey:
        """Return a reader of whatever the topic still holds, which needs no open."""
        return TopicSurvey(self._runtime, self._broker, pchannel)

    # --- losses -----------------------------------------------------------------------------------------------------
    async def find_loss(self, pchannel: str) -> str:
        writer, opened = self._of(pchannel)
        topic = opened.topic
        if not isinstance(topic, WatchableTopic):
            return ""
        # Appends and truncations go on during the request, so the end is taken before it and the start after it.
        last = writer.last
        bounds = await topic.bounds()
        if bounds is None:
            return f"{topic.name} was deleted"
        first, end = bounds
        needed = opened.landmarks.at_or_below(batch_start(opened.needed_from)) or opened.first_offset
        if needed is not None and first > needed:
            return f"{topic.name} has lost its oldest messages"
        if await writer.has_lost_last(last, end):
            return f"{topic.name} has lost its newest messages"
        return ""

    async def find_unsafe_retention(self, pchannel: str) -> str:
        topic = self._of(pchannel)[1].topic
        if isinstance(topic, WatchableTopic) and (reason := await topic.unsafe_retention()):
            return f"{topic.name}: {reason}"
        return ""

    def topic_name(self, pchannel: str) -> str:
        return self._of(pchannel)[1].topic.name

    # --- reading ----------------------------------------------------------------------------------------------------
    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        writer, opened = self._of(pchannel)
        end, last = writer.end, writer.last
        buffered, opened.buffered = opened.buffered, []
        if after < opened.replay_from:
            buffered = []
        for entry in buffered:
            for record in await records_of(self._runtime, pchannel, opened.topic, entry):
                if after < record[0] <= end:
                    yield record
                    after = record[0]
        if after >= end:
            return
        start = opened.landmarks.at_or_below(batch_start(after))
        if start is None and opened.beginning.cut:
            raise TruncatedError(f"{pchannel}: records above {after} were truncated")
        standing = WHOLE if start is None else CUT
        async with aclosing(entries_through(opened.topic, standing, start or opened.beginning.offset, last)) as entries:
            async for entry in entries:
                for record in await records_of(self._runtime, pchannel, opened.topic, entry):
                    if after < record[0] <= end:
                        yield record

    def follow(self, pchannel: str, after: Position) -> BrokerFollower:
        return BrokerFollower(self._runtime, self._broker, pchannel, after)

    # --- truncation -------------------------------------------------------------------------------------------------
    async def truncate(self, pchannel: str, before: Position) -> None:
        opened = self._of(pchannel)[1]
        opened.needed_from = max(opened.needed_from, before)
        offset = opened.landmarks.cut(before)
        if offset is not None:
            opened.beginning = FirstMessage(offset, cut=True)
            await opened.topic.truncate(offset)

    def _of(self, pchannel: str) -> tuple[BrokerWriter, _OpenState]:
        if pchannel not in self._writers:
            raise StorageError(f"{pchannel}: the log must be opened before it is read or truncated")
        return self._writers[pchannel], self._opened[pchannel]


def _check_whole(opened: _OpenState, last: Position | None) -> None:
    """Raise RecordsLostError unless the log has everything from `replay_from` on. `last` is that term's last record.

    Messages of other terms prove nothing, because rejected opens also leave an OPEN.
    """
    name, first, replay_from = opened.topic.name, opened.first, opened.replay_from
    if opened.beginning.cut and (first is None or first > batch_start(replay_from)):
        retained = "nothing is" if first is None else f"only records from {first} on are"
        raise RecordsLostError(
            f"{name}: {retained} kept, but {replay_from} is needed: the topic lost messages, or the meta store is older"
        )
    next_one = Position(replay_from.term, 0 if last is None else last.sequence + 1)
    if not opened.knows_term or replay_from > next_one:
        raise RecordsLostError(
            f"{name}: lacks {replay_from}, from which it must be replayed: the topic lost messages, or it is the wrong "
            "log, or an older copy"
        )
