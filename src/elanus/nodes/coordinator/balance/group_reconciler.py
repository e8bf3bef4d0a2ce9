"""Assigns query nodes to resource groups, again whenever a node or a configuration changes.

`group_nodes` is a pure function. Every group first gets its requested nodes, as far as there are enough; no group keeps
more than its limit; the remaining nodes go to the default group. A node that may stay in its group stays.

`GroupReconciler` stores the assignment, so that the next coordinator moves no node. It stores nothing while only the
default group exists.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.meta.catalog import create_or_replace, fetch, run
from elanus.meta.records import GROUPED_NODES, GroupedNodes
from elanus.meta.store import Compare
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP, ResourceGroupConfig
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog

Labels = Mapping[str, str]


class GroupReconciler:
    """Keeps the assignment of query nodes to resource groups current and stored."""

    def __init__(self, context: CoordinatorContext, catalog: Catalog, peers: Peers, guard: Compare) -> None:
        self.group_of: dict[int, str] = {}
        """Group name by id, for query nodes that are not draining."""
        self._context = context
        self._catalog = catalog
        self._peers = peers
        self._guard = guard
        self._writing = Loop(context.runtime, "resource groups", self._write, LoopSchedule(), context.events)
        self._leave: Callable[[], None] | None = None

    async def learn(self) -> None:
        """Load the assignment stored by the previous leader."""
        written = await fetch(self._context.meta, GroupedNodes, GROUPED_NODES)
        if written is not None:
            self.group_of = {node_id: name for name, ids in written.record.node_ids.items() for node_id in ids}
        self.decide()

    def start(self) -> None:
        """Start watching membership changes."""
        self.decide()
        self._leave = self._peers.changes.subscribe(self.decide)
        self._writing.start()

    def stop(self) -> None:
        """Stop watching membership changes."""
        if self._leave is not None:
            self._leave()

    def decide(self) -> None:
        """Recompute the assignment."""
        peers = self._peers
        staying = peers.non_draining(peers.query) or sorted(peers.query)
        records = {node_id: peers.records.get(node_id) for node_id in staying}
        labels = {node_id: {} if record is None else record.labels for node_id, record in records.items()}
        self.group_of = group_nodes(self._catalog.group_configs, labels, self.group_of)
        self._writing.wake()

    def move(self, source: str, target: str, node_count: int) -> None:
        """Move `node_count` nodes between groups. The next `decide` reverts moves that the configurations forbid."""
        for node_id in self.nodes_of(source)[:node_count]:
            self.group_of[node_id] = target

    def nodes_of(self, name: str) -> tuple[int, ...]:
        """Return the sorted ids of a group's nodes."""
        return tuple(sorted(node_id for node_id, group in self.group_of.items() if group == name))

    async def _write(self) -> None:
        names = sorted(set(self.group_of.values()) - {DEFAULT_RESOURCE_GROUP})
        record = GroupedNodes(node_ids={name: self.nodes_of(name) for name in names})
        written = await fetch(self._context.meta, GroupedNodes, GROUPED_NODES)
        if record != (GroupedNodes() if written is None else written.record):
            await run(self._context.meta, create_or_replace(written, record), (self._guard,))


def accepts(config: ResourceGroupConfig, labels: Labels) -> bool:
    """Return whether a node with these labels may belong to the group."""
    return config.node_labels.items() <= labels.items()


def group_nodes(
    configs: Mapping[str, ResourceGroupConfig], nodes: Mapping[int, Labels], before: Mapping[int, str]
) -> dict[int, str]:
    """Return each node's group, given its labels and the assignment `before`. `configs` includes the default group."""
    return _Grouping(configs, nodes, before).decide()


