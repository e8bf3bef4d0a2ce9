"""Keeps every sealed segment of a loaded collection on query nodes, and tells the delegators where it is.

`reconcile` compares one collection's desired and actual state and runs the missing steps:

1. Load each segment of the shard's newest manifest on one query node per replica.
2. Tell the delegators to serve that manifest, and which nodes hold its segments.
3. Release the segments that no read can still use.

Step 1 waits only for segments that no live node holds. Any other stays where it is served while `segment_moves` loads
it on its planned node, and the round after that shows the new location.

Shards go through these steps concurrently, as many as a replica has nodes. In a cluster, only new and changed segments
are sent whole. A node that lacks what such a message builds on says so, and is then sent everything.

After an import has committed, all shards finish step 1 first. A record in each WAL then makes Strong reads wait for
step 2, so that none sees the import in one shard and misses it in another. Until then they return the earlier rows.

A dormant collection (`dormancy`) goes through steps 2 and 3 with no view and no segments.

It runs after every change to a manifest, a load record, cluster membership or a channel's owner. If it is interrupted,
the next run completes the work. A shard that has settled is skipped until something that its plan depends on changes.

`held` is this coordinator's view of what the query nodes have loaded: what it told them to load, plus what they
reported when it was elected. A moved segment is released from its old node once no read uses an older manifest. If the
manifest is unchanged it is released immediately: a read that still goes to the old node is rejected, and the delegator
retries it with the new locations.
"""

from __future__ import annotations

import asyncio
from collections import Counter, UserDict
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import msgspec

from elanus.base.errors import CorruptedError, ElanusError, QuarantinedError, UnavailableError, suppress_transient
from elanus.base.runtime.tasks import gather_all, run_concurrently
from elanus.index.registry import plugin_fault, resolve
from elanus.meta.manifests import Head
from elanus.meta.records import Collection, CollectionState, LoadRecord, ShardPointer
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.model.errors import ChannelNotAvailableError, MemoryLimitError
from elanus.model.index import MMAP, IndexDefinition, Warmup, is_mapped, warmup_of
from elanus.model.schema import FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.cluster.membership import ChangeNotifier, Peers
from elanus.nodes.coordinator.balance.cache_reports import CacheReports
from elanus.nodes.coordinator.balance.group_reconciler import GroupReconciler
from elanus.nodes.coordinator.balance.segment_balancer import (
    SEGMENT_WEIGHT,
    Groups,
    Replicas,
    SegmentNodes,
    plan_replicas,
    plan_segment_locations,
    replicas_by_holders,
)
from elanus.nodes.coordinator.balance.segment_moves import Move, SegmentMover, Urgency, match_sources
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.protocols.contracts import (
    Query,
    SegmentLoad,
    ShardStatus,
    ShardTarget,
    ShardWrite,
    Streaming,
    WriteReply,
)
from elanus.nodes.protocols.target_changes import diff_targets
from elanus.objects.store import ObjectNotFoundError
from elanus.segment.memory_estimate import footprint

T = TypeVar("T")

LOAD_BATCH_MAX: Final = 32
"""Segments per load call: large enough for few calls, small enough to report progress."""
SHARDS_AT_ONCE_MAX: Final = 16


