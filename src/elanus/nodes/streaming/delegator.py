"""The shard delegator: searches growing segments locally and sends sealed segments to query nodes.

A read takes the last applied record's timestamp and the matching set of segments (the view) in one step. All its parts
therefore see the same MVCC snapshot, and can run concurrently however long each takes.

*Term check.* A newer owner could have acknowledged writes that this node lacks. So a Strong read first reads the
channel's record, and proceeds only if it still has this node's term (like Raft's read index). Reads that arrive during
a check share the next one. Bounded reads accept a check up to `BOUNDED_STALENESS_S` old. Session reads need one only
for a timestamp above the last applied one, and Eventually reads never do.

*Followers.* A follower instead checks that it has read to the end of the WAL. It can thus expose a record before the
owner knows that the record is stored. So an owner whose WAL can be followed makes Strong reads wait for in-flight
appends, and rejects them while an append's outcome is unknown.

*Query nodes.* A query node must have applied all deletes up to the position in the read. If not, it says so, is sent
the missing deletes, and is called again. If a node lacks a segment or does not respond, the read is retried on the
newest view, and other nodes are preferred for a while. If no other node has the segment, this one is told to load it
immediately, so that reads need not wait for the coordinator to notice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

import msgspec

from elanus.base.errors import (
    CorruptedError,
    QuarantinedError,
    ReplyLostError,
    StorageError,
    UnavailableError,
)
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import HIT_US, run_or_offload
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import note, stage
from elanus.expr import Filter, parse_filter_offloaded
from elanus.index.errors import SearchParameterError
from elanus.model.channel import ORIGIN, Position
from elanus.model.errors import (
    ChannelNotAvailableError,
    CollectionNotLoadedError,
    DeletesBehindError,
    ReadTimeoutError,
    SegmentNotFoundError,
)
from elanus.model.reads import Hits, QueryResult, ShardRead
from elanus.model.schema import CollectionSchema
from elanus.model.segment import SegmentEntry
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import DeleteRange, Query, SegmentLoad, SegmentRead
from elanus.nodes.protocols.profiling import segment_read
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.interim import InterimBuilds
from elanus.nodes.streaming.query_batching import UNBATCHED, QueryNodeCaller
from elanus.nodes.streaming.shard import Shard, View
from elanus.nodes.streaming.term_check import TermCheck
from elanus.objects.store import ObjectNotFoundError
from elanus.search.execute import SegmentExecutor
from elanus.search.fulltext.bm25_stats import apply_local_idf, pin_read_timestamp
from elanus.search.grouping.reduce import merge_searched
from elanus.search.merging.query_results import merge_query_results
from elanus.search.merging.reduce import merging_us
from elanus.search.vector_pruning import ByNode
from elanus.segment.deletes import Deletes, concatenate_deletes
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility

BOUNDED_STALENESS_S: Final = 5.0
READ_ATTEMPTS_MAX: Final = 5
READ_WAIT_S: Final = 10.0
SUSPECT_S: Final = 1.0
_POLL_S: Final = 0.02

_SEGMENTS: Final = METRICS.counter(
    "elanus_read_segments_total",
    "Sealed segments considered by reads, by whether they were searched or pruned.",
    ("outcome",),
)
_SEARCHED: Final = _SEGMENTS.of("searched")
_RULED_OUT: Final = _SEGMENTS.of("ruled_out")

R = TypeVar("R", Hits, QueryResult)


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
        self._sent: dict[tuple[int, str, int], Position] = {}
        self._suspect: dict[int, float] = {}
        self._round_robin = 0
        self.segment_ratio = 0.0
        """See `search.vector_pruning`."""

    async def search(self, read: ShardRead, caller: QueryNodeCaller = UNBATCHED) -> Hits:
        """Return the shard's best hits."""
        vector = read.vector
        assert vector is not None
        _, parts = await self._read(read, caller.before(self._search_growing), caller.search)
        if len(parts) == 1:
            return parts[0]
        with stage("reduce", parts=len(parts)):
            return await run_or_offload(self._compute, merging_us(parts), merge_searched, parts, vector)

    async def query(self, read: ShardRead, caller: QueryNodeCaller = UNBATCHED) -> QueryResult:
        """Return the shard's matching rows in primary key order, or their count."""
        shard, parts = await self._read(read, caller.before(self._query_growing), caller.query)
        position = shard.last_position
        if read.count_only:
            total = sum(part.row_count for part in parts)
            return QueryResult(row_count=total, read_timestamp=parts[0].read_timestamp, read_position=position)
        found = parts[0]
        if len(parts) > 1:
            with stage("reduce", parts=len(parts)):
                found = await run_or_offload(self._compute, merging_us(parts), merge_query_results, parts, read)
        return msgspec.structs.replace(found, read_position=position)

    # --- one read, retried on newer views ---------------------------------------------------------------------------
    async def _read(
        self,
        read: ShardRead,
        growing: Callable[[CollectionSchema, list[GrowingReader], ShardRead, Visibility], Awaitable[R]],
        sealed: Callable[[Query, SegmentRead], Awaitable[R]],
    ) -> tuple[Shard, list[R]]:
        for attempt in range(1, READ_ATTEMPTS_MAX + 1):
            with stage("wait") as span:
                if span is not None:
                    span.note(consistency=read.level.name.title())
                shard = await self._prepare(read)
            try:
                return shard, await self._read_once(shard, read, growing, sealed)
            except CorruptedError as error:
                await self._channel.report_damage(shard, error)
                raise
            except (SegmentNotFoundError, DeletesBehindError) as error:
                if attempt == READ_ATTEMPTS_MAX:
                    await self._channel.report_damage(shard, error)
                await self._clock.sleep(_POLL_S)
        raise UnavailableError(f"{read.vchannel}: its segments keep moving")

    async def _prepare(self, read: ShardRead) -> Shard:
        """Meet the read's consistency level, and return the shard once it has a view to serve."""
        shard = self._channel.shard(read.vchannel)
        term = self._channel.term
        if read.level is ConsistencyLevel.STRONG:
            await self.confirm_newest()
        elif read.level is ConsistencyLevel.BOUNDED:
            await self._term_check.verify_within(term, BOUNDED_STALENESS_S)
        required = max(read.guarantee_timestamp, read.at_timestamp)
        if required > shard.last_timestamp:
            await self._term_check.verify_afresh(term)
            if not self._channel.follows:
                await self._reach(shard, required)
            elif read.at_timestamp > shard.last_timestamp:
                # Only the owner can guarantee that no further record gets a timestamp that low.
                raise ChannelNotAvailableError(read.vchannel)
        if shard.view is None:
            try:
                await self._tasks.timeout(READ_WAIT_S, shard.wait_view())
            except TimeoutError:
                raise ReadTimeoutError(f"{read.vchannel} is not serviceable yet") from None
        if shard.view is None:
            shard.check_quarantine()
            if shard.unloaded_reason:
                raise QuarantinedError(f"the collection is quarantined: {shard.unloaded_reason}")
            raise CollectionNotLoadedError(shard.manifest.collection_id)
        return shard

    async def confirm_newest(self) -> None:
        """Return once this node has applied every write that was acknowledged or exposed before the call."""
        await self._term_check.verify_afresh(self._channel.term)
        if self._channel.log_is_shared and not self._channel.follows:
            # A follower may have exposed a record whose append has not returned here yet.
            await self._channel.settle()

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
        shard.last_timestamp = max(shard.last_timestamp, timestamp)

    async def _read_once(
        self,
        shard: Shard,
        read: ShardRead,
        growing: Callable[[CollectionSchema, list[GrowingReader], ShardRead, Visibility], Awaitable[R]],
        sealed: Callable[[Query, SegmentRead], Awaitable[R]],
    ) -> list[R]:
        shard.check_meaning(read)
        schema = shard.schema
        filter_ = None
        if read.filter and read.terms is None:
            filter_ = await parse_filter_offloaded(
                self._compute, read.filter, schema, read.templates, read.timezone, read.casts
            )
        with shard.pin() as view:
            if view is None:
                raise SegmentNotFoundError(shard.vchannel)
            if shard.schema is not schema:
                shard.check_meaning(read)
                schema, filter_ = shard.schema, None
            _check_readable(view, read)
            timestamp = read.at_timestamp or shard.last_timestamp
            visibility = visibility_of(shard, view, read, timestamp)
            _check_parameters(view, read, visibility)
            readers: list[GrowingReader] = (
                [] if read.ignore_growing else [s.reader() for s in view.growing if s.row_count]
            )
            through = max(view.manifest.flushed_through, shard.deletes.last or ORIGIN)
            with stage("prune") as span:
                by_node = self._segments_by_node(view, visibility, filter_)
                if span is not None:
                    count = len(view.manifest.segments)
                    span.note(segments=count, pruned=count - sum(map(len, by_node.values())))
            narrowed = msgspec.structs.replace(
                read,
                at_timestamp=timestamp,
                partition_ids=visibility.partition_ids,
                dropped_partition_ids=visibility.dropped_partitions,
            )
            # Taken before the first await, because serving a newer view drops the deletes that its manifest holds.
            unsent = {node_id: self._unsent_deletes(shard, view, node_id, through) for node_id in by_node}
            # Growing rows count toward the BM25 statistics even if they are not searched.
            if read.corpus is not None and (view.is_growing or not _are_whole(view, by_node)):
                narrowed = await apply_local_idf(pin_read_timestamp(narrowed, timestamp), self.query)

            def call(chosen: ByNode) -> list[Awaitable[R]]:
                calls: list[Awaitable[R]] = []
                for node_id, segment_ids in chosen.items():
                    _SEARCHED.inc(len(segment_ids))
                    request = SegmentRead(
                        segment_ids=segment_ids,
                        deletes_through=through,
                        read=narrowed,
                        schema_version=schema.version,
                    )
                    calls.append(
                        self._call_query_node(shard, view, node_id, unsent.pop(node_id, None), request, sealed)
                    )
                return calls

            look = None if read.vector is None else view.regions.plan_phases(read.vector, by_node, self.segment_ratio)
            calls = call(by_node if look is None else look.first)
            if readers or not calls:
                # Last, so that the query nodes work while the growing rows are searched here.
                calls.append(growing(schema, readers, narrowed, visibility))
            parts = [await calls[0]] if len(calls) == 1 else list(await asyncio.gather(*calls))
            if look is not None and read.vector is not None:
                with stage("prune", by="vector bounds", segments=len(look.others)):
                    left = await run_or_offload(self._compute, merging_us(parts), look.left, parts, read.vector)
                    pruned = len(look.others) - sum(map(len, left.values()))
                    note(pruned=pruned)
                _RULED_OUT.inc(pruned)
                parts += await asyncio.gather(*call(left))
            return parts

    async def _call_query_node(
        self,
        shard: Shard,
        view: View,
        node_id: int,
        unsent: _UnsentDeletes | None,
        request: SegmentRead,
        sealed: Callable[[Query, SegmentRead], Awaitable[R]],
    ) -> R:
        """Call a query node.

        Raises SegmentNotFoundError if another node should be tried, or DeletesBehindError if this one should be
        retried.
        """
        try:
            node = self._node(node_id)
            await self._send_deletes(view, node_id, unsent)
            try:
                with stage("call") as span:
                    if span is None:
                        return await sealed(node, request)
                    found = await sealed(node, segment_read(request, profiled=True))
                    span.attach(found.profile, f"query node {node_id}")
                    return found
            except DeletesBehindError:
                await self._catch_up(shard, view, node_id, request.segment_ids)
                raise
            except SegmentNotFoundError:
                await self._fetch(shard, view, node_id, request.segment_ids)
                raise
        except (UnavailableError, ReplyLostError, SegmentNotFoundError) as error:
            self._suspect[node_id] = self._clock.monotonic_s() + SUSPECT_S
            raise SegmentNotFoundError(f"at node {node_id}", prefix=error.message) from error

    def _segments_by_node(
        self, view: View, visibility: Visibility, filter_: Filter | None
    ) -> dict[int, tuple[int, ...]]:
        """Choose a node for each segment, rotating over replicas and avoiding nodes that failed recently.

        Segments with no visible row that could match the filter are pruned.
        """
        by_node: dict[int, list[int]] = {}
        self._round_robin += 1
        now_s = self._clock.monotonic_s() if self._suspect else 0.0
        needed = view.ranges.needed(filter_)
        _RULED_OUT.inc(len(view.manifest.segments) - len(needed))
        for entry in needed:
            if not is_seen(entry, visibility):
                continue
            nodes: Sequence[int] = view.locations[entry.segment_id]
            if len(nodes) > 1:
                nodes = [one for one in nodes if one in self._nodes and self._suspect.get(one, 0.0) <= now_s] or nodes
            by_node.setdefault(nodes[self._round_robin % len(nodes)], []).append(entry.segment_id)
        return {node_id: tuple(ids) for node_id, ids in by_node.items()}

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

    async def _send_deletes(self, view: View, node_id: int, unsent: _UnsentDeletes | None) -> None:
        if unsent is None:
            return
        cost_us = HIT_US * sum(map(len, unsent.parts))
        deletes = await run_or_offload(self._compute, cost_us, _concatenate_deletes, unsent)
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

    # --- growing segments -------------------------------------------------------------------------------------------
    async def _search_growing(
        self, schema: CollectionSchema, readers: list[GrowingReader], read: ShardRead, visibility: Visibility
    ) -> Hits:
        assert read.vector is not None
        with stage("growing", segments=len(readers)):
            await self._interims.consider(readers, read.vector)
            return await self._execution.search(readers, read, schema, visibility)

    async def _query_growing(
        self, schema: CollectionSchema, readers: list[GrowingReader], read: ShardRead, visibility: Visibility
    ) -> QueryResult:
        with stage("growing", segments=len(readers)):
            return await self._execution.query(readers, read, schema, visibility)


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


