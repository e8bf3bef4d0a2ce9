"""Plans and runs reads of segments, for growing ones on the delegator and sealed ones on query nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from elanus.base.runtime.interfaces import Compute, Random
from elanus.base.runtime.offload import INLINE_US_MAX, LoopBudget
from elanus.base.telemetry.profile import new_stage
from elanus.expr import Filter, parse_filter_offloaded
from elanus.expr.row_policies import restrict
from elanus.model.reads import ShardRead
from elanus.model.schema import CollectionSchema
from elanus.search.masks import MaskCache, MaskContext
from elanus.search.pending import StartedRead, WaitReason, defer, finish
from elanus.search.plan.disk_searches import DiskSearchPlan, has_cold_lists, rescores_late
from elanus.search.plan.drivers import Offloader
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.plan.first_rows import FirstRowsPlan, fetches_late
from elanus.search.plan.many_segments import ManySegmentsPlan, cuts_off_by_score
from elanus.search.plan.queries import SegmentQueryPlan, TermCountPlan
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.segment.reader import SegmentReader, Visibility


class SegmentExecutor:
    """Reads segments on at most `threads` threads, and owns the mask cache.

    A request may spend `inline_us_max` of estimated work on the event loop. With `checks_plans`, each cached plan is
    compared with a fresh one.
    """

    def __init__(
        self,
        compute: Compute,
        rng: Random,
        threads: int,
        *,
        inline_us_max: float = INLINE_US_MAX,
        checks_plans: bool = False,
    ) -> None:
        self.checks_plans = checks_plans
        self._compute = compute
        self.threads = threads
        self.inline_us_max = inline_us_max
        self.offloader = Offloader(compute, threads)
        self.masks = MaskCache()
        self.masking = MaskContext(self.masks, rng)
        self.vectors_exceed_memory = False
        """Whether reading a vector probably reads the disk. The query node keeps it up to date."""

    def plan(
        self,
        readers: Sequence[SegmentReader],
        read: ShardRead,
        schema: CollectionSchema,
        filter_: Filter,
        visibility: Visibility,
    ) -> FilteredPlan[Any]:
        """Return the plan of a read, whose result is `Hits` for a search and otherwise a `QueryResult`.

        `filter_` is the read's, bound against `schema`. `visibility` replaces its timestamp, partitions and TTL.
        The read's row policies join its filter here.
        """
        if schema.is_protected or read.policy:
            filter_ = restrict(filter_, read.policy, schema)
        if read.vector is not None:
            search_kind = SegmentSearchPlan
            are_rows_costly = self.vectors_exceed_memory or has_cold_lists(readers, read.vector.field_id)
            if are_rows_costly and rescores_late(read.vector, len(readers)):
                search_kind = DiskSearchPlan
            elif cuts_off_by_score(read.vector, len(readers)):
                search_kind = ManySegmentsPlan
            return search_kind(
                readers,
                read=read,
                schema=schema,
                filter=filter_,
                visibility=visibility,
                masking=self.masking,
                vector=read.vector,
                threads=self.threads,
                checks_plans=self.checks_plans,
            )
        kind = FirstRowsPlan if fetches_late(readers, read, filter_) else SegmentQueryPlan
        kind = kind if read.terms is None else TermCountPlan
        return kind(readers, read=read, schema=schema, filter=filter_, visibility=visibility, masking=self.masking)

    def start(self, plan: FilteredPlan[Any], budget: LoopBudget, stage_name: str) -> StartedRead:
        """Run the plan's steps while the budget covers them, and leave the others to threads."""
        span = new_stage(stage_name)
        if span is not None:
            span.note(segments=len(plan.readers))
            plan.record(span)
        result: StartedRead | None = plan.run_inline(budget)
        if result is None:
            return defer(
                WaitReason.THREADS if plan.miss is None else WaitReason.FILES, partial(self.offloader.run, plan)
            )
        return result

    async def read(
        self, readers: Sequence[SegmentReader], read: ShardRead, schema: CollectionSchema, visibility: Visibility
    ) -> Any:
        """Bind the read's filter, and run its plan: inline as far as the budget allows, and then on threads."""
        filter_ = await parse_filter_offloaded(
            self._compute, read.filter, schema, read.templates, read.timezone, read.casts
        )
        visibility = visibility if read.expiry is None else replace(visibility, expiry=read.expiry)
        plan = self.plan(readers, read, schema, filter_, visibility)
        return await finish(self.start(plan, LoopBudget(self.inline_us_max), "steps"))
