"""The shard reader: every search and query of a shard runs here, once its consistency level is met.

    parse the filter -> fix the view and the timestamp -> start each source -> merge

This process's segments, growing and sealed, are one source, and each other query node is one (`sealed_sources`). A
stage may return a pending read (`search.pending`), which goes on with the next stage. Only a read whose segments have
moved starts over.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import msgspec

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import INLINE_US_MAX, LoopBudget
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import carry_profile, note, stage
from elanus.expr import Filter, parse_filter
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.expr.filters import parsing_us
from elanus.index.errors import SearchParameterError
from elanus.model.errors import (
    ReadTimeoutError,
    SegmentNotFoundError,
)
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.types import ConsistencyLevel
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.key_filters import KeyFilterLoader
from elanus.nodes.streaming.query_batching import UNBATCHED, QueryNodeCaller
from elanus.nodes.streaming.retention import check_retention
from elanus.nodes.streaming.sealed_sources import ReadState, SealedSources
from elanus.nodes.streaming.shard import Shard, View
from elanus.nodes.streaming.shard_plan import (
    Route,
    ShardPlan,
    find_plan,
    is_seen,
    prune_segments,
)
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_idf, statistics_read
from elanus.search.merging.costs import estimate_merging, run_charged
from elanus.search.merging.first_rows import merge_first_rows, needs_newest_check
from elanus.search.merging.reduce import merging_us
from elanus.search.merging.results import merge_results
from elanus.search.pending import PendingRead, ReadResult, StartedRead, WaitReason, defer, finish, finish_all
from elanus.search.vector_pruning import ByNode, PruningPlan
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility

_SEGMENTS: Final = METRICS.counter(
    "elanus_read_segments_total",
    "Sealed segments considered by reads, by whether they were searched or pruned.",
    ("outcome",),
)
SEARCHED_SEGMENTS: Final = _SEGMENTS.of("searched")
PRUNED_SEGMENTS: Final = _SEGMENTS.of("ruled_out")
SHARD_READS: Final = METRICS.counter(
    "elanus_shard_reads_total",
    "Reads of a shard, by whether its segments were read inline, or awaited threads, files or query nodes.",
    ("driver",),
)
_INLINE: Final = SHARD_READS.of("inline")
_AWAITED: Final = SHARD_READS.of("awaited")
_STRONG: Final = ConsistencyLevel.STRONG


@dataclass(slots=True, kw_only=True)
class ReadServices:
    """What the reads of one channel share. For `segment_ratio`, see `search.vector_pruning`."""

    runtime: Runtime
    channel: Channel
    execution: SegmentExecutor
    sealed: SealedSources
    interims: InterimBuilds
    key_filters: KeyFilterLoader
    segment_ratio: float


class ShardReader(msgspec.Struct, eq=False):
    """One read of one shard."""

    services: ReadServices
    shard: Shard
    read: ShardRead
    budget: LoopBudget
    caller: QueryNodeCaller
    _has_waited: bool = False

    def start(self) -> StartedRead:
        """Read as far as possible without waiting.

        This and the pending read raise SegmentNotFoundError or DeletesBehindError if the read should start over.
        """
        read = self.read
        self.shard.check_meaning(read)
        if not read.filter:
            return self._read_view(MATCH_ALL)
        if parsing_us(read.filter, read.templates) > INLINE_US_MAX:
            return defer(WaitReason.THREADS, self._parse_on_thread)
        return self._read_view(self._parse(self.shard.schema))

    def _parse(self, schema: CollectionSchema) -> Filter:
        read = self.read
        return parse_filter(read.filter, schema, read.templates, read.timezone, read.casts)

    async def _parse_on_thread(self) -> StartedRead:
        schema = self.shard.schema
        filter_ = await self.services.runtime.compute.run(self._parse, schema)
        if self.shard.schema is not schema:
            return self.start()
        return self._read_view(filter_)

    def _read_view(self, filter_: Filter) -> StartedRead:
        """Fix what the read sees: the current view, at the last applied timestamp or at the read's own."""
        services = self.services
        shard = self.shard
        read = self.read
        view = shard.view
        if view is None:
            raise SegmentNotFoundError(shard.vchannel)
        if read.level is _STRONG:
            services.channel.check_confirmed()
        if shard.awaits_import(read, read.at_timestamp or shard.last_timestamp):
            raise SegmentNotFoundError(shard.vchannel)  # The commit began after the delegator's check.
        if read.at_timestamp:
            _check_readable(view, read)
            check_retention(shard, view, read)
        plan, visibility, routes = self._route(view, filter_)
        if read.vector is not None and read.vector.refusal:
            _check_parameters(view, read.vector, visibility)

        through = view.manifest.flushed_through
        last_delete = shard.deletes.last
        unsent = {}
        if last_delete is not None and last_delete > through:
            through = last_delete
            # Taken now, because serving a newer view drops the deletes that its manifest holds.
            unsent = services.sealed.find_unsent(shard, view, routes, through)
        state = ReadState(
            shard, view, shard.schema, read, filter_, visibility, shard.last_position, through, unsent, self.caller
        )
        by_node = services.sealed.choose_nodes(routes)
        growing = () if read.ignore_growing else view.growing_readers()

        if read.corpus is not None:
            return self._search_text(state, by_node, growing)
        if plan.has_regions and read.vector is not None:
            phases = view.regions.plan_phases(read.vector, by_node, services.segment_ratio)
            if phases is not None:
                sources = self._start_sources(state, phases.first, growing)
                return self._collect(state, sources, partial(self._start_second_phase, phases))
        sources = self._start_sources(state, by_node, growing)
        if len(sources) > 1 and needs_newest_check(read, filter_):
            return self._collect(state, sources, partial(self._merge_in_order, by_node, growing))
        return self._collect(state, sources, self._merge)

    def _route(self, view: View, filter_: Filter) -> tuple[ShardPlan, Visibility, Sequence[Route]]:
        """Apply the read's arguments to the plan of its shape."""
        shard = self.shard
        read = self.read
        with stage("prune") as span:
            plan, is_cached = find_plan(shard, view, read, checks=self.services.execution.checks_plans)
            candidates = prune_segments(shard, view, read, filter_)
            visibility, routes = plan.route(read, read.at_timestamp or shard.last_timestamp, candidates)
        segment_count = len(view.manifest.segments)
        if candidates is not None:
            PRUNED_SEGMENTS.inc(segment_count - len(candidates))
        if span is not None:
            routed_count = sum(len(segment_ids) for _, segment_ids in routes)
            span.note(segments=segment_count, pruned=segment_count - routed_count)
            note(plan="cached" if is_cached else "new")
        if shard.key_filters.missing:
            self.services.key_filters.load_soon(shard, view.manifest)
        return plan, visibility, routes

    def _search_text(self, state: ReadState, by_node: ByNode, growing: Sequence[GrowingReader]) -> StartedRead:
        """Leave the BM25 statistics to a source that has all rows. Growing rows count even if they are not searched."""
        view, sealed = state.view, self.services.sealed
        if not by_node and not view.manifest.segments and not self.read.ignore_growing:
            return self._collect(state, self._start_sources(state, by_node, growing), self._merge)
        if _are_whole(view, by_node) and (growing or not view.is_growing):
            ((node_id, segment_ids),) = by_node.items()
            started: StartedRead | WaitReason = WaitReason.INTERIM_INDEX
            if not self._needs_index(state, growing):
                started = sealed.start_local(state, node_id, segment_ids, self.budget, growing)
            if isinstance(started, WaitReason) and not growing:
                started = sealed.call(state, node_id, segment_ids, started)
            if not isinstance(started, WaitReason):
                SEARCHED_SEGMENTS.value += len(segment_ids)
                return self._collect(state, [started], self._merge)
        return self._weigh_terms(state, by_node, growing)

    def _weigh_terms(self, state: ReadState, by_node: ByNode, growing: Sequence[GrowingReader]) -> StartedRead:
        """Count the terms and then search. Both reads start without a wait between them, so they see the same rows."""
        assert self.read.corpus is not None
        question = statistics_read(self.read, self.read.corpus)

        def search(state: ReadState, statistics: list[ReadResult]) -> StartedRead:
            weighted = apply_idf(state.read, question, cast("list[QueryResult]", statistics))
            state = msgspec.structs.replace(state, read=weighted)
            return self._collect(state, self._start_sources(state, by_node, growing), self._merge)

        counted = ShardReader(self.services, self.shard, question, self.budget, UNBATCHED).start()
        if isinstance(counted, PendingRead):
            counted = defer(WaitReason.STATISTICS, counted.resume, counted.pin)
        return self._collect(state, [counted], search)

    # --- sources ----------------------------------------------------------------------------------------------------
    def _start_sources(self, state: ReadState, by_node: ByNode, growing: Sequence[GrowingReader]) -> list[StartedRead]:
        sealed, sources = self.services.sealed, list[StartedRead]()
        needs_index = state.read.vector is not None and self._needs_index(state, growing)
        for node_id, segment_ids in by_node.items():
            SEARCHED_SEGMENTS.value += len(segment_ids)
            started = sealed.start_local(state, node_id, segment_ids, self.budget, () if needs_index else growing)
            if isinstance(started, WaitReason):
                started = sealed.call(state, node_id, segment_ids, started)
            elif not needs_index:
                growing = ()
            sources.append(started)
        if needs_index and state.read.vector is not None:
            index = partial(self._index_growing, state, growing, state.read.vector)
            sources.append(defer(WaitReason.INTERIM_INDEX, index))
        elif growing or not sources:
            sources.append(self._start_growing(state, growing))
        return sources

    def _needs_index(self, state: ReadState, growing: Sequence[GrowingReader]) -> bool:
        vector = state.read.vector
        return vector is not None and len(growing) > 0 and self.services.interims.are_due(growing, vector, self.shard)

    async def _index_growing(
        self, state: ReadState, growing: Sequence[GrowingReader], vector: VectorQuery
    ) -> StartedRead:
        await self.services.interims.consider(growing, vector, self.shard)
        return self._start_growing(state, growing)

    def _start_growing(self, state: ReadState, growing: Sequence[GrowingReader]) -> StartedRead:
        execution = self.services.execution
        steps = execution.plan(growing, state.read, state.schema, state.filter, state.visibility)
        return execution.start(steps, self.budget, "growing")

    def _collect(self, state: ReadState, sources: list[StartedRead], proceed: _NextStage) -> StartedRead:
        """Pass the sources' results to the next stage, once all have one."""
        results = []
        for source in sources:
            if isinstance(source, PendingRead):
                self._has_waited = True
                return PendingRead(source.reason, partial(_await_sources, state, sources, proceed), state.view)
            results.append(source)
        return proceed(state, results)

    def _start_second_phase(self, phases: PruningPlan, state: ReadState, results: list[ReadResult]) -> StartedRead:
        """Search the segments that the hits of the nearest ones do not rule out."""
        vector = state.read.vector
        assert vector is not None

        def prune() -> ByNode:
            with stage("prune", by="vector bounds", segments=len(phases.others)):
                by_node = phases.left(cast("list[Hits]", results), vector)
                note(pruned=count_pruned(by_node))
            return by_node

        def count_pruned(by_node: ByNode) -> int:
            return len(phases.others) - sum(map(len, by_node.values()))

        def search(by_node: ByNode) -> StartedRead:
            PRUNED_SEGMENTS.inc(count_pruned(by_node))
            sources = self._start_sources(state, by_node, ()) if by_node else []
            return self._collect(state, [*results, *sources], self._merge)

        async def prune_on_thread() -> StartedRead:
            return search(await self.services.runtime.compute.run(carry_profile(prune)))

        if merging_us(results) > INLINE_US_MAX:
            return defer(WaitReason.THREADS, prune_on_thread, state.view)
        return search(prune())

    def _merge_in_order(
        self, by_node: ByNode, growing: Sequence[GrowingReader], state: ReadState, results: list[ReadResult]
    ) -> StartedRead:
        """Merge the first rows of several sources, without those that a newer row in another source replaces."""
        routes, sealed = list(by_node.items()), self.services.sealed
        written = {entry.segment_id: entry.timestamp_max for entry in state.view.manifest.segments}
        newest = [max(map(written.__getitem__, segment_ids)) for _, segment_ids in routes]
        newest.append(TIMESTAMP_MAX)  # of the growing rows

        async def read_sources(read: ShardRead, filter_: Filter, numbers: Sequence[int]) -> list[Any]:
            other = msgspec.structs.replace(state, read=read, filter=filter_)
            sources = [
                sealed.start(other, *routes[number], self.budget)
                if number < len(routes)
                else self._start_growing(other, growing)
                for number in numbers
            ]
            return await finish_all(sources, finish)

        async def merge() -> StartedRead:
            parts = cast("list[QueryResult]", results)
            if growing and len(parts) == len(routes):  # A node of this process has read them with its own rows.
                parts += await read_sources(state.read, state.filter, [len(routes)])
            runtime = self.services.runtime
            found = await merge_first_rows(
                runtime.compute, state.read, state.schema, state.filter, parts, newest, read_sources, runtime.memory
            )
            return self._merge(state, [found])

        return defer(WaitReason.QUERY_NODE, merge, state.view)

    def _merge(self, state: ReadState, results: list[ReadResult]) -> StartedRead:
        counter = _AWAITED if self._has_waited else _INLINE
        counter.value += 1
        if len(results) > 1 and (cost := estimate_merging(results, state.read.order)).time_us > INLINE_US_MAX:
            runtime, merge = self.services.runtime, carry_profile(_merge_sources)
            return defer(
                WaitReason.THREADS, partial(run_charged, runtime.compute, runtime.memory, cost, merge, state, results)
            )
        return _merge_sources(state, results)