def count_segments(searched: int, ruled_out: int) -> None:
    """Record a read's searched and pruned segments in the metrics."""
    _SEARCHED.inc(searched)
    if ruled_out:
        _RULED_OUT.inc(ruled_out)


def is_seen(entry: SegmentEntry, visibility: Visibility) -> bool:
    """Return whether any row of the segment may be visible to the read."""
    partition_id, chosen = entry.partition_id, visibility.partition_ids
    if partition_id in visibility.dropped_partitions or (chosen is not None and partition_id not in chosen):
        return False
    return entry.timestamp_min <= visibility.timestamp and entry.timestamp_max >= visibility.expire_before


def _are_whole(view: View, by_node: Mapping[int, Sequence[int]]) -> bool:
    """Return whether a single node is asked for all of the sealed segments."""
    return [len(segment_ids) for segment_ids in by_node.values()] == [len(view.manifest.segments)]


def _check_readable(view: View, read: ShardRead) -> None:
    if read.at_timestamp and read.at_timestamp < view.manifest.readable_from:
        raise ReadTimeoutError(f"timestamp {read.at_timestamp} is older than what is kept")
    if read.at_timestamp and 0 < read.living_at_us < view.manifest.expired_us:
        raise ReadTimeoutError(
            "rows that were visible when this read began have since expired (TTL) and their data was purged: "
            "begin again"
        )


def _check_parameters(view: View, read: ShardRead, visibility: Visibility) -> None:
    """Reject invalid index parameters only if a visible segment has that index, as Milvus does."""
    if read.vector is None or not read.vector.refusal:
        return
    seen = (entry for entry in view.manifest.segments if is_seen(entry, visibility))
    if any(index.field_id == read.vector.field_id for entry in seen for index in entry.indexes):
        raise SearchParameterError(read.vector.refusal)


def visibility_of(shard: Shard, view: View, read: ShardRead, timestamp: int) -> Visibility:
    """Return the read's visibility at `timestamp`, restricted to the loaded partitions."""
    partition_ids = read.partition_ids
    if view.partition_ids is not None:
        loaded = set(view.partition_ids)
        partition_ids = tuple(loaded if partition_ids is None else loaded.intersection(partition_ids))
    return Visibility(timestamp, partition_ids, tuple(sorted(shard.dropped_partitions)), read.expire_before)