class _Grouping:
    """One assignment. `_home` holds the groups that nodes may stay in, `_needed` the nodes that meet a minimum."""

    def __init__(
        self, configs: Mapping[str, ResourceGroupConfig], nodes: Mapping[int, Labels], before: Mapping[int, str]
    ) -> None:
        self._configs = configs
        self._nodes = nodes
        self._home = {
            node: before[node]
            for node in sorted(nodes)
            if before.get(node) in configs and accepts(configs[before[node]], nodes[node])
        }
        self._needed: dict[int, str] = {}

    def decide(self) -> dict[int, str]:
        """Return each node's group."""
        have = Counter[str]()
        for node, name in self._home.items():
            if have[name] < self._configs[name].node_count_min:
                have[name] += 1
                self._needed[node] = name
        self._fill_shortfalls(have)
        return self._assign_others(have)

    def _fill_shortfalls(self, have: Counter[str]) -> None:
        """Assign nodes to the group with the largest shortfall, until no shortfall can be reduced."""
        missing = Counter({name: config.node_count_min - have[name] for name, config in self._configs.items()})
        missing = +missing
        while missing and len(self._needed) < len(self._nodes):
            name = max(missing, key=lambda one: (missing[one], one))
            beyond_help = self._add_node_to(name)
            for one in beyond_help:
                missing.pop(one, None)
            if not beyond_help:
                have[name] += 1
                missing[name] -= 1
                missing = +missing

    def _add_node_to(self, name: str) -> set[str]:
        """Give a group one more node along the shortest augmenting path: each group passes a node to the one before it,
        and the last takes a spare node. Return the groups searched if there is no path, or else an empty set."""
        reached, row = {name}, [name]
        takes: dict[str, tuple[str, int]] = {}
        for last in row:
            config = self._configs[last]
            spare = [one for one in self._nodes if one not in self._needed and accepts(config, self._nodes[one])]
            if spare:
                self._pass_on(last, self._best_for(last, spare), takes)
                return set()
            for node, owner in self._needed.items():
                if owner not in reached and accepts(config, self._nodes[node]):
                    reached.add(owner)
                    row.append(owner)
                    takes[owner] = (last, node)
        return reached

    def _pass_on(self, last: str, node: int, takes: Mapping[str, tuple[str, int]]) -> None:
        self._needed[node] = last
        while last in takes:
            last, node = takes[last]
            self._needed[node] = last

    def _best_for(self, name: str, spare: list[int]) -> int:
        """Pick a spare node. Prefer one without another group, then one from a group above its limit, then one from a
        group in the transfer rules, then one from the group with the most spare nodes."""
        to_spare = Counter(self._home[one] for one in self._home if one not in self._needed)
        held = to_spare + Counter(self._needed.values())

        def rank(node: int) -> tuple[int, int, int]:
            home = self._home.get(node)
            if home in (None, name):
                return 0, 0, node
            if held[home] > self._configs[home].node_count_max:
                return 1, -to_spare[home], -node
            return 2 if self._is_named(home, name) else 3, -to_spare[home], -node

        return min(spare, key=rank)

    def _is_named(self, source: str, target: str) -> bool:
        """Return whether either group's transfer rules prefer moving nodes from `source` to `target`."""
        return source in self._configs[target].transfer_from or target in self._configs[source].transfer_to

    def _assign_others(self, have: Counter[str]) -> dict[int, str]:
        assigned = dict(self._needed)
        free = {name: config.node_count_max - have[name] for name, config in self._configs.items()}
        others = [node for node in sorted(self._nodes) if node not in assigned]
        for node in others:
            home = self._home.get(node)
            if home is not None and free[home] > 0:
                assigned[node] = home
                free[home] -= 1
        for node in others:
            if node not in assigned:
                assigned[node] = self._new_home(node, free)
                free[assigned[node]] -= 1
        return assigned

    def _new_home(self, node: int, free: Mapping[str, int]) -> str:
        """Pick a group for a node: one in the transfer rules, or else the one with the most free capacity."""
        home = self._home.get(node)
        open_to_it = [name for name in free if free[name] > 0 and accepts(self._configs[name], self._nodes[node])]
        if not open_to_it:
            return DEFAULT_RESOURCE_GROUP
        return max(open_to_it, key=lambda one: (home is not None and self._is_named(home, one), free[one], one))
