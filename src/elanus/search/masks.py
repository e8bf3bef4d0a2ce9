"""Row masks: the rows of a segment that are visible to a read and match its filter, and their caches.

A filter's result over a sealed segment is immutable, so it is cached per (segment, filter). Over a growing segment it
is cached for the existing rows and extended later (`segment.growing.PrefixMasks`). Neither includes deletes or TTL. A
sealed segment's mask combined with them is cached too, until a row is deleted or expires, and used while the read
timestamp covers every write and delete in the segment. All masks of sealed segments share one bounded LRU cache.

A selective filter's mask is a list of rows, whose visibility is tested row by row.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Random
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.expr import Filter, Source, effort, element_mask, evaluate, select_rows
from elanus.expr.binding.bound_tree import And, Tree, cost, operands
from elanus.expr.column_source import PlannedLookups
from elanus.expr.evaluate import LISTED_ROWS_MIN, LISTED_SHARE
from elanus.index.contract import RowMask
from elanus.model.columns import Column, Mask, Rows, Values
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.search.growing_caches import GrowingCaches
from elanus.search.pruning import RangeStatistics
from elanus.search.ttl import LiveRowCache
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

CACHE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The cache's size in a process without a memory budget."""
CACHE_SHARE: Final = 16
"""Otherwise, filter masks and TTL masks may each use the budget divided by this."""
CACHE_ENTRIES_MAX: Final = 4096
PLANS_PER_MASK_MAX: Final = 8
COMPARISON_US: Final = 0.001
"""Cost per row of one numeric comparison."""
_VARIABLE_SIZE_TYPES: Final = (DataType.VARCHAR, DataType.TEXT, DataType.JSON, DataType.ARRAY, DataType.GEOMETRY)
_USUAL_VALUE_BYTES: Final = 256
"""`bound_tree.cost` holds for values up to this size. Each further byte costs `_EXCESS_BYTE_US`."""
_EXCESS_BYTE_US: Final = 0.005
CANDIDATE_SHARE: Final = 16
"""A filter is evaluated on single blocks if their statistics leave at most one in this many."""
_UNESTIMATED_US_MAX: Final = 200.0
"""If a scan costs no more, asking the indexes what they would save is not worth it."""
_BLOCK_STATISTICS_BYTES: Final = 64


@dataclass(slots=True)
class _Entry:
    """A cached mask, the `version` of the deletes and TTL that it reflects, and how many forms its size includes."""

    mask: RowMask
    version: object
    form_count: int
    shared_bytes: int
    """The part of its size that the segment holds anyway."""


class MaskCache:
    """LRU cache of row masks, bounded in bytes and entries. A key starts with the segment id."""

    def __init__(self) -> None:
        self._plans: dict[int, dict[object, Any]] = {}
        """What callers derived from each cached mask, by the mask's `id`."""
        self.growing = GrowingCaches()
        self.set_budget(0)

    def set_budget(self, process_bytes_max: int) -> None:
        """Empty the cache, and size it for a process with this memory limit (0: unknown)."""
        bytes_max = process_bytes_max // CACHE_SHARE or CACHE_BYTES_MAX
        self.living = LiveRowCache(bytes_max)
        self._masks = LruCache[tuple[object, ...], _Entry](
            CACHE_ENTRIES_MAX, bytes_max=bytes_max, on_evict=lambda _, entry: self._drop_plans(entry)
        )
        self.forget_plans()
        self._plans.clear()

    def plans_of(self, mask: RowMask) -> dict[object, Any] | None:
        """Return a place for plans that reference the mask, which is dropped with it. None if it is not cached."""
        plans = self._plans.get(id(mask))
        if plans is not None and len(plans) > PLANS_PER_MASK_MAX:
            plans.clear()
        return plans

    def forget_plans(self) -> None:
        """Drop all plans, because they may reference an index that is being replaced."""
        for plans in self._plans.values():
            plans.clear()

    def _drop_plans(self, entry: _Entry | None) -> None:
        if entry is not None:
            self._plans.pop(id(entry.mask), None)

    def get(self, key: tuple[object, ...], version: object = None) -> RowMask | None:
        """Return the mask that was cached under this key with this version."""
        entry = self._masks.get(key)
        if entry is None or entry.version != version:
            return None
        if entry.form_count != len(vars(entry.mask)):  # A search has derived another form of the mask.
            entry.form_count = len(vars(entry.mask))
            self._masks.put(key, entry, entry.mask.nbytes - entry.shared_bytes)
        return entry.mask

    def put(self, key: tuple[object, ...], mask: RowMask, version: object = None, *, is_shared: bool = False) -> None:
        """Cache a mask in place of the key's earlier one, evicting the least recently used ones as needed."""
        self._drop_plans(self._masks.pop(key))
        self._plans[id(mask)] = {}
        shared_bytes = mask.keep.nbytes + mask.bits.nbytes if is_shared else 0
        self._masks.put(key, _Entry(mask, version, len(vars(mask)), shared_bytes), mask.nbytes - shared_bytes)

    def evict(self, needed_bytes: int) -> int:
        """Free at least `needed_bytes`, or everything, and return how much that was."""
        freed = self._masks.evict(needed_bytes)
        return freed + self.living.masks.evict(max(0, needed_bytes - freed))

    @property
    def entry_count(self) -> int:
        """Number of cached masks."""
        return len(self._masks)

    @property
    def nbytes(self) -> int:
        """Total size of the cached masks."""
        return self._masks.nbytes + self.living.masks.nbytes

    def forget_segment(self, segment_id: int) -> None:
        """Drop all masks of a released segment."""
        self.living.forget_segment(segment_id)
        for key, entry in self._masks.items():
            if key[0] == segment_id:
                self._masks.pop(key)
                self._drop_plans(entry)


