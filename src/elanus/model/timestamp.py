"""Hybrid timestamps in Milvus's format: 46 bits of Unix milliseconds above an 18-bit logical counter."""

from __future__ import annotations

from typing import Final

COUNTER_BITS: Final = 18
TIMESTAMP_MAX: Final = (1 << 64) - 1
"""Also the 'never deleted' mark in `deleted_at` columns."""


def compose(unix_ms: int, counter: int = 0) -> int:
    """Build a hybrid timestamp from its physical and logical parts."""
    return (unix_ms << COUNTER_BITS) | counter


def physical_ms(timestamp: int) -> int:
    """Return the physical part of a timestamp, in Unix milliseconds."""
    return timestamp >> COUNTER_BITS
