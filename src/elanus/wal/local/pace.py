"""Decides whether the file WAL syncs on the event loop or on a thread.

The hop to a thread and back costs as much as a sync on a fast disk, but nothing else is served during a sync on the
loop. So the loop syncs only after a series of short syncs, and one slow sync ends that. The slower it was, the longer
the next series must be, so that a disk that stalls regularly does so on the thread.
"""

from __future__ import annotations

from typing import Final

SHORT_SYNC_S_MAX: Final = 0.001
SHORT_SYNCS_MIN: Final = 8
"""The short syncs that must follow one that was just too slow."""
SHORT_SYNCS_MAX: Final = 1024


class SyncPace:
    """Follows the durations of one writer's small appends."""

    def __init__(self) -> None:
        self._missing = 1
        """The short syncs that must still run on the thread."""

    @property
    def is_fast(self) -> bool:
        """Whether the next small append may block the event loop."""
        return not self._missing

    def observe(self, seconds: float) -> None:
        """Record how long a small append took to write and sync."""
        if seconds > SHORT_SYNC_S_MAX:
            needed = min(int(SHORT_SYNCS_MIN * seconds / SHORT_SYNC_S_MAX), SHORT_SYNCS_MAX)
            self._missing = max(self._missing, needed)
        elif self._missing:
            self._missing -= 1
