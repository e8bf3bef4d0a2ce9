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

`copies` records where each segment is, and `segment_loader` calls the query nodes. A moved segment is released from its
old node once no read uses an older manifest. If the manifest is unchanged it is released immediately: a read that still
goes to the old node is rejected, and the delegator retries it with the new locations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec

from elanus.base.errors import CorruptedError, ElanusError, QuarantinedError, UnavailableError, suppress_transient
from elanus.base.runtime.tasks import gather_all, run_concurrently
from elanus.meta.records import Collection, CollectionState, LoadRecord
from elanus.model.channel import ORIGIN, pchannel_of
from elanus.model.errors import ChannelNotAvailableError
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.cache_reports import CacheReports
from elanus.nodes.coordinator.balance.copies import Copy, CopyState, SegmentCopies, weigh
from elanus.nodes.coordinator.balance.group_reconciler import GroupReconciler
from elanus.nodes.coordinator.balance.load_orders import entries_to_load, make_load_order
from elanus.nodes.coordinator.balance.owner_calls import OwnerCalls, Owners
from elanus.nodes.coordinator.balance.segment_balancer import (
    Groups,
    Replicas,
    SegmentNodes,
    plan_replicas,
    plan_segment_locations,
    replicas_by_holders,
)
from elanus.nodes.coordinator.balance.segment_loader import SegmentLoader
from elanus.nodes.coordinator.balance.segment_moves import Move, Urgency, match_sources
from elanus.nodes.coordinator.balance.shards import PlanInputs, Shards, ShardState
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.nodes.protocols.contracts import SegmentLoad, ShardStatus, ShardTarget, Streaming
from elanus.nodes.protocols.target_changes import diff_targets
from elanus.objects.store import ObjectNotFoundError

SHARDS_AT_ONCE_MAX: Final = 16


class _LoadedShard(NamedTuple):
    """A manifest whose segments are loaded, for these delegators."""

    state: ShardState
    manifest: Manifest
    locations: SegmentNodes
    partition_ids: tuple[int, ...] | None
    delegators: tuple[int, ...]


