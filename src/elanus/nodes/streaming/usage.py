"""Counters of what a channel holds, in memory and in the WAL. Reading them never scans the shards."""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from typing import Final

from elanus.base.limits import KIB
from elanus.meta.records import ReplayFrom
from elanus.model.channel import ORIGIN, Position

MARK_BYTES: Final = 16 * KIB
"""The resolution of `LogMeter`."""
UNIT_BYTES: Final = 64 * KIB


@dataclass(slots=True)
class GrowingUsage:
    """The memory of growing rows and buffered deletes."""

    total_bytes: int = 0
    frozen_bytes: int = 0
    """The part that is being flushed, or is flushed and waits for its sealed segments to be loaded."""

    @property
    def active_bytes(self) -> int:
        """The part that only another flush releases."""
        return self.total_bytes - self.frozen_bytes


class LogMeter:
    """Measures how many bytes of a channel's WAL follow a position."""

    def __init__(self) -> None:
        self.total_bytes = 0
        """Of all records since the channel was opened, replayed ones included."""
        self._record_count = 0
        self.checked_bytes = 0
        """`total_bytes` when the flush policy last looked for the shards that pin the WAL."""
        self.checked_horizon = ORIGIN
        """The log's replay horizon when the flush policy last looked for the shards below it."""
        self._truncated_bytes = 0
        self._positions: list[Position] = []
        self._totals: list[int] = []

    def add(self, position: Position, size_bytes: int) -> None:
        """Count the next record."""
        self.total_bytes += size_bytes
        self._record_count += 1
        if self.total_bytes >= MARK_BYTES + (self._totals[-1] if self._totals else self._truncated_bytes):
            self._positions.append(position)
            self._totals.append(self.total_bytes)

    @property
    def write_units(self) -> int:
        """The work of all records so far: a unit for each, and another for every `UNIT_BYTES`."""
        return self._record_count + self.total_bytes // UNIT_BYTES

    @property
    def retained_bytes(self) -> int:
        """The size of the records that a restart would read."""
        return self.total_bytes - self._truncated_bytes

    def bytes_after(self, position: Position) -> int:
        """Return the size of the retained records above `position`."""
        count = bisect_right(self._positions, position)
        return self.total_bytes - self._totals[count - 1] if count else self.retained_bytes

    def truncate(self, position: Position) -> None:
        """Forget the records through `position`."""
        self._truncated_bytes = self.total_bytes - self.bytes_after(position)
        count = bisect_right(self._positions, position)
        del self._positions[:count], self._totals[:count]


@dataclass(slots=True)
class WriteAges:
    """The timestamps of the writes whose bytes a channel's WAL may still hold, flushed or not. 0 stands for none."""

    newest: int = 0
    oldest: int = 0
    oldest_since_roll: int = 0
    """What `oldest` becomes when the running roll ends."""

    def add(self, timestamp: int) -> None:
        """Count the next write."""
        self.newest = timestamp
        if not self.oldest_since_roll:
            self.oldest_since_roll = timestamp
            self.oldest = self.oldest or timestamp

    def restore(self, replay_from: ReplayFrom) -> None:
        """Add the writes before the start of the replay."""
        oldest = replay_from.timestamp if replay_from.oldest_write is None else replay_from.oldest_write
        if oldest:
            self.oldest = min(oldest, self.oldest or oldest)
            self.newest = self.newest or replay_from.timestamp
