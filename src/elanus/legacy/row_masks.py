"""The masks and caches that `search.selection` and `segment.cache.derived` have replaced."""

from __future__ import annotations

import sys
from collections.abc import Callable
from math import inf
from typing import Any, Final, Protocol

import numpy as np

from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import Filter
from elanus.expr.binding.bound_tree import And
from elanus.index.contract import RowMask
from elanus.model.columns import Mask, Rows, Values
from elanus.model.ttl import Expiry
from elanus.search.masks import GrowingTail, MaskContext, UncachedMask, find_visible
from elanus.search.plan.drivers import Steps
from elanus.search.selection import Selection
from elanus.search.ttl import compute_live_mask, find_expiry_times
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

CACHE_BYTES_MAX: Final = 64 * MIB
CACHE_SHARE = 16
CACHE_ENTRIES_MAX = 4096
PLANS_PER_MASK_MAX = 8
PREFIX_MASKS_MAX: Final = 64
PREFIX_MASK_BYTES_MAX: Final = 16 * MIB
LISTED_ROWS_MIN = 1 << 14
DECODED_SHARE = 4


def run_steps[T](steps: Steps[T]) -> T:
    """Make each call of the steps here."""
    result = None
    while True:
        try:
            _, call = steps.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        result = [one() for one in call] if isinstance(call, list) else call()


def row_mask(reader: SegmentReader, filter_: Filter, visibility: Visibility, masking: MaskContext) -> RowMask | None:
    """Return the rows that are visible and match the filter. None means all."""
    return run_steps(
        Selection(filter_, visibility, masking, bool(filter_.cache_key) or None).select(reader, LoopBudget(inf))
    )


def matching_rows(
    reader: SegmentReader, filter_: Filter, visibility: Visibility, schema: Any, masking: MaskContext
) -> Rows:
    """Return the visible rows that match, in ascending order."""
    mask = row_mask(reader, filter_, visibility, masking)
    return np.arange(reader.row_count) if mask is None else mask.rows


def lists_keys_only(filter_: Filter) -> bool:
    """Return whether the filter is nothing but a list of primary keys."""
    return filter_.keys is not None and filter_.sample is None and not isinstance(filter_.root, And)


def rows_with_keys(reader: SegmentReader, keys: Values, visibility: Visibility, cache: Any) -> Rows:
    """Return the visible rows that have one of these primary keys, in ascending order."""
    rows = np.unique(reader.find(keys)[1])
    mask = find_visible(reader, visibility, rows)
    return rows if mask is None else rows[mask]


def uncached_mask(
    reader: SegmentReader, filter_: Filter, cache: DerivedCache, lookups: Any = None
) -> UncachedMask | None:
    """Return the segment's rows for which the filter's result can be cached and is not yet, if there are any."""
    key = filter_.cache_key
    known = cache.get((reader.cache_owner, key))
    start = 0 if known is None else known.row_count
    if key is None or start >= reader.row_count or not isinstance(reader, SealedSegment | GrowingReader):
        return None
    source = GrowingTail(reader, start) if isinstance(reader, GrowingReader) else reader
    return UncachedMask(reader, key, source, start, lookups or {})


def cache_mask(unknown: UncachedMask, mask: RowMask | Mask, cache: DerivedCache) -> None:
    """Cache the computed mask."""
    key, keep = (unknown.reader.cache_owner, unknown.key), mask.keep if isinstance(mask, RowMask) else mask
    if not unknown.start:
        cache.put(key, RowMask.of(keep))
    elif (known := cache.get(key)) is not None and known.row_count == unknown.start:
        cache.put(key, RowMask.of(np.concatenate((known.keep, keep))))


def plans_of(self: DerivedCache, mask: RowMask) -> None:
    """Return None: no plan references a mask."""


def forget_plans(self: DerivedCache) -> None:
    """Do nothing: no plan references a mask."""


def forget_segment(self: DerivedCache, segment_id: int) -> None:
    """Drop all that was derived from a released segment."""
    self.forget(segment_id)


def held(self: GrowingReader, field_ids: Any) -> GrowingReader:
    """Return the reader, which any thread may use."""
    return self


def partition_ids_at(self: GrowingReader, rows: Rows) -> Rows:
    """Return the partition ids of these rows."""
    return self.segment.partition_ids(self.row_count)[rows]


class LiveRowCache:
    """Computes masks of unexpired rows, each time anew."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        pass

    def of(self, reader: SegmentReader, expiry: Expiry) -> Mask | None:
        """Return the mask of the rows whose expiry field has not passed. None means all."""
        return compute_live_mask(reader, expiry.field_id, expiry.now_us).mask

    def of_sealed(self, segment: SealedSegment, visibility: Visibility) -> dict[tuple[int, int], Mask]:
        """Return the masks of both kinds of TTL that hide a row, each under a key that changes when the mask does."""
        found = {
            one: compute_live_mask(segment, one, time) for one, time in find_expiry_times(segment, visibility).items()
        }
        return {(field_id, one.since): one.mask for field_id, one in found.items() if one.mask is not None}

    def pending_us(self, reader: SegmentReader, visibility: Visibility) -> float:
        """Return 0: there is nothing to prepare."""
        return 0.0

    def prepare(self, segment: SealedSegment, visibility: Visibility) -> None:
        """Do nothing."""

    def forget_segment(self, segment_id: int) -> None:
        """Do nothing."""


growing = property(lambda self: self)
living = LiveRowCache()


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


class PrefixMasks:
    """LRU cache of filter masks over a prefix of a growing segment. A mask is extended as the segment grows.

    Rows are immutable, so the mask of a prefix stays valid; it does not reflect deletes or visibility. The cache is
    bounded in entries and bytes. Not thread-safe.
    """

    def __init__(self) -> None:
        self._masks: LruCache[str, Mask] = LruCache(PREFIX_MASKS_MAX, bytes_max=PREFIX_MASK_BYTES_MAX)

    @property
    def nbytes(self) -> int:
        """Total size of the masks."""
        return self._masks.nbytes

    def of(self, key: str, row_count: int, evaluated: Callable[[int], Mask]) -> Mask:
        """Return the mask of the first `row_count` rows.

        `evaluated(start)` computes it for the rows from `start` on.
        """
        cached = self._masks.get(key)
        known = np.zeros(0, np.bool_) if cached is None else cached
        if len(known) < row_count:
            known = np.concatenate((known, evaluated(len(known))))
            self._masks.put(key, known, known.nbytes)
        return known[:row_count]

    def row_count(self, key: str) -> int:
        """Return the number of rows that the cached mask of this filter covers."""
        return 0 if (mask := self._masks.peek(key)) is None else len(mask)

    def extend(self, key: str, start: int, mask: Mask) -> None:
        """Append the mask of the rows from `start` on, provided that the cached mask still ends there."""
        if self.row_count(key) == start:
            self.of(key, start + len(mask), lambda _: mask)
