"""Roles whose query nodes have less room on their disk than what they load takes.

What is left of a copy that its reader gave back is overwritten. On a real disk a mapping would only keep its room; here
whoever still looks finds nothing, and the test that it is wrong.
"""

from __future__ import annotations

from typing import Final

from elanus.app.server.roles import ProcessContext, Roles
from elanus.model.segment import FileRef
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits

CACHE_BYTES_MAX: Final = 12_000
"""Room for about three segments of a few rows."""


class OverwritingCache(CachedObjectStore):
    """See the module's head."""

    lent: dict[str, list[bytearray]]
    """By key, one for each borrower."""

    async def lend(self, file: FileRef) -> memoryview:
        """See Lender."""
        data = await super().lend(file)
        copies = self.lent.setdefault(file.key, [])
        copies.append(copies[0] if copies else bytearray(data))
        return memoryview(copies[0]).toreadonly()

    def give_back(self, file: FileRef) -> None:
        """See Lender."""
        super().give_back(file)
        copies = self.lent.get(file.key, [])
        copy = copies.pop() if copies else bytearray()
        if not copies:
            copy[:] = bytes(len(copy))


class CachingRoles(Roles):
    """Objects stand behind a cache, as they do in a process of a real cluster."""

    cache_bytes_max = CACHE_BYTES_MAX

    def __init__(self, context: ProcessContext) -> None:
        super().__init__(context)
        self.caches: list[CachedObjectStore] = []

    def query(self) -> QueryNode:
        """A query node, with a cache of its own."""
        context = self.context
        limits = CacheLimits(disk_bytes_max=self.cache_bytes_max, memory_bytes_max=0, memory_object_bytes_max=-1)
        cache = OverwritingCache(context.runtime, context.objects, f"/cache-{len(self.caches)}", limits)
        cache.lent = {}
        cache.prepare()
        self.caches.append(cache)
        interim = context.settings.index.interim_enabled
        return self.query_kind(context.runtime, cache, self.execution, interim_indexes=interim)
