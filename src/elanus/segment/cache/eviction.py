"""Eviction policy of the segment file cache, as pure functions of the ledger.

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
from collections.abc import Callable, Container, Iterator, Sequence
from enum import IntEnum
from operator import attrgetter
from typing import Any, Final, Protocol

from elanus.objects.block_checksums import BLOCK_BYTES
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles, Demand, Usage
from elanus.segment.cache.ledger import CacheLedger, CopyState, FileCopy

IDLE_S: Final = 600.0
COLDNESS_RATIO: Final = 4.0
"""A file is evicted in place of the newest one only if the newest is used this many times more often.

Files that are always used together differ by a smaller factor at any time.
"""
BLOCKS_SHARE: Final = 0.1
"""The share of the cache in which recently read blocks (`Rank.BLOCKS`) are kept even at the cost of whole files."""
OVERDRAFT_SHARE: Final = 1 / 20
"""Reads in flight may exceed the capacity by this share of it, which the disk cache leaves unpinned."""
HEADROOM_SHARE: Final = 1 / 20
"""Files are shrunk once less than this share of the capacity is free, unless all open files fit."""
RESERVED_SHARE: Final = BLOCKS_SHARE + HEADROOM_SHARE
"""The share of the capacity that whole files leave free while the files in use do not fit."""
PREFETCH_USES_MIN: Final = 2.0
"""An optional file is fetched once its decayed use count reaches this value."""
PREFETCH_USES_RATIO_MAX: Final = 2.0
"""A prefetch displaces no file of its collection that is used this many times as often.

It is below `COLDNESS_RATIO`, so that two files do not keep displacing each other.
"""
_CHARGED_BYTES: Final = attrgetter("charged_bytes")


class Rank(IntEnum):
    """The order in which files leave, by the requests that their bytes save."""

    VECTORS = 0
    """A whole file of which a search reads a few rows: vectors that only rescore, or texts."""
    GRAPH = 1
    """A graph's whole file. Without it a search reads more vectors, but still few."""
    SCANNED = 2
    """What filters read, vectors that searches scan, and whole indexes other than graphs."""
    BLOCKS = 3
    """The recently read blocks of a file of which searches read a few rows or posting lists."""
    CODES = 4
    """The two-bit codes of a graph's file, which every search of its segment needs."""


