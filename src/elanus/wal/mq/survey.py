"""Inspects the topic of a stopped cluster, which may have lost any of its messages. Appends only a mark."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import dataclass, field

from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.wal.mq.client import Broker, find_topic
from elanus.wal.mq.fencing import CUT, WHOLE, Kind
from elanus.wal.mq.reader import EntryAssembler, append_control_message, batch_start, messages_through, records_of


@dataclass
class TopicExtent:
    """What a topic holds. `is_cut` says that it lacks its first messages, for whatever reason."""

    name: str
    is_cut: bool
    first: Position | None = None
    """The position of its first record."""
    term_ends: dict[int, int] = field(default_factory=dict)
    """For each term that the topic knows, the sequence number after its last batch."""

    def starts_after(self, position: Position) -> bool:
        """Return whether the topic was cut above the batch that a replay from `position` starts in."""
        return self.is_cut and (self.first is None or self.first > batch_start(position))

    def reaches(self, position: Position) -> bool:
        """Return whether a position's term is in the topic up to that position, or the position starts the term."""
        return position.term in self.term_ends and position.sequence < max(1, self.term_ends[position.term])

    def find_gap(self, start: Position) -> str:
        """Return why a replay cannot begin at `start`; empty if it can."""
        if self.starts_after(start):
            retained = "none" if self.first is None else f"only those from {_batch_name(self.first)} on"
            return f"{self.name} needs its records from {_batch_name(start)} on, and has {retained}"
        if not self.reaches(start):
            return f"{self.name} lacks {_batch_name(start)}, where its replay starts"
        return ""

    def find_short_end(self, known: Position) -> str:
        """Return why the topic must have had more records, given a position that it once had; else empty."""
        if self.reaches(known):
            return ""
        return f"{self.name} lacks {_batch_name(known)}, which it once had, and whatever followed it"


def _batch_name(position: Position) -> str:
    return f"batch {position.term}.{position.sequence}"


class TopicSurvey:
    """Reads one pchannel without opening it."""

    def __init__(self, runtime: Runtime, broker: Broker, pchannel: str) -> None:
        self._runtime = runtime
        self._broker = broker
        self._pchannel = pchannel

    async def read(self, on_record: Callable[[Position, memoryview], None], *, is_in_use: bool = True) -> TopicExtent:
        """Pass on every record. Raises CorruptedError for a damaged one, and StorageError like `find_topic`."""
        topic = await find_topic(self._broker, self._pchannel, is_in_use=is_in_use)
        mark = await append_control_message(topic, Kind.MARK)
        beginning = await topic.beginning()
        extent = TopicExtent(topic.name, beginning.cut, term_ends={0: 0})
        assembler = EntryAssembler(topic.name, CUT if beginning.cut else WHOLE)
        async with aclosing(messages_through(topic, beginning.offset, mark)) as messages:
            async for offset, data in messages:
                entry = assembler.take(offset, data)
                extent.term_ends.setdefault(assembler.standing.term, 0)
                if entry is None:
                    continue
                extent.first = extent.first or entry.first
                for position, record in await records_of(self._runtime, self._pchannel, topic, entry):
                    extent.term_ends[position.term] = position.sequence + 1
                    on_record(position, record)
        return extent
