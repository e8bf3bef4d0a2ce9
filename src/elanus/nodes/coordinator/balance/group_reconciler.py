"""Keeps the query nodes in resource groups: decides anew whenever a node or a configuration comes, goes or changes.

The decision is written down for the next lead, which then leaves every node where it is. While there is only the
default group, nothing is written.
"""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.runtime.periodic import Loop, Pace
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.records import GROUPED_NODES, GroupedNodes
from elanus.meta.store import Compare
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.group_assignment import group_nodes
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog


class GroupKeeper:
    """See the module's head."""

    def __init__(self, context: CoordinatorContext, catalog: Catalog, peers: Peers, guard: Compare) -> None:
        self.group_of: dict[int, str] = {}
        """By id of a query node that is here to stay."""
        self._context = context
        self._catalog = catalog
        self._peers = peers
        self._guard = guard
        self._writing = Loop(context.runtime, "resource groups", self._write, Pace(), context.events)
        self._leave: Callable[[], None] | None = None

    async def learn(self) -> None:
        """Go on from where the lead before was."""
        written = await fetch(self._context.meta, GroupedNodes, GROUPED_NODES)
        if written is not None:
            self.group_of = {node_id: name for name, ids in written.record.node_ids.items() for node_id in ids}
        self.decide()

    def start(self) -> None:
        """Follow the nodes from now on."""
        self.decide()
        self._leave = self._peers.changes.subscribe(self.decide)
        self._writing.start()

    def stop(self) -> None:
        """Follow the nodes no longer."""
        if self._leave is not None:
            self._leave()

    def decide(self) -> None:
        """Something has changed."""
        peers = self._peers
        staying = peers.lasting(peers.query) or sorted(peers.query)
        records = {node_id: peers.records.get(node_id) for node_id in staying}
        labels = {node_id: {} if record is None else record.labels for node_id, record in records.items()}
        self.group_of = group_nodes(self._catalog.group_configs, labels, self.group_of)
        self._writing.wake()

    def move(self, source: str, target: str, node_count: int) -> None:
        """Let so many nodes of one group lie in another, until the next decision finds that they may not."""
        for node_id in self.nodes_of(source)[:node_count]:
            self.group_of[node_id] = target

    def nodes_of(self, name: str) -> tuple[int, ...]:
        """The nodes of a group, sorted."""
        return tuple(sorted(node_id for node_id, group in self.group_of.items() if group == name))

    async def _write(self) -> None:
        names = sorted(set(self.group_of.values()) - {DEFAULT_RESOURCE_GROUP})
        record = GroupedNodes(node_ids={name: self.nodes_of(name) for name in names})
        written = await fetch(self._context.meta, GroupedNodes, GROUPED_NODES)
        if record != (GroupedNodes() if written is None else written.record):
            await run(self._context.meta, create_or_replace(written, record), (self._guard,))
