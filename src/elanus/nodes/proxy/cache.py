"""The proxy's collection cache, keyed by database and name (or alias), or by id.

Entries are fetched from the coordinator on a miss and evicted by its invalidations, which it sends before a DDL call
returns. A description requested before an invalidation may arrive after it. It is returned to its caller, whose request
preceded the DDL reply, but is not cached; `generation` detects this race.
"""

from __future__ import annotations

from typing import Final

from elanus.base.errors import OutcomeUnknownError, UnavailableError
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Tasks
from elanus.functions.contract import Services
from elanus.model.history import HistoryRange, check_clock
from elanus.model.requests import CollectionRequest
from elanus.model.schema import DEFAULT_DATABASE
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.ddl.names import resolve_database

COLLECTION_COUNT_MAX: Final = 4096
TRY_FETCH_S_MAX: Final = 5.0

Key = tuple[str, str] | int


class CollectionCache:
    """Implements `contracts.ProxyCache`."""

    def __init__(
        self, coordinator: Coordinator, services: Services, tasks: Tasks, *, checks_plans: bool = False
    ) -> None:
        self._checks_plans = checks_plans
        self._tasks = tasks
        self.coordinator = coordinator
        self._services = services
        self._entries: LruCache[Key, CollectionEntry] = LruCache(COLLECTION_COUNT_MAX, on_evict=self._unlist)
        self._keys: dict[int, set[Key]] = {}
        """The keys of each collection's entries: its name, its aliases and its id."""
        self.generation = 0
        """Rises whenever a name may have come to mean another collection."""

    def peek(self, request: CollectionRequest) -> CollectionEntry | None:
        """Return the cached entry, or None."""
        return self._entries.peek(key_of(request))

    async def get(self, request: CollectionRequest) -> CollectionEntry:
        """Return the cached entry, fetching it on a miss."""
        return self._entries.peek(key_of(request)) or await self.fetch(request)

    async def fetch(self, request: CollectionRequest) -> CollectionEntry:
        """Fetch a fresh entry from the coordinator and cache it. Waits for a coordinator's failover."""
        generation = self.generation
        view = await self.coordinator.describe(resolve_database(request.about_same(CollectionRequest)))
        cached = self.peek(request)
        if cached is not None and cached.view == view:
            return cached  # Applications describe a collection before each read, which must not cost it its plans.
        entry = CollectionEntry(view, self._services, checks_plans=self._checks_plans)
        if generation == self.generation:
            self._keep(key_of(request), entry)
        return entry

    async def try_fetch(self, request: CollectionRequest) -> CollectionEntry | None:
        """Like `fetch`, but return None if no coordinator responds soon. For callers that can do without."""
        try:
            return await self._tasks.timeout(TRY_FETCH_S_MAX, self.fetch(request))
        except TimeoutError, UnavailableError, OutcomeUnknownError:
            return None

    async def fetch_history(self, entry: CollectionEntry, time_ms: int = 0) -> tuple[HistoryRange, ...]:
        """Fetch the collection's restorable ranges, which change all the time and are not cached.

        Raises BadParameterError if timestamps did not tell the time at `time_ms`.
        """
        request = CollectionRequest(collection=entry.name, authorized_id=entry.collection_id)
        history = await self.coordinator.list_history(request)
        check_clock(history.clock_gaps, time_ms)
        return history.ranges

    async def invalidate(self, collection_id: int) -> None:
        """Evict the collection (0: all collections)."""
        self.generation += 1
        if collection_id == 0:
            self._entries.clear()
            self._keys.clear()
            return
        for key in self._keys.pop(collection_id, ()):
            self._entries.pop(key)

    def _keep(self, key: Key, entry: CollectionEntry) -> None:
        if (replaced := self._entries.peek(key)) is not None:
            self._unlist(key, replaced)
            self.generation += (replaced.collection_id, replaced.name) != (entry.collection_id, entry.name)
        self._entries.put(key, entry)
        self._keys.setdefault(entry.collection_id, set()).add(key)

    def _unlist(self, key: Key, entry: CollectionEntry) -> None:
        collection_id = entry.collection_id
        self._keys[collection_id].remove(key)
        if not self._keys[collection_id]:
            del self._keys[collection_id]


def key_of(request: CollectionRequest) -> Key:
    """Return the request's cache key."""
    if request.authorized_id or not request.collection:
        return request.authorized_id or request.collection_id
    return request.database or DEFAULT_DATABASE, request.collection
