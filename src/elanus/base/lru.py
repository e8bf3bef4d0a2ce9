"""The bounded in-memory cache. For a pure function of hashable arguments, `functools.lru_cache` is enough."""

from __future__ import annotations

import sys
import threading
from collections import OrderedDict
from collections.abc import Callable

from elanus.base.process.memory_budget import Consumer, MemoryBudget


class LruCache[K, V]:
    """A mapping that evicts its least recently used entries to stay within `entries_max` and `bytes_max`.

    With a `budget`, its bytes count as `Consumer.CACHES` and are evicted under memory pressure. The budget then holds
    the cache for the life of the process. `on_evict` receives each entry that a limit or the budget pushes out, but
    none that the caller replaces or removes. Threads may share a cache whose keys are hashed and compared
    without Python code, such as strings, numbers and tuples of them.
    """

    __slots__ = ("_bytes_max", "_entries", "_entries_max", "_lock", "_on_evict", "_sizes", "nbytes", "peek")

    def __init__(
        self,
        entries_max: int = sys.maxsize,
        *,
        bytes_max: int = sys.maxsize,
        budget: MemoryBudget | None = None,
        on_evict: Callable[[K, V], object] | None = None,
    ) -> None:
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._on_evict = on_evict
        self._entries: OrderedDict[K, V] = OrderedDict()  # least recently used first
        self._sizes: dict[K, int] = {}  # only those above 0
        self._lock = threading.Lock()  # for changes; lookups are single dictionary operations
        self.nbytes = 0
        self.peek: Callable[[K], V | None] = self._entries.get
        """Like `get`, at the cost of `dict.get`, but not counted as a use: the oldest `put` is evicted first."""
        if budget is not None:
            budget.track(Consumer.CACHES, lambda: self.nbytes, self.evict)

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def items(self) -> list[tuple[K, V]]:
        """Return a copy of the entries, least recently used first."""
        with self._lock:
            return list(self._entries.items())

    def get(self, key: K) -> V | None:
        """Return the value and mark it as the most recently used, or return None."""
        value = self._entries.get(key)
        if value is not None:
            try:  # noqa: SIM105 (`suppress` would triple the cost of a hit)
                self._entries.move_to_end(key)
            except KeyError:  # Another thread has just evicted it.
                pass
        return value

    def put(self, key: K, value: V, size_bytes: int = 0) -> V:
        """Insert or replace an entry as the most recently used, and return `value`.

        An entry larger than `bytes_max` is evicted at once, and displaces no other.
        """
        with self._lock:
            if key in self._entries:
                self._remove(key)
            if size_bytes > self._bytes_max:
                evicted = [(key, value)]
            else:
                self._entries[key] = value
                if size_bytes:
                    self._sizes[key] = size_bytes
                    self.nbytes += size_bytes
                if self.nbytes <= self._bytes_max and len(self._entries) <= self._entries_max:
                    return value
                evicted = self._shrink_to(self._bytes_max)
        if self._on_evict is not None:
            self._notify(evicted)
        return value

    def pop(self, key: K) -> V | None:
        """Remove an entry and return its value, or return None."""
        with self._lock:
            return self._remove(key)

    def clear(self) -> None:
        """Remove all entries."""
        with self._lock:
            self._entries.clear()
            self._sizes.clear()
            self.nbytes = 0

    def evict(self, size_bytes: int) -> int:
        """Evict until at least `size_bytes` are free or no entry has a size, and return the bytes freed."""
        with self._lock:
            before = self.nbytes
            evicted = self._shrink_to(max(before - size_bytes, 0))
            freed = before - self.nbytes
        self._notify(evicted)
        return freed

    def _remove(self, key: K) -> V | None:
        self.nbytes -= self._sizes.pop(key, 0)
        return self._entries.pop(key, None)

    def _shrink_to(self, bytes_max: int) -> list[tuple[K, V]]:
        evicted = []
        while self.nbytes > bytes_max or len(self._entries) > self._entries_max:
            key, value = self._entries.popitem(last=False)
            self.nbytes -= self._sizes.pop(key, 0)
            evicted.append((key, value))
        return evicted

    def _notify(self, evicted: list[tuple[K, V]]) -> None:
        if self._on_evict is not None:
            for key, value in evicted:
                self._on_evict(key, value)
