"""The query nodes as sources of a shard's read. One in this process reads at once, and any other is called.

A query node must have applied all deletes up to the position in the read. If not, it says so, is sent the missing
deletes, and is called again. If a node lacks a segment or is late, another replica is called
(`cluster.replica_choice`), and if that fails too, the read is retried on the newest view. If no other node has the
segment, this one is told to load it immediately, so that reads need not wait for the coordinator to notice.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec

from elanus.base.errors import (
    CorruptedError,
    ReplyLostError,
    StorageError,
    UnavailableError,
)
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.offload import HIT_US, LoopBudget, run_or_offload
from elanus.base.telemetry.profile import stage
from elanus.expr import Filter
from elanus.model.channel import Position
from elanus.model.errors import (
    DeletesBehindError,
    SegmentNotFoundError,
)
from elanus.model.reads import ShardRead
from elanus.model.schema import CollectionSchema
from elanus.nodes.cluster.replica_choice import Parts, ReplicaChooser
from elanus.nodes.protocols.contracts import DeleteRange, Query, SegmentLoad, SegmentRead
from elanus.nodes.protocols.local_segments import LocalSegments
from elanus.nodes.protocols.profiling import segment_read
from elanus.nodes.streaming.query_batching import QueryNodeCaller
from elanus.nodes.streaming.shard import Shard, View
from elanus.nodes.streaming.shard_plan import UNPRUNED_SEGMENTS_MAX, Route
from elanus.objects.store import ObjectNotFoundError
from elanus.search.merging.costs import estimate_merging, run_charged
from elanus.search.merging.results import merge_results
from elanus.search.pending import PendingRead, ReadResult, StartedRead, WaitReason, defer
from elanus.search.vector_pruning import ByNode
from elanus.segment.deletes import Deletes, concatenate_deletes
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility

PASSED_ON_US_MAX: Final = 200.0
"""The work that a write may do for the next read."""


class ReadState(msgspec.Struct, frozen=True):
    """What all sources of one read share. It is fixed in one step, so they see the same rows however long each takes.

    Sealed segments need the deletes up to `deletes_through`, of which some nodes lack `unsent`.
    """

    shard: Shard
    view: View
    schema: CollectionSchema
    read: ShardRead
    filter: Filter
    visibility: Visibility
    position: Position
    deletes_through: Position
    unsent: dict[int, _UnsentDeletes]
    caller: QueryNodeCaller

    def request_for(self, segment_ids: tuple[int, ...], read: ShardRead) -> SegmentRead:
        """Return what a query node needs to run `read` on these segments."""
        return SegmentRead(
            segment_ids=segment_ids, deletes_through=self.deletes_through, read=read, schema_version=self.schema.version
        )


class SealedSources:
    """Reads the sealed segments of one channel's shards, and sends their deletes to the query nodes."""

    def __init__(self, runtime: Runtime, nodes: Mapping[int, Query], replicas: ReplicaChooser) -> None:
        self._compute = runtime.compute
        self._memory = runtime.memory
        self._nodes = nodes
        self._replicas = replicas
        self._sent: dict[tuple[int, str, int], Position] = {}
        """The position of the last delete that was sent, by node id, vchannel and manifest version."""
        self._read_here: dict[str, int] = {}
        """The shards with unflushed deletes that a node of this process has read since the last one, and that node."""

    def is_local(self, node_id: int) -> bool:
        """Return whether the query node is in this process."""
        return isinstance(self._nodes.get(node_id), LocalSegments)

    def start(self, state: ReadState, node_id: int, segment_ids: tuple[int, ...], budget: LoopBudget) -> StartedRead:
        """Start to read these segments of one node."""
        started = self.start_local(state, node_id, segment_ids, budget, ())
        return self.call(state, node_id, segment_ids, started) if isinstance(started, WaitReason) else started

    def start_local(
        self,
        state: ReadState,
        node_id: int,
        segment_ids: tuple[int, ...],
        budget: LoopBudget,
        growing: Sequence[GrowingReader],
    ) -> StartedRead | WaitReason:
        """Start one plan for a node's segments and the growing ones, or return why the node must be called."""
        node = self._nodes.get(node_id)
        if not isinstance(node, LocalSegments):
            return WaitReason.QUERY_NODE
        if node_id in state.unsent:
            if not self._apply_locally(state.shard, state.view, node_id, state.unsent[node_id], budget):
                return WaitReason.DELETES
            del state.unsent[node_id]
        if state.deletes_through is not state.view.manifest.flushed_through:
            self._read_here[state.read.vchannel] = node_id
        request = state.request_for(segment_ids, state.read)
        try:
            return node.start_read(request, state.filter, state.visibility, budget, growing)
        except SegmentNotFoundError, DeletesBehindError:
            return WaitReason.SEGMENTS  # The call brings the node up to date, or finds another.

    def call(self, state: ReadState, node_id: int, segment_ids: tuple[int, ...], reason: WaitReason) -> PendingRead:
        """Return the read of these segments by a call of their node."""
        return defer(reason, partial(self._call_replicas, state, node_id, segment_ids))

    async def _call_replicas(self, state: ReadState, node_id: int, segment_ids: tuple[int, ...]) -> StartedRead:
        """Read the segments at this query node, or at other replicas if it is late or fails."""
        locations = state.view.locations
        if state.read.corpus is not None:  # The node computes the BM25 statistics, so it needs all segments.
            holders = set.intersection(*[set(locations[segment_id]) for segment_id in segment_ids])
            locations = dict.fromkeys(segment_ids, tuple(sorted(holders)))
        chosen = Parts(node_id, segment_ids, locations.__getitem__)
        results = await self._replicas.read(chosen, partial(self._call_node, state), (SegmentNotFoundError,))
        if len(results) == 1:
            return results[0]
        cost = estimate_merging(results, state.read.order)
        return await run_charged(self._compute, self._memory, cost, merge_results, results, state.read)

    async def _call_node(self, state: ReadState, node_id: int, segment_ids: tuple[int, ...]) -> ReadResult:
        """Call a query node.

        Raises SegmentNotFoundError if another node should be tried, or DeletesBehindError if this one should be
        retried.
        """
        read = msgspec.structs.replace(
            state.read,
            at_timestamp=state.visibility.timestamp,
            partition_ids=state.visibility.partition_ids,
            dropped_partition_ids=state.visibility.dropped_partitions,
        )
        request = state.request_for(segment_ids, read)
        try:
            node = self._node(node_id)
            if node_id in state.unsent:
                await self._send_deletes(state.shard, state.view, node_id, state.unsent.pop(node_id))
            try:
                with stage("call") as span:
                    if span is None:
                        return await state.caller.read(node, request)
                    result = await state.caller.read(node, segment_read(request, profiled=True))
                    span.attach(result.profile, f"query node {node_id}")
                    return result
            except DeletesBehindError:
                await self._catch_up(state.shard, state.view, node_id, segment_ids)
                raise
            except SegmentNotFoundError:
                await self._fetch(state.shard, state.view, node_id, segment_ids)
                raise
        except (UnavailableError, ReplyLostError, SegmentNotFoundError) as error:
            raise SegmentNotFoundError(f"at node {node_id}", prefix=error.message) from error

    def choose_nodes(self, routes: Sequence[Route]) -> ByNode:
        """Choose a node for each segment."""
        if len(routes) == 1 and len(routes[0][0]) == 1:
            return {routes[0][0][0]: routes[0][1]}
        by_node: dict[int, tuple[int, ...]] = {}
        chosen = self._replicas.choose([node_ids for node_ids, _ in routes])
        for node_id, (_, segment_ids) in zip(chosen, routes, strict=True):
            by_node[node_id] = by_node.get(node_id, ()) + segment_ids
        return by_node

    def _node(self, node_id: int) -> Query:
        node = self._nodes.get(node_id)
        if node is None:
            raise SegmentNotFoundError(f"node {node_id}")
        return node

    # --- deletes to query nodes -------------------------------------------------------------------------------------
    def find_unsent(
        self, shard: Shard, view: View, routes: Sequence[Route], through: Position
    ) -> dict[int, _UnsentDeletes]:
        """Return the deletes up to `through` that are neither in the view's manifest nor already sent, by node."""
        unsent = {}
        for node_ids, _ in routes:
            for node_id in node_ids:
                after = self._sent.get((node_id, shard.vchannel, view.manifest.version), view.manifest.flushed_through)
                if through > after and (parts := shard.deletes.parts_between(after, through)):
                    unsent[node_id] = _UnsentDeletes(shard.vchannel, after, through, parts)
        return unsent

    def pass_on_deletes(self, shard: Shard) -> None:
        """After a delete, spare the next read its application, if the shard has been read here since the last one."""
        node_id, view, through = self._read_here.pop(shard.vchannel, None), shard.view, shard.deletes.last
        if node_id is None or view is None or through is None:
            return
        for unsent in self.find_unsent(shard, view, [((node_id,), ())], through).values():
            with suppress(CorruptedError):  # The read reports it.
                self._apply_locally(shard, view, node_id, unsent, LoopBudget(PASSED_ON_US_MAX))

    def _apply_locally(
        self, shard: Shard, view: View, node_id: int, unsent: _UnsentDeletes, budget: LoopBudget
    ) -> bool:
        """Apply the deletes that a node in this process lacks, and return True, unless that would have to wait."""
        node = self._nodes.get(node_id)
        if not isinstance(node, LocalSegments) or not budget.covers(HIT_US * sum(map(len, unsent.parts))):
            return False
        if not node.apply_deletes_now(
            _address_deletes(shard, view, _concatenate_deletes(unsent)), view.locations, budget
        ):
            return False
        self._record_sent(view, node_id, unsent)
        return True

    async def _send_deletes(self, shard: Shard, view: View, node_id: int, unsent: _UnsentDeletes) -> None:
        cost_us = HIT_US * sum(map(len, unsent.parts))
        deletes = await run_or_offload(self._compute, cost_us, _concatenate_deletes, unsent)
        await self._node(node_id).apply_deletes(_address_deletes(shard, view, deletes), tuple(view.locations))
        self._record_sent(view, node_id, unsent)

    def _record_sent(self, view: View, node_id: int, unsent: _UnsentDeletes) -> None:
        key = (node_id, unsent.vchannel, view.manifest.version)
        if key not in self._sent:
            self._sent = {other: at for other, at in self._sent.items() if other[:2] != key[:2]}
        self._sent[key] = unsent.through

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
        read_timestamps=deletes.read_timestamps,
    )


def _address_deletes(shard: Shard, view: View, deletes: DeleteRange) -> DeleteRange:
    """Name the segments that may have the keys, if there are many."""
    if len(view.locations) <= UNPRUNED_SEGMENTS_MAX:
        return deletes
    entries = shard.segments_with_keys(view, deletes.keys.values)
    if entries is None:
        return deletes
    return msgspec.structs.replace(deletes, candidate_ids=tuple(one.segment_id for one in entries))