type _NextStage = Callable[[ReadState, list[ReadResult]], StartedRead]


async def _await_sources(state: ReadState, sources: list[StartedRead], proceed: _NextStage) -> StartedRead:
    return proceed(state, await finish_all(sources, finish))


def _merge_sources(state: ReadState, results: list[ReadResult]) -> ReadResult:
    merged = results[0]
    if len(results) > 1:
        with stage("reduce", parts=len(results)):
            merged = merge_results(results, state.read)
    import_id = state.view.import_id
    if isinstance(merged, QueryResult):
        return msgspec.structs.replace(merged, read_position=state.position, import_id=import_id)
    return msgspec.structs.replace(merged, import_id=import_id) if import_id else merged


def count_reads() -> tuple[int, int]:
    """Return how many reads of a shard this process has run inline, and how many it has awaited."""
    return int(_INLINE.value), int(_AWAITED.value)


def _are_whole(view: View, by_node: Mapping[int, Sequence[int]]) -> bool:
    """Return whether a single node is asked for all of the sealed segments."""
    return [len(segment_ids) for segment_ids in by_node.values()] == [len(view.manifest.segments)]


def _check_readable(view: View, read: ShardRead) -> None:
    if read.at_timestamp < view.manifest.readable_from:
        raise ReadTimeoutError(f"timestamp {read.at_timestamp} is older than what is kept")
    if 0 < read.living_at_us < view.manifest.expired_us:
        raise ReadTimeoutError(
            "rows that were visible when this read began have since expired (TTL) and their data was purged: "
            "begin again"
        )


def _check_parameters(view: View, vector: VectorQuery, visibility: Visibility) -> None:
    """Reject invalid index parameters only if a visible segment has that index, as Milvus does."""
    seen = (entry for entry in view.manifest.segments if is_seen(entry, visibility))
    if any(index.field_id == vector.field_id for entry in seen for index in entry.indexes):
        raise SearchParameterError(vector.refusal)
