"""Decides whether a shard's ingestion has finished, so that its last few segments are worth merging.

A merge indexes its rows again. If it runs in a pause between two batches, its output soon merges with the next flush,
and is indexed once more. An empty shard proves nothing, since every flush leaves it empty. What tells is why it was
last flushed: for its size, more rows follow; after idleness, none. After a client's flush, they follow as they did
after its previous one.
"""

from __future__ import annotations

from typing import Final

from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.timestamp import physical_ms
from elanus.nodes.protocols.contracts import ShardStatus

WRITE_PAUSE_MS_MAX: Final = 3000
"""Growing rows are expected to get more after a pause of up to this long, whatever caused the last flush."""
FLUSH_PAUSE_MS_MAX: Final = 10_000
"""A client that resumed writing within this time after its previous flush is expected to do so again."""
PAUSE_RATIO_MAX: Final = 2
"""Its next pause may be this many times as long."""


def expects_more_rows(manifest: Manifest, status: ShardStatus, now_ms: int, index_rows_min: int) -> bool:
    """Return whether a shard with at least one segment is between two batches of an ingestion."""
    pause_ms = abs(now_ms - physical_ms(status.last_timestamp))  # Timestamps can be ahead of a clock that was set back.
    if status.row_counts and pause_ms < WRITE_PAUSE_MS_MAX:
        return True
    newest = max(manifest.segments, key=lambda entry: entry.timestamp_max)
    if newest.row_count < index_rows_min:
        return False  # Waiting would save no index.
    return status.is_filling or pause_ms < PAUSE_RATIO_MAX * _measure_pause_ms(manifest, newest)


def _measure_pause_ms(manifest: Manifest, newest: SegmentEntry) -> int:
    """Return for how long the writes paused before those of the newest segment, or 0 if that was no short pause."""
    earlier = (entry.timestamp_max for entry in manifest.segments if entry.timestamp_max < newest.timestamp_min)
    pause_ms = physical_ms(newest.timestamp_min) - physical_ms(max(earlier, default=0))
    return pause_ms if pause_ms <= FLUSH_PAUSE_MS_MAX else 0
