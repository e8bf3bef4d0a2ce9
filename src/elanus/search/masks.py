"""Evaluates a filter, and a read's visibility, on all rows of a segment or on given rows, and estimates the cost.

A mask of None means all rows. The module `selection` chooses among these evaluations, and caches their results.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Final, NamedTuple

import numpy as np

from elanus.base.runtime.interfaces import Random
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.expr import Filter, Source, element_mask, evaluate
from elanus.expr.binding.bound_tree import And, MatchText, Not, Or, Tree, cost, operands
from elanus.expr.column_source import PlannedLookups, Scope
from elanus.expr.evaluate import ANALYSIS_COST_MIN, LISTED_SHARE, estimate_mask_cost
from elanus.expr.operators.text_match import FEW_SHARE, count_unanalyzed_rows, is_quick
from elanus.index.contract import RowMask
from elanus.model.columns import Column, Mask, Rows
from elanus.model.ttl import unexpired_mask
from elanus.model.types import DataType
from elanus.search.pruning import RangeStatistics
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

COMPARISON_US: Final = 0.001
"""The cost per row of one numeric comparison, in microseconds."""
_VARIABLE_SIZE_TYPES: Final = (DataType.VARCHAR, DataType.TEXT, DataType.JSON, DataType.ARRAY, DataType.GEOMETRY)
_USUAL_VALUE_BYTES: Final = 256
"""The mean size of a variable-size value, in bytes, above which a filter's cost estimate adds a cost per byte."""
_EXCESS_BYTE_US: Final = 0.005
"""The cost of filtering each byte by which a value exceeds `_USUAL_VALUE_BYTES`, in microseconds."""
CANDIDATE_SHARE: Final = 16
"""A filter reads only the blocks whose min/max values allow a match, if they are at most 1 / CANDIDATE_SHARE of all.

With more such blocks, it scans the whole segment.
"""
_BLOCK_STATISTICS_BYTES: Final = 64


@dataclass(frozen=True, slots=True)
class MaskContext:
    """What evaluating filters needs: a cache of results, random numbers for `random_sample`, and tuning limits."""

    cache: DerivedCache
    rng: Random
    thresholds: Thresholds = DEFAULT_THRESHOLDS


def find_visible(reader: SegmentReader, visibility: Visibility, rows: Rows | None) -> Mask | None:
    """Return the mask of visible, unexpired rows among all rows or `rows`. None means all. Runs on any thread."""
    mask = reader.visible(visibility, rows)
    expiry = visibility.expiry
    if expiry is None:
        return mask
    times = reader.column(expiry.field_id) if rows is None else reader.field_reader(expiry.field_id).take(rows)
    if mask is None:
        return unexpired_mask(times, expiry.now_us)
    return mask & unexpired_mask(times, expiry.now_us)


def without_nulls(reader: SegmentReader, field_id: int, mask: RowMask | None) -> RowMask | None:
    """Return the rows in `mask` (None: all) that have a value in the field."""
    valid = reader.column(field_id).valid
    if valid is None:
        return mask
    return RowMask.of(valid) if mask is None else mask.intersect(valid)


class GrowingTail:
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


def cached_mask(segment: SealedSegment, filter_: Filter, cache: DerivedCache) -> RowMask | None:
    """Return the cached mask of the rows that match the filter, visible or not; None if it is not cached."""
    mask: RowMask | None = cache.get((segment.cache_owner, filter_.cache_key))
    return mask


def filter_mask(segment: SealedSegment, filter_: Filter, lookups: PlannedLookups | None = None) -> RowMask:
    """Return the rows that match the filter, visible or not. Few rows are stored as row numbers, many as flags."""
    lookups = {} if lookups is None else lookups
    rows = None if lookups.get(filter_.root) is not None else _rows_of_candidate_blocks(segment, filter_)
    if rows is None:
        return _as_row_mask(evaluate(filter_, segment, lookups=lookups))
    rows = rows[evaluate(filter_, segment, rows, lookups=lookups)] if len(rows) else rows
    return RowMask.of_rows(rows, segment.row_count)


def _as_row_mask(keep: Mask) -> RowMask:
    mask = RowMask.of(keep)
    return RowMask.of_rows(mask.rows, len(keep)) if mask.count * LISTED_SHARE <= len(keep) else mask


class _BlockStatistics(RangeStatistics):
    """The min/max values of each block of rows in a segment. `nbytes` gives their size, so that they can be cached."""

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
    return np.concatenate([bounds[:0], *(np.arange(bounds[block], bounds[block + 1]) for block in blocks)])


