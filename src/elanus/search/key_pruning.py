"""Key pruning: finds the sealed segments that may hold some primary keys, without visiting each.

A key is compared with the key ranges of all segments at once, which is enough if keys arrive in order. Where ranges
overlap, as those of random UUIDs do, it is also tested against their Bloom filters (`segment.key_filter`). Filters are
loaded only for segments that a lookup has needed; until then, such a segment may hold every key of its range.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from typing import Any, Final

import numpy as np
import pyarrow.compute as pc

from elanus.model.columns import Mask, Rows, Values
from elanus.model.segment import RANGE_CHARACTERS_MAX, SegmentEntry
from elanus.segment.growing_columns import GrowingArray
from elanus.segment.key_filter import ProbedKeys, Words, probe_of, probes_of

UNFILTERED_SEGMENTS_MAX: Final = 4
"""If a primary key lies in the min/max key range of more segments than this, their Bloom filters are checked too."""
KEYS_PER_SEGMENT_MAX: Final = 2
"""The largest ratio of looked-up primary keys to segments at which segments are pruned.

More keys would hit most segments anyway.
"""
TESTS_MAX: Final = 1 << 17
"""The most pairs of a key and a segment that pruning tests. More would block the event loop."""
FILTERED_SEGMENTS_MAX: Final = 128
"""With more segments, so many absent keys pass one of their Bloom filters that testing a write's keys does not pay."""
_PASS_ALL: Final = (0, 1)
"""The (offset, length), in the array of all Bloom filters, that stands for a filter that is not loaded.

The array's first word has all bits set, so every key passes.
"""


class KeyFilters:
    """The loaded Bloom filters of a shard's segments, back to back in `words`. Use it only on the event loop."""

    def __init__(self) -> None:
        self.spans: dict[int, tuple[int, int]] = {}
        """The (offset, length) of each segment's Bloom filter within `words`, by segment id."""
        self.missing: set[int] = set()
        """The ids of the segments whose Bloom filters a lookup needed but found not loaded."""
        self.clear()

    def clear(self) -> None:
        """Forget all filters."""
        self.words: Words = np.array([np.iinfo(np.uint64).max], np.uint64)
        self._buffer = GrowingArray(self.words)
        self.spans = {}
        self._buffer.write(0, self.words)

    def add(self, segment_id: int, words: Words) -> None:
        """Append a segment's Bloom filter. `self.words` becomes a new array."""
        start = len(self.words)
        self.words = self._buffer.view(self._buffer.write(start, words))
        self.spans[segment_id] = start, len(words)

    def retain(self, segment_ids: Collection[int]) -> None:
        """Drop all Bloom filters if most of their memory is for segments not in `segment_ids`.

        Later lookups reload the filters that they need.
        """
        if self.spans and 2 * sum(
            self.spans[segment_id][1] for segment_id in segment_ids if segment_id in self.spans
        ) < len(self.words):
            self.clear()


