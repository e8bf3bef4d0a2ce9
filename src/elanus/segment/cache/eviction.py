"""Eviction policy of the segment file cache, as a pure function that can be tested without files.

1. Files idle for longer than `IDLE_S` go first, least recently used first.
2. Otherwise the collection with the most cached bytes loses a file, so a large collection never pushes out small ones.
3. Within that collection, recently read blocks go first if the cache holds more of them than their share.
4. Then a file that is used much less often than the one that would go next.
5. Then the newest file of the lowest `Rank`. A search scans all segments of a collection in turn. If they do not all
   fit, LRU would evict each one just before its next use. With this rule most files stay and the rest share one slot.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Final, Protocol, TypeVar

IDLE_S: Final = 600.0
HALF_LIFE_S: Final = 600.0
"""Half-life of a file's use count."""
COLDNESS_RATIO: Final = 4.0
"""A file is evicted in place of the newest one only if the newest is used this many times more often.

Files that are always used together differ by a smaller factor at any time.
"""
BLOCKS_SHARE: Final = 0.1
"""The share of the cache in which recently read blocks (`Rank.BLOCKS`) are kept even at the cost of whole files."""


class Rank(IntEnum):
    """The order in which files leave, by the requests that their bytes save."""

    VECTORS = 0
    """A whole file of which a search reads a few rows: vectors that only rescore, or texts."""
    GRAPH = 1
    """A graph's whole file. Without it a search reads more vectors, but still few."""
    SCANNED = 2
    """What filters read, vectors that searches scan, and indexes that have no smaller form."""
    BLOCKS = 3
    """The recently read blocks of a file that has the rank `VECTORS` when it is whole."""
    CODES = 4
    """The two-bit codes of a graph's file, which every search of its segment needs."""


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
    rank_of: Callable[[T], Rank] = lambda file: Rank.SCANNED,
    bytes_max: float = math.inf,
) -> T | None:
    """Return the file to evict, or None if no file is evictable.

    `tenants` must be in insertion order. `bytes_max` is the capacity of the cache.
    """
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
    blocks = [one for one in own if rank_of(one) is Rank.BLOCKS]
    if blocks and sum(size_of(one) for one in tenants if rank_of(one) is Rank.BLOCKS) > BLOCKS_SHARE * bytes_max:
        return max(blocks, key=size_of)
    lowest = min(map(rank_of, own))
    last = max(blocks, key=size_of) if lowest is Rank.BLOCKS else [one for one in own if rank_of(one) is lowest][-1]
    coldest = min(own, key=lambda one: one.usage.count(now_s))
    return coldest if is_much_colder(coldest.usage, last.usage, now_s) else last


def is_much_colder(usage: Usage, other: Usage, now_s: float) -> bool:
    """Return whether a file is used so much less often than another that it leaves first, whatever their ranks."""
    return COLDNESS_RATIO * usage.count(now_s) < other.count(now_s)
