"""Eviction policy of the segment file cache, as a pure function that can be tested without files.

1. Files idle for longer than `IDLE_S` go first, least recently used first.
2. Otherwise the collection with the most cached bytes loses a file, so a large collection never pushes out small ones.
3. Within that collection, evict a file that is used much less often than the newest file, or else the newest file
   itself. A search scans all segments of a collection in turn. If they do not all fit, LRU would evict each one just
   before its next use. With this rule most files stay resident and the rest share one slot.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeVar

IDLE_S: Final = 600.0
HALF_LIFE_S: Final = 600.0
"""Half-life of a file's use count."""
COLDNESS_RATIO: Final = 4.0
"""A file is evicted in place of the newest one only if the newest is used this many times more often.

Files that are always used together differ by a smaller factor at any time.
"""


class Usage:
    """Exponentially decaying use count of a file. It survives eviction."""

    __slots__ = ("_count", "last_s")

    def __init__(self, now_s: float) -> None:
        self._count = 0.0
        self.last_s = now_s

    def note(self, now_s: float, uses: int = 1) -> None:
        """Record `uses` at `now_s`. A prefetch passes 0."""
        self._count = self.count(now_s) + uses
        self.last_s = now_s

    def count(self, now_s: float) -> float:
        """Return the decayed use count at `now_s`."""
        return self._count * math.exp2((self.last_s - now_s) / HALF_LIFE_S)


class EvictionCandidate(Protocol):
    """A file that occupies cache space."""

    @property
    def collection_id(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def usage(self) -> Usage: ...


T = TypeVar("T", bound=EvictionCandidate)


def choose_victim(
    tenants: Sequence[T],
    may_leave: Callable[[T], bool],
    now_s: float,
    size_of: Callable[[T], int] = lambda file: file.size_bytes,
) -> T | None:
    """Return the file to evict, or None if no file is evictable. `tenants` must be in insertion order."""
    free = [one for one in tenants if may_leave(one)]
    if not free:
        return None
    forgotten = min(free, key=lambda one: one.usage.last_s)
    if now_s - forgotten.usage.last_s > IDLE_S:
        return forgotten
    held: Counter[int] = Counter()
    for one in tenants:
        held[one.collection_id] += size_of(one)
    most = max((held[one.collection_id], one.collection_id) for one in free)[1]
    own = [one for one in free if one.collection_id == most]
    coldest, last = min(own, key=lambda one: one.usage.count(now_s)), own[-1]
    return coldest if COLDNESS_RATIO * coldest.usage.count(now_s) < last.usage.count(now_s) else last