class EvictionCandidate(Protocol):
    """A file that occupies cache space."""

    @property
    def collection_id(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def usage(self) -> Usage: ...


def choose_victim[T: EvictionCandidate](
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


# --- what a copy is worth -------------------------------------------------------------------------------------------
def rank_whole(file: CachedFile[Any]) -> Rank:
    """Return the file's rank once it is complete."""
    if not file.has_useful_part or file.is_postings or file.code_bytes >= file.size_bytes:
        return Rank.SCANNED
    return Rank.VECTORS if file.is_read_by_row else Rank.GRAPH


def rank_copy(copy: FileCopy) -> Rank:
    """Return the rank of what the cache holds of a file."""
    file = copy.file
    whole_rank = rank_whole(file)
    if file.has_useful_part and file.is_read_by_row and copy.charged_bytes < file.size_bytes:
        return Rank.BLOCKS
    if whole_rank is Rank.GRAPH and not count_spare_bytes(copy):
        return Rank.CODES
    return whole_rank


def count_spare_bytes(copy: FileCopy) -> int:
    """Return about how much space shrinking the copy would free; 0 if it can only leave whole."""
    file = copy.file
    if not file.has_useful_part:
        return 0
    spare_bytes = copy.charged_bytes - _bound_overhead(file)
    if not file.is_read_by_row:
        return max(0, spare_bytes - file.code_bytes)
    return max(0, spare_bytes if copy.charged_bytes == file.size_bytes else spare_bytes // 2)


def choose_kept_blocks(copy: FileCopy, room_bytes: float) -> set[int]:
    """Return the blocks that stay if the copy is shrunk: its codes, or the more recently read half.

    They are fewer if their copy would take more than `room_bytes`.
    """
    file = copy.file
    bytes_max = max(0, int(room_bytes) - _bound_overhead(file))
    if file.is_read_by_row:
        if copy.sparse is None or copy.sparse.is_complete:
            return set(file.opening_blocks)
        count = min(count_spare_bytes(copy), bytes_max) // BLOCK_BYTES
        return file.opening_blocks.union(copy.sparse.list_recent(count))
    end = file.size_bytes - file.tail_bytes
    start = max(0, end - min(file.code_bytes, bytes_max))
    return file.opening_blocks.union(range(start // BLOCK_BYTES, end // BLOCK_BYTES))


def _bound_overhead(file: CachedFile[Any]) -> int:
    """Return an upper bound on the bytes that a sparse copy needs besides its codes or rows."""
    return file.tail_bytes + BLOCK_BYTES * (len(file.opening_blocks) + 2)


# --- what leaves, and what is prefetched ----------------------------------------------------------------------------
class EvictionPolicy:
    """The choices for one cache, as it is now. They change nothing.

    `bytes_max` is its capacity. It `can_shrink` copies if its store has sparse ones.
    """

    def __init__(self, ledger: CacheLedger, bytes_max: float, now_s: float, *, can_shrink: bool) -> None:
        self._ledger = ledger
        self._bytes_max = bytes_max
        self._now_s = now_s
        self._can_shrink = can_shrink

    def is_evictable(self, copy: FileCopy) -> bool:
        return self._is_unpinned(copy) and not copy.fetch_count

    def should_shrink(self, copy: FileCopy) -> bool:
        """Return whether a part of a victim stays."""
        return self._may_shrink(copy) and not (self._is_idle(copy.file) and not copy.fetch_count)

    def choose_victims(
        self,
        needed_bytes: float,
        demand: Demand,
        spared: Container[CachedSegmentFiles] = (),
        *,
        only_blocks: bool = False,
        only_shrinks: bool = False,
    ) -> Iterator[FileCopy]:
        """Yield copies until this much will be free. The caller must evict or shrink each before it takes the next.

        A file in `demand` at most loses its older blocks. Stop at a file of a `spared` segment, which its read would
        hold on to. That file is shrunk only if the read cannot overdraw the space, and so has to start again. With
        `only_shrinks`, also stop at a file that would leave whole.
        """
        ledger = self._ledger

        def may_leave(copy: FileCopy) -> bool:
            if rank_copy(copy) is Rank.BLOCKS and demand.get(copy.file, ()) is not None and self._may_shrink(copy):
                return True
            return self.is_evictable(copy) and copy.file not in demand and not only_blocks

        lacking_bytes = ledger.resident_bytes + needed_bytes - self._bytes_max
        if lacking_bytes > 0:
            lacking_bytes -= sum(copy.freeing_bytes for copy in ledger.copies)
        while lacking_bytes > 0:
            victim = choose_victim(ledger.copies, may_leave, self._now_s, _CHARGED_BYTES, rank_copy, self._bytes_max)
            if victim is None or (only_shrinks and not self._may_shrink(victim)):
                return
            if rank_copy(victim) is not Rank.BLOCKS and Rank.BLOCKS in map(rank_copy, ledger.list_shrinking()):
                return  # More blocks can go once these have.
            if victim.file.files in spared and (self.can_overdraw(needed_bytes) or not self._may_shrink(victim)):
                return
            yield victim
            lacking_bytes -= victim.freeing_bytes

    def choose_prefetch(self, optional: Sequence[CachedFile[Any]]) -> tuple[CachedFile[Any], list[FileCopy]] | None:
        """Return the file to fill next and the copies that it displaces, or None if the cache's contents are better.

        The most requested file of each rank is tried, from the highest rank down.
        """
        incomplete = [file for file in optional if file.absent_bytes and file.size_bytes <= self._bytes_max]
        due = [file for file in incomplete if self._count_uses(file) >= PREFETCH_USES_MIN]
        due = [file for file in due if self._ledger.state_of(file) not in (CopyState.SHRINKING, CopyState.RETIRED)]
        for rank in sorted(set(map(rank_whole, due)), reverse=True):
            hottest = max((file for file in due if rank_whole(file) is rank), key=self._count_uses)
            victims = self._choose_displaced(hottest, incomplete)
            if victims is not None:
                return hottest, victims
        return None

    @property
    def overdraft_bytes(self) -> float:
        return OVERDRAFT_SHARE * self._bytes_max

    @property
    def room_bytes(self) -> float:
        """The free space, with the overdraft."""
        return self._bytes_max * (1 + OVERDRAFT_SHARE) - self._ledger.resident_bytes

    def can_overdraw(self, needed_bytes: float) -> bool:
        return not needed_bytes or needed_bytes <= self.room_bytes

    def _choose_displaced(
        self, hottest: CachedFile[Any], incomplete: Sequence[CachedFile[Any]]
    ) -> list[FileCopy] | None:
        """Return the copies that must leave if `hottest` is filled, or None if the policy prefers them.

        Recently read blocks keep their share of the cache, unless all files in use fit.
        """
        now_s = self._now_s
        current = self._ledger.current
        staying = [copy for copy in current.values() if copy.file is not hottest and rank_copy(copy) is not Rank.BLOCKS]
        staying = [copy for copy in staying if copy.state is not CopyState.RETIRED]
        filled = FileCopy(hottest, charged_bytes=hottest.size_bytes)
        staying.append(filled)
        in_use = {file for file in (*current, *incomplete) if not self._is_idle(file)}
        used_bytes = sum(file.size_bytes for file in in_use if not is_much_colder(file.usage, hottest.usage, now_s))
        reserved_bytes = RESERVED_SHARE * self._bytes_max if used_bytes > self._bytes_max else 0
        lacking_bytes = sum(map(_CHARGED_BYTES, staying)) + reserved_bytes - self._bytes_max
        victims = []
        while lacking_bytes > 0:
            victim = choose_victim(
                staying,
                lambda copy: copy is filled or self.is_evictable(copy),
                now_s,
                _CHARGED_BYTES,
                lambda copy: rank_whole(hottest) if copy is filled else rank_copy(copy),
            )
            if victim is None or victim is filled:
                return None
            is_hotter = self._count_uses(victim.file) > PREFETCH_USES_RATIO_MAX * self._count_uses(hottest)
            if is_hotter and victim.collection_id == hottest.collection_id and not self._is_idle(victim.file):
                return None
            staying.remove(victim)
            victims.append(victim)
            lacking_bytes -= count_spare_bytes(victim) or victim.charged_bytes
        return victims

    def _is_unpinned(self, copy: FileCopy) -> bool:
        return copy.state is CopyState.OPEN and not self._ledger.is_pinned(copy.file)

    def _may_shrink(self, copy: FileCopy) -> bool:
        is_filling = copy.fetch_count and copy.charged_bytes == copy.size_bytes
        return self._can_shrink and self._is_unpinned(copy) and not is_filling and count_spare_bytes(copy) > 0

    def _is_idle(self, file: CachedFile[Any]) -> bool:
        return self._now_s - file.usage.last_s > IDLE_S

    def _count_uses(self, file: CachedFile[Any]) -> float:
        return file.usage.count(self._now_s)
