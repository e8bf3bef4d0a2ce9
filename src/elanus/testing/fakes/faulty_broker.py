"""An in-memory message broker with every fault of real brokers and clients.

At random, a client resends its last few messages, in order, after newer ones. An acknowledgement may name the
duplicate's offset or none, arrive late, or be lost. A message may be lost, or arrive long after its send has failed and
the client has moved on. Offsets are not always consecutive. The broker may be unreachable for one process or for all;
clients then wait, and eventually time out. Acknowledged messages are lost only if a test has `StoredTopic` lose them.
"""

from __future__ import annotations

import asyncio
import contextvars
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from elanus.base.errors import OutcomeUnknownError, StorageError, UnavailableError
from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Runtime
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import FirstMessage, Offset, UnsafeTopicError

MESSAGES_READ_MAX: Final = 16
SENT_AGAIN_MAX: Final = 6
LATE_DELAYS_MAX: Final = 40
"""Maximum lateness of a message, as a multiple of the usual delay."""
GIVE_UP_S: Final = 1.0
"""Timeout of a request to an unreachable broker; real clients wait longer."""
OUTAGE_POLL_S: Final = 0.05


@dataclass
class StoredTopic:
    """The messages of a topic, shared by all clients."""

    offsets: list[Offset] = field(default_factory=list)
    messages: list[bytes] = field(default_factory=list)
    next: Offset = field(default_factory=lambda: Offset(0, 0))
    deleted: Offset | None = None
    """The last message that was truncated."""
    grown: asyncio.Event = field(default_factory=asyncio.Event)
    incarnation: int = 0
    """How often the topic was deleted and created again."""
    unsafe_retention: str = ""

    def store(self, message: bytes) -> Offset:
        """Append a message and return its offset."""
        offset = self.next
        self.offsets.append(offset)
        self.messages.append(message)
        self.next = Offset(offset.run, offset.number + 1)
        self.grown.set()
        self.grown = asyncio.Event()
        return offset

    def drop_oldest(self, count: int) -> None:
        """Delete the first messages, as a truncation or the broker's retention does."""
        if count:
            self.deleted = self.offsets[count - 1]
            del self.offsets[:count], self.messages[:count]

    def drop_newest(self, count: int) -> None:
        """Lose the last messages and reuse their offsets, as after an unclean leader election."""
        self.next = self.offsets[-count]
        del self.offsets[-count:], self.messages[-count:]

    def drop_ledger_end(self, count: int) -> None:
        """Lose the last messages and go on in a new run of offsets, as Pulsar does after a power failure."""
        self.drop_newest(count)
        self.next = Offset(self.next.run + 1, 0)

    def recreate(self) -> None:
        """Delete the topic and create it again."""
        self.offsets, self.messages = [], []
        self.next, self.deleted = Offset(0, 0), None
        self.incarnation += 1

    @property
    def beginning(self) -> Offset:
        """The offset of the first message."""
        return self.offsets[0] if self.offsets else self.next

    @property
    def end(self) -> Offset:
        """The offset after the last message. A new run counts only once it has one."""
        return Offset(self.offsets[-1].run, self.offsets[-1].number + 1) if self.offsets else self.next


StoredTopics = dict[str, StoredTopic]


def _unheard(_: str) -> None:
    """Ignore an injected fault."""


@dataclass
class FaultRates:
    """One process's fault rates, as fractions of its messages. They may change at any time."""

    copies: float = 0.0
    """Rate of duplicates and unusual acknowledgements; the append still succeeds."""
    losses: float = 0.0
    """Rate of failed appends, whose message may or may not be stored."""
    delay_s: float = 0.0
    away: bool = False
    """The broker is unreachable in both directions."""
    struck: Callable[[str], None] = _unheard
    """Called for each injected fault, with the name of the field above that caused it."""


class HostileBroker:
    """One process's view of the broker. Implements `wal.mq.client.Broker`."""

    def __init__(self, runtime: Runtime, shared: StoredTopics, rates: FaultRates, message_bytes_max: int = KIB) -> None:
        self._runtime = runtime
        self._shared = shared
        self._fault_rates = rates
        self._message_bytes_max = message_bytes_max
        self._topics: dict[str, HostileTopic] = {}

    async def topic(self, pchannel: str) -> HostileTopic:
        stored = self._shared.setdefault(pchannel, StoredTopic())
        if stored.unsafe_retention:
            raise UnsafeTopicError(f"{pchannel}: {stored.unsafe_retention}")
        return await self.topic_in_use(pchannel)

    async def topic_in_use(self, pchannel: str) -> HostileTopic:
        stored = self._shared.setdefault(pchannel, StoredTopic())
        if pchannel not in self._topics or self._topics[pchannel].incarnation != stored.incarnation:
            self._topics[pchannel] = HostileTopic(
                self._runtime, pchannel, stored, self._fault_rates, self._message_bytes_max
            )
        return self._topics[pchannel]


