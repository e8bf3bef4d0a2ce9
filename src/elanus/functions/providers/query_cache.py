"""Cache of the embeddings of recent query texts.

Besides saving calls, it keeps iterators consistent: some models return a slightly different vector for the same text
each time, and all batches of an iterator must come from one ranking.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from elanus.base.limits import MIB
from elanus.functions.providers.responses import Vectors

CACHE_BYTES_MAX: Final = 32 * MIB
_OVERHEAD_BYTES: Final = 400


class QueryEmbeddingCache:
    """LRU cache of vectors, bounded in bytes."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._cached: OrderedDict[Hashable, tuple[Vectors, int]] = OrderedDict()

    def find(self, key: Hashable) -> Vectors | None:
        """Return the cached vector, if any."""
        if key not in self._cached:
            return None
        self._cached.move_to_end(key)
        return self._cached[key][0]

    def keep(self, key: Hashable, vector: Vectors, text: str) -> None:
        """Cache a vector, unless the key is already cached."""
        if key in self._cached:
            return
        size = vector.nbytes + len(text) + _OVERHEAD_BYTES
        self._cached[key] = vector.copy(), size  # a view would retain the whole batch
        self._bytes += size
        while self._bytes > self._bytes_max:
            self._bytes -= self._cached.popitem(last=False)[1][1]

    def discard(self, key: Hashable) -> None:
        """Remove a key if it is cached."""
        if key in self._cached:
            self._bytes -= self._cached.pop(key)[1]
