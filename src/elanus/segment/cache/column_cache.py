"""LRU accounting for decoded scalar columns and JSON paths.

Decoded data can be rebuilt from the files, so all segments share one memory limit.
"""

from __future__ import annotations

import sys
from typing import Protocol

from elanus.base.lru import LruCache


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
        self._held: LruCache[DecodedDataHolder, int] = LruCache(
            bytes_max=bytes_max or sys.maxsize, on_evict=lambda holder, _: holder.forget_decoded()
        )
        """Decoded bytes by segment."""

    @property
    def total_bytes(self) -> int:
        """The decoded data of all segments, as of their last reads."""
        return self._held.nbytes

    def note(self, used: DecodedDataHolder) -> None:
        """Record a read of the segment, then evict until the total is within the limit."""
        held = used.decoded_bytes
        if self._held.get(used) != held:
            self._held.put(used, held, held)

    def evict(self, needed_bytes: int) -> int:
        """Free at least `needed_bytes`, or everything, and return how much that was."""
        return self._held.evict(needed_bytes)

    def forget(self, gone: DecodedDataHolder) -> None:
        """Stop tracking a released segment."""
        self._held.pop(gone)
