"""Refuses a load for which the query nodes lack the memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from elanus.base.runtime.interfaces import Tasks
from elanus.meta.records import Collection, LoadRecord
from elanus.model.errors import MemoryLimitError
from elanus.model.segment import SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.copies import SegmentCopies
from elanus.nodes.coordinator.balance.group_reconciler import GroupReconciler
from elanus.nodes.coordinator.balance.load_orders import entries_to_load
from elanus.nodes.coordinator.balance.segment_loader import require_query_node
from elanus.nodes.coordinator.balance.shards import Shards
from elanus.segment.memory_estimate import footprint


class MemoryCheck:
    """Compares the footprint of a load with the free memory that the query nodes report."""

    def __init__(
        self, tasks: Tasks, peers: Peers, node_groups: GroupReconciler, shards: Shards, copies: SegmentCopies
    ) -> None:
        self._tasks = tasks
        self._peers = peers
        self._node_groups = node_groups
        self._shards = shards
        self._copies = copies
        self._unlimited: set[int] = set()
        """Query nodes without a memory limit, whose status a load need not ask for."""

    async def check(self, collection: Collection, load: LoadRecord) -> None:
        """Raise MemoryLimitError if the segments still to be loaded exceed a resource group's free memory.

        A group without nodes passes; nodes that join later load the segments. A loaded collection that outgrows the
        memory later is still served, because memory-mapped pages can be reclaimed.
        """
        self._unlimited.intersection_update(self._peers.query)
        entries: list[SegmentEntry] = []
        for vchannel in collection.vchannels:
            state = await self._shards.read(vchannel)
            entries += [] if state is None else entries_to_load(state.manifest, load)
        for name, count in Counter(load.group_of_each).items():
            nodes = [node_id for node_id in self._node_groups.nodes_of(name) if node_id in self._peers.query]
            needed = 0
            for entry in entries:
                there = sum(self._copies.holds(node_id, entry.segment_id) for node_id in nodes)
                needed += footprint(entry) * max(0, count - there)
            if needed and self._unlimited.isdisjoint(nodes):
                await self._check_capacity(nodes, needed)

    async def _check_capacity(self, nodes: Sequence[int], needed: int) -> None:
        statuses = [
            await self._peers.call_while_member(self._tasks, node_id, require_query_node(self._peers, node_id).status())
            for node_id in nodes
        ]
        self._unlimited.update(one for one, status in zip(nodes, statuses, strict=True) if not status.memory_bytes_max)
        if not statuses or not self._unlimited.isdisjoint(nodes):
            return
        limit = sum(status.memory_bytes_max for status in statuses)
        predicted = needed + sum(status.memory_bytes for status in statuses)
        if predicted > limit:
            raise MemoryLimitError(predicted, limit)