class Owners(Protocol):
    """The streaming nodes that serve channels."""

    def delegators(self, pchannel: str) -> tuple[int, ...]:
        """Return the nodes that serve the channel's shards, owner first. Empty if it has no owner."""
        ...

    def lost_follower(self, pchannel: str, node_id: int) -> None:
        """Record that a follower has stopped serving the channel."""
        ...

    async def call_node(self, node_id: int, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Like `call_owner`, but call the streaming node with this id."""
        ...

    async def call_owner(self, pchannel: str, call: Callable[[Streaming], Coroutine[Any, Any, T]]) -> T:
        """Call a channel's owner. Raises UnavailableError if it has none, ReplyLostError if the owner leaves."""
        ...


@dataclass(slots=True)
class ShardState:
    """A shard's newest manifest, the locations of its segments, and the manifest version being served."""

    manifest: Manifest
    pointer: ShardPointer
    locations: SegmentNodes = field(default_factory=dict)
    targets: dict[int, ShardTarget] = field(default_factory=dict)
    """The last target sent to each delegator."""
    served_version: int = -1
    requested: set[tuple[int, int]] = field(default_factory=set)
    """(segment, node) pairs requested in or since the last completed round."""
    surplus: set[tuple[int, int]] = field(default_factory=set)
    """(segment, node) pairs to release in the next round."""
    settled_for: _PlanInputs | None = None
    """The inputs of the last round, if it left no work."""
    served_segments: tuple[SegmentEntry, ...] = ()
    """The segments of `served_version`, unless that is -1."""
    manual_moves: dict[int, int] = field(default_factory=dict)
    """For each segment that an operator is moving, its new node."""
    manual_for: Groups = ()
    """The replicas' nodes at an operator's last move. The shard is not rebalanced while they stay the same."""
    moved_for: tuple[Groups, bool] = ((), True)
    """The replicas' nodes, and whether balancing was on, when the shard's moves were planned."""
    arrivals: set[tuple[int, int]] = field(default_factory=set)
    """(segment, node) pairs that the last plan preferred to the segment's location, until they are shown."""
    has_inherited_view: bool = False
    """Whether a new owner, whose `served_version` is -1, still serves the view that it had as a follower."""
    freed_versions: dict[int, int] = field(default_factory=dict)
    """The last manifest that each follower got while the collection was not loaded."""


class _PlanInputs(NamedTuple):
    """What a shard's placement depends on. `departures` counts the query nodes that have left with their segments."""

    manifest_version: int
    delegators: tuple[int, ...]
    collection: Collection
    load: LoadRecord
    load_id: int
    groups: Groups
    departures: int
    rebalances: bool
    reclaim_pass: int


class _LoadedShard(NamedTuple):
    """A manifest whose segments are loaded, for these delegators. `requested` has the (segment, node) pairs."""

    state: ShardState
    manifest: Manifest
    locations: SegmentNodes
    requested: set[tuple[int, int]]
    partition_ids: tuple[int, ...] | None
    delegators: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LoadedSegment:
    """A segment on a query node: its size, its manifest entry, and the WAL position that its deletes reach.

    `entry` is None if the segment is known only from the node's report at this coordinator's election.
    """

    size_bytes: int
    entry: SegmentEntry | None = None
    deletes_through: Position = ORIGIN
    manifest_version: int = -1

    @property
    def weight(self) -> int:
        """The segment's contribution to its node's load."""
        return SEGMENT_WEIGHT + self.size_bytes


class NodeSegments(UserDict[int, LoadedSegment]):
    """The segments on one query node, by id, and their total `weight`."""

    weight = 0

    def __setitem__(self, segment_id: int, segment: LoadedSegment) -> None:
        self.pop(segment_id, None)
        self.data[segment_id] = segment
        self.weight += segment.weight

    def __delitem__(self, segment_id: int) -> None:
        self.weight -= self.data.pop(segment_id).weight


class Placement:
    """Reconciles the segments loaded on query nodes with the catalog and the manifests.

    `move_ended` is called after each attempt of a move, with its error or None. It is to schedule the next round.
    """

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        owners: Owners,
        peers: Peers,
        node_groups: GroupReconciler,
        term: int,
        move_ended: Callable[[Move, ElanusError | None], None] = lambda *_: None,
    ) -> None:
        self._tasks = context.runtime.tasks
        self._events = context.events
        self._catalog = catalog
        self._owners = owners
        self._peers = peers
        self._node_groups = node_groups
        self.term = term
        self._manifests = context.manifests
        self.shards: dict[str, ShardState] = {}
        self.held: dict[int, NodeSegments] = {}
        self._replicas: dict[int, Replicas] = {}
        self.rebalances = True
        """Whether loaded segments may move only to even out the load."""
        self._progress: dict[int, dict[str, float]] = {}
        """The loaded share of each shard, by collection."""
        self._expected: set[int] = set()
        self._orphans: set[tuple[int, int]] = set()
        self._loading_weight: dict[int, int] = {}
        """Weight of the in-flight loads on each node."""
        self._vacating: dict[str, set[tuple[int, int]]] = {}
        """For each shard that is loading, the (segment, node) pairs that its new plan no longer has."""
        self._releasing: dict[str, ShardState] = {}
        """The shards that have surplus segments."""
        self._unlimited: set[int] = set()
        """Query nodes without a memory limit, whose status a load need not ask for."""
        self._departures = 0
        self.dormant: set[int] = set()
        self._waking: set[int] = set()
        self.open_shard_counts: dict[int, int] = {}
        """The number of shards of each collection that is served and not dormant."""
        self.committing_imports: dict[int, int] = {}
        """By job id, the collection of each import that may have committed and is not shown yet."""
        self._shown_imports: dict[int, int] = {}
        """By collection, the job that was last shown."""
        self._move_ended = move_ended
        self.mover = SegmentMover(context.runtime, context.events, self._load_moved, self._end_move)
        self._cache_reports = CacheReports(context.runtime, peers, lambda: catalog.loads.keys() - self.dormant)
        self._load_changes = ChangeNotifier()
        """Notifies when a view is lost or a move ends, which may make the load of a round obsolete."""

    async def start(self) -> None:
        """Ask the query nodes what they have loaded under earlier leaders."""
        await asyncio.gather(*(self._fetch_loaded_segments(node_id) for node_id in list(self._peers.query)))

    async def _fetch_loaded_segments(self, node_id: int) -> None:
        node = self._peers.query.get(node_id)
        if node is None:
            return  # It left before this task began.
        try:
            status = await self._peers.call_while_member(self._tasks, node_id, node.status())
        except ElanusError as error:
            self._events.info("placement.node_silent", node=node_id, error=error.message)
            return
        self.held[node_id] = NodeSegments({one: LoadedSegment(size_bytes) for one, size_bytes in status.sizes.items()})

    async def release_orphans(self) -> bool:
        """Release orphaned segments: loaded under an earlier leader, or dropped while their node was unreachable.

        Return whether there were none. A segment must be orphaned in two consecutive calls, since a freshly loaded one
        looks orphaned until the node's reply arrives. Nothing is released until every loaded collection is served.
        """
        orphans: set[tuple[int, int]] = set()
        for node_id, node in list(self._peers.query.items()):
            status = await self._peers.call_while_member(self._tasks, node_id, node.status())
            orphans |= {(node_id, segment_id) for segment_id in status.segments}
        orphans -= self._target_pairs()
        if all(self._is_served(collection_id) for collection_id in self._catalog.loads):
            for node_id in sorted({node_id for node_id, _ in orphans & self._orphans}):
                here = orphans & self._orphans
                await self._release_at(node_id, tuple(sorted(one for at, one in here if at == node_id)))
        self._orphans = orphans
        return not orphans

    def _target_pairs(self) -> set[tuple[int, int]]:
        """Return the (node, segment) pairs that were requested or are awaiting release."""
        target = {
            (node_id, segment_id)
            for node_id, segments in self.held.items()
            for segment_id, held in segments.items()
            if held.entry is not None
        }
        for state in self.shards.values():
            target |= {(node_id, segment_id) for segment_id, node_id in state.requested | state.surplus}
        return target

    def _is_served(self, collection_id: int) -> bool:
        if collection_id in self.dormant:
            return True
        known = self._catalog.collections.get(collection_id)
        states = [self.shards.get(vchannel) for vchannel in (() if known is None else known.record.vchannels)]
        return all(state is not None and state.served_version >= 0 for state in states)

    async def shard(self, vchannel: str) -> ShardState | None:
        """Return the shard's state at its newest committed manifest, or None if the shard is dropped or gone."""
        return self._seen(vchannel, await self._manifests.read(vchannel))

    async def shard_as_seen(self, vchannel: str) -> ShardState | None:
        """Like `shard`, but use the cached manifest if there is one. For callers that rerun on each new manifest."""
        return self._seen(vchannel, self._manifests.recent.newest(vchannel) or await self._manifests.read(vchannel))

    def _seen(self, vchannel: str, head: Head | None) -> ShardState | None:
        if head is None or head.pointer.record.dropped:
            return None
        state = self.shards.get(vchannel)
        if state is None:
            state = self.shards[vchannel] = ShardState(head.manifest, head.pointer.record)
        state.manifest, state.pointer = head.manifest, head.pointer.record
        return state

    # --- queries ----------------------------------------------------------------------------------------------------
    async def growing_partitions(self, vchannel: str) -> Set[int]:
        """Ask the shard's owner which partitions have growing rows."""
        return set((await self.owner_status(vchannel)).row_counts)

    async def owner_status(self, vchannel: str) -> ShardStatus:
        """Ask the shard's owner for its state."""
        status: ShardStatus = await self._owners.call_owner(pchannel_of(vchannel), lambda node: node.status(vchannel))
        return status

    async def mark_log(
        self,
        vchannel: str,
        schema_version: int,
        *,
        awaited_version: int = 0,
        precedes_swap: bool = False,
        after_timestamp: int = 0,
    ) -> int:
        """Append an empty record to the shard's WAL and return its timestamp. All later writes have higher ones.

        For the keyword arguments, see `ShardWrite`.
        """
        empty = ShardWrite(
            vchannel=vchannel,
            schema_version=schema_version,
            is_authorized=True,
            awaited_version=awaited_version,
            precedes_swap=precedes_swap,
            after_timestamp=after_timestamp,
        )
        reply: WriteReply = await self._owners.call_owner(pchannel_of(vchannel), lambda owner: owner.write(empty))
        return reply.timestamp

    async def flush_deletes(self, vchannel: str, timestamp: int, *, with_rows: bool = False) -> bool:
        """Return whether the shard's manifest has all deletes up to `timestamp`. If not, start a flush."""
        status = await self.owner_status(vchannel)
        if not (with_rows or status.has_unflushed_deletes) or status.flushed_timestamp >= timestamp:
            return True
        await self._owners.call_owner(pchannel_of(vchannel), lambda owner: owner.flush(vchannel))
        return False

    def forget_delegator(self, vchannel: str, node_id: int) -> None:
        """Forget a delegator's target, because the node has just started or stopped serving the shard."""
        state = self.shards.get(vchannel)
        if state is not None:
            state.targets.pop(node_id, None)
            state.freed_versions.pop(node_id, None)
            if (node_id,) == self._owners.delegators(pchannel_of(vchannel))[:1]:
                state.served_version, state.has_inherited_view = -1, False
                self._load_changes.notify()

    def serving_followers(self, vchannel: str, followers: Sequence[int]) -> tuple[int, ...]:
        """Return the followers that have been sent a target for the shard."""
        state = self.shards.get(vchannel)
        return () if state is None else tuple(one for one in followers if one in state.targets)

    def lacks_views(self, pchannel: str, node_id: int) -> bool:
        """Return whether the node cannot yet serve one of the channel's shards that its owner serves."""
        return any(
            state.served_version >= 0 and node_id not in state.targets and pchannel_of(vchannel) == pchannel
            for vchannel, state in self.shards.items()
        )

    @property
    def is_draining_node(self) -> bool:
        """Whether segments of a draining node are being loaded elsewhere."""
        moves = self.mover.list_moves(self.mover.shards)
        if any(move.source_id in self._peers.draining and self.mover.is_progressing(move) for move in moves):
            return True
        draining = [self._held_by(node_id) for node_id in self._peers.draining]
        loading = (self.shards[vchannel].manifest for vchannel in self._vacating)
        return any(entry.segment_id in held for one in loading for entry in one.segments for held in draining)

    def is_read(self, vchannel: str, version: int) -> bool:
        """Return whether reads may still use a view older than manifest `version`."""
        state = self.shards.get(vchannel)
        return (
            state is not None and state.served_version >= 0 and (state.served_version < version or bool(state.surplus))
        )

    def expect(self, collection_id: int) -> None:
        """Reset a collection's load progress after its load record has changed."""
        self._expected.add(collection_id)
        self._progress.pop(collection_id, None)
        self._forget_dormancy(collection_id)

    def make_dormant(self, collection_id: int) -> None:
        """Have the collection's next round take its views away and release its segments."""
        self._forget_dormancy(collection_id)
        self.dormant.add(collection_id)

    def wake(self, collection_id: int) -> None:
        """Have a dormant collection's next round serve it."""
        self.dormant.remove(collection_id)
        self._waking.add(collection_id)

    def _forget_dormancy(self, collection_id: int) -> None:
        self.dormant.discard(collection_id)
        self._waking.discard(collection_id)
        self.open_shard_counts.pop(collection_id, None)

    def doubt_targets(self, collection: Collection) -> bool:
        """Have settled shards send their targets again, since a delayed call may have taken a view away.

        Return whether there are any.
        """
        states = (self.shards.get(vchannel) for vchannel in collection.vchannels)
        settled = [state for state in states if state is not None and state.settled_for is not None]
        for state in settled:
            state.settled_for = None
            state.targets = {node_id: ShardTarget(manifest=state.manifest, loaded=False) for node_id in state.targets}
        return bool(settled)

    def percentage(self, collection: Collection) -> int:
        """Return a collection's load progress, 0..100."""
        if collection.collection_id in self.dormant or collection.collection_id in self._waking:
            return 100
        states = [self.shards.get(vchannel) for vchannel in collection.vchannels]
        served = all(state is not None and state.served_version >= 0 for state in states)
        if served and collection.collection_id not in self._expected:
            return 100
        return min(99, int(100 * sum(self._progress.get(collection.collection_id, {}).values()) / len(states)))

    def replicas(self, collection: Collection, load: LoadRecord) -> Replicas:
        """Plan the collection's replicas over the current nodes.

        While none of their resource groups has a node, segments stay where they are, so that transferring replicas or
        emptying a group never fails a read.
        """
        members = {name: self._node_groups.nodes_of(name) for name in load.group_of_each}
        before = self._replicas.get(load.collection_id, ())
        if not before and load.replica_count > 1:
            before = replicas_by_holders(self._holders(collection), load.group_of_each, members)
        replicas = plan_replicas(before, load.group_of_each, members, self._peers.zones(), rebalances=self.rebalances)
        if any(one.nodes for one in replicas):
            return replicas
        holding = {node_id for nodes in self._holders(collection) for node_id in nodes}
        return (replicas[0]._replace(nodes=tuple(sorted(holding))), *replicas[1:])

    def _holders(self, collection: Collection) -> list[list[int]]:
        """Return the nodes that hold each of the collection's segments."""
        states = [self.shards.get(vchannel) for vchannel in collection.vchannels]
        entries = (entry for state in states if state is not None for entry in state.manifest.segments)
        holders: dict[int, list[int]] = {entry.segment_id: [] for entry in entries}
        self._add_holders(holders)
        return list(holders.values())

    def _add_holders(self, nodes: Mapping[int, list[int]]) -> None:
        """Append to each segment's list the nodes that hold it."""
        for node_id, segments in self.held.items():
            for segment_id in nodes.keys() & segments.data.keys():
                nodes[segment_id].append(node_id)

    async def check_memory(self, collection: Collection, load: LoadRecord) -> None:
        """Raise MemoryLimitError if the segments still to be loaded exceed a resource group's free memory.

        A group without nodes passes; nodes that join later load the segments. A loaded collection that outgrows the
        memory later is still served, because memory-mapped pages can be reclaimed.
        """
        entries: list[SegmentEntry] = []
        for vchannel in collection.vchannels:
            state = await self.shard(vchannel)
            entries += [] if state is None else entries_to_load(state.manifest, load)
        for name, count in Counter(load.group_of_each).items():
            nodes = [node_id for node_id in self._node_groups.nodes_of(name) if node_id in self._peers.query]
            needed = 0
            for entry in entries:
                there = sum(entry.segment_id in self._held_by(node_id) for node_id in nodes)
                needed += footprint(entry) * max(0, count - there)
            if needed and self._unlimited.isdisjoint(nodes):
                await self._check_capacity(nodes, needed)

    async def _check_capacity(self, nodes: Sequence[int], needed: int) -> None:
        statuses = [
            await self._peers.call_while_member(self._tasks, node_id, self._node(node_id).status()) for node_id in nodes
        ]
        self._unlimited.update(one for one, status in zip(nodes, statuses, strict=True) if not status.memory_bytes_max)
        if not statuses or not self._unlimited.isdisjoint(nodes):
            return
        limit = sum(status.memory_bytes_max for status in statuses)
        predicted = needed + sum(status.memory_bytes for status in statuses)
        if predicted > limit:
            raise MemoryLimitError(predicted, limit)

    # --- reconciliation ---------------------------------------------------------------------------------------------
    async def reconcile(self, collection: Collection, load: LoadRecord | None) -> bool:
        """Bring a collection's shards to the state in the catalog. Return whether no work remains."""
        collection_id, reports = collection.collection_id, self._cache_reports
        if load is None or collection.state is not CollectionState.CREATED:
            await self._unload(collection)
            if collection.state is CollectionState.CREATED:
                await self._free_followers(collection)
            return True
        if collection_id in self.dormant:
            return await self._close(collection)
        await reports.refresh()
        reclaim_pass = reports.reclaim_pass
        has_owners = all(self._owners.delegators(pchannel_of(vchannel)) for vchannel in collection.vchannels)
        try:
            settled = await self._serve(collection, load)
        finally:
            if has_owners:  # Otherwise nothing was planned.
                reports.note_round(collection_id, reclaim_pass, is_open=True)
        return settled and not reclaim_pass and self.mover.shards.keys().isdisjoint(collection.vchannels)

    async def _serve(self, collection: Collection, load: LoadRecord) -> bool:
        """Load and show the shards of an open collection. Return whether they need no further round for now."""
        self._forget_gone()
        for vchannel in collection.vchannels:
            await self.shard_as_seen(vchannel)
        await self._find_inherited_views(collection)
        replicas = self._replicas[collection.collection_id] = self.replicas(collection, load)
        groups = tuple(one.nodes for one in replicas if one.nodes)
        self._withdraw_outdated_moves(collection, groups)
        is_importing = False
        states: list[ShardState] = []

        async def reconcile_shard(vchannel: str) -> None:
            nonlocal is_importing
            state = await self.shard_as_seen(vchannel)
            if state is None:
                return
            states.append(state)
            if collection.collection_id in self.committing_imports.values():
                is_importing = True
            elif not self._is_settled(collection, load, state, groups):
                inputs, state.settled_for = self._inputs(collection, load, state, groups), None
                loaded = await self._load(collection, load, state, state.manifest, groups)
                is_released = await self._show(collection, loaded)
                if is_released and not any(move.is_done for move in self.mover.list_moves([vchannel])):
                    state.settled_for = inputs

        await run_concurrently([partial(reconcile_shard, one) for one in collection.vchannels], _count_at_once(groups))
        if is_importing:
            await self._serve_together(collection, load, groups)  # The next round sees to the rest.
        awaits_moves = any(move.is_awaited for move in self.mover.list_moves(collection.vchannels))
        if collection.collection_id in self._catalog.loads and not awaits_moves:
            self._expected.discard(collection.collection_id)
        if collection.collection_id not in self.dormant:
            self._waking.discard(collection.collection_id)
            self.open_shard_counts[collection.collection_id] = len(collection.vchannels)
        return not is_importing and all(state.settled_for is not None for state in states)

    async def _find_inherited_views(self, collection: Collection) -> None:
        """Ask new owners whether they can serve. If so, their shards need not show a segment before it is warm."""

        async def ask(state: ShardState) -> None:
            with suppress(QuarantinedError), suppress_transient():
                state.has_inherited_view = (await self.owner_status(state.manifest.vchannel)).served_version >= 0

        states = (self.shards[vchannel] for vchannel in collection.vchannels if vchannel in self.shards)
        if moved := [state for state in states if state.served_version < 0 and state.locations]:
            await gather_all([ask(state) for state in moved])

    async def _close(self, collection: Collection) -> bool:
        """Take a dormant collection's views away, and release its segments. Return False if reads still use them.

        Each new manifest is sent to the delegators too: a follower then frees the flushed rows, and a view that this
        coordinator does not know of ends before garbage collection deletes its files.
        """
        self._stop_placing(collection)
        settled = True
        for vchannel in collection.vchannels:
            state = await self.shard_as_seen(vchannel)
            if state is None:
                continue
            state.settled_for = None
            target = ShardTarget(manifest=state.manifest, loaded=False, coordinator_term=self.term)
            for node_id in self._require_delegators(vchannel):
                if state.targets.get(node_id) != target:
                    await self._set_target(state, node_id, target)
            state.locations = {}
            state.served_version, state.served_segments = target.manifest.version, target.manifest.segments
            state.surplus |= state.requested
            state.requested.clear()
            if state.surplus:
                self._releasing[vchannel] = state
            settled &= await self._release(state, state.served_version + 1)
        return settled

    def _stop_placing(self, collection: Collection) -> None:
        """Drop the plans and moves of a collection whose segments are about to be released."""
        self._forget_gone()
        self._progress.pop(collection.collection_id, None)
        self._replicas.pop(collection.collection_id, None)
        self._cache_reports.note_round(collection.collection_id, self._cache_reports.reclaim_pass, is_open=False)
        for vchannel in collection.vchannels:
            self.mover.assign(vchannel, ())
            if vchannel in self.shards:
                self.shards[vchannel].arrivals.clear()

    def _require_delegators(self, vchannel: str) -> tuple[int, ...]:
        delegators = self._owners.delegators(pchannel_of(vchannel))
        if not delegators:
            raise UnavailableError(f"{vchannel} has no owner now")
        return delegators

    def _inputs(self, collection: Collection, load: LoadRecord, state: ShardState, groups: Groups) -> _PlanInputs:
        delegators = self._owners.delegators(pchannel_of(state.manifest.vchannel))
        load_id = self._catalog.load_id(collection.collection_id)
        return _PlanInputs(
            *(state.manifest.version, delegators, collection, load, load_id, groups),
            *(self._departures, self.rebalances, self._cache_reports.reclaim_pass),
        )

    def _is_settled(self, collection: Collection, load: LoadRecord, state: ShardState, groups: Groups) -> bool:
        inputs = self._inputs(collection, load, state, groups)
        is_served = state.served_version >= 0 and all(node_id in state.targets for node_id in inputs.delegators)
        return is_served and state.settled_for == inputs

    async def quarantine(self, collection: Collection, reason: str) -> None:
        """Unload a collection, and have its delegators fail reads with `reason`."""
        for vchannel in collection.vchannels:
            with suppress(CorruptedError, ObjectNotFoundError):
                await self.shard_as_seen(vchannel)
            state = self.shards.get(vchannel)
            if state is not None:
                target = ShardTarget(manifest=state.manifest, loaded=False, quarantine=reason)
                for node_id in self._owners.delegators(pchannel_of(vchannel)):
                    await self._set_target(state, node_id, target)
                state.targets.clear()
        await self._unload(collection)

    def _held_by(self, node_id: int) -> NodeSegments:
        return self.held[node_id] if node_id in self.held else NodeSegments()

    def _forget_gone(self) -> None:
        for node_id in [node_id for node_id in self.held if node_id not in self._peers.query]:
            del self.held[node_id]
            self._departures += 1
        self._unlimited.intersection_update(self._peers.query)

    async def _serve_together(self, collection: Collection, load: LoadRecord, groups: Groups) -> None:
        """Load all shards, and only then show them. If that shows an import, make Strong reads wait in between."""
        heads, job_ids = await self._read_together(collection)
        loaded: list[_LoadedShard] = []

        async def load_shard(state: ShardState, manifest: Manifest) -> None:
            state.settled_for = None
            loaded.append(await self._load(collection, load, state, manifest, groups))

        async def announce(manifest: Manifest) -> None:
            with suppress(QuarantinedError):  # It serves no reads, and the other shards are placed all the same.
                await self.mark_log(
                    manifest.vchannel, collection.schema.version, awaited_version=manifest.version, precedes_swap=True
                )

        await run_concurrently([partial(load_shard, *head) for head in heads], _count_at_once(groups))
        if job_ids:
            await run_concurrently([partial(announce, manifest) for _, manifest in heads], SHARDS_AT_ONCE_MAX)
            self._shown_imports[collection.collection_id] = max(job_ids)
        await run_concurrently([partial(self._show, collection, shard) for shard in loaded], max(1, len(loaded)))
        for job_id in job_ids:
            self.committing_imports.pop(job_id, None)

    async def _read_together(self, collection: Collection) -> tuple[list[tuple[ShardState, Manifest]], list[int]]:
        """Return each shard with its manifest, and the committing imports that have ended in all of those.

        Raises UnavailableError if one has ended in only some, because it committed between two reads.
        """
        states = [await self.shard(vchannel) for vchannel in collection.vchannels]
        heads = [(state, state.manifest) for state in states if state is not None]
        job_ids = []
        for job_id, collection_id in self.committing_imports.items():
            has_ended = {manifest.open_import(job_id) is None for _, manifest in heads}
            if collection_id != collection.collection_id or has_ended == {False}:
                continue
            if len(has_ended) > 1:
                raise UnavailableError(f"import {job_id} is committing")
            job_ids.append(job_id)
        return heads, job_ids

    async def _load(
        self, collection: Collection, load: LoadRecord, state: ShardState, manifest: Manifest, groups: Groups
    ) -> _LoadedShard:
        """Choose nodes for the manifest's segments. Load those that no node holds, and start to move the others."""
        delegators = self._require_delegators(manifest.vchannel)
        desired = entries_to_load(manifest, load)
        if desired and delegators[0] not in state.targets:  # Reads wait for the load instead of failing.
            await self._set_target(state, delegators[0], ShardTarget(manifest=manifest, loaded=True, ready=False))
        if desired and not groups:
            raise UnavailableError(f"there is no query node now in {', '.join(sorted(set(load.group_of_each)))}")
        siblings = self._list_siblings(collection, manifest.vchannel)
        unplanned = [one for one in siblings if one.manifest.vchannel not in self._vacating]
        unsettled = [one for one in unplanned if not self._is_settled(collection, load, one, groups)]
        others = [entry for sibling in unsettled for entry in _unplaced(sibling, load, groups)]
        planned = self._plan(state, desired, others, groups)
        requested = {(segment_id, node_id) for segment_id, nodes in planned.items() for node_id in nodes}
        changed = [entry for entry in desired if not self._is_in_place(state, entry, planned[entry.segment_id])]
        if self._cache_reports.reclaim_pass:
            self._cache_reports.note_plan(has_placed=self._uses_new_copy(state, changed, planned))
        if self._note_arrivals(state, changed, planned):
            for sibling in siblings:  # One move may call for further moves, also in other shards.
                sibling.settled_for = None
        serving, moves = self._plan_moves(collection, state, manifest, changed, planned, groups)
        self.mover.assign(manifest.vchannel, moves)
        locations = planned | serving
        requested.update((segment_id, node_id) for segment_id, nodes in serving.items() for node_id in nodes)
        state.requested |= requested
        self._vacating[manifest.vchannel] = state.requested - requested
        try:
            await self._load_all(collection, manifest, desired, locations)
        finally:
            del self._vacating[manifest.vchannel]
        return _LoadedShard(state, manifest, locations, requested, load.partition_ids, delegators)

    def _list_siblings(self, collection: Collection, vchannel: str) -> list[ShardState]:
        return [self.shards[one] for one in collection.vchannels if one != vchannel and one in self.shards]

    async def _show(self, collection: Collection, shard: _LoadedShard) -> bool:
        """Swap the delegators' views, and release what those no longer have. Return False if reads still use it."""
        state, manifest, locations, requested, partition_ids, delegators = shard
        target = ShardTarget(
            manifest=manifest,
            loaded=True,
            locations=locations,
            partition_ids=partition_ids,
            coordinator_term=self.term,
            import_id=self._shown_imports.get(collection.collection_id, 0),
        )
        self._vacating[manifest.vchannel] = state.requested - requested
        try:
            for node_id in delegators:
                if state.targets.get(node_id) != target:
                    await self._set_target(state, node_id, target)
        finally:
            del self._vacating[manifest.vchannel]
        state.locations = locations
        state.served_version, state.served_segments = manifest.version, manifest.segments
        state.surplus |= state.requested - requested
        if state.surplus:
            self._releasing[manifest.vchannel] = state
        state.requested = requested
        state.arrivals = {(one, node_id) for one, node_id in state.arrivals if node_id not in locations[one]}
        return await self._release(state, state.served_version)

    def _plan(
        self, state: ShardState, target: Sequence[SegmentEntry], others: Sequence[SegmentEntry], groups: Groups
    ) -> SegmentNodes:
        """Choose nodes for the `target` segments. `others` belong to other shards that are still to be placed."""
        if all(len(group) == 1 for group in groups):
            return {entry.segment_id: tuple(node_id for (node_id,) in groups) for entry in target}
        # List the serving location first: a moved segment also stays on its old node until reads there finish.
        current = {entry.segment_id: list(state.locations.get(entry.segment_id, ())) for entry in (*target, *others)}
        self._add_holders(current)
        moves = self.mover.shards.get(state.manifest.vchannel, {})
        for segment_id, node_id in sorted(state.arrivals):
            is_coming = (segment_id, node_id) in moves or segment_id in self._held_by(node_id)
            if is_coming and segment_id in current:
                current[segment_id].insert(0, node_id)
        for segment_id in state.manual_moves.keys() & current.keys():
            current[segment_id].insert(0, state.manual_moves[segment_id])
        loads = dict(self._loading_weight)
        for node_id, segments in self.held.items():
            loads[node_id] = loads.get(node_id, 0) + segments.weight
        for node_id in self._peers.query:
            loads[node_id] = loads.get(node_id, 0) + self.mover.weight_changes[node_id]
        for move in moves.values():
            if move.entry.segment_id not in current and move.source_id is not None:  # It is counted as leaving below.
                loads[move.source_id] = loads.get(move.source_id, 0) + SEGMENT_WEIGHT + move.entry.size_bytes
        leaving = {pair for one in self._releasing.values() for pair in one.surplus}.union(*self._vacating.values())
        leaving |= {(one, node_id) for one, nodes in state.locations.items() if one not in current for node_id in nodes}
        for segment_id, node_id in leaving:
            held = self._held_by(node_id).get(segment_id)
            loads[node_id] = loads.get(node_id, 0) - (0 if held is None else held.weight)
        reports = self._cache_reports
        entries = {entry.segment_id: entry for entry in target} if reports else {}
        return plan_segment_locations(
            {entry.segment_id: entry.size_bytes for entry in target},
            current,
            groups,
            loads,
            others={entry.segment_id: entry.size_bytes for entry in others},
            rooms={one: self._peers.records[one].capacity for one in self._peers.query if one in self._peers.records},
            rebalances=self.rebalances and state.manual_for != groups,
            cached_on=(lambda segment_id: reports.find_nodes(entries[segment_id])) if reports else None,
            reclaims=bool(reports.reclaim_pass),
        )

    # --- moving -----------------------------------------------------------------------------------------------------
    def _is_in_place(self, state: ShardState, entry: SegmentEntry, nodes: tuple[int, ...]) -> bool:
        """Return whether exactly these nodes serve the segment."""
        if state.locations.get(entry.segment_id) != nodes:
            return False
        return all(node_id in self.held and entry.segment_id in self.held[node_id].data for node_id in nodes)

    def _note_arrivals(self, state: ShardState, changed: Sequence[SegmentEntry], planned: SegmentNodes) -> bool:
        """Remember the plan's new locations. Return whether it sends a served segment somewhere new."""
        arrivals = {
            (entry.segment_id, node_id)
            for entry in changed
            for node_id in planned[entry.segment_id]
            if node_id not in state.locations.get(entry.segment_id, planned[entry.segment_id])
        }
        new_arrivals, state.arrivals = arrivals - state.arrivals, arrivals
        return bool(new_arrivals)

    def _uses_new_copy(self, state: ShardState, changed: Sequence[SegmentEntry], planned: SegmentNodes) -> bool:
        """Return whether the plan is the first to give one of these segments to a node that has it cached."""
        return any(
            node_id in self._cache_reports.find_nodes(entry)
            for entry in changed
            for node_id in planned[entry.segment_id]
            if (entry.segment_id, node_id) not in state.requested and entry.segment_id not in self._held_by(node_id)
        )

    def _plan_moves(
        self,
        collection: Collection,
        state: ShardState,
        manifest: Manifest,
        changed: Sequence[SegmentEntry],
        planned: SegmentNodes,
        groups: Groups,
    ) -> tuple[SegmentNodes, list[Move]]:
        """Return the moves that the plan needs, and the nodes that serve their segments meanwhile."""
        holders: dict[int, list[int]] = {entry.segment_id: [] for entry in changed}
        self._add_holders(holders)
        held_entries = [entry for entry in changed if holders[entry.segment_id]]
        if not held_entries:
            return {}, []
        order = msgspec.structs.replace(self._make_order(collection, manifest), is_failover=False, is_move=True)
        is_loading = collection.collection_id in self._expected
        serving: SegmentNodes = {}
        moves: list[Move] = []
        for entry in held_entries:
            segment_id, nodes = entry.segment_id, planned[entry.segment_id]
            shown = state.locations.get(segment_id, ())
            live = sorted(holders[segment_id], key=lambda node_id: node_id not in shown)
            ready = [one for one in nodes if one in live and (one in shown or self._has_files(one, entry))]
            sources = match_sources(nodes, [one for one in nodes if one not in ready], live, groups)
            stand_ins = tuple(one for one in map(sources.get, nodes, nodes) if one is not None)
            if not stand_ins:
                continue  # Only planned nodes hold it, and the round brings them up to date.
            serving[segment_id] = stand_ins
            state.arrivals.update((segment_id, target_id) for target_id in sources)
            for target_id, source_id in sources.items():
                is_in_replica = source_id in groups[nodes.index(target_id)]
                if source_id is None:
                    urgency = Urgency.MISSING_REPLICA
                elif is_in_replica and segment_id not in state.manual_moves:
                    urgency = Urgency.BALANCE
                else:
                    urgency = Urgency.REQUIRED
                is_awaited = is_loading and not is_in_replica and source_id not in self._peers.draining
                is_refresh = target_id in live
                moves.append(Move(entry, order, source_id, target_id, urgency, is_awaited, is_refresh))
        return serving, moves

    def _has_files(self, node_id: int, entry: SegmentEntry) -> bool:
        """Return whether a node that holds the segment needs no further file for this entry, as far as is known."""
        held = self.held[node_id][entry.segment_id].entry
        return held is None or (held.indexes == entry.indexes and held.data_files == entry.data_files)

    def _withdraw_outdated_moves(self, collection: Collection, groups: Groups) -> None:
        """Have the moves that have not started planned again, if the nodes have changed or balancing was suspended."""
        for vchannel in collection.vchannels:
            state = self.shards.get(vchannel)
            if state is not None and state.moved_for != (groups, self.rebalances):
                state.moved_for, state.settled_for = (groups, self.rebalances), None
                self.mover.withdraw(vchannel, lambda move: move.job is None and not move.is_done)

    async def _load_moved(self, move: Move) -> None:
        entry, manifest = move.entry, move.order.manifest
        order = msgspec.structs.replace(move.order, manifest=msgspec.structs.replace(manifest, segments=(entry,)))
        await self._peers.call_while_member(self._tasks, move.target_id, self._node(move.target_id).load(order))
        self.held.setdefault(move.target_id, NodeSegments())[entry.segment_id] = _held(entry, manifest)

    def _end_move(self, move: Move, error: ElanusError | None) -> None:
        if error is None:
            self.shards[move.order.manifest.vchannel].settled_for = None
            self._load_changes.notify()
        self._move_ended(move, error)

    # --- loading ----------------------------------------------------------------------------------------------------
    def _make_order(self, collection: Collection, manifest: Manifest) -> SegmentLoad:
        """Return how the manifest's segments are to be loaded, without any of them."""
        warmups = index_warmup(collection)
        return SegmentLoad(
            schema=collection.schema,
            manifest=msgspec.structs.replace(manifest, segments=()),
            in_memory=tuple(index.index_id for index in collection.indexes if not index.is_mapped),
            in_memory_fields=fields_in_memory(collection),
            metrics=searched_metrics(collection),
            field_warmup=field_warmup(collection),
            index_warmup=warmups,
            is_failover=self._is_failing_over(collection),
            cold_fields=tuple(
                index.field_id for index in collection.indexes if warmups[index.index_id] is Warmup.DISABLE
            ),
            load_id=self._catalog.load_id(collection.collection_id),
            coordinator_term=self.term,
        )

    async def _load_all(
        self, collection: Collection, manifest: Manifest, target: Sequence[SegmentEntry], locations: SegmentNodes
    ) -> None:
        """Load each segment on its nodes with this manifest's indexes and deletes. Nodes load concurrently."""
        by_node: dict[int, list[SegmentEntry]] = {}
        for entry in target:
            for node_id in locations[entry.segment_id]:
                held = self.held[node_id].data.get(entry.segment_id) if node_id in self.held else None
                if held is None or held.deletes_through != manifest.flushed_through or held.entry != entry:
                    by_node.setdefault(node_id, []).append(entry)
        moving_count = sum(move.is_awaited for move in self.mover.list_unfinished([manifest.vchannel]))
        total = max(1, moving_count + sum(map(len, locations.values())))
        progress = self._progress.setdefault(collection.collection_id, {})
        progress[manifest.vchannel] = 1 - (moving_count + sum(map(len, by_node.values()))) / total
        if not by_node:
            return
        order = self._make_order(collection, manifest)

        def is_obsolete(node_id: int) -> bool:
            delays_failover = not order.is_failover and self._is_failing_over(collection)
            return delays_failover or self._have_moved_from(node_id, manifest.vchannel, by_node[node_id])

        def record(node_id: int, entries: Sequence[SegmentEntry]) -> None:
            held = self.held.setdefault(node_id, NodeSegments())
            for entry in entries:
                held[entry.segment_id] = _held(entry, manifest)
            progress[manifest.vchannel] += len(entries) / total

        async def load(node_id: int, entries: Sequence[SegmentEntry]) -> None:
            if self._peers.is_cluster and (advanced := await self._advance(node_id, order, entries)):
                record(node_id, [entry for entry in entries if entry.segment_id in advanced])
                entries = [entry for entry in entries if entry.segment_id not in advanced]
            for start in range(0, len(entries), LOAD_BATCH_MAX):
                batch = tuple(entries[start : start + LOAD_BATCH_MAX])
                whole = msgspec.structs.replace(order, manifest=msgspec.structs.replace(manifest, segments=batch))
                call = self._node(node_id).load(whole)
                with self.mover.yielding(node_id):
                    await self._peers.call_while_member(
                        self._tasks, node_id, call, partial(is_obsolete, node_id), self._load_changes
                    )
                record(node_id, batch)

        with self._counted(by_node):
            await gather_all([load(node_id, entries) for node_id, entries in by_node.items()])

    def _have_moved_from(self, node_id: int, vchannel: str, entries: Sequence[SegmentEntry]) -> bool:
        """Return whether other nodes are ready to replace this one for all these segments."""
        moves = self.mover.list_moves([vchannel])
        moved_ids = {move.entry.segment_id for move in moves if move.is_done and move.source_id == node_id}
        return all(entry.segment_id in moved_ids for entry in entries)

    def _is_failing_over(self, collection: Collection) -> bool:
        """Return whether a loaded collection cannot be read: a segment has lost all its nodes, or a shard its view."""
        if collection.collection_id in self._waking:
            return True
        live_nodes = self._peers.query.keys()
        is_loaded = collection.collection_id not in self._expected
        for vchannel in self.shards.keys() & collection.vchannels:
            state = self.shards[vchannel]
            if is_loaded and state.served_version < 0 and not state.has_inherited_view:
                return True
            if any(map(live_nodes.isdisjoint, set(state.locations.values()))):
                return True
        return False

    async def _advance(self, node_id: int, order: SegmentLoad, entries: Sequence[SegmentEntry]) -> set[int]:
        """Bring the node's segments whose entries have not changed up to date by their ids. Return those ids."""
        by_version: dict[int, list[int]] = {}
        for entry in entries:
            held = self._held_by(node_id).get(entry.segment_id)
            if held is not None and held.entry == entry:
                by_version.setdefault(held.manifest_version, []).append(entry.segment_id)
        advanced: set[int] = set()
        have_moved = partial(self._have_moved_from, node_id, order.manifest.vchannel, entries)
        for version, segment_ids in by_version.items():
            call = self._node(node_id).advance(order, tuple(segment_ids), version)
            unknown_ids = await self._peers.call_while_member(
                self._tasks, node_id, call, have_moved, self._load_changes
            )
            advanced |= set(segment_ids).difference(unknown_ids)
        return advanced

    @contextmanager
    def _counted(self, by_node: Mapping[int, Sequence[SegmentEntry]]) -> Iterator[None]:
        """Count in-flight loads toward their nodes' weights, so that concurrent planning sees them."""
        new = {
            node_id: sum(
                LoadedSegment(entry.size_bytes).weight
                for entry in entries
                if entry.segment_id not in self._held_by(node_id)
            )
            for node_id, entries in by_node.items()
        }
        for node_id, weight in new.items():
            self._loading_weight[node_id] = self._loading_weight.get(node_id, 0) + weight
        try:
            yield
        finally:
            for node_id, weight in new.items():
                self._loading_weight[node_id] -= weight

    def _node(self, node_id: int) -> Query:
        node = self._peers.query.get(node_id)
        if node is None:
            raise UnavailableError(f"node {node_id} has left")
        return node

    async def _set_target(self, state: ShardState, node_id: int, target: ShardTarget) -> None:
        vchannel = target.manifest.vchannel
        ordered = msgspec.structs.replace(target, coordinator_term=self.term)
        base = state.targets.get(node_id)
        change = diff_targets(base, ordered) if base and base.locations and self._peers.is_cluster else None

        async def send(node: Streaming) -> None:
            if change is None or not await node.change_target(change):
                await node.set_target(ordered)

        try:
            await self._owners.call_node(node_id, send)
        except ChannelNotAvailableError:
            self._owners.lost_follower(pchannel_of(vchannel), node_id)
            raise
        state.targets[node_id] = ordered

    # --- releasing --------------------------------------------------------------------------------------------------
    async def _release(self, state: ShardState, version: int) -> bool:
        """Release surplus segments unless reads still use a view below `version`. Return False if any remain."""
        if not state.surplus:
            return True
        vchannel = state.manifest.vchannel
        for node_id in self._owners.delegators(pchannel_of(vchannel)):
            with suppress(QuarantinedError):
                status: ShardStatus = await self._owners.call_node(node_id, lambda node: node.status(vchannel))
                if 0 <= status.pinned_version < version:
                    return False
        for node_id in sorted({node_id for _, node_id in state.surplus}):
            pairs = {pair for pair in state.surplus if pair[1] == node_id}
            if unused := sorted(segment_id for segment_id, _ in pairs - state.requested):
                await self._release_at(node_id, tuple(unused))
            state.surplus -= pairs
        self._releasing.pop(vchannel, None)
        return True

    async def _release_at(self, node_id: int, segment_ids: tuple[int, ...]) -> None:
        node = self._peers.query.get(node_id)
        if node is not None:
            await self._peers.call_while_member(self._tasks, node_id, node.release(segment_ids, self.term))
        for segment_id in segment_ids:
            self._held_by(node_id).pop(segment_id, None)

    async def _unload(self, collection: Collection) -> None:
        self._forget_dormancy(collection.collection_id)
        self._shown_imports.pop(collection.collection_id, None)
        self._stop_placing(collection)
        for vchannel in collection.vchannels:
            state = self.shards.get(vchannel)
            if state is None:
                continue
            if collection.state is CollectionState.CREATED:
                for node_id in list(state.targets):
                    if node_id in self._owners.delegators(pchannel_of(vchannel)):
                        await self._set_target(state, node_id, ShardTarget(manifest=state.manifest, loaded=False))
            state.targets.clear()
            state.served_version, state.has_inherited_view = -1, False
            requested = state.requested | state.surplus
            segments = {segment_id for segment_id, _ in requested}
            for node_id in sorted({*self.held, *(one for _, one in requested)}):
                held = {one for one in segments if one in self._held_by(node_id)}
                here = tuple(sorted(held | {segment_id for segment_id, one in requested if one == node_id}))
                if here:
                    await self._release_at(node_id, here)
            state.locations = {}
            state.requested.clear()
            state.surplus.clear()
            self._releasing.pop(vchannel, None)
            if collection.state is not CollectionState.CREATED:
                del self.shards[vchannel]

    async def _free_followers(self, collection: Collection) -> None:
        """Send an unloaded collection's manifests to the followers, which only then free the rows that were flushed."""
        for vchannel in collection.vchannels:
            followers = self._owners.delegators(pchannel_of(vchannel))[1:]
            state = await self.shard_as_seen(vchannel) if followers else None
            if state is None or state.manifest.flushed_through == ORIGIN:
                continue
            target = ShardTarget(manifest=state.manifest, loaded=False)
            for node_id in followers:
                if state.freed_versions.get(node_id) != target.manifest.version:
                    await self._set_target(state, node_id, target)
                    state.targets.pop(node_id)  # It does not serve the shard.
                    state.freed_versions[node_id] = target.manifest.version


