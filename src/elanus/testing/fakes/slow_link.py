"""A query node's link to the object store, on which segment files take time in proportion to their bytes."""

from __future__ import annotations

from typing import Final

from elanus.base.runtime.interfaces import Clock
from elanus.objects.store import Content, ObjectInfo, ObjectStore

TURN_S: Final = 0.1
"""Concurrent transfers share the link in turns of this length."""

_Keys = list[str]
"""An alias, because the `list` method shadows the builtin inside the class."""


class SlowLink:
    """Carries `bytes_per_s`, which may be changed at any time; 0 is no limit. `carried_bytes` counts the transfers."""

    def __init__(self, clock: Clock, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.carried_bytes = 0
        self._clock = clock
        self._free_s = 0.0

    async def carry(self, key: str, size_bytes: int) -> None:
        """Wait until this much of an object has arrived. Only the files of segments count."""
        if "/segments/" not in key:
            return
        left_bytes = float(size_bytes)
        while left_bytes > 0 and self.bytes_per_s:
            turn_bytes, now_s = min(left_bytes, TURN_S * self.bytes_per_s), self._clock.monotonic_s()
            self._free_s = max(self._free_s, now_s) + turn_bytes / self.bytes_per_s
            left_bytes -= turn_bytes
            await self._clock.sleep(self._free_s - now_s)
        self.carried_bytes += size_bytes


class LinkedObjectStore:
    """An `ObjectStore` whose reads come over a link."""

    def __init__(self, store: ObjectStore, link: SlowLink) -> None:
        self._store = store
        self._link = link

    async def get(self, key: str) -> bytes:
        data = await self._store.get(key)
        await self._link.carry(key, len(data))
        return data

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        data = await self._store.get_range(key, offset, length)
        await self._link.carry(key, len(data))
        return data

    async def map(self, key: str) -> memoryview:
        data = await self._store.map(key)
        await self._link.carry(key, len(data))
        return data

    async def put(self, key: str, data: Content) -> None:
        await self._store.put(key, data)

    async def list(self, prefix: str) -> _Keys:
        return await self._store.list(prefix)

    async def delete(self, key: str) -> None:
        await self._store.delete(key)

    async def stat(self, key: str) -> ObjectInfo | None:
        return await self._store.stat(key)

    def local_path(self, key: str) -> str | None:
        return self._store.local_path(key)
