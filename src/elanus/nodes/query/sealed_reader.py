"""Reads a query node's sealed segments, for a delegator in this process or in another.

A read normally runs as one plan over all its segments, whose cache misses are fetched together. If the file cache
has no space for them, the read releases its files, waits, and runs a new plan. A search keeps the scores of the vectors
that it has fetched, so it can fetch those a part at a time. If that does not help, the read takes a few segments at a
time, so that few files are pinned. Each of those rescores its own candidates, which takes more requests.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final, cast

from msgspec.structs import replace

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import OverloadedError
from elanus.base.limits import RESPONSE_BYTES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import LoopBudget, run_or_offload
from elanus.base.telemetry.profile import record_apart, stage
from elanus.expr import Filter, parse_filter_offloaded
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.index.effort import BACKGROUND
from elanus.index.known_scores import KnownScores
from elanus.model.errors import SegmentNotFoundError
from elanus.model.reads import QueryResult, ShardRead
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.nodes.protocols.profiling import segment_read, with_profile
from elanus.nodes.query.loaded_segments import LoadedSegments
from elanus.objects.store import ObjectNotFoundError
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_local_idf, corpus_visibility
from elanus.search.grouping.rounds import choose_first_k
from elanus.search.merging.costs import estimate_merging, run_charged
from elanus.search.merging.first_rows import merge_first_rows, needs_newest_check
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us
from elanus.search.parallel import Lanes
from elanus.search.pending import PendingRead, ReadResult, StartedRead, WaitReason, defer, finish, record_wait
from elanus.search.plan.drivers import SEGMENT_US, PausedPlan
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.searches import SegmentSearchPlan, merged_on_node
from elanus.search.sizing import HIT_BYTES
from elanus.segment.cache.files import CachedSegmentFiles
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

READS_AT_ONCE: Final = 4
"""The most segments that a node reads at once for requests whose files do not all fit into its file cache.

The limit is shared by all such requests. A request that runs alone reads one segment more.
"""
TOGETHER_ATTEMPTS_MAX: Final = 4
"""How often a read of all its segments at once starts again without a new score, if the cache may get space."""
THREADED_US_MIN: Final = 150.0
"""The cost above which a busy node moves a read to a thread, in microseconds.

A cheaper read takes the event loop no longer than the hand-off would.
"""
WINDOW_S: Final = 0.05
"""The period over which the cost of reads is summed to tell whether the event loop is busy, in seconds."""
BUSY_US: Final = 0.4e6 * WINDOW_S
"""The load at which the event loop counts as busy, in estimated microseconds of small reads per `WINDOW_S` seconds.