class SegmentKeys:
    """The primary key ranges and Bloom filters of a fixed list of sealed segments."""

    def __init__(self, entries: Sequence[SegmentEntry], primary_id: int, filters: KeyFilters) -> None:
        self._entries = entries
        self._filters = filters
        ranges = [entry.ranges.get(primary_id) for entry in entries]
        self._lows, self._low_ranks = _ranked([bounds and bounds.lowest for bounds in ranges], unknown=-1)
        self._highs, self._high_ranks = _ranked([bounds and bounds.highest for bounds in ranges], unknown=len(entries))
        self._unknown_count = len(entries) - len(self._lows)
        self._index_filters()

    def _index_filters(self) -> None:
        spans = [self._filters.spans.get(entry.segment_id, _PASS_ALL) for entry in self._entries]
        self._words = self._filters.words
        self._offsets, self._lengths = np.array(spans, np.int64).reshape(-1, 2).T.copy()
        self._lacks_filter: Mask | None = None if self._offsets.all() else self._offsets == 0

    def needed(self, keys: Values) -> Sequence[SegmentEntry] | None:
        """Return the segments that may hold one of the keys, or None if the keys are too many to tell."""
        count = len(self._entries)
        if not 0 < len(keys) <= KEYS_PER_SEGMENT_MAX * count or len(keys) * count > TESTS_MAX:
            return None
        if self._words is not self._filters.words:
            self._index_filters()
        listed = keys.tolist()
        bounds = [key[:RANGE_CHARACTERS_MAX] for key in listed] if isinstance(listed[0], str) else listed
        begun: Any = [bisect_right(self._lows, bound) for bound in bounds]
        ended: Any = [bisect_left(self._highs, bound) for bound in bounds]
        overlap = max(map(int.__sub__, begun, ended)) + self._unknown_count
        is_single = len(listed) == 1  # Scalars broadcast faster than columns.
        begun, ended = (begun[0], ended[0]) if is_single else np.array([begun, ended])[:, :, None]
        may_hold = (self._low_ranks < begun) & (self._high_ranks >= ended)
        if overlap > UNFILTERED_SEGMENTS_MAX:
            if self._lacks_filter is not None:
                lacking = np.flatnonzero(self._lacks_filter & (may_hold if is_single else may_hold.any(0))).tolist()
                self._filters.missing.update(self._entries[position].segment_id for position in lacking)
            slot, pattern = probe_of(listed[0]) if is_single else (probes[:, None] for probes in probes_of(keys))
            may_hold &= self._words.take(self._offsets + (self._lengths * slot >> 32)) & pattern == pattern
        (positions,) = (may_hold if is_single else may_hold.any(0)).nonzero()
        if len(positions) == count:
            return self._entries
        return [self._entries[position] for position in positions.tolist()]

    def may_hold(self, keys: ProbedKeys) -> Mask:
        """Return which of the keys one of the segments may hold."""
        key_count = len(keys.values)
        positions = self._find_overlapping(keys.values)
        if not 0 < len(positions) <= FILTERED_SEGMENTS_MAX:
            return np.full(key_count, len(positions) > 0)
        if self._words is not self._filters.words:
            self._index_filters()
        offsets, lengths = self._offsets[positions, None], self._lengths[positions, None]
        if not offsets.all():
            self._filters.missing.update(self._entries[at].segment_id for at in positions[offsets[:, 0] == 0].tolist())
            return np.ones(key_count, np.bool_)
        slots, patterns = keys.probes
        passes = np.zeros(key_count, np.bool_)
        step = max(1, TESTS_MAX // key_count)
        for start in range(0, len(positions), step):
            words = self._words.take(offsets[start : start + step] + (lengths[start : start + step] * slots >> 32))
            passes |= (words & patterns == patterns).any(0)
        return passes

    def _find_overlapping(self, keys: Values) -> Rows:
        """Return the positions of the segments whose key range overlaps that of the keys."""
        if not self._entries or not len(keys):
            return np.empty(0, np.int64)
        if isinstance(keys, np.ndarray):
            lowest, highest = keys.min().item(), keys.max().item()
        else:
            lowest, highest = (key[:RANGE_CHARACTERS_MAX] for key in pc.min_max(keys).as_py().values())
        begun, ended = bisect_right(self._lows, highest), bisect_left(self._highs, lowest)
        return np.flatnonzero((self._low_ranks < begun) & (self._high_ranks >= ended))


def _ranked(bounds: Sequence[Any], unknown: int) -> tuple[list[Any], np.ndarray]:
    """Return the sorted bounds without None, and each bound's rank among them. A None gets the rank `unknown`."""
    order = sorted((position for position, bound in enumerate(bounds) if bound is not None), key=bounds.__getitem__)
    ranks = np.full(len(bounds), unknown)
    ranks[order] = np.arange(len(order))
    return [bounds[position] for position in order], ranks
