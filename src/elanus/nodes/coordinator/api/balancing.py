"""Coordinator handlers by which operators steer the balancing of channels and segments."""

from __future__ import annotations

from collections import Counter
from collections.abc import Set

from elanus.base.errors import UnavailableError
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.records import BALANCING, Balancing, Collection
from elanus.model.errors import BadParameterError, CollectionNotLoadedError
from elanus.model.resource_groups import MoveSegmentsRequest
from elanus.nodes.coordinator.api.base import Service, confirmed, run_shielded, uninterrupted
from elanus.nodes.coordinator.balance.copies import Copy, SegmentCopies
from elanus.nodes.coordinator.balance.segment_balancer import Groups
from elanus.nodes.coordinator.balance.segment_moves import Move
from elanus.nodes.coordinator.balance.shards import ShardState
from elanus.nodes.protocols.balancing import BalanceReport, NodeWork


class BalanceService(Service):
    """Reports what each node holds, suspends balancing, and moves segments on request."""

    @confirmed
    async def balance_report(self) -> BalanceReport:
        leader = self.leader
        channels, placement, draining = leader.channels, leader.placement, leader.peers.draining
        owned = Counter(channels.owners.values())
        followed = Counter(node_id for nodes in channels.followers.values() for node_id in nodes)
        nodes = tuple(
            NodeWork(
                node_id=node_id,
                role=record.role,
                zone=record.zone,
                is_draining=record.draining,
                owned_channels=owned[node_id],
                followed_channels=followed[node_id],
                segments=len(placement.copies.held.get(node_id, ())),
            )
            for node_id, record in sorted(leader.peers.records.items())
            if record.role in ("streaming", "query", "data")
        )
        is_busy = {
            "streaming": any(channels.owners.get(name) in draining for name in channels.successors),
            "query": placement.is_draining_node,
        }
        handing_over = tuple(role for role in is_busy if is_busy[role])
        return BalanceReport(is_suspended=not placement.rebalances, nodes=nodes, handing_over=handing_over)

    async def suspend_balancing(self, is_suspended: bool) -> None:
        await run_shielded(self.leader, self._store_suspension(is_suspended), "suspend_balancing")

    async def _store_suspension(self, is_suspended: bool) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            stored = await fetch(leader.context.meta, Balancing, BALANCING)
            change = create_or_replace(stored, Balancing(is_suspended=is_suspended))
            await run(leader.context.meta, change, (leader.guard,))
            leader.set_rebalancing(not is_suspended)

    @uninterrupted
    async def move_segments(self, request: MoveSegmentsRequest) -> None:
        leader = self.leader
        await leader.confirm()
        record, placement = leader.catalog.collection(request).record, leader.placement
        load = leader.catalog.loads.get(record.collection_id)
        if load is None or placement.percentage(record) < 100:
            raise CollectionNotLoadedError(record.name)
        if record.collection_id not in placement.open_shard_counts:
            leader.wake(record.collection_id)
            await leader.reconcile(record.collection_id)
            if record.collection_id not in placement.open_shard_counts:
                raise UnavailableError(f"{record.name} could not be woken: {leader.load_failure(record.collection_id)}")
        groups = tuple(one.nodes for one in placement.replicas(record, load.record) if one.nodes)
        states = [leader.shards[vchannel] for vchannel in record.vchannels]
        moves = _plan_moves(request, placement.copies, groups, states)
        segment_ids = {copy.segment_id for _, copy in moves}
        with placement.moving(moves, groups):
            failure = await self._wait_for_moves(record, segment_ids)
        if any(request.source_id in state.copies.shown.get(copy.segment_id, ()) for state, copy in moves):
            placement.cancel_moves(states, segment_ids)
            leader.mark(record.collection_id)
            reason = failure or leader.load_failure(record.collection_id) or "the nodes have changed"
            raise UnavailableError(f"not all segments have moved: {reason}")

    async def _wait_for_moves(self, record: Collection, segment_ids: Set[int]) -> str:
        """Start the moves of these segments, and show them once they have ended. Return the error if one fails."""
        leader, mover = self.leader, self.leader.placement.mover

        def list_unfinished() -> list[Move]:
            return [move for move in mover.list_unfinished(record.vchannels) if move.entry.segment_id in segment_ids]

        await leader.reconcile(record.collection_id)
        while True:
            while (moves := list_unfinished()) and not any(move.error for move in moves):
                await mover.wait_for_progress()
            await leader.reconcile(record.collection_id)
            moves = list_unfinished()
            failure = next((move.error for move in moves if move.error), "")
            if failure or not moves:
                return failure


def _plan_moves(
    request: MoveSegmentsRequest, copies: SegmentCopies, groups: Groups, states: list[ShardState]
) -> list[tuple[ShardState, Copy]]:
    """Return the shard and the new copy of each move. Raises BadParameterError."""
    source = request.source_id
    replica = next((nodes for nodes in groups if source in nodes), None)
    if replica is None:
        raise BadParameterError(f"source node {source} is in no replica of the collection")
    others = set(replica) - {source}
    if strangers := set(request.target_ids) - others:
        raise BadParameterError(f"destination node {min(strangers)} is not another node of the source's replica")
    if not others:
        raise BadParameterError(f"node {source} is the only one of its replica")
    shard_of = {one: state for state in states for one, nodes in state.copies.shown.items() if source in nodes}
    if absent := set(request.segment_ids) - shard_of.keys():
        raise BadParameterError(f"segment {min(absent)} of this collection is not served by node {source}")
    weights = {one: copies.weigh_node(one) for one in request.target_ids or others}
    moves = []
    for segment_id in sorted(set(request.segment_ids) or shard_of):
        _, target = min((weight, node_id) for node_id, weight in weights.items())
        held = copies.find(source, segment_id)
        weights[target] += 0 if held is None else held.weight
        moves.append((shard_of[segment_id], Copy(segment_id, target)))
    return moves