The loop has other work too, so at this load it has almost no idle time.
"""
_IS_RESIDENT: Final = attrgetter("is_resident")

type _Planner = partial[FilteredPlan[Any]]


class _NoSpaceError(Exception):
    """The file cache has no space for a read's missing data while the read pins the files of all its segments.

    If `is_modest`, a little space would let the read progress.
    """

    def __init__(self, *, is_modest: bool) -> None:
        self.is_modest = is_modest


class SealedReader:
    """Runs searches and queries on the sealed segments that a query node has loaded.

    If the file cache has a size limit, `on_cache_use` is called once for each read.
    """

    def __init__(
        self, runtime: Runtime, execution: SegmentExecutor, loaded: LoadedSegments, on_cache_use: Callable[[], None]
    ) -> None:
        self._compute = runtime.compute
        self._memory = runtime.memory
        self._now_s = runtime.clock.monotonic_s
        self._execution = execution
        self._loaded = loaded
        self._on_cache_use = on_cache_use
        self._lanes = Lanes(READS_AT_ONCE)
        self._window_end_s = 0.0
        self._window_us = 0.0
        self._is_busy = False

    async def read(self, request: SegmentRead) -> ReadResult:
        """Run a search or query from a shard's delegator. The request must give the timestamp and partitions."""
        read = request.read
        if read.profiled:
            span = record_apart("sealed", self._now_s, segments=len(request.segment_ids))
            return await with_profile(span, self.read(segment_read(request, profiled=False)))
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

    def _new_budget(self) -> LoopBudget:
        """Return how much work a read may do on the event loop.

        The loop is the cheapest place to run. Once it is busy, the budget shrinks, so that threads use the other cores.
        """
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
        self,
        request: SegmentRead,
        filter_: Filter,
        visibility: Visibility,
        budget: LoopBudget,
        stage_name: str,
        growing: Sequence[GrowingReader] = (),
    ) -> StartedRead:
        """Start a read of loaded sealed segments and of `growing`.

        Return its result, or a pending read if it must wait.

        A profile shows the work as `stage_name`.
        """
        read = request.read
        loaded = self._loaded
        if read.vector is not None and read.vector.params.get(BACKGROUND) and not loaded.can_hold_vectors(request):
            raise OverloadedError("measuring recall would evict data from memory, or fetch vectors that are not cached")
        segments = loaded.find_ready(request)
        if loaded.file_cache.is_limited:
            self._on_cache_use()
        plan_of = partial(self._execution.plan, schema=segments[0].schema, filter_=filter_, visibility=visibility)
        resume = partial(self._resume, segments, growing, read, plan_of, stage_name)
        if False in map(_IS_RESIDENT, segments):  # The cache has to see each use of their files.
            return defer(WaitReason.FILES, resume)
        bundle, unbundled = loaded.bundles.split(segments, read, filter_)
        plan = plan_of([*segments, *growing] if bundle is None else [bundle, *unbundled, *growing], read)
        budget_us = budget.left_us
        try:
            started = self._execution.start(plan, budget, stage_name)
        except CacheMissError:
            return defer(WaitReason.FILES, resume)
        self._window_us += budget_us - budget.left_us
        if isinstance(started, PendingRead):
            if plan.current.pending_us <= self._execution.inline_us_max:  # An idle loop would have run it.
                self._window_us += plan.current.pending_us
            return PendingRead(started.reason, partial(resume, [cast("PausedPlan[Any]", started.resume)]))
        self._execution.masks.note_soon(unbundled, SEGMENT_US + budget_us - budget.left_us)
        return started

    async def _resume(
        self,
        segments: Sequence[SealedSegment],
        growing: Sequence[GrowingReader],
        read: ShardRead,
        plan_of: _Planner,
        stage_name: str,
        started: list[PausedPlan[Any]] | None = None,
    ) -> StartedRead:
        """Finish a read that had to wait: all segments at once or, if the file cache is too small, a few at a time.

        `started` is a list that may hold the read's partly run plan. This call removes the plan from the list, so that
        no caller keeps the plan's files mapped.
        """
        try:
            new_plan = partial(plan_of, [*segments, *growing], read)
            known = KnownScores()
            futile_count = 0
            while futile_count < TOGETHER_ATTEMPTS_MAX:
                score_count = known.count
                try:
                    return await self._read_together(segments, new_plan, stage_name, started, known)
                except _NoSpaceError as error:
                    is_modest = error.is_modest
                futile_count = 0 if known.count > score_count else futile_count + 1
                has_waited = await self._loaded.file_cache.wait_for_space(frees_headroom=is_modest and futile_count > 0)
                if futile_count and not has_waited:
                    break
            result: StartedRead = await self._read_in_turn([*segments, *growing], read, plan_of, stage_name)
            return result
        except ObjectNotFoundError as error:
            # The file is gone from the store: its segment was replaced and released.
            raise SegmentNotFoundError(_find_owner(segments, error), prefix=error.message) from error
        finally:
            self._loaded.note_decoded(*segments)
            for segment in segments:
                if not segment.is_resident and self._loaded.segments.get(segment.entry.segment_id) is segment:
                    self._loaded.update_plan_caching(segment)

    async def _read_together(
        self,
        segments: Sequence[SealedSegment],
        new_plan: Callable[[], FilteredPlan[Any]],
        stage_name: str,
        started: list[PausedPlan[Any]] | None,
        known: KnownScores,
    ) -> StartedRead:
        """Read all segments together, so that all data missing from the file cache is fetched in one batch."""
        execution = self._execution
        cache = self._loaded.file_cache
        viewed = list(map(self._files_of, segments)) if cache.is_limited else []
        fetch = partial(self._fetch, segments, known)
        if started and False in map(_IS_RESIDENT, segments):  # A file that it views may have been evicted since.
            started.clear()
        with cache.reading(viewed):
            while True:
                try:
                    if started:
                        result: StartedRead = await started.pop()(fetch)
                        return result
                    plan = new_plan()
                    plan.fetch = fetch
                    if cache.is_limited and isinstance(plan, SegmentSearchPlan):
                        plan.keep_scores_in(known)
                    return await finish(execution.start(plan, LoopBudget(execution.inline_us_max), stage_name))
                except CacheMissError as miss:  # The merge missed between two of its steps.
                    await fetch(miss)

    async def _fetch(self, segments: Sequence[SealedSegment], known: KnownScores, miss: CacheMissError) -> None:
        record_wait(WaitReason.FILES)
        cache = self._loaded.file_cache
        lacks_rows, known.lacks_rows = known.lacks_rows, False
        try_fetch = cache.try_fetch_part if lacks_rows else cache.try_fetch
        if not await try_fetch(list(map(self._files_of, segments)), miss):
            raise _NoSpaceError(is_modest=lacks_rows or cache.is_modest(miss))
        if cache.is_limited:
            for segment in segments:  # The costs of their plans assumed that these blocks were absent.
                self._loaded.forget_plans(segment)

    def _files_of(self, segment: SealedSegment) -> CachedSegmentFiles:
        segment_id = segment.entry.segment_id
        if self._loaded.segments.get(segment_id) is not segment:
            raise SegmentNotFoundError(segment_id)
        return self._loaded.files[segment_id]

    async def _read_in_turn(
        self, segments: Sequence[SegmentReader], read: ShardRead, plan_of: _Planner, stage_name: str
    ) -> Any:
        """Read the segments a few at a time and merge their results, so that few files must be in the cache at once."""
        if read.corpus is not None:
            count_terms = partial(
                plan_of, filter_=MATCH_ALL, visibility=corpus_visibility(plan_of.keywords["visibility"], read.corpus)
            )
            read = await apply_local_idf(
                read, partial(self._read_in_turn, segments, plan_of=count_terms, stage_name=stage_name)
            )
        vector = read.vector
        if vector is not None:  # A node-level function chain must run once, on the merged hits of all segments.
            read = replace(read, vector=replace(vector, node_chain=None))
        with stage(stage_name, segments=len(segments)):
            parts = await self._lanes.each(
                segments, partial(self._read_segment, read, plan_of, part_count=len(segments))
            )
        if vector is not None:
            return await run_or_offload(self._compute, merging_us(parts), merged_on_node, parts, vector)
        if len(parts) == 1:
            return parts[0]
        schema = plan_of.keywords["schema"]
        filter_ = plan_of.keywords["filter_"]
        if needs_newest_check(read, filter_):

            async def read_some(other: ShardRead, bound: Filter, numbers: Sequence[int]) -> list[Any]:
                read_one = partial(self._read_segment, other, partial(plan_of, filter_=bound))
                return await self._lanes.each([segments[number] for number in numbers], read_one)

            newest = [segment.timestamp_max for segment in segments]
            results = cast("list[QueryResult]", parts)
            return await merge_first_rows(
                self._compute, read, schema, filter_, results, newest, read_some, self._memory
            )
        cost = estimate_merging(parts, read.order)
        return await run_charged(self._compute, self._memory, cost, merge_query_results, parts, read)

    async def _read_segment(
        self, read: ShardRead, plan_of: _Planner, segment: SegmentReader, part_count: int = 1
    ) -> ReadResult:
        async def attempt() -> ReadResult:
            plan = plan_of([segment], _with_more_groups(read, segment, part_count))
            return await finish(self._execution.start(plan, LoopBudget(self._execution.inline_us_max), "steps"))

        if not isinstance(segment, SealedSegment):
            return await attempt()
        try:
            return await self._files_of(segment).read(attempt)
        finally:
            self._loaded.note_decoded(segment)


