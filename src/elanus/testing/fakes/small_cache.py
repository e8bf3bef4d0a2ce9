"""Roles whose query nodes have a disk cache smaller than their loaded data.

A file's buffer is zeroed when its last pin is released. On a real disk a stale mapping would merely hold on to space;
here it yields zeros, so that the test fails.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.sparse_copy import SparseCopy
from elanus.objects.store import ObjectStore

CACHE_BYTES_MAX: Final = 12_000
"""Enough for about three segments of a few rows."""


class OverwritingCache(CachedObjectStore):
    """A cache that zeroes a file's buffer when its last pin is released."""

    lent: dict[str, list[bytearray]]
    """The buffers by key, with one entry per pin."""

    async def lend(self, file: FileRef) -> memoryview:
        data = await super().lend(file)
        copies = self.lent.setdefault(file.key, [])
        copies.append(copies[0] if copies else bytearray(data))
        return memoryview(copies[0]).toreadonly()

    @cached_property
    def _sparse(self) -> dict[str, SparseCopy]:
        return {}

    async def lend_sparse(self, file: FileRef) -> SparseCopy | None:
        copy = await super().lend_sparse(file)
        self._sparse.update((name, partial.copy) for name, partial in self._partials.items())
        return copy

    def give_back(self, file: FileRef) -> None:
        super().give_back(file)
        for name in self._sparse.keys() - self._pins.keys():
            if isinstance(mapped := self._sparse.pop(name).data.obj, bytearray):
                mapped[:] = bytes(len(mapped))
                self._verified.discard(name)  # The buffer is the simulated disk's file.
        copies = self.lent.get(file.key, [])
        copy = copies.pop() if copies else bytearray()
        if not copies:
            copy[:] = bytes(len(copy))


def open_small_cache(
    runtime: Runtime, objects: ObjectStore, directory: str, bytes_max: int = CACHE_BYTES_MAX
) -> OverwritingCache:
    """Return a disk cache of the objects in this directory."""
    limits = CacheLimits(disk_bytes_max=bytes_max, memory_bytes_max=0, memory_object_bytes_max=-1)
    cache = OverwritingCache(runtime, objects, directory, limits)
    cache.lent = {}
    cache.prepare()
    return cache


class CachingRoles(Roles):
    """Roles that read objects through a cache, as in a real cluster."""

    cache_bytes_max = CACHE_BYTES_MAX

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.caches: list[CachedObjectStore] = []

    def query(self) -> QueryNode:
        """Create a query node with its own cache."""
        context = self.context
        cache = open_small_cache(context.runtime, context.objects, f"/cache-{len(self.caches)}", self.cache_bytes_max)
        self.caches.append(cache)
        if self.query_kind is QueryNode:
            return self.new_query_node(cache)
        # A subclass's own kind of node need not take the server's other arguments.
        interim = context.settings.index.interim_enabled
        return self.query_kind(context.runtime, cache, self.execution, interim_indexes=interim)
