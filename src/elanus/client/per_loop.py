"""Holds what belongs to one event loop, so that an asynchronous client can be used on any number of them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress


class PerLoop[T]:
    """One value for each event loop, created on first use and released on that loop before it closes. Thread-safe.

    A loop has no callback for its end, but it finalizes its asynchronous generators then, or as soon as they are
    dropped. So each value has such a generator.
    """

    def __init__(self, create: Callable[[], T], release: Callable[[T], Awaitable[None]]) -> None:
        self._create = create
        self._release = release
        self._entries: dict[asyncio.AbstractEventLoop, tuple[T, AsyncGenerator[None]]] = {}

    def get(self) -> T:
        """Return the running loop's value."""
        loop = asyncio.get_running_loop()
        if (entry := self._entries.get(loop)) is not None:
            return entry[0]
        for other in list(self._entries):
            if other.is_closed():
                self._entries.pop(other, None)
        value = self._create()
        finalizer = _release_at_end(value, self._release)
        with suppress(StopIteration):
            finalizer.asend(None).send(None)
        self._entries[loop] = value, finalizer
        return value

    async def close(self) -> None:
        """Release the running loop's value now, and the others when their loops next run."""
        entry = self._entries.pop(asyncio.get_running_loop(), None)
        self._entries.clear()
        if entry is not None:
            await entry[1].aclose()


async def _release_at_end[T](value: T, release: Callable[[T], Awaitable[None]]) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await release(value)
