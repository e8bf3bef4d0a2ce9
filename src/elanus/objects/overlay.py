"""An ObjectStore that reads another one and keeps its own changes in memory."""

from __future__ import annotations

from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content, ObjectInfo, ObjectStore


class OverlayObjectStore:
    """A private view of `base`. A key that is put or deleted here hides whatever `base` holds under it."""

    def __init__(self, base: ObjectStore) -> None:
        self._base = base
        self._changes = MemoryObjectStore()
        self._changed_keys: set[str] = set()

    def _layer(self, key: str) -> ObjectStore:
        return self._changes if key in self._changed_keys else self._base

    async def put(self, key: str, data: Content) -> None:
        self._changed_keys.add(key)
        await self._changes.put(key, data)

    async def delete(self, key: str) -> None:
        self._changed_keys.add(key)
        await self._changes.delete(key)

    async def list(self, prefix: str) -> list[str]:
        unchanged = set(await self._base.list(prefix)) - self._changed_keys
        return sorted(unchanged.union(await self._changes.list(prefix)))

    async def get(self, key: str) -> bytes:
        return await self._layer(key).get(key)

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        return await self._layer(key).get_range(key, offset, length)

    async def stat(self, key: str) -> ObjectInfo | None:
        return await self._layer(key).stat(key)

    async def map(self, key: str) -> memoryview:
        return await self._layer(key).map(key)

    def local_path(self, key: str) -> str | None:
        return self._layer(key).local_path(key)
