"""Selection: the rows of each segment that match a read's filter and are visible to it.

    cached result, or keys, or access paths, or a scan  ->  deletes and TTL  ->  sample

A result with few rows is passed on as row numbers, and one with many as a boolean mask. Which rows match does not
depend on deletes or the TTL, and rows are only appended. So a write invalidates no cached result: a later read extends
the result to the new rows, and removes the rows that it must not see.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.base.runtime.offload import HIT_US, LoopBudget
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter, evaluate
from elanus.expr.binding.bound_tree import And, Or, Tree
from elanus.expr.column_source import PlannedLookups, Scope
from elanus.expr.evaluate import LISTED_COST, LISTED_SHARE, Listing, plan_listing, sample_rows
from elanus.expr.execution.index_lookup import lookup_of
from elanus.index.contract import RowMask
from elanus.model.columns import Mask, Rows
from elanus.search.masks import (
    COMPARISON_US,
    GrowingTail,
    MaskContext,
    UncachedMask,
    estimate_analysis_us,
    estimate_decoding,
    filter_row_us,
    find_visible,
)
from elanus.search.plan import text_scans
from elanus.search.plan.drivers import SEGMENT_US, Steps
from elanus.search.plan.text_scans import count_scan_steps, scan_in_steps
from elanus.search.profiling import note_mask
from elanus.search.ttl import LiveMask, compute_live_mask, find_expiry_times
from elanus.segment.access_paths import plan_extension
from elanus.segment.formats.files import TIMESTAMP_ID
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

CACHED_US_MIN: Final = 15.0
"""The least cost of evaluating a filter, in microseconds, at which its result is cached on the filter's first use."""
CACHED_BYTE_US: Final = 0.01
"""The evaluation time per byte of its result, in microseconds, that a filter must take to be cached on first use.

It is added to the fixed minimum `CACHED_US_MIN`, so a large result is cached only if it was slow to compute.
"""
INLINE_PREDICATES_MAX: Final = 128
"""The most predicates that a filter may have for its evaluation to be planned directly on the event loop.

A longer filter may be planned on a thread, and does not trigger the building of in-memory indexes.
"""
_PLANNED_PREDICATE_US: Final = 25.0
"""The cost of planning one predicate, in microseconds."""
_TTL_ROW_US: Final = 0.005
"""The cost of checking one row's expiry, in microseconds."""


