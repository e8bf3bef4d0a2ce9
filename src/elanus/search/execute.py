"""Plans and runs a read of the segments in one process: growing ones, bundles and sealed ones alike.

A read runs on the event loop while its estimated cost fits the request's budget, and continues on threads from there
(`plan.drivers`). The filter is restricted by the read's row policies here, when the plan is made.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.interfaces import Compute, Random
from elanus.base.runtime.offload import INLINE_US_MAX, LoopBudget
from elanus.base.telemetry.profile import new_stage
from elanus.base.thresholds import DEFAULT_THRESHOLDS, Thresholds
from elanus.expr import Filter, parse_filter_offloaded
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.expr.row_policies import restrict
from elanus.index.post_filter import as_planning
from elanus.index.vectors import Residency
from elanus.model.reads import ShardRead
from elanus.model.schema import CollectionSchema
from elanus.search.fulltext.bm25_stats import corpus_visibility, statistics_read
from elanus.search.masks import MaskContext
from elanus.search.pending import StartedRead, WaitReason, defer, finish
from elanus.search.plan.drivers import Offloader, PausedPlan
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.queries import SegmentQueryPlan, TermCountPlan, TermPresencePlan
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.cache.files import CachedFile
from elanus.segment.interim_graphs import InterimGraphs
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment, is_on_disk


class SegmentExecutor:
    """Plans reads of segments, and runs them on the event loop or on at most `threads` threads.

    The executor owns the cache of filter results and other derived data (`masks`), and the interim graph indexes
    (`graphs`). A request may spend `inline_us_max` microseconds of estimated work on the event loop. With
    `checks_plans`, each cached plan is compared with a fresh one. Sorting and aggregating are charged to `memory`.
    """

    def __init__(
        self,
        compute: Compute,
        rng: Random,
        threads: int,
        *,
        inline_us_max: float = INLINE_US_MAX,
        checks_plans: bool = False,
        thresholds: Thresholds = DEFAULT_THRESHOLDS,
        memory: MemoryBudget,
    ) -> None:
        self._memory = memory
        self.checks_plans = checks_plans
        self._compute = compute
        self.threads = threads
        self.inline_us_max = inline_us_max
        self.offloader = Offloader(compute, threads)
        self.masks = DerivedCache(thresholds.derived_bytes_max)
        self.graphs = InterimGraphs(thresholds.interim_walk_cost_factor)
        self.masking = MaskContext(self.masks, rng, thresholds)
        self.vectors_exceed_memory = False
        """Whether reading a vector may read the disk. The query node keeps it up to date."""

    def plan(
        self,
        readers: Sequence[SegmentReader],
        read: ShardRead,
        schema: CollectionSchema,
        filter_: Filter,
        visibility: Visibility,
    ) -> FilteredPlan[Any]:
        """Return the plan of a read, whose result is `Hits` for a search and otherwise a `QueryResult`.

        `filter_` is the read's filter, bound against `schema`; the read's row policies are added to it here.
        `visibility` overrides the read's timestamp, partitions and TTL. If `read.corpus` is set, the plan computes BM25
        statistics itself, so the readers must hold all documents of the corpus.
        """
        if schema.is_protected or read.policy:
            filter_ = restrict(filter_, read.policy, schema)
        masking = self.masking
        vector = read.vector
        if vector is None:
            plan_class = SegmentQueryPlan
            if read.terms is not None:
                plan_class = TermPresencePlan if read.terms.stops_when_found else TermCountPlan
            return plan_class(
                readers,
                read=read,
                schema=schema,
                filter=filter_,
                visibility=visibility,
                masking=masking,
                memory=self._memory,
            )
        may_be_on_disk = self.vectors_exceed_memory and any(map(_may_be_on_disk, readers))
        plan = SegmentSearchPlan(
            readers,
            read=read,
            schema=schema,
            filter=filter_,
            visibility=visibility,
            masking=masking,
            vector=vector,
            threads=self.threads,
            count_idle_threads=self.offloader.count_idle_threads,
            checks_plans=self.checks_plans,
            are_vectors_on_disk=may_be_on_disk or has_cold_lists(readers, vector.field_id),
            waits_for_disk=may_be_on_disk and any(map(is_on_disk, readers)),
        )
        if read.corpus is not None:
            visibility = corpus_visibility(visibility, read.corpus)
            plan.wait_for(self.plan(readers, statistics_read(read, read.corpus), schema, MATCH_ALL, visibility))
        return plan

    def start(self, plan: FilteredPlan[Any], budget: LoopBudget, stage_name: str) -> StartedRead:
        """Start a read: run its plan on the event loop for as long as the estimated work fits into `budget`.

        Return the result, or a pending read that does the remaining work on threads. A profile shows the work as
        `stage_name`.
        """
        span = new_stage(stage_name)
        if span is not None:
            plan.record(span)
        try:
            result: StartedRead | None = plan.run_inline(budget)
        except BaseException:
            plan.abandon()
            raise
        if result is None:
            reason = WaitReason.THREADS if plan.current.miss is None else WaitReason.FILES
            return defer(reason, PausedPlan(self.offloader, plan))
        return result

    async def read(
        self, readers: Sequence[SegmentReader], read: ShardRead, schema: CollectionSchema, visibility: Visibility
    ) -> Any:
        """Run a search or query on these segments, and return its result.

        Cheap work runs on the event loop, and the rest on threads.
        """
        filter_ = await parse_filter_offloaded(
            self._compute, read.filter, schema, read.templates, read.timezone, read.casts
        )
        visibility = visibility if read.expiry is None else replace(visibility, expiry=read.expiry)
        plan = self.plan(readers, read, schema, filter_, visibility)
        return await finish(self.start(plan, LoopBudget(self.inline_us_max), "steps"))


def _may_be_on_disk(reader: SegmentReader) -> bool:
    return isinstance(reader, SealedSegment) and reader.residency is not Residency.MEMORY


def has_cold_lists(readers: Sequence[SegmentReader], field_id: int) -> bool:
    """Return whether a search of several segments may have to download IVF lists. Only the first segment is checked."""
    if len(readers) < 2 or not isinstance(segment := readers[0], SealedSegment):
        return False
    file = segment.indexes.get(field_id)
    return isinstance(file, CachedFile) and file.absent_bytes > 0 and as_planning(file.value).fetches_by_query
