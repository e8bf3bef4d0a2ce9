"""Write backpressure: throttles writes when memory is low, and rejects them before memory or disk runs out.

Reads are unaffected.
"""

from __future__ import annotations

from typing import Final

from elanus.base.errors import DiskFullError, ElanusError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import MemoryFullError
from elanus.nodes.streaming.flush import Storage

LOOK_S: Final = 0.5
"""Maximum age of the cached memory reading."""
SLOWEST_BYTES_S: Final = 4 * MIB
"""A channel's write throughput just before writes are rejected for lack of memory."""


class Room:
    """Throttles writes above `memory_share_slow` of the memory limit, and rejects them above `memory_share_max`.

    Also rejects them while the WAL's disk has less than `free_bytes_min` free.
    """

    def __init__(
        self, storage: Storage, memory_share_slow: float, memory_share_max: float, free_bytes_min: int
    ) -> None:
        self._storage = storage
        self._memory_share_slow = memory_share_slow
        self._memory_share_max = memory_share_max
        self._free_bytes_min = free_bytes_min
        self._looked_s = float("-inf")
        self._memory_share = 0.0

    def shortage(self) -> ElanusError | None:
        """Return the error with which to reject writes now, or None."""
        if self._held_share() > self._memory_share_max:
            return MemoryFullError()
        if self._storage.free_bytes() < self._free_bytes_min:
            return DiskFullError("disk limit exceeded: too little free space is left for writes")
        return None

    def pause_s(self, size_bytes: int) -> float:
        """Return the delay for writes of this size, which grows as memory use nears the rejection threshold."""
        above = self._held_share() - self._memory_share_slow
        if above <= 0.0:
            return 0.0
        share = above / max(self._memory_share_max - self._memory_share_slow, above)
        return share * size_bytes / SLOWEST_BYTES_S

    def _held_share(self) -> float:
        now_s = self._storage.runtime.clock.monotonic_s()
        if now_s >= self._looked_s + LOOK_S:
            self._looked_s, self._memory_share = now_s, self._storage.memory_share()
        return self._memory_share