class UncachedMask(NamedTuple):
    """The inputs for evaluating a filter on one segment, when no cached result exists. Any thread may use them.

    `reader` is the segment. `source` provides its columns from the row `start` on.
    """

    reader: SealedSegment | GrowingReader
    key: str
    source: Source
    start: int
    lookups: PlannedLookups | None = None

    def compute(self, filter_: Filter) -> RowMask:
        """Evaluate the filter."""
        source = self.source
        if isinstance(source, SealedSegment):
            return filter_mask(source, filter_, self.lookups)
        return _as_row_mask(evaluate(filter_, source, lookups=self.lookups))

    def cost_us(self, filter_: Filter) -> float:
        """Estimate the cost of evaluating the filter, including decoding its columns, in microseconds."""
        if filter_.root is None:
            return 0.0
        decode_cost = partial(estimate_decoding, self.reader, filter_.root)
        return COMPARISON_US * estimate_mask_cost(
            filter_.root, Scope(self.source, None, None, self.lookups), decode_cost
        )


def estimate_analysis_us(reader: SegmentReader, filter_: Filter, row_count: int) -> float:
    """Estimate the microseconds that analyzing a growing segment's texts adds to testing `row_count` of its rows."""
    if filter_.root is None or not isinstance(reader, GrowingReader):
        return 0.0
    leaves = [leaf for leaf in _find_text_matches(filter_.root) if not is_quick(leaf, reader)]
    cost_us = COMPARISON_US * ANALYSIS_COST_MIN if leaves else 0.0
    if row_count * FEW_SHARE > reader.row_count:  # The cache is extended.
        for leaf in leaves:
            row_us = COMPARISON_US * cost(leaf) + _excess_us(reader, leaf.operand.field_id)
            cost_us += row_us * count_unanalyzed_rows(leaf, reader)
    return cost_us


def _find_text_matches(tree: Tree) -> list[MatchText]:
    if isinstance(tree, And | Or):
        return [leaf for child in tree.children for leaf in _find_text_matches(child)]
    leaf = tree.leaf if isinstance(tree, Not) else tree
    return [leaf] if isinstance(leaf, MatchText) else []


def estimate_decoding(reader: SegmentReader, tree: Tree, field_id: int, row_count: int) -> float:
    """Estimate what decoding `row_count` values of a field adds to the cost of the filter `tree`.

    The estimate includes the extra cost of filtering long values. Its unit is the cost of one numeric comparison.
    """
    cost_us = reader.decode_us((field_id,), row_count)
    if field_id in _find_variable_size_fields(tree):
        cost_us += row_count * _excess_us(reader, field_id)
    return cost_us / COMPARISON_US


def filter_row_us(reader: SegmentReader, filter_: Filter) -> float:
    """Estimate the cost of evaluating the filter on one decoded row, in microseconds."""
    if filter_.root is None:
        return 0.0
    excess_us = sum(_excess_us(reader, field_id) for field_id in _find_variable_size_fields(filter_.root))
    return COMPARISON_US * cost(filter_.root) + excess_us


@lru_cache(maxsize=2)  # Each segment of a read asks in turn.
def _find_variable_size_fields(tree: Tree) -> set[int]:
    return {operand.field_id for operand in operands(tree) if operand.data_type in _VARIABLE_SIZE_TYPES}


def _excess_us(reader: SegmentReader, field_id: int) -> float:
    if reader.decode_us((field_id,), 1) > INLINE_US_MAX:
        return 0.0  # The step needs a thread anyway, and measuring the column could decode it here.
    return _EXCESS_BYTE_US * max(0.0, reader.value_bytes(field_id) - _USUAL_VALUE_BYTES)


def among_elements(reader: SegmentReader, filter_: Filter, mask: RowMask | None, cache: DerivedCache) -> RowMask | None:
    """Return the struct elements in `mask` (None: all) that match the filter's `element_filter`, if it has one."""
    if filter_.elements is None:
        return mask
    key = (reader.cache_owner, filter_.cache_key, "elements") if isinstance(reader, SealedSegment) else None
    passing = None if key is None else cache.get(key)
    if passing is None:
        passing = RowMask.of(element_mask(filter_.elements, reader))
        if key is not None:
            cache.put(key, passing)
    return passing if mask is None else RowMask.of(mask.keep & passing.keep)


def matching_among(
    reader: SegmentReader, rows: Rows, filter_: Filter, visibility: Visibility, masking: MaskContext
) -> Rows:
    """Return those of `rows` that are visible and match."""
    if len(rows) == 0:
        return rows
    return rows[evaluate(filter_, reader, rows, masking.rng, find_visible(reader, visibility, rows))]