def _with_more_groups(read: ShardRead, segment: SegmentReader, part_count: int) -> ShardRead:
    """Return the read for one of `part_count` segments whose results are merged later.

    A group that is among the best of all segments may have members in one where it is not. So a group search takes the
    groups of as many rows as it would examine with all segments together, as far as one response could hold them all.
    """
    vector = read.vector
    grouping = None if vector is None else vector.grouping
    if vector is None or grouping is None or part_count == 1:
        return read
    if grouping.size == 1 or grouping.is_strict or grouping.is_by_key:  # These lose nothing, or are filled later.
        return read
    hit_bytes = HIT_BYTES + sum(map(segment.value_bytes, read.output_field_ids))
    bytes_max = read.answer_bytes_max or RESPONSE_BYTES_MAX
    group_bytes = part_count * len(vector.queries) * grouping.size * hit_bytes
    group_count = min(choose_first_k(vector.k, grouping), int(bytes_max / group_bytes))
    return replace(read, vector=replace(vector, k=max(vector.k, group_count)))


def _find_owner(segments: Sequence[SealedSegment], error: ObjectNotFoundError) -> int:
    """Return the id of the segment whose file the error names, or else of the first."""
    for segment in segments:
        entry = segment.entry
        if any(file.key in error.message for file in (*entry.data_files, *(index.file for index in entry.indexes))):
            return entry.segment_id
    return segments[0].entry.segment_id
