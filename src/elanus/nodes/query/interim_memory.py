"""Bounds the memory of the interim indexes of sealed segments, which pile up when builds lag behind the writes."""

from __future__ import annotations

from typing import Final

INTERIM_SHARE: Final = 1 / 8
"""The largest fraction of the memory budget that temporary (interim) indexes may take.

Once it is used up, further segments without an index are searched by brute force.
"""
SQ8_RATIO: Final = 4
"""The ratio of the size of float32 vectors to that of their 8-bit quantized form (SQ8)."""


class InterimMemory:
    """The estimated memory of one query node's interim indexes."""

    def __init__(self, limit_bytes: int) -> None:
        self.total_bytes = 0
        self._bytes_max = INTERIM_SHARE * limit_bytes
        self._held: dict[int, dict[int, int]] = {}

    def admit(self, segment_id: int, field_id: int, vector_bytes: int) -> bool:
        """Reserve memory for a temporary index of a segment's field. Return False if the budget is too small."""
        if field_id not in self._held.get(segment_id, ()):
            size_bytes = vector_bytes // SQ8_RATIO
            if 0 < self._bytes_max < self.total_bytes + size_bytes:
                return False
            self._held.setdefault(segment_id, {})[field_id] = size_bytes
            self.total_bytes += size_bytes
        return True

    def forget_field(self, segment_id: int, field_id: int) -> None:
        """Stop counting the memory of a field's interim index."""
        self.total_bytes -= self._held.get(segment_id, {}).pop(field_id, 0)

    def forget(self, segment_id: int) -> None:
        """Stop counting the memory of all interim indexes of a segment."""
        self.total_bytes -= sum(self._held.pop(segment_id, {}).values())