class Selection(msgspec.Struct):
    """Finds the rows of each segment that match one read's filter and are visible to it. Use it on the event loop.

    `is_repeated` is true if the same filter was used recently. It is None if the filter's results must not be cached.
    With `with_deleted`, a lookup by primary keys also returns rows that are not visible, such as deleted ones.
    """

    filter: Filter
    visibility: Visibility
    masking: MaskContext
    is_repeated: bool | None = None
    with_deleted: bool = False

    def select(
        self, reader: SegmentReader, budget: LoopBudget, lookups: PlannedLookups | None = None
    ) -> Steps[RowMask | None]:
        """Return the segment's rows that are visible and match; None means all.

        `lookups` are index lookups that the caller has already planned for the segment.
        """
        filter_ = self.filter
        visibility = self.visibility
        cache = self.masking.cache
        with stage("filter") as span:
            mask: RowMask | None = None
            is_cached = False
            if filter_.root is not None:
                key = (reader.cache_owner, filter_.cache_key)
                mask = cache.get(key) if self.is_repeated else None
                is_cached = mask is not None and mask.row_count == reader.row_count
                if mask is None or not is_cached:
                    mask, cost_us = yield from self._match(reader, mask, budget, {} if lookups is None else lookups)
                    is_costly = cost_us >= CACHED_US_MIN + CACHED_BYTE_US * min(8 * mask.count, mask.row_count)
                    is_cached = self.is_repeated is not None and (self.is_repeated or is_costly)
                    if is_cached:
                        cache.put(key, mask)
            is_final = mask is not None and (not mask.count or (self.with_deleted and filter_.keys is not None))
            if not is_final and reader.may_hide_rows(visibility):
                mask = yield from self._keep_visible(reader, mask, is_cached, budget)
            if filter_.sample is not None:  # After the deletes, so that a deleted row takes no live row's place.
                keep = np.ones(reader.row_count, np.bool_) if mask is None else mask.keep
                mask = RowMask.of(sample_rows(keep, filter_, self.masking.rng))
            if span is not None:
                note_mask(span, filter_, reader.row_count, reader.row_count if mask is None else mask.count)
        return mask

    # --- the filter -------------------------------------------------------------------------------------------------
    def _match(
        self, reader: SegmentReader, prefix: RowMask | None, budget: LoopBudget, lookups: PlannedLookups
    ) -> Steps[tuple[RowMask, float]]:
        """Return a segment's rows that match the filter, and the estimated cost of finding them in microseconds.

        `prefix`, if given, is the filter's cached result for the same growing segment when it had more or fewer rows.
        """
        filter_ = self.filter
        row_count = reader.row_count
        if filter_.sample is not None:
            filter_ = msgspec.structs.replace(filter_, sample=None)
        root = filter_.root
        keys = filter_.keys
        thresholds = self.masking.thresholds
        assert root is not None
        if keys is not None:
            cost_us = SEGMENT_US + HIT_US * len(keys) + reader.decode_us((reader.primary_id,), len(keys))
            if isinstance(root, And):
                cost_us += len(keys) * filter_row_us(reader, filter_) + _estimate_long_us(filter_)
                cost_us += estimate_analysis_us(reader, filter_, len(keys))
                cost_us += reader.decode_us(tuple(filter_.field_ids), len(keys))
            call: Callable[[], Rows] = partial(_look_up_keys, reader, filter_)
        elif prefix is not None and prefix.row_count > row_count:  # A later read has extended it.
            return RowMask.of(prefix.keep[:row_count]), 0.0
        else:
            scope = Scope(reader, None, None, lookups)
            is_probed = bool(lookups)
            listing: Listing | None
            if prefix is not None:
                listing = None
            elif filter_.predicate_count > INLINE_PREDICATES_MAX:
                plan = partial(_plan_all, root, scope, thresholds.listed_rows_max)
                listing = yield _PLANNED_PREDICATE_US * filter_.predicate_count, plan
            else:
                listing = plan_listing(root, scope, thresholds.listed_rows_max)
                if listing is None and not is_probed:
                    listing = yield from self.extend_paths(root, reader, scope, budget)
            if listing is None:
                return (yield from self._scan(reader, filter_, prefix, budget, lookups))
            cost_us = SEGMENT_US + COMPARISON_US * LISTED_COST * listing.row_estimate
            if listing.tested:
                cost_us = SEGMENT_US + COMPARISON_US * listing.estimate_cost(partial(estimate_decoding, reader, root))
            if listing.tested and cost_us > text_scans.STEP_US and listing.row_estimate * LISTED_SHARE > row_count:
                # A scan can take short steps.
                return (yield from self._scan(reader, filter_, None, budget, lookups))
            if listing.tested:
                cost_us += estimate_analysis_us(reader, filter_, listing.row_estimate) + _estimate_long_us(filter_)
            call = listing.run
        rows: Rows = call() if budget.covers(cost_us) else (yield cost_us, call)
        return RowMask.of_rows(rows, row_count), cost_us

    def extend_paths(
        self, root: Tree, reader: SegmentReader, scope: Scope, budget: LoopBudget
    ) -> Steps[Listing | None]:
        """Build or update the automatic in-memory indexes that the predicates of the filter `root` qualify for.

        Return a plan that finds the matching rows by index lookups. Return None if no index changed, or a scan is still
        needed.
        """
        thresholds = self.masking.thresholds
        has_changed = False
        for tree in _list_predicates(root):
            if scope.lookups.get(tree) is None and (step := plan_extension(reader, tree, thresholds)) is not None:
                step[1]() if budget.covers(step[0]) else (yield step)
                has_changed = True
        if not has_changed:
            return None
        if isinstance(reader, GrowingReader):  # A query node charges its sealed segments after the read.
            self.masking.cache.note(reader.segment)
        scope.lookups.clear()
        return plan_listing(root, scope, thresholds.listed_rows_max)

    def _scan(
        self,
        reader: SegmentReader,
        filter_: Filter,
        prefix: RowMask | None,
        budget: LoopBudget,
        lookups: PlannedLookups,
    ) -> Steps[tuple[RowMask, float]]:
        """Evaluate a filter by scanning a segment. Return the matching rows and the estimated cost in microseconds.

        `prefix`, if given, is the cached result for the first rows of a growing segment. Only the later rows are then
        scanned.
        """
        assert isinstance(reader, SealedSegment | GrowingReader)
        scan = UncachedMask(reader, "", reader, 0, lookups)
        if prefix is not None:
            assert isinstance(reader, GrowingReader)
            scan = UncachedMask(reader, "", GrowingTail(reader, prefix.row_count), prefix.row_count)
        if filter_.predicate_count > INLINE_PREDICATES_MAX:
            plan = partial(_plan_scan, scan, filter_)
            cost_us, step_count = yield _PLANNED_PREDICATE_US * filter_.predicate_count, plan
        else:
            cost_us, step_count = _plan_scan(scan, filter_)
        mask: RowMask
        if step_count > 1:
            mask = RowMask.of((yield from scan_in_steps(scan, filter_, step_count)))
        elif budget.covers(cost_us):
            mask = scan.compute(filter_)
        else:
            mask = yield cost_us, partial(scan.compute, filter_)
        if isinstance(reader, GrowingReader):
            self.masking.cache.note(reader.segment)
        if prefix is None:
            return mask, cost_us
        if prefix.is_dense:
            return RowMask(np.concatenate((prefix.keep, mask.keep)), prefix.count + mask.count), cost_us
        return RowMask.of_rows(np.concatenate((prefix.rows, prefix.row_count + mask.rows)), reader.row_count), cost_us

    # --- visibility -------------------------------------------------------------------------------------------------
    def _keep_visible(
        self, reader: SegmentReader, mask: RowMask | None, is_cached: bool, budget: LoopBudget
    ) -> Steps[RowMask | None]:
        """Return the visible rows in `mask` (None: all)."""
        visibility = self.visibility
        rows = None if mask is None or mask.is_dense else mask.rows
        is_few = rows is not None and len(rows) <= self.masking.thresholds.listed_rows_max
        if not is_few and isinstance(reader, SealedSegment) and reader.is_current_at(visibility.timestamp):
            return (yield from self._keep_live(reader, mask, is_cached))
        if rows is None and isinstance(reader, GrowingReader):
            live = reader.find_live_rows(visibility)
            if live is not None:
                return live if mask is None else mask.intersect(live.keep)
        cost_us = 0.0
        if visibility.expiry is not None:
            cost_us = reader.decode_us((visibility.expiry.field_id,), reader.row_count if rows is None else len(rows))
        if visibility.expire_before or visibility.timestamp < reader.timestamp_max:
            cost_us += reader.decode_us((TIMESTAMP_ID,), reader.row_count if rows is None else len(rows))
        keep: Mask | None
        if not cost_us or budget.covers(cost_us):
            keep = find_visible(reader, visibility, rows)
        else:
            keep = yield cost_us, partial(find_visible, reader, visibility, rows)
        if keep is None:
            return mask
        if rows is not None:
            return RowMask.of_rows(rows[keep], reader.row_count)
        return RowMask.of(keep if mask is None else keep & mask.keep)

    def _keep_live(self, segment: SealedSegment, mask: RowMask | None, is_cached: bool) -> Steps[RowMask | None]:
        """Return the rows in `mask` (None: all) that are neither deleted nor expired.

        The read's timestamp must not precede any insert or delete in the segment. If `mask` is None or is itself cached
        (`is_cached`), the result is cached until the next delete or expiry.
        """
        cache = self.masking.cache
        deleted = segment.deleted
        version: tuple[object, ...] = (len(deleted.rows),)
        unexpired = []
        for field_id, time in find_expiry_times(segment, self.visibility).items():
            live: LiveMask | None = cache.get((segment.cache_owner, field_id))
            if live is None or not live.since <= time < live.until:
                cost_us = _TTL_ROW_US * segment.row_count + segment.decode_us((field_id,), segment.row_count)
                live = yield cost_us, partial(compute_live_mask, segment, field_id, time)
                cache.put((segment.cache_owner, field_id), live)
            if live is not None and live.mask is not None:
                version += (field_id, live.since)
                unexpired.append(live.mask)
        if not unexpired and (mask is None or deleted.live is None):
            return deleted.live if mask is None else mask
        key = (segment.cache_owner, None if mask is None else self.filter.cache_key, "visible")
        is_cached = is_cached or mask is None
        visible: RowMask | None = cache.get(key, version) if is_cached else None
        if visible is None:
            if mask is None:
                visible = deleted.live
            elif deleted.live is None:
                visible = mask
            else:
                visible = mask.intersect(deleted.live.keep)
            for keep in unexpired:
                visible = RowMask.of(keep) if visible is None else visible.intersect(keep)
            if is_cached:
                cache.put(key, visible, version)
        return visible


