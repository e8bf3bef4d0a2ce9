"""Whether a streaming node has room for writes. They are slowed while memory runs short, and refused before it or the
disk runs out; reads go on."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import DiskFullError, ElanusError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import MemoryFullError
from elanus.nodes.streaming.flush import Storage

LOOK_S: Final = 0.5
"""What is known of the memory is at most so old."""
SLOWEST_BYTES_S: Final = 4 * MIB
"""What a channel still takes just before writes are refused for want of memory."""


class Room:
    """Of the memory that the process may use, writes are slowed above `memory_share_slow` and refused above
    `memory_share_max`. `free_bytes_min`: on the disk of the log."""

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
        """What a write is refused with now."""
        if self._held_share() > self._memory_share_max:
            return MemoryFullError()
        if self._storage.free_bytes() < self._free_bytes_min:
            return DiskFullError("disk limit exceeded: too little room is left for writes")
        return None

    def pause_s(self, size_bytes: int) -> float:
        """How long writes of this size are to wait: the longer, the nearer memory is to where they are refused."""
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
