"""Overlaps transfers to and from object stores, within a window of requests and bytes.

A request to a remote store waits tens of milliseconds, and one connection carries far less than a machine's link. So
throughput comes from concurrency, which the window bounds together with the memory that the transfers hold.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import run_concurrently
from elanus.objects import paths
from elanus.objects.store import ObjectStore

WINDOW_REQUESTS_MAX: Final = 64
"""Half of a remote store's own limit, so that the WAL's puts need not wait for a transfer."""
WINDOW_BYTES_MAX: Final = 256 * MIB
LOCAL_REQUESTS_MAX: Final = 4
RANGE_BYTES: Final = 8 * MIB


class TransferWindow:
    """Admits transfers in the order of their arrival. One that exceeds `bytes_max` runs alone.

    A transfer must not enter its own window again, since it could wait for itself.
    """

    def __init__(self, requests_max: int = WINDOW_REQUESTS_MAX, bytes_max: int = WINDOW_BYTES_MAX) -> None:
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self._requests = 0
        self._bytes = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def admit(self, size_bytes: int = 0) -> AsyncIterator[None]:
        """Wait until a transfer that holds this much memory fits, and count it during the block."""
        async with self._queue:
            while self._requests and not self._fits(size_bytes):
                self._released.clear()
                await self._released.wait()
            self._requests += 1
            self._bytes += size_bytes
        try:
            yield
        finally:
            self._requests -= 1
            self._bytes -= size_bytes
            self._released.set()

    def _fits(self, size_bytes: int) -> bool:
        return self._requests < self._requests_max and self._bytes + size_bytes <= self._bytes_max

    async def map[T, R](
        self, transfer: Callable[[T], Awaitable[R]], items: Sequence[T], size_of: Callable[[T], int] = lambda _: 0
    ) -> list[R]:
        """Transfer all items, and return the results in their order.

        After a failure, starts no more, waits for those in flight, and raises.
        """
        results: dict[int, R] = {}
        has_failed = False

        async def run(number: int) -> None:
            nonlocal has_failed
            async with self.admit(size_of(items[number])):
                try:
                    if not has_failed:
                        results[number] = await transfer(items[number])
                except BaseException:
                    has_failed = True
                    raise

        numbers = range(len(items))
        if (at_once := min(len(items), self._requests_max)) > 1:
            await run_concurrently((partial(run, number) for number in numbers), at_once)
        else:  # without a task
            for number in numbers:
                await run(number)
        return [results[number] for number in numbers]

    async def map_ranges[R](self, transfer: Callable[[int, int], Awaitable[R]], size_bytes: int) -> list[R]:
        """Like `map`, with the offset and length of each range of a file."""

        def length_at(offset: int) -> int:
            return min(RANGE_BYTES, size_bytes - offset)

        offsets = range(0, size_bytes, RANGE_BYTES)
        return await self.map(lambda offset: transfer(offset, length_at(offset)), offsets, length_at)


def is_local(store: ObjectStore) -> bool:
    """Return whether the objects are files, whose transfers share the disk threads with the WAL's syncs."""
    return store.local_path(paths.CLUSTER) is not None


def window_for(runtime: Runtime, store: ObjectStore) -> TransferWindow:
    """Return a window for background transfers of a server, whose object store this is."""
    requests_max = LOCAL_REQUESTS_MAX if is_local(store) else WINDOW_REQUESTS_MAX
    return TransferWindow(requests_max, runtime.memory.buffer_bytes(WINDOW_BYTES_MAX))
