"""Reads a query node's sealed segments, for a delegator in this process or in another."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from elanus.base.errors import OverloadedError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import LoopBudget, run_or_offload
from elanus.base.telemetry.profile import record_apart, stage
from elanus.expr import Filter, parse_filter_offloaded
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.index.effort import BACKGROUND
from elanus.model.errors import SegmentNotFoundError
from elanus.model.reads import QueryResult, ShardRead
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.nodes.protocols.profiling import segment_read, with_profile
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.objects.store import ObjectNotFoundError
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_local_idf
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us
from elanus.search.parallel import Lanes
from elanus.search.pending import PendingRead, ReadResult, StartedRead, WaitReason, defer, finish
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.searches import merged_on_node
from elanus.segment.cache.file_cache import NOT_RESIDENT
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment

READS_AT_ONCE: Final = 4
"""Segments read concurrently, across all requests, when files may be evicted. A lone request reads one more."""
THREADED_US_MIN: Final = 150.0
"""A cheaper read takes the event loop no longer than its hand-off to a thread would."""
WINDOW_S: Final = 0.05
BUSY_US: Final = 0.4e6 * WINDOW_S
"""The estimated cost of the small reads in one window at which the loop, with its other work, is nearly full."""
_PLANS: Final = attrgetter("plans")
_TEXT_FILES: Final = attrgetter("entry.texts")

_Planner: TypeAlias = Callable[[Sequence[SealedSegment], ShardRead], FilteredPlan[Any]]


class SealedReader:
    """Starts reads of loaded segments. `on_cache_use` is called for each read while the file cache is limited."""

    def __init__(
        self, runtime: Runtime, execution: SegmentExecutor, loaded: LoadedSegments, on_cache_use: Callable[[], None]
    ) -> None:
        self._compute = runtime.compute
        self._now_s = runtime.clock.monotonic_s
        self._execution = execution
        self._loaded = loaded
        self._on_cache_use = on_cache_use
        self._lanes = Lanes(READS_AT_ONCE)
        self._window_end_s = 0.0
        self._window_us = 0.0
        self._is_busy = False

    async def read(self, request: SegmentRead) -> ReadResult:
        """Serve a delegator's call, whose read has its timestamp and partitions fixed."""
        read = request.read
        if read.profiled:
            span = record_apart("sealed", self._now_s, segments=len(request.segment_ids))
            return await with_profile(span, self.read(segment_read(request, profiled=False)))
        if read.corpus is not None:
            read = await apply_local_idf(read, partial(self._count_terms, request))
            request = replace(request, read=read)
        filter_ = MATCH_ALL
        if read.filter:
            schema = self._loaded.find_ready(request)[0].schema
            filter_ = await parse_filter_offloaded(
                self._compute, read.filter, schema, read.templates, read.timezone, read.casts
            )
        visibility = Visibility(
            read.at_timestamp, read.partition_ids, read.dropped_partition_ids, read.expire_before, read.expiry
        )
        return await finish(self.start(request, filter_, visibility, self._new_budget(), "steps"))

    async def _count_terms(self, request: SegmentRead, statistics: ShardRead) -> QueryResult:
        result = await self.read(replace(request, read=statistics))
        assert isinstance(result, QueryResult)
        return result

    def _new_budget(self) -> LoopBudget:
        """Return a call's budget. The loop is cheapest, but once it is busy, threads let the node use all cores."""
        now_s = self._now_s()
        if now_s >= self._window_end_s:
            is_recent = now_s < self._window_end_s + WINDOW_S
            self._is_busy = is_recent and self._window_us >= BUSY_US and self._execution.threads > 1
            self._window_end_s = now_s + WINDOW_S
            self._window_us = 0.0
        if self._is_busy:
            return LoopBudget(min(THREADED_US_MIN, self._execution.inline_us_max))
        return LoopBudget(self._execution.inline_us_max)

    def start(
        self, request: SegmentRead, filter_: Filter, visibility: Visibility, budget: LoopBudget, stage_name: str
    ) -> StartedRead:
        """Implement `LocalSegments.start_read`. A profile shows the work as `stage_name`."""
        read = request.read
        loaded = self._loaded
        if read.vector is not None and read.vector.params.get(BACKGROUND) and not loaded.can_hold_vectors(request):
            raise OverloadedError("measuring recall would evict data from memory or the cache")
        segments = loaded.find_ready(request)
        if loaded.file_cache.is_limited:
            self._on_cache_use()
        plan_of = partial(self._execution.plan, schema=segments[0].schema, filter_=filter_, visibility=visibility)
        fetch_and_read = partial(self._fetch_and_read, segments, read, plan_of, stage_name)
        if _may_lack_files(segments):
            return defer(WaitReason.FILES, fetch_and_read)
        steps = plan_of(segments, read)
        budget_us = budget.left_us
        try:
            started = self._execution.start(steps, budget, stage_name)
        except NOT_RESIDENT:  # a file that is opened on first use
            return defer(WaitReason.FILES, fetch_and_read)
        self._window_us += budget_us - budget.left_us
        if isinstance(started, PendingRead):
            if steps.pending_us <= self._execution.inline_us_max:  # An idle loop would have run it.
                self._window_us += steps.pending_us
            return PendingRead(started.reason, partial(self._finish, started, segments, fetch_and_read))
        loaded.note_decoded(*segments)
        return started

    async def _finish(
        self,
        pending: PendingRead,
        segments: Sequence[SealedSegment],
        fetch_and_read: Callable[[], Awaitable[StartedRead]],
    ) -> StartedRead:
        try:
            result = await finish(pending)
        except NOT_RESIDENT:
            return defer(WaitReason.FILES, fetch_and_read)
        self._loaded.note_decoded(*segments)
        return result

    async def _fetch_and_read(
        self, segments: Sequence[SealedSegment], read: ShardRead, plan_of: _Planner, stage_name: str
    ) -> StartedRead:
        """Read the segments one by one, so that the files of few are pinned at once."""
        vector = read.vector
        if vector is not None:  # A node-level function chain must run once, on the merged hits of all segments.
            read = replace(read, vector=replace(vector, node_chain=None))
        with stage(stage_name, segments=len(segments)):
            parts = await self._lanes.each(segments, partial(self._read_segment, read, plan_of))
        if vector is not None:
            return await run_or_offload(self._compute, merging_us(parts), merged_on_node, parts, vector)
        if len(parts) == 1:
            return parts[0]
        return await run_or_offload(self._compute, merging_us(parts), merge_query_results, parts, read)

    async def _read_segment(self, read: ShardRead, plan_of: _Planner, segment: SealedSegment) -> ReadResult:
        segment_id = segment.entry.segment_id
        files = self._loaded.files.get(segment_id)
        if files is None:
            raise SegmentNotFoundError(segment_id)

        async def attempt() -> ReadResult:
            budget = LoopBudget(self._execution.inline_us_max)
            return await finish(self._execution.start(plan_of([segment], read), budget, "steps"))

        try:
            return await files.read(attempt)
        except ObjectNotFoundError as error:
            # The file is gone from the store: the segment was replaced and released.
            raise SegmentNotFoundError(segment_id, prefix=error.message) from error
        finally:
            self._loaded.note_decoded(segment)
            if self._loaded.segments.get(segment_id) is segment:
                self._loaded.update_plan_caching(segment)


def _may_lack_files(segments: Sequence[SealedSegment]) -> bool:
    """Return whether a segment is expected to fetch a file before it can be read."""
    return None in map(_PLANS, segments) or any(map(_TEXT_FILES, segments))
