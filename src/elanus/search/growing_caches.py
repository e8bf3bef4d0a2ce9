"""Accounts for what filters cache in growing segments: parsed JSON, analyzed text and masks."""

from __future__ import annotations

from weakref import ref

from elanus.segment.growing import GrowingSegment


class GrowingCaches:
    """The sizes of the segments' caches, least recently used first. It keeps no segment alive. Use it on the loop."""

    def __init__(self) -> None:
        self._sizes: dict[ref[GrowingSegment], int] = {}
        self._freed: list[ref[GrowingSegment]] = []
        """Appended to by whichever thread drops a segment."""
        self._total_bytes = 0

    def note(self, segment: GrowingSegment) -> None:
        """Record the size of the segment's caches after a filter has used them."""
        key, size_bytes = ref(segment, self._freed.append), segment.cached_bytes
        self._total_bytes = self.count_bytes() + size_bytes - self._sizes.pop(key, 0)
        self._sizes[key] = size_bytes

    def count_bytes(self) -> int:
        """Return the total size."""
        while self._freed:
            self._total_bytes -= self._sizes.pop(self._freed.pop(), 0)
        return self._total_bytes

    def evict(self, needed_bytes: int) -> int:
        """Free at least `needed_bytes`, or everything, and return how much that was."""
        freed_bytes = 0
        while self._sizes and freed_bytes < needed_bytes:
            key = next(iter(self._sizes))
            freed_bytes += self._sizes.pop(key)
            if (segment := key()) is not None:
                segment.clear_caches()
        self._total_bytes -= freed_bytes
        return freed_bytes
