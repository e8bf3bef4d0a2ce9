"""Admission control shared by all WAL writers: numbers each batch, bounds the queue and tracks the waiters.

Invariants:

- A batch gets its sequence number when it is submitted, before any await, so numbers follow call order.
- The queue is bounded by `PENDING_WRITES_MAX` batches and `PENDING_WRITE_BYTES_MAX` bytes.
- After `end`, queued and new batches are rejected with the given reason.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from elanus.base.errors import ElanusError, InvariantError, OverloadedError
from elanus.base.limits import LOG_FRAME_BYTES_MAX, PENDING_WRITE_BYTES_MAX, PENDING_WRITES_MAX
from elanus.base.runtime.tasks import settle
from elanus.wal.local.format import batch_bytes

if TYPE_CHECKING:
    from elanus.wal.log import Payload


class LogBatch(NamedTuple):
    """One append: its sequence number in the term, its records, and its encoded size."""

    sequence: int
    records: Sequence[Payload]
    size: int


@dataclass(slots=True)
class PendingBatch:
    """A queued batch and the future that its caller awaits."""

    batch: LogBatch
    ack: asyncio.Future[None]

    def settle(self, error: ElanusError | None) -> None:
        settle(self.ack, error)


class Admission:
    """The bounded queue of batches that have not been written yet."""

    def __init__(self) -> None:
        self.ended: ElanusError | None = None
        self.waiting_bytes = 0
        self._waiting: deque[PendingBatch] = deque()
        self._next_sequence = 0

    def __bool__(self) -> bool:
        """Return whether any batch is queued."""
        return bool(self._waiting)

    @property
    def submitted_count(self) -> int:
        """The number of batches so far, which is the next one's sequence number."""
        return self._next_sequence

    @property
    def next_sequence(self) -> int:
        """Sequence number of the first queued batch."""
        return self._waiting[0].batch.sequence

    def admit(self, records: Sequence[Payload]) -> PendingBatch:
        """Number a batch and queue it. Raises OverloadedError if the queue is full, or the reason given to `end`."""
        if len(self._waiting) >= PENDING_WRITES_MAX or self.waiting_bytes > PENDING_WRITE_BYTES_MAX:
            raise OverloadedError(
                f"too many pending WAL writes: {len(self._waiting)} batches, {self.waiting_bytes} bytes"
            )
        waiting = PendingBatch(self.number(records, batch_bytes(records)), asyncio.get_running_loop().create_future())
        self._waiting.append(waiting)
        self.waiting_bytes += waiting.batch.size
        return waiting

    def number(self, records: Sequence[Payload], size: int) -> LogBatch:
        """Give a batch the next sequence number without queueing it. Raises the reason given to `end`."""
        if self.ended is not None:
            raise self.ended.copy()
        if not records or size > LOG_FRAME_BYTES_MAX:
            raise InvariantError(f"a log batch of {len(records)} records, {size} bytes")
        self._next_sequence += 1
        return LogBatch(self._next_sequence - 1, records, size)

    def take(self) -> PendingBatch:
        """Remove and return the first queued batch."""
        waiting = self._waiting.popleft()
        self.waiting_bytes -= waiting.batch.size
        return waiting

    def end(self, reason: ElanusError) -> None:
        """Reject all queued and future batches with `reason`."""
        self.ended = reason
        while self._waiting:
            self.take().settle(reason.copy())