def _list_predicates(root: Tree) -> list[Tree]:
    trees = [root]
    predicates = list[Tree]()
    while trees:
        tree = trees.pop()
        if isinstance(tree, And | Or):
            trees += tree.children
        else:
            predicates.append(tree)
    return predicates


def _estimate_long_us(filter_: Filter) -> float:
    """Estimate what a long filter's predicates cost however few rows they test, in microseconds."""
    return _PLANNED_PREDICATE_US * max(0, filter_.predicate_count - INLINE_PREDICATES_MAX)


def _plan_scan(scan: UncachedMask, filter_: Filter) -> tuple[float, int]:
    """Return the estimated microseconds to evaluate a filter by a scan, and into how many row ranges to split it."""
    cost_us = SEGMENT_US + scan.cost_us(filter_) + _estimate_long_us(filter_)
    return cost_us, count_scan_steps(scan, filter_, cost_us)


def _plan_all(root: Tree, scope: Scope, few_rows: int) -> Listing | None:
    """Plan how to find the rows that match the filter `root` by index lookups. Return None if a scan is needed.

    The lookup of each predicate is planned either way. Runs on any thread.
    """
    for predicate in _list_predicates(root):
        lookup_of(predicate, scope)
    return plan_listing(root, scope, few_rows)


def _look_up_keys(reader: SegmentReader, filter_: Filter) -> Rows:
    """Return the matching rows among those with the filter's keys, in ascending order. Runs on any thread."""
    rows = reader.find(filter_.keys)[1]
    if len(rows) > 1:
        rows = distinct(rows)
    return rows[evaluate(filter_, reader, rows)] if len(rows) and isinstance(filter_.root, And) else rows
