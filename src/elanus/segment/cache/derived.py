"""The cache of all that reads derive from segments, with one limit for the process.

An entry's key is a tuple that starts with its owner, usually a segment's `cache_owner`. Row masks and bundles are
entries of their own. What a segment holds itself (decoded columns, JSON paths, access paths, prepared readers and
scorers) is one entry, whose eviction calls `forget_derived`. Use the cache on the event loop.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any, Final, Protocol
from weakref import ref

import msgspec

from elanus.base.limits import GIB
from elanus.base.lru import LruCache

MEMORY_SHARE: Final = 3
"""The cache may use the process's memory divided by this."""
UNKNOWN_MEMORY_BYTES_MAX: Final = GIB
ENTRIES_MAX: Final = 65536
NOTED_FILTERS_MAX: Final = 4096
UNMEASURED_US_MAX: Final = 5000.0
"""Reads may do this much estimated work, and derive a few megabytes, before their segments are measured."""

type Key = tuple[Hashable, ...]
_HELD: Final = "held"


class DerivedDataHolder(Protocol):
    """A segment, which holds some derived data itself."""

    cache_owner: Hashable

    @property
    def derived_bytes(self) -> int:
        """The size of that data."""
        ...

    def forget_derived(self) -> None:
        """Drop it. Reads that reference it are unaffected."""
        ...


class _Entry(msgspec.Struct):
    """A value, the `version` of its inputs, and its size when it was last charged."""

    value: Any
    version: object
    size_bytes: int
    shared_bytes: int = 0
    """The part of that size which the segment has anyway."""


class DerivedCache:
    """Evicts the least recently used entries beyond `bytes_max`, or beyond its share of the memory."""

    def __init__(self, bytes_max: int = UNKNOWN_MEMORY_BYTES_MAX << 20) -> None:
        self._bytes_max = bytes_max
        self._entries = LruCache[Key, _Entry]()
        self._noted_filters: set[int] = set()
        self._unmeasured: dict[DerivedDataHolder, None] = {}
        self._unmeasured_us = 0.0
        self._freed_owners: list[Hashable] = []
        """Appended to by whichever thread drops a segment."""
        self.set_budget(0)

    def set_budget(self, process_bytes_max: int) -> None:
        """Empty the cache, and size it for a process with this memory limit (0: unknown)."""
        for key, entry in self._entries.items():
            _release(key, entry)
        self.limit_bytes = min(self._bytes_max, process_bytes_max // MEMORY_SHARE or UNKNOWN_MEMORY_BYTES_MAX)
        self._entries = LruCache(ENTRIES_MAX, bytes_max=self.limit_bytes, on_evict=_release)

    def count_bytes(self) -> int:
        """Return the size of all entries, as of their last use."""
        self._measure()
        if self._freed_owners:
            self.forget()
        return self._entries.nbytes

    nbytes = property(count_bytes)

    @property
    def entry_count(self) -> int:
        return len(self._entries)

    def get(self, key: Key, version: object = None) -> Any:
        """Return the value that was cached under this key with this version, or None."""
        entry = self._entries.get(key)
        if entry is None or entry.version != version:
            return None
        size_bytes = entry.value.nbytes
        if size_bytes != entry.size_bytes:  # A mask derives its other forms on first use.
            entry.size_bytes = size_bytes
            self._entries.put(key, entry, size_bytes - entry.shared_bytes)
        return entry.value

    def put(self, key: Key, mask: Any, version: object = None, *, is_shared: bool = False) -> None:
        """Cache a mask, or another value that has `nbytes`. With `is_shared`, only its later growth is charged."""
        size_bytes = mask.nbytes
        shared_bytes = size_bytes if is_shared else 0
        entry = _Entry(mask, version, size_bytes, shared_bytes)
        self._entries.put(key, entry, size_bytes - shared_bytes)

    def remove(self, key: Key) -> None:
        """Drop one entry, if it is there."""
        self._entries.pop(key)

    def note(self, segment: DerivedDataHolder) -> None:
        """Record a read of the segment, and charge what it holds now."""
        key, size_bytes = (segment.cache_owner, _HELD), segment.derived_bytes
        entry = self._entries.get(key)
        if entry is None or entry.size_bytes != size_bytes or entry.value() is not segment:
            freed_owners, owner = self._freed_owners, segment.cache_owner
            holder = ref(segment, lambda _: freed_owners.append(owner))
            self._entries.put(key, _Entry(holder, None, size_bytes), size_bytes)

    def note_soon(self, segments: Iterable[DerivedDataHolder], spent_us: float) -> None:
        """Like `note` for a short read, which cannot have derived much. `forget` must follow a segment's release."""
        self._unmeasured.update(dict.fromkeys(segments))
        self._unmeasured_us += spent_us
        if self._unmeasured_us > UNMEASURED_US_MAX:
            self._measure()

    def _measure(self) -> None:
        segments, self._unmeasured, self._unmeasured_us = self._unmeasured, {}, 0.0
        for segment in segments:
            self.note(segment)

    def note_filter(self, key: Hashable) -> bool:
        """Record a use of a filter, and return whether it was used lately. Only then is a cheap mask worth caching."""
        digest = hash(key)
        if digest in self._noted_filters:
            return True
        if len(self._noted_filters) >= NOTED_FILTERS_MAX:
            self._noted_filters.clear()
        self._noted_filters.add(digest)
        return False

    def evict(self, needed_bytes: int) -> int:
        """Free at least `needed_bytes`, or everything, and return how much that was."""
        self._measure()
        return self._entries.evict(needed_bytes)

    def forget(self, *owners: Hashable) -> None:
        """Drop all entries of these owners, and of the segments that have been freed."""
        self._measure()
        forgotten = set(owners)
        while self._freed_owners:
            forgotten.add(self._freed_owners.pop())
        for key, entry in self._entries.items():
            if key[0] in forgotten:
                self._entries.pop(key)
                _release(key, entry)


def _release(key: Key, entry: _Entry) -> None:
    if key[-1] is _HELD and (segment := entry.value()) is not None:
        segment.forget_derived()
