"""Admission of writes. They are slowed while memory runs short, then queued, and refused before memory or the disk runs
out. Reads continue."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import DiskFullError, ElanusError, OverloadedError
from elanus.base.limits import MIB
from elanus.base.process.memory_budget import RECLAIM_SHARE, AdmissionQueue
from elanus.nodes.protocols.contracts import ShardWrite
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.limits import GROWING_SHARE_STALL, StreamingLimits
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.nodes.streaming.shard import Shard

SLOWEST_BYTES_S: Final = 4 * MIB
"""The write rate of a channel just before its writes are queued for lack of memory."""
DELETE_FREE_BYTES_MIN: Final = 1 * MIB
"""Deletes are a way out of a full disk, so they are accepted down to this. The rest is for drops and restarts."""


class Backpressure:
    """Admits the writes of one node."""

    def __init__(self, storage: Storage, limits: StreamingLimits, channels: OpenChannels) -> None:
        self._storage = storage
        self._limits = limits
        self._channels = channels
        self._budget = storage.runtime.memory
        self._queue = AdmissionQueue(self._budget)
        if self._budget.limit_bytes:
            self._budget.stall_writes_while(self._is_stalled)

    async def wait_for_memory(self, write: ShardWrite) -> None:
        """Return when a write may enter its channel's queue. Raises MemoryFullError if flushes make no room in time."""
        if self._budget.limit_bytes and not self._budget.has_admitted_rows():
            await self._queue.wait_until(self._free_space, held_bytes=0 if write.batch is None else write.batch.nbytes)

    def _free_space(self, behind_bytes: int) -> bool:
        """The rows of the writes behind this one do not count: only admitting them frees their memory."""
        # The growing rows are part of the memory in use, so below all these shares there is nothing to check.
        if self._budget.recent_share() <= min(RECLAIM_SHARE, GROWING_SHARE_STALL, self._limits.memory_share_max):
            return True
        self._budget.start_reclaim()
        return not self._is_stalled() and not self._is_memory_full(behind_bytes)

    def _is_stalled(self) -> bool:
        return sum(self._channels.owned_bytes()) > GROWING_SHARE_STALL * self._budget.limit_bytes

    def _is_memory_full(self, uncounted_bytes: int = 0) -> bool:
        share_max, budget = self._limits.memory_share_max, self._budget
        is_limited = share_max < 1.0 and budget.limit_bytes > 0
        return is_limited and budget.used_bytes() - uncounted_bytes > share_max * budget.limit_bytes

    def check(self, shard: Shard, *, is_delete: bool = False) -> None:
        """Raise OverloadedError if the shard has too much growing data, or DiskFullError if the disk is nearly full."""
        if shard.growing_bytes > self._limits.growing_bytes_stop:
            raise OverloadedError(f"{shard.vchannel} holds too much growing data; it is being sealed")
        if error := self._disk_shortage(is_delete=is_delete):
            raise error

    def shortage(self) -> ElanusError | None:
        """Return the error that inserts are refused with now, if any."""
        return self._budget.refusal() if self._is_memory_full() else self._disk_shortage()

    def _disk_shortage(self, *, is_delete: bool = False) -> DiskFullError | None:
        needed = self._limits.free_bytes_min
        if self._storage.free_bytes() < (min(needed, DELETE_FREE_BYTES_MIN) if is_delete else needed):
            return DiskFullError("disk limit exceeded: too little free space is left for writes")
        return None

    def pause_s(self, size_bytes: int) -> float:
        """Return how long to delay a batch of this size: the longer, the closer memory is to being full."""
        slow, full = self._limits.memory_share_slow, self._limits.memory_share_max
        above = self._budget.recent_share() - slow
        if above <= 0.0 or slow >= 1.0:
            return 0.0
        return above / max(full - slow, above) * size_bytes / SLOWEST_BYTES_S
