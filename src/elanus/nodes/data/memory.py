"""Memory admission for data node tasks: a task that does not fit waits, so that it cannot cause an OOM kill."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from elanus.base.errors import TooLargeError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Clock

SHARE_MAX: Final = 0.8
"""Share of the process's memory limit up to which tasks are admitted; the rest is for searches and writes."""
LOOK_S: Final = 1.0
PATIENCE_S: Final = 60.0
"""How long a large task waits for other memory use, such as growing rows, to shrink."""
LARGE_SHARE: Final = 1 / 16
"""Tasks below this share of the limit are never rejected, so that splitting does not continue indefinitely."""


class TaskMemory:
    """Reserves memory for tasks."""

    def __init__(self, clock: Clock, share: Callable[[], float], bytes_max: int) -> None:
        """`share` returns the fraction of `bytes_max` in use. If `bytes_max` is 0 (unknown), tasks never wait."""
        self._clock = clock
        self._share = share
        self._bytes_max = bytes_max
        self._promised = 0

    @asynccontextmanager
    async def promised(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait for `size_bytes` of free memory and reserve it. Raises TooLargeError if a large task does not fit."""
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