def entries_to_load(manifest: Manifest, load: LoadRecord) -> list[SegmentEntry]:
    """Return the shard's segments in the loaded partitions."""
    chosen = load.partition_ids
    return [entry for entry in manifest.segments if chosen is None or entry.partition_id in chosen]


def _count_at_once(groups: Groups) -> int:
    """Return how many shards load concurrently."""
    return min(SHARDS_AT_ONCE_MAX, max(map(len, groups), default=1))


def _unplaced(state: ShardState, load: LoadRecord, groups: Groups) -> list[SegmentEntry]:
    """Return the shard's segments that are not served from a node of every group."""
    complete = {
        nodes for nodes in set(state.locations.values()) if all(not set(nodes).isdisjoint(group) for group in groups)
    }
    return [one for one in entries_to_load(state.manifest, load) if state.locations.get(one.segment_id) not in complete]


def _held(entry: SegmentEntry, manifest: Manifest) -> LoadedSegment:
    """Describe a segment as loaded from this manifest."""
    return LoadedSegment(entry.size_bytes, entry, manifest.flushed_through, manifest.version)


def fields_in_memory(collection: Collection) -> tuple[int, ...]:
    """Return the vector fields whose columns must not be memory-mapped.

    `mmap.enabled` is looked up on the index that scans the column, then the field, then the collection.
    """
    scanning = {
        index.field_id: index.params
        for index in collection.indexes
        for field in collection.schema.vector_fields
        if index.field_id == field.field_id and MMAP in index.params and not _needs_file(index, field, unknown=True)
    }
    return tuple(
        field.field_id
        for field in collection.schema.vector_fields
        if not is_mapped({**collection.properties, **field.type_params, **scanning.get(field.field_id, {})})
    )