@dataclass(frozen=True, slots=True)
class MaskContext:
    """What computing a mask needs: the cache for sealed segments and the random source for `random_sample`."""

    cache: MaskCache
    rng: Random


def row_mask(reader: SegmentReader, filter_: Filter, visibility: Visibility, masking: MaskContext) -> RowMask | None:
    """Return the rows that are visible and match the filter. None means all."""
    if isinstance(reader, SealedSegment) and filter_.cache_key is not None:
        return _sealed_mask(reader, filter_, visibility, masking.cache)
    mask = _visible(reader, visibility, masking.cache)
    if filter_.sample is not None:
        # Sample only visible rows, so that a deleted row does not take a live row's slot.
        mask = evaluate(filter_, reader, rng=masking.rng, among=mask)
    elif filter_.root is not None:
        passing = _growing_mask(reader, filter_) if isinstance(reader, GrowingReader) else evaluate(filter_, reader)
        mask = passing if mask is None else mask & passing
    return None if mask is None else RowMask.of(mask)


def _unexpired(reader: SegmentReader, visibility: Visibility, cache: MaskCache) -> Mask | None:
    return None if visibility.expiry is None else cache.living.of(reader, visibility.expiry)


def _visible(reader: SegmentReader, visibility: Visibility, cache: MaskCache, rows: Rows | None = None) -> Mask | None:
    """Return the mask of visible, unexpired rows among all rows or `rows`. None means all."""
    mask, living = reader.visible(visibility, rows), _unexpired(reader, visibility, cache)
    if living is None:
        return mask
    living = living if rows is None else living[rows]
    return living if mask is None else mask & living


class _Tail:
    """The rows of a growing segment from `start` on; implements `text_match.GrowingSource`."""

    def __init__(self, reader: GrowingReader, start: int) -> None:
        self._reader = reader
        self.first_row = start
        self.row_count = reader.row_count - start
        self.texts = reader.texts

    def column(self, field_id: int) -> Column:
        return self._reader.column(field_id).slice(self.first_row, self._reader.row_count)

    def whole_column(self, field_id: int) -> Column:
        """Return the column including the rows before `first_row`."""
        return self._reader.column(field_id)


def _growing_mask(reader: GrowingReader, filter_: Filter) -> Mask:
    if filter_.cache_key is None:
        return evaluate(filter_, reader)
    return reader.segment.masks.of(
        filter_.cache_key, reader.row_count, lambda start: evaluate(filter_, _Tail(reader, start))
    )


def _sealed_mask(segment: SealedSegment, filter_: Filter, visibility: Visibility, cache: MaskCache) -> RowMask | None:
    passing = None if filter_.root is None else _filter_mask(segment, filter_, cache)
    deleted = segment.deleted
    if visibility.timestamp < segment.entry.timestamp_max or visibility.timestamp < deleted.timestamp_max:
        return _earlier_mask(segment, passing, visibility, cache)
    has_ttl = visibility.expire_before or visibility.expiry is not None
    unexpired = cache.living.of_sealed(segment, visibility) if has_ttl else {}
    if deleted.live is None and not unexpired:
        return passing
    key, version = (segment.entry.segment_id, filter_.cache_key, "visible"), (len(deleted.rows), *unexpired)
    mask = cache.get(key, version)
    if mask is None:
        mask = deleted.live if passing is None else _narrowed(passing, deleted.live_at(visibility.timestamp))
        for keep in unexpired.values():
            mask = _narrowed(mask, keep)
        assert mask is not None
        cache.put(key, mask, version, is_shared=mask is deleted.live)
    return mask


