"""LRU accounting for decoded scalar columns and JSON paths.

Decoded data can be rebuilt from the files, so all segments share one memory limit.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Protocol


class DecodedDataHolder(Protocol):
    """A segment that caches decoded data."""

    @property
    def decoded_bytes(self) -> int:
        """Current size of the decoded data."""
        ...

    def forget_decoded(self) -> None:
        """Drop the decoded data. Readers that hold a reference are unaffected."""
        ...


class DecodedMemory:
    """Evicts the decoded data of the least recently read segments above `bytes_max` (0: no limit)."""

    def __init__(self, bytes_max: int = 0) -> None:
        self.total_bytes = 0
        self._bytes_max = bytes_max
        self._held: OrderedDict[DecodedDataHolder, int] = OrderedDict()
        """Decoded bytes by segment, least recently used first."""

    def note(self, used: DecodedDataHolder) -> None:
        """Record a read of the segment, then evict until the total is within the limit."""
        held = used.decoded_bytes
        self.total_bytes += held - self._held.pop(used, 0)
        self._held[used] = held
        if 0 < self._bytes_max < self.total_bytes:
            self.evict(self.total_bytes - self._bytes_max)

    def evict(self, needed_bytes: int) -> int:
        """Free at least `needed_bytes`, or everything, and return how much that was."""
        freed = 0
        while self._held and freed < needed_bytes:
            oldest, held = self._held.popitem(last=False)
            freed += held
            oldest.forget_decoded()
        self.total_bytes -= freed
        return freed

    def forget(self, gone: DecodedDataHolder) -> None:
        """Stop tracking a released segment."""
        self.total_bytes -= self._held.pop(gone, 0)
