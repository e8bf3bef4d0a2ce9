"""The shard delegator: searches growing segments locally and sends sealed segments to query nodes.

A read takes the last applied record's timestamp and the matching set of segments (the view) in one step. All its parts
therefore see the same MVCC snapshot, and can run concurrently however long each takes.

*One plan, two drivers.* `shard_plan` says which segments a read needs and where they are, and `search.plan` what to do
on each. If nothing must be awaited, `Delegator.read_inline` runs the plan at once, on the growing segments and on those
of query nodes in this process. Otherwise `Delegator.read` pins the view and calls the query nodes, which run the same
plan. `bound_reads` and `prepared_reads` keep the plans of small reads.

*Term check.* A newer owner could have acknowledged writes that this node lacks. So a Strong read first reads the
channel's record, and proceeds only if it still has this node's term (like Raft's read index). Reads that arrive during
a check share the next one. Bounded reads accept a check up to `BOUNDED_STALENESS_S` old. Session reads need one only
for a timestamp above the last applied one, and Eventually reads never do.

*Followers.* A follower instead checks that it has every acknowledged record (`follower`). One that tails the WAL can
expose a record before the owner knows that it is stored, so the owner makes Strong reads wait for in-flight appends,
unless its followers are of the kind that never does (`replication`). While an append's outcome is unknown, the owner
rejects Strong reads.

*Query nodes.* A query node must have applied all deletes up to the position in the read. If not, it says so, is sent
the missing deletes, and is called again. If a node lacks a segment or is late, another replica is called
(`cluster.replica_choice`), and if that fails too, the read is retried on the newest view. If no other node has the
segment, this one is told to load it immediately, so that reads need not wait for the coordinator to notice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from elanus.base.errors import (
    CorruptedError,
    QuarantinedError,
    ReplyLostError,
    StorageError,
    UnavailableError,
    suppress_transient,
)
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import HIT_US, INLINE_US_MAX, LoopBudget, run_or_offload
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import bind_to_profile, discard_stages_after, new_stage, note, stage
from elanus.expr import Filter, parse_filter, parse_filter_offloaded
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.expr.filters import parsing_us
from elanus.index.errors import SearchParameterError
from elanus.model.channel import Position
from elanus.model.errors import (
    ChannelNotAvailableError,
    CollectionNotLoadedError,
    DeletesBehindError,
    ReadTimeoutError,
    SegmentNotFoundError,
    ShardLoadingError,
)
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema
from elanus.model.types import ConsistencyLevel
from elanus.nodes.cluster.replica_choice import Parts, ReplicaChooser
from elanus.nodes.protocols.contracts import DeleteRange, Query, SegmentLoad, SegmentRead
from elanus.nodes.protocols.profiling import segment_read
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.key_filters import KeyFilterLoader
from elanus.nodes.streaming.query_batching import UNBATCHED, QueryNodeCaller
from elanus.nodes.streaming.shard import Shard, View
from elanus.nodes.streaming.shard_plan import UNPRUNED_SEGMENTS_MAX, Route, ShardPlan, is_seen, plan_shard, prunes
from elanus.nodes.streaming.term_check import TermCheck
from elanus.objects.store import ObjectNotFoundError
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_local_idf, pin_read_timestamp
from elanus.search.grouping.reduce import merge_searched
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us
from elanus.search.plan.filtering import FilteredPlan
from elanus.search.vector_pruning import ByNode
from elanus.segment.cache.file_cache import NOT_RESIDENT
from elanus.segment.deletes import Deletes, concatenate_deletes
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility

BOUNDED_STALENESS_S: Final = 5.0
READ_ATTEMPTS_MAX: Final = 5
READ_WAIT_S: Final = 10.0
STATUS_WAIT_S: Final = 1.0
AWAITED_TURNS: Final = 16
"""After a read ran out of its budget and was run again, this many reads of the same segments are not tried inline."""
_POLL_S: Final = 0.02
_STRONG: Final = ConsistencyLevel.STRONG
_BOUNDED: Final = ConsistencyLevel.BOUNDED

_SEGMENTS: Final = METRICS.counter(
    "elanus_read_segments_total",
    "Sealed segments considered by reads, by whether they were searched or pruned.",
    ("outcome",),
)
SEARCHED_SEGMENTS: Final = _SEGMENTS.of("searched")
PRUNED_SEGMENTS: Final = _SEGMENTS.of("ruled_out")
_READS: Final = METRICS.counter(
    "elanus_shard_reads_total",
    "Reads of a shard, by whether they ran inline, as a prepared read, or else awaited threads or query nodes.",
    ("driver",),
)
_INLINE: Final = _READS.of("inline")
_AWAITED: Final = _READS.of("awaited")
PREPARED_READS: Final = _READS.of("prepared")

LocalPlanner: TypeAlias = Callable[[SegmentRead, Filter, Visibility], FilteredPlan[Any] | None]
"""`plan_read` of a query node in this process. Nodes behind an RPC boundary have none."""


class Delegator:
    """Serves reads of one channel's shards."""

    def __init__(
        self,
        runtime: Runtime,
        channel: Channel,
        term_check: TermCheck,
        nodes: Mapping[int, Query],
        execution: SegmentExecutor,
        interims: InterimBuilds,
    ) -> None:
        self._clock = runtime.clock
        self._compute = runtime.compute
        self._tasks = runtime.tasks
        self._channel = channel
        self._term_check = term_check
        self._nodes = nodes
        self._execution = execution
        self._interims = interims
        self._key_filters = KeyFilterLoader(runtime, nodes)
        self._sent: dict[tuple[int, str, int], Position] = {}
        self.replicas = ReplicaChooser(runtime.clock, runtime.tasks, nodes)
        """The delegators of one node share one."""
        self.segment_ratio = 0.0
        """See `search.vector_pruning`."""
        self.followers_confirm: Callable[[], bool] = bool
        """Returns whether every follower obeys `Channel.check_confirmed`."""

    def must_wait(self, read: ShardRead) -> bool:
        """Return whether the read has to `wait` before it may see the shard as it is now."""
        shard = self._channel.shards.get(read.vchannel)
        return shard is None or self.is_behind(shard, read.level, max(read.guarantee_timestamp, read.at_timestamp))

    def is_behind(self, shard: Shard, level: ConsistencyLevel, timestamp: int) -> bool:
        """Like `must_wait`, for a read at this level that has to see `timestamp`."""
        if shard.view is None or level is _STRONG or timestamp > shard.last_timestamp:
            return True
        return level is _BOUNDED and self._term_check.is_older(BOUNDED_STALENESS_S)

    def read_inline(self, read: ShardRead, budget: LoopBudget) -> Any:
        """Return what `read` would, or None if that takes a call, a thread or more than the budget.

        The caller has just finished `wait`, or found that it need not.
        """
        shard = self._channel.shards.get(read.vchannel)
        if shard is None or (plan := self.plan_inline(shard, read)) is None:
            return None
        parts = []
        for name, one in plan.parts:
            if (span := new_stage(name, segments=len(one.readers))) is not None:
                one.record(span)
            try:
                parts.append(one.run_inline(budget))
            except (CorruptedError, *NOT_RESIDENT):
                return None  # The other driver reports the damage, or opens the file.
            if parts[-1] is None:
                plan.shard_plan.awaited_turns = AWAITED_TURNS
                return None
        count_inline(plan.sealed_count, plan.shard_plan.pruned_count)
        return parts[0] if len(parts) == 1 and read.vector is not None else _merge(parts, read, shard.last_position)

    def plan_inline(self, shard: Shard, read: ShardRead, remote: list[RemotePart] | None = None) -> InlinePlan | None:
        """Plan a read of the shard as it is now, or return None if it has to be awaited.

        With `remote`, the sealed segments are not planned here, but appended to it for the caller to send.
        """
        view, vector, schema, filter_ = shard.view, read.vector, shard.schema, MATCH_ALL
        if view is None or read.schema_version != schema.version or read.corpus is not None:
            return None
        if read.filter:
            if parsing_us(read.filter, read.templates) > INLINE_US_MAX:
                return None
            filter_ = parse_filter(read.filter, schema, read.templates, read.timezone, read.casts)
        if read.level is _STRONG:
            self._channel.check_confirmed()
        plan, visibility, routes, through = _bind(shard, view, read, filter_)
        if shard.key_filters.missing:
            self._key_filters.load_soon(shard, view)
        if plan.awaited_turns or (vector is not None and plan.has_regions):
            plan.awaited_turns = max(0, plan.awaited_turns - 1)
            return None
        parts, sealed_count, growing_row_count = [], 0, 0
        for node_ids, segment_ids in routes:
            request = SegmentRead(
                segment_ids=segment_ids, deletes_through=through, read=read, schema_version=schema.version
            )
            sealed_count += len(segment_ids)
            if remote is not None:
                unsent = {one: self._unsent_deletes(shard, view, one, through) for one in node_ids}
                sends = {one: partial(self._send_deletes, shard, view, one, its) for one, its in unsent.items() if its}
                remote.append(RemotePart(node_ids, _at_visibility(request, visibility), sends))
                continue
            plan_read: LocalPlanner | None = getattr(self._nodes.get(node_ids[0]), "plan_read", None)
            if plan_read is None or (sealed := plan_read(request, filter_, visibility)) is None:
                return None
            parts.append(("sealed", sealed))
        growing = () if read.ignore_growing else view.growing_readers()
        if growing or not routes:
            if vector is not None and self._interims.are_due(growing, vector):
                return None
            parts.append(("growing", self._execution.plan(growing, read, schema, filter_, visibility)))
            growing_row_count = sum([reader.row_count for reader in growing])
        return InlinePlan(plan, parts, sealed_count, growing_row_count, prunes(view, filter_), visibility.timestamp)

    async def read(self, read: ShardRead, caller: QueryNodeCaller = UNBATCHED) -> Any:
        """Return the shard's best `Hits`, or a `QueryResult`."""
        for attempt in range(1, READ_ATTEMPTS_MAX + 1):
            with stage("wait") as span:
                if span is not None:
                    span.note(consistency=read.level.name.title())
                if self.must_wait(read):
                    await self.wait(read)
            if (result := self.read_inline(read, LoopBudget(self._execution.inline_us_max))) is not None:
                return result
            if span is not None:
                discard_stages_after(span)
            shard = self._channel.shard(read.vchannel)
            try:
                parts = await self._read_parts(shard, read, caller)
            except CorruptedError as error:
                await self._channel.report_damage(shard, error)
                raise
            except (SegmentNotFoundError, DeletesBehindError) as error:
                if attempt == READ_ATTEMPTS_MAX:
                    await self._channel.report_damage(shard, error)
                await self._clock.sleep(_POLL_S)
            else:
                _AWAITED.inc()
                cost_us = merging_us(parts) if len(parts) > 1 else 0.0
                return await run_or_offload(
                    self._compute, cost_us, bind_to_profile(_merge), parts, read, shard.last_position
                )
        raise UnavailableError(f"{read.vchannel}: its segments keep moving")

    async def wait(self, read: ShardRead) -> None:
        """Meet the read's consistency level, and return once the shard has a view to serve."""
        shard = self._channel.shard(read.vchannel)
        term = self._channel.term
        if read.level is ConsistencyLevel.STRONG:
            await self.confirm_newest()
        elif read.level is ConsistencyLevel.BOUNDED:
            await self._term_check.verify_within(term, BOUNDED_STALENESS_S)
        required = max(read.guarantee_timestamp, read.at_timestamp)
        if required > shard.last_timestamp:
            await self._term_check.verify_any(term)
            if not self._channel.follows:
                await self._reach(shard, required)
            elif read.at_timestamp > shard.last_timestamp:
                # Only the owner can guarantee that no further record gets a timestamp that low.
                raise ChannelNotAvailableError(read.vchannel)
        if shard.view is None:
            try:
                await self._tasks.timeout(READ_WAIT_S, shard.wait_view())
            except TimeoutError:
                kind = ShardLoadingError if await self._is_loading(shard) else ReadTimeoutError
                if shard.view is None:
                    raise kind(f"{read.vchannel} is not serviceable yet") from None
        if shard.view is None:
            shard.check_quarantine()
            if shard.unloaded_reason:
                raise QuarantinedError(f"the collection is quarantined: {shard.unloaded_reason}")
            raise CollectionNotLoadedError(shard.manifest.collection_id)

    async def _is_loading(self, shard: Shard) -> bool:
        """Return whether a query node is loading segments of the shard's collection."""
        for node in list(self._nodes.values()):
            with suppress(TimeoutError), suppress_transient():
                if shard.manifest.collection_id in (await self._tasks.timeout(STATUS_WAIT_S, node.status())).loading:
                    return True
        return False

    async def confirm_newest(self) -> None:
        """Return once this node has applied every write that was acknowledged or exposed before the call."""
        channel = self._channel
        if channel.follows:
            await self._term_check.verify_any(channel.term)
            return
        await self._term_check.verify_afresh(channel.term)
        if self.followers_confirm():
            channel.check_owned()
        elif channel.log_is_shared:
            # A follower may have exposed a record whose append has not returned here yet.
            await channel.settle()

    async def _reach(self, shard: Shard, timestamp: int) -> None:
        """Wait until the shard is complete through `timestamp`: all earlier records are applied, and no more can come.

        If the oracle has not reached the timestamp, waits a limited time for it, unless it is far in the future.
        """
        deadline_s = self._clock.monotonic_s() + READ_WAIT_S
        while not self._channel.stamps.is_granted(timestamp):
            await self._channel.stamps.reserve(1)
            if self._channel.stamps.is_granted(timestamp):
                break
            if self._channel.stamps.is_far_ahead(timestamp) or self._clock.monotonic_s() > deadline_s:
                raise ReadTimeoutError(f"timestamp {timestamp} lies ahead of the cluster's time")
            await self._clock.sleep(_POLL_S)
        self._channel.stamps.raise_floor(timestamp)
        await self._channel.settle()
        shard.advance_to(timestamp)

    async def _read_parts(self, shard: Shard, read: ShardRead, caller: QueryNodeCaller) -> list[Any]:
        """Read the shard's current view, and return the results of its query nodes and of its growing segments."""
        filter_ = MATCH_ALL
        while True:
            schema = shard.schema
            shard.check_meaning(read)
            if read.filter:
                filter_ = await parse_filter_offloaded(
                    self._compute, read.filter, schema, read.templates, read.timezone, read.casts
                )
            if shard.schema is schema:
                break
        if shard.view is None:
            raise SegmentNotFoundError(shard.vchannel)
        if read.level is _STRONG:
            self._channel.check_confirmed()
        with shard.view as view:
            plan, visibility, routes, through = _bind(shard, view, read, filter_)
            if shard.key_filters.missing:
                self._key_filters.load_soon(shard, view)
            PRUNED_SEGMENTS.inc(plan.pruned_count)
            by_node, vector = self._choose_nodes(routes), read.vector
            growing = () if read.ignore_growing else view.growing_readers()
            # Taken before the first await, because serving a newer view drops the deletes that its manifest holds.
            unsent = {one: self._unsent_deletes(shard, view, one, through) for nodes, _ in routes for one in nodes}
            # Growing rows count toward the BM25 statistics even if they are not searched.
            if read.corpus is not None and (view.is_growing or not _are_whole(view, by_node)):
                read = await apply_local_idf(pin_read_timestamp(read, visibility.timestamp), self.read)
            snapshot = _Snapshot(shard, view, schema, read, visibility, through, unsent, caller)
            phases = None if vector is None else view.regions.plan_phases(vector, by_node, self.segment_ratio)
            calls = self._call_query_nodes(snapshot, by_node if phases is None else phases.first)
            if growing or not calls:
                # Last, so that the query nodes work while the growing rows are searched here.
                calls.append(caller.before(self._read_growing)(snapshot, growing))
            parts = await _gather_parts(calls)
            if phases is not None and vector is not None:
                with stage("prune", by="vector bounds", segments=len(phases.others)):
                    left = await run_or_offload(self._compute, merging_us(parts), phases.left, parts, vector)
                    pruned = len(phases.others) - sum(map(len, left.values()))
                    note(pruned=pruned)
                PRUNED_SEGMENTS.inc(pruned)
                parts += await _gather_parts(self._call_query_nodes(snapshot, left))
            return parts

    async def _read_growing(self, snapshot: _Snapshot, readers: Sequence[GrowingReader]) -> list[Any]:
        read = snapshot.read
        with stage("growing", segments=len(readers)):
            if read.vector is not None:
                await self._interims.consider(readers, read.vector)
            return [await self._execution.read(readers, read, snapshot.schema, snapshot.visibility)]

    def _call_query_nodes(self, snapshot: _Snapshot, by_node: ByNode) -> list[Awaitable[Any]]:
        calls: list[Awaitable[Any]] = []
        for node_id, segment_ids in by_node.items():
            SEARCHED_SEGMENTS.inc(len(segment_ids))
            request = SegmentRead(
                segment_ids=segment_ids,
                deletes_through=snapshot.through,
                read=snapshot.read,
                schema_version=snapshot.schema.version,
            )
            calls.append(self._read_sealed(snapshot, node_id, request))
        return calls

    async def _read_sealed(self, snapshot: _Snapshot, node_id: int, request: SegmentRead) -> list[Hits | QueryResult]:
        """Read the segments at this query node, or at other replicas if it is late or fails."""
        locations = snapshot.view.locations
        if request.read.corpus is not None:  # The node computes the BM25 statistics, so it needs all segments.
            holders = [
                one
                for one in locations[request.segment_ids[0]]
                if all(one in locations[id_] for id_ in request.segment_ids)
            ]
            locations = dict.fromkeys(request.segment_ids, tuple(holders))

        def call(at_node: int, segment_ids: tuple[int, ...]) -> Awaitable[Hits | QueryResult]:
            return self._call_query_node(snapshot, at_node, msgspec.structs.replace(request, segment_ids=segment_ids))

        parts = Parts(node_id, request.segment_ids, locations.__getitem__)
        return await self.replicas.read(parts, call, (SegmentNotFoundError,))

    async def _call_query_node(self, snapshot: _Snapshot, node_id: int, request: SegmentRead) -> Hits | QueryResult:
        """Call a query node.

        Raises SegmentNotFoundError if another node should be tried, or DeletesBehindError if this one should be
        retried.
        """
        shard, view, request = snapshot.shard, snapshot.view, _at_visibility(request, snapshot.visibility)
        try:
            node = self._node(node_id)
            await self._send_deletes(shard, view, node_id, snapshot.unsent.pop(node_id, None))
            try:
                with stage("call") as span:
                    if span is None:
                        return await snapshot.caller.read(node, request)
                    found = await snapshot.caller.read(node, segment_read(request, profiled=True))
                    span.attach(found.profile, f"query node {node_id}")
                    return found
            except DeletesBehindError:
                await self._catch_up(shard, view, node_id, request.segment_ids)
                raise
            except SegmentNotFoundError:
                await self._fetch(shard, view, node_id, request.segment_ids)
                raise
        except (UnavailableError, ReplyLostError, SegmentNotFoundError) as error:
            raise SegmentNotFoundError(f"at node {node_id}", prefix=error.message) from error

    def _choose_nodes(self, routes: Sequence[Route]) -> ByNode:
        """Choose a node for each segment."""
        if len(routes) == 1 and len(routes[0][0]) == 1:
            return {routes[0][0][0]: routes[0][1]}
        by_node: dict[int, tuple[int, ...]] = {}
        chosen = self.replicas.choose([node_ids for node_ids, _ in routes])
        for node_id, (_, segment_ids) in zip(chosen, routes, strict=True):
            by_node[node_id] = by_node.get(node_id, ()) + segment_ids
        return by_node

    def _node(self, node_id: int) -> Query:
        node = self._nodes.get(node_id)
        if node is None:
            raise SegmentNotFoundError(f"node {node_id}")
        return node

    # --- deletes to query nodes -------------------------------------------------------------------------------------
    def _unsent_deletes(self, shard: Shard, view: View, node_id: int, through: Position) -> _UnsentDeletes | None:
        """Return the deletes up to `through` that are neither in the view's manifest nor already sent to the node."""
        after = self._sent.get((node_id, shard.vchannel, view.manifest.version), view.manifest.flushed_through)
        parts = shard.deletes.parts_between(after, through) if through > after else []
        return _UnsentDeletes(shard.vchannel, after, through, parts) if parts else None

    async def _send_deletes(self, shard: Shard, view: View, node_id: int, unsent: _UnsentDeletes | None) -> None:
        if unsent is None:
            return
        cost_us = HIT_US * sum(map(len, unsent.parts))
        deletes = await run_or_offload(self._compute, cost_us, _concatenate_deletes, unsent)
        if len(view.locations) > UNPRUNED_SEGMENTS_MAX:
            entries = shard.segments_with_keys(view, deletes.keys.values)
            if entries is not None:
                deletes = msgspec.structs.replace(deletes, candidate_ids=tuple(one.segment_id for one in entries))
        await self._node(node_id).apply_deletes(deletes, tuple(view.locations))
        shard_key = (node_id, deletes.vchannel)
        self._sent = {key: at for key, at in self._sent.items() if key[:2] != shard_key}
        self._sent[(*shard_key, view.manifest.version)] = deletes.through

    async def _catch_up(self, shard: Shard, view: View, node_id: int, segment_ids: tuple[int, ...]) -> None:
        """Have a lagging node load segments and deletes from the manifest's files. The retry sends newer deletes."""
        self._sent.pop((node_id, shard.vchannel, view.manifest.version), None)
        entries = tuple(entry for entry in view.manifest.segments if entry.segment_id in segment_ids)
        manifest = msgspec.structs.replace(view.manifest, segments=entries)
        await self._node(node_id).load(SegmentLoad(schema=shard.schema, manifest=manifest))

    async def _fetch(self, shard: Shard, view: View, node_id: int, segment_ids: tuple[int, ...]) -> None:
        """Have a node load its missing segments that no other node has. Raises SegmentNotFoundError on failure."""
        alone = tuple(one for one in segment_ids if set(view.locations[one]) == {node_id})
        if not alone or shard.view is not view:
            return
        try:
            await self._catch_up(shard, view, node_id, alone)
        except (StorageError, ObjectNotFoundError) as error:
            raise SegmentNotFoundError(f"at node {node_id}", prefix=error.message) from error


