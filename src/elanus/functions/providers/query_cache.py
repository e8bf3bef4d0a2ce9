"""Cache of the embeddings of recent query texts.

Besides saving calls, it keeps iterators consistent: some models return a slightly different vector for the same text
each time, and all batches of an iterator must come from one ranking.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.process.memory_budget import MemoryBudget
from elanus.functions.providers.responses import Vectors

CACHE_BYTES_MAX: Final = 32 * MIB
_OVERHEAD_BYTES: Final = 400


class QueryEmbeddingCache:
    """LRU cache of vectors, bounded in bytes."""

    def __init__(self, budget: MemoryBudget, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._vectors: LruCache[Hashable, Vectors] = LruCache(bytes_max=bytes_max, budget=budget)

    def find(self, key: Hashable) -> Vectors | None:
        """Return the cached vector, if any."""
        return self._vectors.get(key)

    def keep(self, key: Hashable, vector: Vectors, text: str) -> None:
        """Cache a copy of a vector, since a view would retain its whole batch. A cached key keeps its vector."""
        if key not in self._vectors:
            self._vectors.put(key, vector.copy(), vector.nbytes + len(text) + _OVERHEAD_BYTES)

    def discard(self, key: Hashable) -> None:
        """Remove a key if it is cached."""
        self._vectors.pop(key)