def _earlier_mask(
    segment: SealedSegment, passing: RowMask | None, visibility: Visibility, cache: MaskCache
) -> RowMask | None:
    """Return those of the `passing` rows that a read sees which precedes a write or delete of the segment."""
    if passing is None or passing.is_dense:
        return _narrowed(passing, _visible(segment, visibility, cache))
    keep = _visible(segment, visibility, cache, passing.rows)
    return passing if keep is None else RowMask.of_rows(passing.rows[keep], segment.row_count)


def _narrowed(mask: RowMask | None, keep: Mask | None) -> RowMask | None:
    """Return the rows that are in both. None means all."""
    return mask if keep is None else RowMask.of(keep) if mask is None else mask.intersect(keep)


def cached_mask(segment: SealedSegment, filter_: Filter, cache: MaskCache) -> RowMask | None:
    """Return the rows that match the filter, whether visible or not, if they are cached."""
    return cache.get(_key(segment, filter_))


def _filter_mask(segment: SealedSegment, filter_: Filter, cache: MaskCache) -> RowMask:
    known = cache.get(_key(segment, filter_))
    if known is None:
        known = filter_mask(segment, filter_)
        cache.put(_key(segment, filter_), known)
    return known


def _key(segment: SealedSegment, filter_: Filter) -> tuple[object, ...]:
    return (segment.entry.segment_id, filter_.cache_key)


def filter_mask(segment: SealedSegment, filter_: Filter, lookups: PlannedLookups | None = None) -> RowMask:
    """Return the rows that match the filter, whether visible or not. If they are few, the mask is a list."""
    row_count = segment.row_count
    lookups = {} if lookups is None else lookups
    rows = select_rows(filter_, segment, lookups)
    is_indexed = filter_.root is not None and lookups.get(filter_.root) is not None
    if (
        rows is None
        and not is_indexed
        and (rows := _rows_of_candidate_blocks(segment, filter_)) is not None
        and len(rows)
    ):
        rows = rows[evaluate(filter_, segment, rows, lookups=lookups)]
    if rows is not None:
        return RowMask.of_rows(rows, row_count)
    mask = RowMask.of(evaluate(filter_, segment, lookups=lookups))
    is_selective = row_count >= LISTED_ROWS_MIN and mask.count * LISTED_SHARE <= row_count
    return RowMask.of_rows(mask.rows, row_count) if is_selective else mask


class _BlockStatistics(RangeStatistics):
    """The statistics of a segment's blocks, as an entry of its `shreds`."""

    def __init__(self, segment: SealedSegment) -> None:
        owner = weakref.proxy(segment)  # A cycle would keep a released segment's files mapped.
        super().__init__(len(segment.block_bounds) - 1, lambda field_id: owner.block_ranges(field_id))
        self.nbytes = _BLOCK_STATISTICS_BYTES * len(segment.block_bounds)


def _rows_of_candidate_blocks(segment: SealedSegment, filter_: Filter) -> Rows | None:
    """Return the rows of the blocks whose min/max statistics allow a match, or None if a plain scan is cheaper."""
    bounds = segment.block_bounds
    if filter_.root is None or len(bounds) <= CANDIDATE_SHARE:
        return None
    statistics = segment.shreds.get(("blocks",), _BlockStatistics)
    if statistics is None:
        segment.shreds.put(("blocks",), statistics := _BlockStatistics(segment))
    blocks = np.flatnonzero(statistics.may_be_true(filter_.root))
    if len(blocks) * CANDIDATE_SHARE > len(bounds):
        return None
    return np.concatenate([bounds[:0], *(np.arange(bounds[one], bounds[one + 1]) for one in blocks)])


class UncachedMask(NamedTuple):
    """Rows for which the filter `key` has no cached mask: a sealed segment, or a growing one from `start` on.

    `source` is immutable, so any thread may evaluate the filter over it.
    """

    reader: SealedSegment | GrowingReader
    key: str
    source: Source
    start: int
    lookups: PlannedLookups | None = None

    def compute(self, filter_: Filter) -> RowMask | Mask:
        """Evaluate the filter, for `cache_mask`."""
        source = self.source
        if isinstance(source, SealedSegment):
            return filter_mask(source, filter_, self.lookups)
        return evaluate(filter_, source)

    def cost_us(self, filter_: Filter) -> float:
        """Estimate the cost of `compute`, including the columns that it has to decode."""
        if filter_.root is None:
            return 0.0
        reader, row_count = self.reader, self.source.row_count
        variable_ids = _find_variable_size_fields(filter_.root)

        def read_us(field_id: int, count: int) -> float:
            excess_us = _excess_us(reader, field_id) if field_id in variable_ids else 0.0
            return reader.decode_us((field_id,), count) + count * excess_us

        scan_us = COMPARISON_US * cost(filter_.root) * row_count
        if scan_us <= _UNESTIMATED_US_MAX and not any(read_us(one, row_count) for one in filter_.field_ids):
            return scan_us
        return COMPARISON_US * effort(
            filter_, self.source, lambda one, count: read_us(one, count) / COMPARISON_US, self.lookups
        )