def field_warmup(collection: Collection) -> dict[int, Warmup]:
    """Return each field's warmup policy. A column that an index scans uses that index's policy."""
    vectors = {one.field_id: one for one in collection.schema.vector_fields}
    found: dict[int, Warmup] = {}
    for one in collection.schema.fields:
        key = "warmup.vectorField" if one.field_id in vectors else "warmup.scalarField"
        found[one.field_id] = warmup_of(one.type_params, key, collection.properties)
    for index in collection.indexes:
        if index.field_id in vectors and not _needs_file(index, vectors[index.field_id], unknown=True):
            found[index.field_id] = warmup_of(index.params, "warmup.vectorIndex", collection.properties)
    return found


def index_warmup(collection: Collection) -> dict[int, Warmup]:
    """Return each index's warmup policy."""
    vectors = {field.field_id for field in collection.schema.vector_fields}
    return {
        index.index_id: warmup_of(
            index.params,
            "warmup.vectorIndex" if index.field_id in vectors else "warmup.scalarIndex",
            collection.properties,
        )
        for index in collection.indexes
    }


def searched_metrics(collection: Collection) -> dict[int, str]:
    """Return the search metric of each vector field whose index is built into a file."""
    fields = {field.field_id: field for field in collection.schema.vector_fields}
    return {
        index.field_id: index.metric_type
        for index in collection.indexes
        if index.field_id in fields and _needs_file(index, fields[index.field_id], unknown=False)
    }


def _needs_file(index: IndexDefinition, field: FieldSchema, *, unknown: bool) -> bool:
    """Return whether the index is built into files, or `unknown` if its plug-in is no longer installed."""
    if plugin_fault(index.params, field):
        return unknown
    return resolve(index.params, field).needs_file
