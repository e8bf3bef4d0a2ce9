"""Memory for a data node's tasks: one that does not fit now waits, so that none ends the process."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from elanus.base.errors import TooLargeError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Clock

SHARE_MAX: Final = 0.8
"""Of the memory that the process may use: what tasks leave is for searches and writes."""
LOOK_S: Final = 1.0
PATIENCE_S: Final = 60.0
"""So long a large task waits for what others than tasks hold, such as growing rows, to become less."""
LARGE_SHARE: Final = 1 / 16
"""Of the same: a smaller task is never refused, so that what goes in parts does not go in ever smaller ones."""


class TaskMemory:
    """See the module's head."""

    def __init__(self, clock: Clock, share: Callable[[], float], bytes_max: int) -> None:
        """`share`: how much of `bytes_max` the process holds now; `bytes_max` 0: nobody knows, and nothing waits."""
        self._clock = clock
        self._share = share
        self._bytes_max = bytes_max
        self._promised = 0

    @asynccontextmanager
    async def promised(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a task that takes so much has room, and keep it free meanwhile. TooLargeError if a large one finds
        none."""
        waited_s = 0.0
        is_large = size_bytes > LARGE_SHARE * self._bytes_max
        while self._bytes_max and size_bytes + self._promised > self._free():
            is_late = waited_s >= PATIENCE_S and not self._promised
            if size_bytes > SHARE_MAX * self._bytes_max or (is_large and is_late):
                raise TooLargeError(f"a task takes {size_bytes // MIB} MB of memory; {self._free() // MIB} MB are free")
            await self._clock.sleep(LOOK_S)
            waited_s += LOOK_S
        self._promised += size_bytes
        try:
            yield
        finally:
            self._promised -= size_bytes

    def _free(self) -> int:
        return int((SHARE_MAX - self._share()) * self._bytes_max)
