"""The limits of a streaming node: its settings, and the shares of the memory budget that growing rows may take."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.base.limits import GIB, MIB, OPEN_SHARDS_MAX
from elanus.model.erasure import DEADLINE_S

GROWING_SHARE_FLUSH: Final = 0.2
"""When growing rows take more than this share of the memory budget, the largest segments are flushed."""
GROWING_SHARE_STALL: Final = 0.35
"""Above this share, counting the rows that are being flushed, writes wait."""


class StreamingLimits(msgspec.Struct, frozen=True):
    """Thresholds for flushing and for refusing writes. `app/server/roles.py` maps the settings to them."""

    growing_bytes_max: int
    """A growing segment of this size is flushed."""
    growing_bytes_stop: int
    """Writes to a shard with more growing data are refused as retriable."""
    growing_idle_s: float
    """A shard without writes for this long is flushed."""
    free_bytes_min: int
    """Writes are refused while the disk has less free space."""
    retention_ms: int
    """How long deleted rows stay readable at an older timestamp."""
    deletes_max: int = 1_000_000
    """A shard that buffers this many deletes is flushed."""
    interim_indexes: bool = True
    segment_ratio: float = 0.0
    """See `search.vector_pruning`."""
    memory_share_slow: float = 1.0
    """Writes are slowed above this share of the memory budget."""
    memory_share_max: float = 1.0
    """Above this share they wait, and are then refused."""
    log_bytes_max: int = GIB
    """A shard that pins more of its channel's WAL is flushed."""
    log_obsolete_bytes_max: int = 64 * MIB
    """So is one that pins this much more WAL than the channel has growing data."""
    log_age_s_max: float = 3600.0
    """So is one that has pinned the WAL for this long."""
    hidden_rows_min: int = 4096
    """A growing segment with this many replaced or deleted rows is flushed once they are half of its rows."""
    eager_shards_max: int = 32
    """A channel with more shards opens before they are recovered (`recovery`)."""
    skipped_records: frozenset[str] = frozenset()
    """See `Channel.skipped_records`."""
    append_interval_s: float = 0.0
    """The least time between two appends of small writes to a shared WAL."""
    erasure_deadline_s: float = DEADLINE_S
    open_shards_max: int = OPEN_SHARDS_MAX
    """Above this many shards, the least recently used are closed (`dormancy`)."""