def filter_row_us(reader: SegmentReader, filter_: Filter) -> float:
    """Estimate the cost of evaluating the filter on one decoded row."""
    if filter_.root is None:
        return 0.0
    excess_us = sum(_excess_us(reader, one) for one in _find_variable_size_fields(filter_.root))
    return COMPARISON_US * cost(filter_.root) + excess_us


def _find_variable_size_fields(tree: Tree) -> set[int]:
    return {one.field_id for one in operands(tree) if one.data_type in _VARIABLE_SIZE_TYPES}


def _excess_us(reader: SegmentReader, field_id: int) -> float:
    if reader.decode_us((field_id,), 1) > INLINE_US_MAX:
        return 0.0  # The step needs a thread anyway, and measuring the column could decode it here.
    return _EXCESS_BYTE_US * max(0.0, reader.value_bytes(field_id) - _USUAL_VALUE_BYTES)


def uncached_mask(
    reader: SegmentReader, filter_: Filter, cache: MaskCache, lookups: PlannedLookups | None = None
) -> UncachedMask | None:
    """Return the segment's rows for which the filter's result can be cached and is not yet, if there are any."""
    key = filter_.cache_key
    if key is None:
        return None
    if isinstance(reader, SealedSegment):
        return (
            UncachedMask(reader, key, reader, 0, lookups or {})
            if cache.get((reader.entry.segment_id, key)) is None
            else None
        )
    if isinstance(reader, GrowingReader) and (start := reader.segment.masks.row_count(key)) < reader.row_count:
        return UncachedMask(reader, key, _Tail(reader.held(filter_.field_ids), start), start)
    return None


def cache_mask(unknown: UncachedMask, mask: RowMask | Mask, cache: MaskCache) -> None:
    """Cache the computed mask."""
    if isinstance(unknown.reader, SealedSegment):
        cache.put(
            (unknown.reader.entry.segment_id, unknown.key), mask if isinstance(mask, RowMask) else RowMask.of(mask)
        )
    else:
        unknown.reader.segment.masks.extend(
            unknown.key, unknown.start, mask.keep if isinstance(mask, RowMask) else mask
        )


def among_elements(reader: SegmentReader, filter_: Filter, mask: RowMask | None, cache: MaskCache) -> RowMask | None:
    """Return the elements in `mask` (None: all) that match the `element_filter`."""
    if filter_.elements is None:
        return mask
    key = (reader.entry.segment_id, filter_.cache_key, "elements") if isinstance(reader, SealedSegment) else None
    passing = None if key is None else cache.get(key)
    if passing is None:
        passing = RowMask.of(element_mask(filter_.elements, reader))
        if key is not None:
            cache.put(key, passing)
    return passing if mask is None else RowMask.of(mask.keep & passing.keep)


def matching_rows(
    reader: SegmentReader, filter_: Filter, visibility: Visibility, schema: CollectionSchema, masking: MaskContext
) -> Rows:
    """Return the visible rows that match, in ascending order. Uses key lookup if the filter lists primary keys."""
    keys = filter_.keys
    if keys is None:
        mask = row_mask(reader, filter_, visibility, masking)
        return np.arange(reader.row_count) if mask is None else mask.rows
    if lists_keys_only(filter_):
        return rows_with_keys(reader, keys, visibility, masking.cache)
    return matching_among(reader, distinct(reader.find(keys)[1]), filter_, visibility, masking)


def lists_keys_only(filter_: Filter) -> bool:
    """Return whether the filter is nothing but a list of primary keys."""
    return filter_.keys is not None and filter_.sample is None and not isinstance(filter_.root, And)


def rows_with_keys(reader: SegmentReader, keys: Values, visibility: Visibility, cache: MaskCache) -> Rows:
    """Return the visible rows that have one of these primary keys, in ascending order."""
    rows = reader.find(keys)[1]
    if not len(rows):
        return rows
    rows = distinct(rows) if len(rows) > 1 else rows
    mask = _visible(reader, visibility, cache, rows)
    return rows if mask is None else rows[mask]


def matching_among(
    reader: SegmentReader, rows: Rows, filter_: Filter, visibility: Visibility, masking: MaskContext
) -> Rows:
    """Return those of `rows` that are visible and match."""
    if len(rows) == 0:
        return rows
    return rows[evaluate(filter_, reader, rows, masking.rng, _visible(reader, visibility, masking.cache, rows))]