class InlinePlan(msgspec.Struct, frozen=True):
    """The plans of each query node's sealed segments and of the growing ones, by the name of their stage."""

    shard_plan: ShardPlan
    parts: list[tuple[str, FilteredPlan[Any]]]
    sealed_count: int
    growing_row_count: int
    is_pruned: bool
    timestamp: int


class RemotePart(msgspec.Struct, frozen=True):
    """A read that each of these query nodes can serve. `send_deletes` has a call for each node that lacks some."""

    node_ids: tuple[int, ...]
    request: SegmentRead
    send_deletes: dict[int, partial[Coroutine[Any, Any, None]]]


def count_inline(searched_count: int, pruned_count: int) -> None:
    """Count a read that ran inline, and the sealed segments that it searched and pruned."""
    _INLINE.value += 1
    SEARCHED_SEGMENTS.value += searched_count
    PRUNED_SEGMENTS.value += pruned_count


def count_prepared(searched_count: int, pruned_count: int) -> None:
    """Like `count_inline`, for a prepared read."""
    PREPARED_READS.value += 1
    SEARCHED_SEGMENTS.value += searched_count
    PRUNED_SEGMENTS.value += pruned_count


def _at_visibility(request: SegmentRead, visibility: Visibility) -> SegmentRead:
    """Return the request with the timestamp and partitions that the delegator has fixed."""
    read = msgspec.structs.replace(
        request.read,
        at_timestamp=visibility.timestamp,
        partition_ids=visibility.partition_ids,
        dropped_partition_ids=visibility.dropped_partitions,
    )
    return msgspec.structs.replace(request, read=read)


