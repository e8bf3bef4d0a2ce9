"""Erasure: the removal of dead rows from all files. A row is dead once it is deleted, replaced, expired or dropped.

The deadline counts from the end of a row's retention period. Each step has a share of it, and the rest is the margin
for rewrites that are slow or fail.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

import msgspec

DEADLINE_S: Final = 28 * 86_400.0
WAL_SHARE: Final = 0.2
"""The age at which a write is flushed and leaves the WAL, however busy its channel is."""
REWRITE_SHARE_MIN: Final = 0.25
REWRITE_SHARE_MAX: Final = 0.7
"""Between these, each segment has its own time to be rewritten."""
CLEANUP_SHARE: Final = 0.05
"""How long a replaced file may stay in the object store, and then again in a disk cache."""


class ErasurePoint(msgspec.Struct, frozen=True):
    """Selects the rows that were deleted by `timestamp` or had expired by `time_ms`.

    These are two values because timestamps can be ahead of the clock, by which rows expire.
    """

    timestamp: int
    time_ms: int


class ErasureStage(StrEnum):
    """What a requested erasure is cleaning, in this order."""

    WAL = "wal"
    SEGMENTS = "segments"
    FILES = "files"
    CACHES = "caches"
    DONE = "done"


class ErasureState(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The progress of a collection's last erasure, which covers the rows that were dead at `asOf`.

    `waitingFor` says what delays it. Once it is done, the other fields name what may still hold such rows: the
    `snapshots` of its lineage, its `forks` and the collections that it is a fork of, the numbers of those that the
    caller may not see, and the `orphanedFiles` of failed flushes.
    """

    as_of: str
    stage: ErasureStage = ErasureStage.WAL
    segments_total: int = 0
    segments_left: int = 0
    waiting_for: str = ""
    snapshots: tuple[str, ...] = ()
    forks: tuple[str, ...] = ()
    forks_elsewhere: int = 0
    orphaned_files: tuple[str, ...] = ()
    snapshots_elsewhere: int = 0