class HostileTopic:
    """One process's view of a topic. Implements `wal.mq.client.Topic`."""

    def __init__(
        self, runtime: Runtime, name: str, stored: StoredTopic, rates: FaultRates, message_bytes_max: int = KIB
    ) -> None:
        self.name = name
        self.message_bytes_max = message_bytes_max
        self._runtime = runtime
        self._stored = stored
        self.incarnation = stored.incarnation
        self._fault_rates = rates
        self._waiting: deque[tuple[bytes, asyncio.Future[Offset | None]]] = deque()
        self._sent: deque[bytes] = deque(maxlen=SENT_AGAIN_MAX)
        self._sending = False

    def append(self, message: bytes) -> asyncio.Future[Offset | None]:
        assert len(message) <= self.message_bytes_max, f"a message of {len(message)} bytes"
        ack: asyncio.Future[Offset | None] = asyncio.get_running_loop().create_future()
        self._waiting.append((message, ack))
        if not self._sending:
            self._sending = True
            self._runtime.tasks.spawn(self._send_all(), name=f"send to {self.name}")
        return ack

    async def beginning(self) -> FirstMessage:
        await self._travel()
        return FirstMessage(self._stored.beginning, cut=self._stored.deleted is not None)

    async def bounds(self) -> tuple[Offset, Offset] | None:
        await self._travel()
        return (self._stored.beginning, self._stored.end) if self.incarnation == self._stored.incarnation else None

    async def unsafe_retention(self) -> str:
        await self._travel()
        return self._stored.unsafe_retention

    def read(self, start: Offset) -> HostileReader:
        return HostileReader(self._runtime, self.name, self._stored, self._fault_rates, start)

    async def truncate(self, before: Offset) -> None:
        await self._travel()
        if self._strikes("losses", self._fault_rates.losses):
            raise StorageError(f"{self.name}: the request was lost")
        self._stored.drop_oldest(bisect_left(self._stored.offsets, before))

    async def _travel(self) -> None:
        """Simulate network delay. Raises StorageError if the broker stays unreachable."""
        clock = self._runtime.clock
        await clock.sleep(self._fault_rates.delay_s * self._runtime.random.uniform())
        gives_up_s = clock.monotonic_s() + GIVE_UP_S
        while self._fault_rates.away:
            self._fault_rates.struck("away")
            if clock.monotonic_s() >= gives_up_s:
                raise StorageError(f"{self.name}: the broker does not answer")
            await clock.sleep(OUTAGE_POLL_S)

    def _strikes(self, what: str, likely: float) -> bool:
        if self._runtime.random.uniform() >= likely:
            return False
        self._fault_rates.struck(what)
        return True

    async def _send_all(self) -> None:
        while self._waiting:
            try:
                await self._travel()
                is_lost = self._strikes("losses", self._fault_rates.losses)
            except StorageError:
                is_lost = True
            message, ack = self._waiting.popleft()
            if is_lost:
                self._lose(message, ack)
            else:
                self._runtime.tasks.spawn(self._acknowledge(ack, self._store(message)), name=f"answer of {self.name}")
        self._sending = False

    def _store(self, message: bytes) -> Offset | None:
        """Store the message, possibly with duplicates, and return the offset to acknowledge."""
        rng = self._runtime.random.below(5) if self._strikes("copies", self._fault_rates.copies) else -1
        if rng == 0:  # a new run of offsets, as after a broker failover
            self._stored.next = Offset(self._stored.next.run + 1, 0)
        reported: Offset | None = self._stored.store(message)
        self._sent.append(message)
        if rng in (1, 2):
            for again in list(self._sent)[-1 - self._runtime.random.below(SENT_AGAIN_MAX) :]:
                copy = self._stored.store(again)
            reported = copy if rng == 2 else reported
        return None if rng == 3 else reported

    def _lose(self, message: bytes, ack: asyncio.Future[Offset | None]) -> None:
        rng = self._runtime.random.below(3)
        if rng == 0:
            self._store(message)
        elif rng == 1:
            self._arrive_late(message)
        self._drop_acknowledgement(ack)

    def _arrive_late(self, message: bytes) -> None:
        """Store the message after a delay, even if its sender has exited by then."""
        delay_s = LATE_DELAYS_MAX * self._fault_rates.delay_s * self._runtime.random.uniform()
        asyncio.get_running_loop().call_later(delay_s, self._stored.store, message, context=contextvars.Context())

    async def _acknowledge(self, ack: asyncio.Future[Offset | None], reported: Offset | None) -> None:
        try:
            await self._travel()
        except StorageError:
            self._drop_acknowledgement(ack)
        if not ack.done():
            ack.set_result(reported)

    def _drop_acknowledgement(self, ack: asyncio.Future[Offset | None]) -> None:
        if not ack.done():
            ack.set_exception(OutcomeUnknownError(f"{self.name}: no answer came"))
            ack.exception()


class HostileReader:
    """Implements `wal.mq.client.TopicReader`."""

    def __init__(self, runtime: Runtime, name: str, stored: StoredTopic, rates: FaultRates, start: Offset) -> None:
        self._runtime = runtime
        self._name = name
        self._stored = stored
        self._fault_rates = rates
        self._next = start
        self._closed = False

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        while True:
            await self._runtime.clock.sleep(OUTAGE_POLL_S if self._fault_rates.away else 0)
            if self._closed:
                raise UnavailableError(f"{self._name}: the reader was closed")
            if self._fault_rates.away:
                continue
            if self._stored.deleted is not None and self._next <= self._stored.deleted:
                raise TruncatedError(f"{self._name}: {self._next} was truncated")
            position = bisect_left(self._stored.offsets, self._next)
            some = slice(position, position + 1 + self._runtime.random.below(MESSAGES_READ_MAX))
            found = list(zip(self._stored.offsets[some], self._stored.messages[some], strict=True))
            if found:
                last = found[-1][0]
                self._next = Offset(last.run, last.number + 1)
                return found
            await self._stored.grown.wait()

    async def close(self) -> None:
        self._closed = True