class _Snapshot(msgspec.Struct, frozen=True):
    """What all parts of one read share. Sealed segments need the deletes up to `through`, of which each node lacks
    `unsent`."""

    shard: Shard
    view: View
    schema: CollectionSchema
    read: ShardRead
    visibility: Visibility
    through: Position
    unsent: dict[int, _UnsentDeletes | None]
    caller: QueryNodeCaller


async def _gather_parts(calls: Sequence[Awaitable[list[Any]]]) -> list[Any]:
    if len(calls) == 1:
        return await calls[0]
    return [part for parts in await asyncio.gather(*calls) for part in parts]


def _bind(
    shard: Shard, view: View, read: ShardRead, filter_: Filter
) -> tuple[ShardPlan, Visibility, Sequence[Route], Position]:
    """Return the read's plan, what it sees, its sealed segments, and the position up to which those need the deletes.

    Raises if the view cannot serve the read.
    """
    if read.at_timestamp:
        _check_readable(view, read)
    with stage("prune") as span:
        plan = plan_shard(shard, view, read, filter_)
        visibility, routes = plan.bind(read, read.at_timestamp or shard.last_timestamp)
    if span is not None:
        count = len(view.manifest.segments)
        span.note(segments=count, pruned=count - sum(len(segment_ids) for _, segment_ids in routes))
    if read.vector is not None and read.vector.refusal:
        _check_parameters(view, read.vector, visibility)
    flushed, deleted = view.manifest.flushed_through, shard.deletes.last
    return plan, visibility, routes, flushed if deleted is None else max(flushed, deleted)


