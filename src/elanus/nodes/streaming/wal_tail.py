"""The newest records of a channel, which its owner retains in memory while followers ask for them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Clock
from elanus.model.channel import ORIGIN, Position
from elanus.nodes.protocols.replication import TailRecords

if TYPE_CHECKING:
    from elanus.wal.log import Payload

TAIL_BYTES_MAX: Final = 4 * MIB
TAIL_S_MAX: Final = 5.0
"""Records are retained for this long, and only if a follower has asked within this time."""


class _Entry(NamedTuple):
    position: Position
    record: bytes
    added_s: float


class WalTail:
    """Holds every record with `_begins` < position <= `_ends`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: deque[_Entry] = deque()
        self._size_bytes = 0
        self._begins = self._ends = ORIGIN
        self._requested_s = float("-inf")
        self._grown: asyncio.Event | None = None

    def add(self, before: Position, first: Position, payloads: Sequence[Payload], size_bytes: int) -> None:
        """Add an applied batch, which directly follows `before` in the WAL."""
        now_s = self._clock.monotonic_s()
        is_retained = now_s - self._requested_s <= TAIL_S_MAX and size_bytes <= TAIL_BYTES_MAX
        if self._entries and (before != self._ends or not is_retained):
            self._entries.clear()
            self._size_bytes = 0
        if is_retained:
            if not self._entries:
                self._begins = before
            for offset, payload in enumerate(payloads):
                self._ends = Position(first.term, first.sequence, offset)
                self._entries.append(_Entry(self._ends, bytes(memoryview(payload)), now_s))
            self._size_bytes += size_bytes
            self._trim(now_s)
        if self._grown is not None:
            self._grown.set()
            self._grown = None

    def read(self, after: Position, applied: Position) -> TailRecords:
        """Return the records with `after` < position <= `applied`, if all of them are here."""
        self._requested_s = self._clock.monotonic_s()
        self._trim(self._requested_s)
        if after >= applied:
            return TailRecords(applied=applied)
        if not self._entries or after < self._begins or self._ends != applied:
            return TailRecords(applied=applied, is_behind=True)
        entries = list(takewhile(lambda entry: entry.position > after, reversed(self._entries)))[::-1]
        positions, records, _ = zip(*entries, strict=True)
        return TailRecords(applied=applied, positions=positions, records=records)

    async def wait_grown(self) -> None:
        """Wait for the next batch."""
        self._grown = self._grown or asyncio.Event()
        await self._grown.wait()

    def _trim(self, now_s: float) -> None:
        entries = self._entries
        while entries and (self._size_bytes > TAIL_BYTES_MAX or now_s - entries[0].added_s > TAIL_S_MAX):
            self._begins, record, _ = entries.popleft()
            self._size_bytes -= len(record)
