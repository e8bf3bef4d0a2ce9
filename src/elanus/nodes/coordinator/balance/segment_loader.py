"""The coordinator's calls that load and release segments on query nodes. Each outcome goes to `SegmentCopies`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.tasks import gather_all
from elanus.model.segment import SegmentEntry
from elanus.nodes.cluster.membership import ChangeNotifier, Peers
from elanus.nodes.coordinator.balance.copies import Copy, SegmentCopies
from elanus.nodes.coordinator.balance.load_orders import with_segments
from elanus.nodes.coordinator.balance.segment_moves import Move, SegmentMover
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.protocols.contracts import Query, SegmentLoad

LOAD_BATCH_MAX: Final = 32
"""Segments per load call: large enough for few calls, small enough to report progress."""


def require_query_node(peers: Peers, node_id: int) -> Query:
    """Return the query node. Raises UnavailableError if it has left."""
    node = peers.query.get(node_id)
    if node is None:
        raise UnavailableError(f"node {node_id} has left")
    return node


class SegmentLoader:
    """Loads what a round waits for, and has `mover` load the rest. `move_ended` is called after each attempt."""

    def __init__(
        self,
        context: CoordinatorContext,
        peers: Peers,
        copies: SegmentCopies,
        term: int,
        move_ended: Callable[[Move, ElanusError | None], None],
    ) -> None:
        self._tasks = context.runtime.tasks
        self._events = context.events
        self._peers = peers
        self._copies = copies
        self._term = term
        self._move_ended = move_ended
        self.mover = SegmentMover(context.runtime, context.events, self._load_moved, self._end_move)
        self._changes = ChangeNotifier()

    async def adopt_loaded(self) -> None:
        """Ask the query nodes what they have loaded under earlier leaders."""
        await asyncio.gather(*(self._adopt(node_id) for node_id in list(self._peers.query)))

    async def _adopt(self, node_id: int) -> None:
        node = self._peers.query.get(node_id)
        if node is None:
            return  # It left before this task began.
        try:
            status = await self._peers.call_while_member(self._tasks, node_id, node.status())
        except ElanusError as error:
            self._events.info("placement.node_silent", node=node_id, error=error.message)
            return
        self._copies.adopt(node_id, status.sizes)

    async def fetch_copies(self) -> set[Copy]:
        """Return the copies that the query nodes have now."""
        reported: set[Copy] = set()
        for node_id, node in list(self._peers.query.items()):
            status = await self._peers.call_while_member(self._tasks, node_id, node.status())
            reported.update(Copy(segment_id, node_id) for segment_id in status.segments)
        return reported

    async def load(
        self,
        order: SegmentLoad,
        by_node: Mapping[int, Sequence[SegmentEntry]],
        *,
        delays_failover: Callable[[], bool],
        note_progress: Callable[[int], None],
    ) -> None:
        """Load the segments on their nodes, which work concurrently. `note_progress` gets each number that is done.

        A call is given up once moves have replaced its node, or if `delays_failover` holds after a `recheck_loads`.
        """
        manifest = order.manifest

        def is_obsolete(node_id: int) -> bool:
            return delays_failover() or self._have_moved_from(node_id, manifest.vchannel, by_node[node_id])

        def record(node_id: int, entries: Sequence[SegmentEntry]) -> None:
            self._copies.note_loaded(node_id, entries, manifest)
            note_progress(len(entries))

        async def load_on(node_id: int, entries: Sequence[SegmentEntry]) -> None:
            if self._peers.is_cluster and (advanced := await self._advance(node_id, order, entries)):
                record(node_id, [entry for entry in entries if entry.segment_id in advanced])
                entries = [entry for entry in entries if entry.segment_id not in advanced]
            for start in range(0, len(entries), LOAD_BATCH_MAX):
                batch = entries[start : start + LOAD_BATCH_MAX]
                call = require_query_node(self._peers, node_id).load(with_segments(order, batch))
                with self.mover.yielding(node_id):
                    await self._peers.call_while_member(
                        self._tasks, node_id, call, partial(is_obsolete, node_id), self._changes
                    )
                record(node_id, batch)

        with self._copies.loading(by_node):
            await gather_all([load_on(node_id, entries) for node_id, entries in by_node.items()])

    def recheck_loads(self) -> None:
        """Have the calls of `load` check whether they have become obsolete."""
        self._changes.notify()

    def _have_moved_from(self, node_id: int, vchannel: str, entries: Sequence[SegmentEntry]) -> bool:
        """Return whether other nodes are ready to replace this one for all these segments."""
        moves = self.mover.list_moves([vchannel])
        moved_ids = {move.entry.segment_id for move in moves if move.is_done and move.source_id == node_id}
        return all(entry.segment_id in moved_ids for entry in entries)

    async def _advance(self, node_id: int, order: SegmentLoad, entries: Sequence[SegmentEntry]) -> set[int]:
        """Bring the node's segments whose entries have not changed up to date by their ids. Return those ids."""
        by_version: dict[int, list[int]] = {}
        for entry in entries:
            held = self._copies.find(node_id, entry.segment_id)
            if held is not None and held.entry == entry:
                by_version.setdefault(held.manifest_version, []).append(entry.segment_id)
        advanced: set[int] = set()
        have_moved = partial(self._have_moved_from, node_id, order.manifest.vchannel, entries)
        for version, segment_ids in by_version.items():
            call = require_query_node(self._peers, node_id).advance(order, tuple(segment_ids), version)
            unknown_ids = await self._peers.call_while_member(self._tasks, node_id, call, have_moved, self._changes)
            advanced |= set(segment_ids).difference(unknown_ids)
        return advanced

    async def _load_moved(self, move: Move) -> None:
        entry, order = move.entry, move.order  # A later round may replace both during the call.
        call = require_query_node(self._peers, move.target_id).load(with_segments(order, [entry]))
        await self._peers.call_while_member(self._tasks, move.target_id, call)
        self._copies.note_loaded(move.target_id, [entry], order.manifest)

    def _end_move(self, move: Move, error: ElanusError | None) -> None:
        if error is None:
            self.recheck_loads()
        self._move_ended(move, error)

    async def release(self, node_id: int, segment_ids: tuple[int, ...]) -> None:
        """Release the segments on the node, unless it has left."""
        node = self._peers.query.get(node_id)
        if node is not None:
            await self._peers.call_while_member(self._tasks, node_id, node.release(segment_ids, self._term))
        self._copies.note_released(node_id, segment_ids)
