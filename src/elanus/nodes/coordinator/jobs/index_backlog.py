"""Tells whether a shard's flushed rows that wait for an index keep growing, because builds cannot keep up.

The backlog rises with each flush and falls with each build. So it counts as growing if it never cleared within
`GROWTH_S`, and its lowest point in the second half of that time is above its lowest point in the first.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from elanus.base.lru import LruCache

GROWTH_S: Final = 600.0
SHARDS_MAX: Final = 4096
"""The shards whose backlog is remembered."""
CHANGES_MAX: Final = 4096
"""The changes that are remembered of one shard's backlog."""


class _Change(NamedTuple):
    at_s: float
    row_count: int


class IndexBacklog:
    """The recent history of each shard that has unindexed rows. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._changes = LruCache[str, deque[_Change]](SHARDS_MAX)

    def record(self, vchannel: str, row_count: int, now_s: float) -> None:
        """Record how many of the shard's flushed rows lack an index."""
        if not row_count:
            self._changes.pop(vchannel)
            return
        changes = self._changes.get(vchannel) or deque(maxlen=CHANGES_MAX)
        if not changes or changes[-1].row_count != row_count:
            changes.append(_Change(now_s, row_count))
        while len(changes) > 1 and changes[1].at_s <= now_s - GROWTH_S:
            changes.popleft()
        self._changes.put(vchannel, changes)

    def is_growing(self, vchannel: str, now_s: float) -> bool:
        """Return whether the shard's backlog has grown for `GROWTH_S`."""
        changes = self._changes.peek(vchannel)
        start_s, middle_s = now_s - GROWTH_S, now_s - GROWTH_S / 2
        if not changes or changes[0].at_s > start_s:
            return False
        return _find_lowest(changes, middle_s, now_s) > _find_lowest(changes, start_s, middle_s)


def _find_lowest(changes: deque[_Change], start_s: float, stop_s: float) -> int:
    """Return the lowest backlog between these times. The first change must not be after `start_s`."""
    at_start = [change.row_count for change in changes if change.at_s <= start_s][-1]
    return min([at_start, *(change.row_count for change in changes if start_s < change.at_s <= stop_s)])