class Placement:
    """Reconciles the segments loaded on query nodes with the catalog and the manifests.

    `move_ended` is called after each attempt of a move, with its error or None. It is to schedule the next round.
    Other modules read the public attributes, and change them only through methods.
    """

    def __init__(
        self,
        context: CoordinatorContext,
        catalog: Catalog,
        owners: Owners,
        peers: Peers,
        node_groups: GroupReconciler,
        term: int,
        move_ended: Callable[[Move, ElanusError | None], None],
    ) -> None:
        self._catalog = catalog
        self._owners = owners
        self._peers = peers
        self._node_groups = node_groups
        self.term = term
        self.shards = Shards(context.manifests)
        self.copies = SegmentCopies()
        self.owner_calls = OwnerCalls(owners)
        self._loader = SegmentLoader(context, peers, self.copies, term, self._end_move)
        self.mover = self._loader.mover
        self._move_ended = move_ended
        self._replicas: dict[int, Replicas] = {}
        self.rebalances = True
        """Whether loaded segments may move only to even out the load."""
        self._progress: dict[int, dict[str, float]] = {}
        """The loaded share of each shard, by collection."""
        self._expected: set[int] = set()
        self.dormant: set[int] = set()
        self._waking: set[int] = set()
        self.open_shard_counts: dict[int, int] = {}
        """The number of shards of each collection that is served and not dormant."""
        self.committing_imports: dict[int, int] = {}
        """By job id, the collection of each import that may have committed and is not shown yet."""
        self._shown_imports: dict[int, int] = {}
        """By collection, the job that was last shown."""
        self._cache_reports = CacheReports(context.runtime, peers, lambda: catalog.loads.keys() - self.dormant)

    async def start(self) -> None:
        """Ask the query nodes what they have loaded under earlier leaders."""
        await self._loader.adopt_loaded()

    async def release_orphans(self) -> bool:
        """Release orphaned segments: loaded under an earlier leader, or dropped while their node was unreachable.

        Return whether there were none. A segment must be orphaned in two consecutive calls. Nothing is released until
        every loaded collection is served.
        """
        orphans = self.copies.find_orphans(await self._loader.fetch_copies())
        if all(self._is_served(collection_id) for collection_id in self._catalog.loads):
            for node_id, segment_ids in self.copies.list_confirmed(orphans):
                await self._loader.release(node_id, segment_ids)
        self.copies.suspect(orphans)
        return not orphans

    def _is_served(self, collection_id: int) -> bool:
        if collection_id in self.dormant:
            return True
        known = self._catalog.collections.get(collection_id)
        states = [self.shards.get(vchannel) for vchannel in (() if known is None else known.record.vchannels)]
        return all(state is not None and state.served_version >= 0 for state in states)

    # --- queries and requests ---------------------------------------------------------------------------------------
    def forget_delegator(self, vchannel: str, node_id: int) -> None:
        """Forget a delegator's target, because the node has just started or stopped serving the shard."""
        state = self.shards.get(vchannel)
        if state is not None:
            state.targets.pop(node_id, None)
            state.freed_versions.pop(node_id, None)
            if (node_id,) == self._owners.delegators(pchannel_of(vchannel))[:1]:
                state.served_version, state.has_inherited_view = -1, False
                self._loader.recheck_loads()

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
        loading = (state.manifest for state in self.shards.values() if self.copies.is_replacing(state.copies))
        return any(
            self.copies.holds(node_id, entry.segment_id)
            for manifest in loading
            for node_id in self._peers.draining
            for entry in manifest.segments
        )

    def set_rebalancing(self, is_on: bool) -> None:
        """Allow or forbid moves that only even out the load."""
        self.rebalances = is_on

    def begin_import(self, job_id: int, collection_id: int) -> None:
        """Have the collection's shards shown together, until they show the import or `end_import` is called."""
        self.committing_imports[job_id] = collection_id

    def end_import(self, job_id: int) -> None:
        """Stop waiting for an import."""
        self.committing_imports.pop(job_id, None)

    @contextmanager
    def moving(self, moves: Sequence[tuple[ShardState, Copy]], groups: Groups) -> Iterator[None]:
        """Have the rounds during the block move each segment to the copy that an operator has chosen."""
        for state, copy in moves:
            state.manual_moves[copy.segment_id] = copy.node_id
            state.manual_for = groups
            state.unsettle()
        try:
            yield
        finally:
            for state, copy in moves:
                state.manual_moves.pop(copy.segment_id, None)

    def cancel_moves(self, states: Sequence[ShardState], segment_ids: Set[int]) -> None:
        """Withdraw the moves of these segments, and have the shards planned again."""
        for state in states:
            self.mover.withdraw(state.manifest.vchannel, lambda move: move.entry.segment_id in segment_ids)
            state.unsettle()

    def note_lost(self, copy: Copy) -> None:
        """Record that a node has released a segment on its own, and have its shard planned again."""
        self.copies.note_lost(copy)
        for state in self.shards.values():
            if any(entry.segment_id == copy.segment_id for entry in state.manifest.segments):
                state.unsettle()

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
            state.unsettle()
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
        return list(self.copies.find_holders(entry.segment_id for entry in entries).values())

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
            await self.shards.read_cached(vchannel)
        await self._find_inherited_views(collection)
        replicas = self._replicas[collection.collection_id] = self.replicas(collection, load)
        groups = tuple(one.nodes for one in replicas if one.nodes)
        self._withdraw_outdated_moves(collection, groups)
        is_importing = False
        states: list[ShardState] = []

        async def reconcile_shard(vchannel: str) -> None:
            nonlocal is_importing
            state = await self.shards.read_cached(vchannel)
            if state is None:
                return
            states.append(state)
            if collection.collection_id in self.committing_imports.values():
                is_importing = True
            elif not self._is_settled(collection, load, state, groups):
                state.unsettle()
                inputs, revision = self._inputs(collection, load, state, groups), state.revision
                loaded = await self._load(collection, load, state, state.manifest, groups)
                is_released = await self._show(collection, loaded)
                has_moved = any(move.is_done for move in self.mover.list_moves([vchannel]))
                if is_released and not has_moved and state.revision == revision:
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
                state.has_inherited_view = (await self.owner_calls.status(state.manifest.vchannel)).served_version >= 0

        states = (self.shards[vchannel] for vchannel in collection.vchannels if vchannel in self.shards)
        if moved := [state for state in states if state.served_version < 0 and state.copies.shown]:
            await gather_all([ask(state) for state in moved])

    async def _close(self, collection: Collection) -> bool:
        """Take a dormant collection's views away, and release its segments. Return False if reads still use them.

        Each new manifest is sent to the delegators too: a follower then frees the flushed rows, and a view that this
        coordinator does not know of ends before garbage collection deletes its files.
        """
        self._stop_placing(collection)
        settled = True
        for vchannel in collection.vchannels:
            state = await self.shards.read_cached(vchannel)
            if state is None:
                continue
            state.unsettle()
            target = ShardTarget(manifest=state.manifest, loaded=False, coordinator_term=self.term)
            for node_id in self._require_delegators(vchannel):
                if state.targets.get(node_id) != target:
                    await self._set_target(state, node_id, target)
            self.copies.withdraw(state.copies)
            state.served_version, state.served_segments = target.manifest.version, target.manifest.segments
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
                self.copies.set_arrivals(self.shards[vchannel].copies, set())

    def _require_delegators(self, vchannel: str) -> tuple[int, ...]:
        delegators = self._owners.delegators(pchannel_of(vchannel))
        if not delegators:
            raise UnavailableError(f"{vchannel} has no owner now")
        return delegators

    def _inputs(self, collection: Collection, load: LoadRecord, state: ShardState, groups: Groups) -> PlanInputs:
        delegators = self._owners.delegators(pchannel_of(state.manifest.vchannel))
        load_id = self._catalog.load_id(collection.collection_id)
        return PlanInputs(
            *(state.manifest.version, delegators, collection, load, load_id, groups),
            *(self.copies.departures, self.rebalances, self._cache_reports.reclaim_pass),
        )

    def _is_settled(self, collection: Collection, load: LoadRecord, state: ShardState, groups: Groups) -> bool:
        inputs = self._inputs(collection, load, state, groups)
        is_served = state.served_version >= 0 and all(node_id in state.targets for node_id in inputs.delegators)
        return is_served and state.settled_for == inputs

    async def quarantine(self, collection: Collection, reason: str) -> None:
        """Unload a collection, and have its delegators fail reads with `reason`."""
        for vchannel in collection.vchannels:
            with suppress(CorruptedError, ObjectNotFoundError):
                await self.shards.read_cached(vchannel)
            state = self.shards.get(vchannel)
            if state is not None:
                target = ShardTarget(manifest=state.manifest, loaded=False, quarantine=reason)
                for node_id in self._owners.delegators(pchannel_of(vchannel)):
                    await self._set_target(state, node_id, target)
                state.targets.clear()
        await self._unload(collection)

    def _forget_gone(self) -> None:
        for node_id in self.copies.held.keys() - self._peers.query.keys():
            self.copies.drop_node(node_id)

    async def _serve_together(self, collection: Collection, load: LoadRecord, groups: Groups) -> None:
        """Load all shards, and only then show them. If that shows an import, make Strong reads wait in between."""
        heads, job_ids = await self._read_together(collection)
        loaded: list[_LoadedShard] = []

        async def load_shard(state: ShardState, manifest: Manifest) -> None:
            state.unsettle()
            loaded.append(await self._load(collection, load, state, manifest, groups))

        async def announce(manifest: Manifest) -> None:
            with suppress(QuarantinedError):  # It serves no reads, and the other shards are placed all the same.
                await self.owner_calls.mark_log(
                    manifest.vchannel, collection.schema.version, awaited_version=manifest.version, precedes_swap=True
                )

        await run_concurrently([partial(load_shard, *head) for head in heads], _count_at_once(groups))
        if job_ids:
            await run_concurrently([partial(announce, manifest) for _, manifest in heads], SHARDS_AT_ONCE_MAX)
            self._shown_imports[collection.collection_id] = max(job_ids)
        await run_concurrently([partial(self._show, collection, shard) for shard in loaded], max(1, len(loaded)))
        for job_id in job_ids:
            self.end_import(job_id)

    async def _read_together(self, collection: Collection) -> tuple[list[tuple[ShardState, Manifest]], list[int]]:
        """Return each shard with its manifest, and the committing imports that have ended in all of those.

        Raises UnavailableError if one has ended in only some, because it committed between two reads.
        """
        states = [await self.shards.read(vchannel) for vchannel in collection.vchannels]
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
        unplanned = [one for one in siblings if not self.copies.is_replacing(one.copies)]
        unsettled = [one for one in unplanned if not self._is_settled(collection, load, one, groups)]
        others = [entry for sibling in unsettled for entry in _unplaced(sibling, load, groups)]
        planned = self._plan(state, desired, others, groups)
        is_in_place = self.copies.is_in_place
        changed = [one for one in desired if not is_in_place(state.copies, one.segment_id, planned[one.segment_id])]
        if self._cache_reports.reclaim_pass:
            self._cache_reports.note_plan(has_placed=self._uses_new_copy(state, changed, planned))
        if self._note_arrivals(state, changed, planned):
            for sibling in siblings:  # One move may call for further moves, also in other shards.
                sibling.unsettle()
        serving, moves = self._plan_moves(collection, state, manifest, changed, planned, groups)
        self.mover.assign(manifest.vchannel, moves)
        locations = planned | serving
        self.copies.request(state.copies, planned, serving)
        with self.copies.replacing(state.copies):
            await self._load_all(collection, manifest, desired, locations)
        return _LoadedShard(state, manifest, locations, load.partition_ids, delegators)

    def _list_siblings(self, collection: Collection, vchannel: str) -> list[ShardState]:
        return [self.shards[one] for one in collection.vchannels if one != vchannel and one in self.shards]

    async def _show(self, collection: Collection, shard: _LoadedShard) -> bool:
        """Swap the delegators' views, and release what those no longer have. Return False if reads still use it."""
        state, manifest, locations, partition_ids, delegators = shard
        target = ShardTarget(
            manifest=manifest,
            loaded=True,
            locations=locations,
            partition_ids=partition_ids,
            coordinator_term=self.term,
            import_id=self._shown_imports.get(collection.collection_id, 0),
        )
        with self.copies.replacing(state.copies):
            for node_id in delegators:
                if state.targets.get(node_id) != target:
                    await self._set_target(state, node_id, target)
        self.copies.show(state.copies, locations)
        state.served_version, state.served_segments = manifest.version, manifest.segments
        return await self._release(state, state.served_version)

    def _plan(
        self, state: ShardState, target: Sequence[SegmentEntry], others: Sequence[SegmentEntry], groups: Groups
    ) -> SegmentNodes:
        """Choose nodes for the `target` segments. `others` belong to other shards that are still to be placed."""
        if all(len(group) == 1 for group in groups):
            return {entry.segment_id: tuple(node_id for (node_id,) in groups) for entry in target}
        moves = self.mover.shards.get(state.manifest.vchannel, {})
        current = self.copies.rank_nodes(state.copies, [entry.segment_id for entry in (*target, *others)], moves)
        for segment_id in state.manual_moves.keys() & current.keys():
            current[segment_id].insert(0, state.manual_moves[segment_id])
        moved = {node_id: self.mover.weight_changes[node_id] for node_id in self._peers.query}
        for move in moves.values():
            if move.entry.segment_id not in current and move.source_id is not None:  # It also counts as not kept.
                moved[move.source_id] = moved.get(move.source_id, 0) + weigh(move.entry)
        reports = self._cache_reports
        entries = {entry.segment_id: entry for entry in target} if reports else {}
        return plan_segment_locations(
            {entry.segment_id: entry.size_bytes for entry in target},
            current,
            groups,
            self.copies.predict_weights(state.copies, current, moved),
            others={entry.segment_id: entry.size_bytes for entry in others},
            rooms={one: self._peers.records[one].capacity for one in self._peers.query if one in self._peers.records},
            rebalances=self.rebalances and state.manual_for != groups,
            cached_on=(lambda segment_id: reports.find_nodes(entries[segment_id])) if reports else None,
            reclaims=bool(reports.reclaim_pass),
        )

    # --- moving -----------------------------------------------------------------------------------------------------
    def _note_arrivals(self, state: ShardState, changed: Sequence[SegmentEntry], planned: SegmentNodes) -> bool:
        """Remember the plan's new locations. Return whether it sends a served segment somewhere new."""
        shown = state.copies.shown
        arrivals = {
            Copy(entry.segment_id, node_id)
            for entry in changed
            for node_id in planned[entry.segment_id]
            if node_id not in shown.get(entry.segment_id, planned[entry.segment_id])
        }
        has_new = not arrivals <= state.copies.arrivals
        self.copies.set_arrivals(state.copies, arrivals)
        return has_new

    def _uses_new_copy(self, state: ShardState, changed: Sequence[SegmentEntry], planned: SegmentNodes) -> bool:
        """Return whether the plan is the first to give one of these segments to a node that has it cached."""
        for entry in changed:
            for node_id in planned[entry.segment_id]:
                copy_state = self.copies.state_of(state.copies, Copy(entry.segment_id, node_id))
                is_new = copy_state in (None, CopyState.RELEASING) and not self.copies.holds(node_id, entry.segment_id)
                if is_new and node_id in self._cache_reports.find_nodes(entry):
                    return True
        return False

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
        holders = self.copies.find_holders(entry.segment_id for entry in changed)
        held_entries = [entry for entry in changed if holders[entry.segment_id]]
        if not held_entries:
            return {}, []
        order = msgspec.structs.replace(self._make_order(collection, manifest), is_failover=False, is_move=True)
        is_loading = collection.collection_id in self._expected
        serving: SegmentNodes = {}
        moves: list[Move] = []
        for entry in held_entries:
            segment_id, nodes = entry.segment_id, planned[entry.segment_id]
            shown = state.copies.shown.get(segment_id, ())
            live = sorted(holders[segment_id], key=lambda node_id: node_id not in shown)
            ready = [one for one in nodes if one in live and (one in shown or self._has_files(one, entry))]
            sources = match_sources(nodes, [one for one in nodes if one not in ready], live, groups)
            stand_ins = tuple(one for one in map(sources.get, nodes, nodes) if one is not None)
            if not stand_ins:
                continue  # Only planned nodes hold it, and the round brings them up to date.
            serving[segment_id] = stand_ins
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
        arrivals = {Copy(move.entry.segment_id, move.target_id) for move in moves}
        self.copies.set_arrivals(state.copies, state.copies.arrivals | arrivals)
        return serving, moves

    def _has_files(self, node_id: int, entry: SegmentEntry) -> bool:
        """Return whether a node that holds the segment needs no further file for this entry, as far as is known."""
        held = self.copies.held[node_id][entry.segment_id].entry
        return held is None or (held.indexes == entry.indexes and held.data_files == entry.data_files)

    def _withdraw_outdated_moves(self, collection: Collection, groups: Groups) -> None:
        """Have the moves that have not started planned again, if the nodes have changed or balancing was suspended."""
        for vchannel in collection.vchannels:
            state = self.shards.get(vchannel)
            if state is not None and state.moved_for != (groups, self.rebalances):
                state.moved_for = groups, self.rebalances
                state.unsettle()
                self.mover.withdraw(vchannel, lambda move: move.job is None and not move.is_done)

    def _end_move(self, move: Move, error: ElanusError | None) -> None:
        if error is None:
            self.shards[move.order.manifest.vchannel].unsettle()
        self._move_ended(move, error)

    # --- loading ----------------------------------------------------------------------------------------------------
    def _make_order(self, collection: Collection, manifest: Manifest) -> SegmentLoad:
        """Return how the manifest's segments are to be loaded, without any of them."""
        load_id = self._catalog.load_id(collection.collection_id)
        is_failover = self._is_failing_over(collection)
        return make_load_order(collection, manifest, is_failover=is_failover, load_id=load_id, term=self.term)

    async def _load_all(
        self, collection: Collection, manifest: Manifest, target: Sequence[SegmentEntry], locations: SegmentNodes
    ) -> None:
        """Load each segment on its nodes with this manifest's indexes and deletes. Nodes load concurrently."""
        by_node = self.copies.find_outdated(manifest, target, locations)
        moving_count = sum(move.is_awaited for move in self.mover.list_unfinished([manifest.vchannel]))
        total = max(1, moving_count + sum(map(len, locations.values())))
        progress = self._progress.setdefault(collection.collection_id, {})
        progress[manifest.vchannel] = 1 - (moving_count + sum(map(len, by_node.values()))) / total
        if not by_node:
            return
        order = self._make_order(collection, manifest)

        def delays_failover() -> bool:
            return not order.is_failover and self._is_failing_over(collection)

        def note_progress(count: int) -> None:
            progress[manifest.vchannel] += count / total

        await self._loader.load(order, by_node, delays_failover=delays_failover, note_progress=note_progress)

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
            if any(map(live_nodes.isdisjoint, set(state.copies.shown.values()))):
                return True
        return False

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
        """Release what no view has, unless reads still use a view below `version`. Return False if any remain."""
        if not state.copies.releasing:
            return True
        vchannel = state.manifest.vchannel
        for node_id in self._owners.delegators(pchannel_of(vchannel)):
            with suppress(QuarantinedError):
                status: ShardStatus = await self._owners.call_node(node_id, lambda node: node.status(vchannel))
                if 0 <= status.pinned_version < version:
                    return False
        for node_id, segment_ids in self.copies.list_releasable(state.copies):
            if segment_ids:
                await self._loader.release(node_id, segment_ids)
            self.copies.finish_release(state.copies, node_id)
        return True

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
            for node_id, segment_ids in self.copies.list_all(state.copies):
                await self._loader.release(node_id, segment_ids)
            self.copies.clear(state.copies)
            if collection.state is not CollectionState.CREATED:
                del self.shards[vchannel]

    async def _free_followers(self, collection: Collection) -> None:
        """Send an unloaded collection's manifests to the followers, which only then free the rows that were flushed."""
        for vchannel in collection.vchannels:
            followers = self._owners.delegators(pchannel_of(vchannel))[1:]
            state = await self.shards.read_cached(vchannel) if followers else None
            if state is None or state.manifest.flushed_through == ORIGIN:
                continue
            target = ShardTarget(manifest=state.manifest, loaded=False)
            for node_id in followers:
                if state.freed_versions.get(node_id) != target.manifest.version:
                    await self._set_target(state, node_id, target)
                    state.targets.pop(node_id)  # It does not serve the shard.
                    state.freed_versions[node_id] = target.manifest.version


def _count_at_once(groups: Groups) -> int:
    """Return how many shards load concurrently."""
    return min(SHARDS_AT_ONCE_MAX, max(map(len, groups), default=1))


def _unplaced(state: ShardState, load: LoadRecord, groups: Groups) -> list[SegmentEntry]:
    """Return the shard's segments that are not served from a node of every group."""
    complete = {
        nodes for nodes in set(state.copies.shown.values()) if all(not set(nodes).isdisjoint(group) for group in groups)
    }
    return [
        one for one in entries_to_load(state.manifest, load) if state.copies.shown.get(one.segment_id) not in complete
    ]