def _merge(parts: Sequence[Any], read: ShardRead, position: Position) -> Hits | QueryResult:
    """Merge the results of a shard's segments. `position` is that of the shard's last record."""
    result = parts[0]
    if len(parts) > 1:
        with stage("reduce", parts=len(parts)):
            result = merge_query_results(parts, read) if read.vector is None else merge_searched(parts, read.vector)
    merged: Hits | QueryResult = (
        msgspec.structs.replace(result, read_position=position) if read.vector is None else result
    )
    return merged


class _UnsentDeletes(NamedTuple):
    """Delete records of a shard that a node lacks: after < position <= through."""

    vchannel: str
    after: Position
    through: Position
    parts: Sequence[Deletes]


def _concatenate_deletes(unsent: _UnsentDeletes) -> DeleteRange:
    deletes = concatenate_deletes(unsent.parts)
    return DeleteRange(
        vchannel=unsent.vchannel,
        after=unsent.after,
        through=unsent.through,
        keys=deletes.keys,
        timestamps=deletes.timestamps,
        partition_ids=deletes.partition_ids,
    )


def count_reads() -> tuple[int, int]:
    """Return how many reads of a shard this process has run inline, and how many it has awaited."""
    return int(_INLINE.value), int(_AWAITED.value + PREPARED_READS.value)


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
