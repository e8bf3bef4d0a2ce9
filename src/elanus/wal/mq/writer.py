"""The writer of the message queue WAL.

The owner applies the rule in `fencing` to its topic like every reader, but need not read back its own messages if their
offsets are consecutive. After a gap in the offsets it reads the gap, and the rule decides. An accepted message is
acknowledged. If a higher term was opened first, the message is certainly not in the log and never will be. Any other
case ends the writer with an unknown outcome (`append.pipelined`).

A gap must begin with the last message that the owner has processed. A broker that has lost it goes on in a new ledger,
or gives its offset to another message, and no replay would accept what the owner appends after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager, aclosing
from typing import TYPE_CHECKING, Final

from elanus.base.errors import FencedError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.wal.append.admission import LogBatch
from elanus.wal.append.pipelined import AppendWindow
from elanus.wal.log import OpenReport, TruncatedError
from elanus.wal.mq.client import Offset, Topic
from elanus.wal.mq.fencing import Claim, FencingState, Kind, accept
from elanus.wal.mq.format import decode_message, encode_entry
from elanus.wal.mq.reader import INLINE_BYTES_MAX, append_control_message, messages_through

if TYPE_CHECKING:
    from elanus.wal.log import Payload

GAP_WITHIN_S: Final = 30.0
"""Timeout for reading a gap, after which the writer ends."""


class Ownership:
    """The acceptance rule as the owner of `term` applies it. `last` is the last message processed."""

    def __init__(
        self, runtime: Runtime, topic: Topic, standing: FencingState, last: Offset, last_claim: Claim | None = None
    ) -> None:
        self.term = standing.term
        self.standing = standing
        self.last = last
        self._last_claim = last_claim
        """What the message at `last` says, if that is known."""
        self._runtime = runtime
        self._topic = topic
        self._counted: dict[int, Offset] = {}
        """Offsets of our accepted messages that have not been asked for yet, by message number."""

    async def accepted_offset(self, claim: Claim, reported: Offset | None) -> Offset | None:
        """Return the offset at which our message was accepted, given the offset `reported` that the broker reported.

        Return None if it was not accepted up to there. Call this in message number order. Raises StorageError or
        OutcomeUnknownError.
        """
        if claim.number not in self._counted:
            offset = reported or await append_control_message(self._topic, Kind.MARK)
            if offset == reported and offset.follows(self.last):
                self._take(offset, claim)
            elif offset > self.last:
                await self._runtime.tasks.timeout(GAP_WITHIN_S, self._read_gap(offset))
        return self._counted.pop(claim.number, None)

    async def _read_gap(self, through: Offset) -> None:
        async with aclosing(messages_through(self._topic, self.last, through)) as messages:
            await self._expect_last(messages)
            async for offset, data in messages:
                self._take(offset, decode_message(data, self._topic.name).claim)

    async def check_last(self) -> None:
        """Read the last message back. Raises TruncatedError if the topic has lost it, and StorageError."""
        async with aclosing(messages_through(self._topic, self.last, self.last)) as messages:
            try:
                await self._runtime.tasks.timeout(GAP_WITHIN_S, self._expect_last(messages))
            except TimeoutError:
                raise StorageError(f"{self._topic.name}: its last message cannot be read") from None

    async def _expect_last(self, messages: AsyncIterator[tuple[Offset, bytes]]) -> None:
        """Consume the first of the messages from `last` on. Raises TruncatedError unless it is the one processed."""
        last, last_claim = self.last, self._last_claim
        first = await anext(messages, None)
        if first is not None:
            offset, data = first
            if offset == last and last_claim in (None, decode_message(data, self._topic.name).claim):
                return
        raise TruncatedError(f"the broker has lost message {last.run}:{last.number}")

    def _take(self, offset: Offset, claim: Claim) -> None:
        self.last, self._last_claim = offset, claim
        moved = accept(self.standing, claim)
        if moved is not None:
            self.standing = moved
            if claim.kind == Kind.DATA and claim.term == self.term:
                self._counted[claim.number] = offset


class BrokerWriter:
    """A `LogWriter` for a topic.

    `found` is the log's last record and the report of the open. `stored` is called with the position and offset of each
    accepted entry. `watch` gets the pchannel, and encloses each append.
    """

    def __init__(
        self,
        runtime: Runtime,
        pchannel: str,
        ownership: Ownership,
        topic: Topic,
        found: tuple[Position, OpenReport],
        stored: Callable[[Position, Offset], None],
        *,
        watch: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        self._runtime = runtime
        self._pchannel = pchannel
        self._ownership = ownership
        self._topic = topic
        self._end, self._report = found
        self._stored = stored
        self._watch = watch
        self._next_number = 0
        self._checked_end: Offset | None = None
        """The topic's end when `has_lost_last` last found the message."""
        self._sending = asyncio.Lock()
        self._verifying = asyncio.Lock()
        self._window = AppendWindow(runtime.tasks, f"log-append-{self.term}", self._store, self._settled)

    @property
    def term(self) -> int:
        return self._ownership.term

    @property
    def end(self) -> Position:
        return self._end

    @property
    def report(self) -> OpenReport:
        return self._report

    @property
    def last(self) -> Offset:
        """An offset at or after that of the message containing `end`."""
        return self._ownership.last

    async def has_lost_last(self, last: Offset, end: Offset) -> bool:
        """Return whether the topic seems to lack `last`, which was current before it reported its `end`.

        Readers' marks may have moved the end past a loss, so the message is then read back. Raises StorageError.
        """
        if end <= last:
            return True
        if end.follows(last) or end == self._checked_end or last != self.last:  # An append checks for itself.
            return False
        try:
            await self._ownership.check_last()
        except TruncatedError:
            return last == self.last  # Otherwise this owner may have truncated it meanwhile.
        self._checked_end = end
        return False

    async def append(self, records: Sequence[Payload]) -> Position:
        with self._watch(self._pchannel):
            return Position(self.term, await self._window.put(records), 0)

    async def close(self) -> None:
        await self._window.wait_idle()
        self._window.end(StorageError(f"the log of term {self.term} is closed"))

    def _settled(self, batch: LogBatch) -> None:
        self._end = Position(self.term, batch.sequence, len(batch.records) - 1)

    async def _store(self, batches: Sequence[LogBatch]) -> None:
        """Send an entry and check that it is accepted.

        Raises FencedError if it never will be, else OutcomeUnknownError or StorageError. Both locks are fair and
        nothing is awaited between them, so entries are sent and checked in order.
        """
        async with self._sending:
            first = Claim(Kind.DATA, self.term, self._next_number, self._ownership.standing.opener)
            messages = await self._encode(first, batches)
            self._next_number += len(messages)
            acks = [self._topic.append(message) for message in messages]
        async with self._verifying:
            reported = await asyncio.gather(*acks)
            offsets = []
            for part, offset in enumerate(reported):
                offsets.append(await self._where_counted(first._replace(number=first.number + part), offset))
            self._stored(Position(self.term, batches[0].sequence), offsets[0])

    async def _encode(self, first: Claim, batches: Sequence[LogBatch]) -> list[bytes]:
        records = [batch.records for batch in batches]
        arguments = (self._pchannel, first, batches[0].sequence, records, self._topic.message_bytes_max)
        if sum(batch.size for batch in batches) <= INLINE_BYTES_MAX:
            return encode_entry(*arguments)
        return await self._runtime.compute.run_io(encode_entry, *arguments)

    async def _where_counted(self, claim: Claim, reported: Offset | None) -> Offset:
        try:
            offset = await self._ownership.accepted_offset(claim, reported)
        except (TimeoutError, TruncatedError) as error:
            raise OutcomeUnknownError(f"{self._topic.name} cannot be read: {error}") from None
        if offset is not None:
            return offset
        current = self._ownership.standing.term
        if current > self.term:
            raise FencedError(f"{self._pchannel}: term {self.term} was fenced by term {current}")
        raise OutcomeUnknownError(f"{self._topic.name}: a message was lost or arrived out of order")
