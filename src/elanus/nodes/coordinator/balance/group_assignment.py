"""Which query node belongs to which resource group: a pure decision over what there is.

First every group gets the nodes that it cannot do without, as many of all that are asked for as can be had; then no
group keeps more than its limit. What nobody wants lies in the default group. A node that may stay where it is stays.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP, ResourceGroupConfig

Labels = Mapping[str, str]


def accepts(config: ResourceGroupConfig, labels: Labels) -> bool:
    """Whether a node with these labels may belong to the group."""
    return config.node_labels.items() <= labels.items()


def group_nodes(
    configs: Mapping[str, ResourceGroupConfig], nodes: Mapping[int, Labels], before: Mapping[int, str]
) -> dict[int, str]:
    """The group of each node. `configs` has the default group; `nodes`: labels by id; `before`: as it was until now."""
    return _Grouping(configs, nodes, before).decide()


class _Grouping:
    """`home`: where a node is and may stay. `needed`: nodes that their groups cannot do without."""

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
        """See `group_nodes`."""
        have = Counter[str]()
        for node, name in self._home.items():
            if have[name] < self._configs[name].node_count_min:
                have[name] += 1
                self._needed[node] = name
        self._meet_needs(have)
        return self._place_others(have)

    def _meet_needs(self, have: Counter[str]) -> None:
        """Give to the group that lacks most, until nobody who lacks some can be helped."""
        missing = Counter({name: config.node_count_min - have[name] for name, config in self._configs.items()})
        missing = +missing
        while missing and len(self._needed) < len(self._nodes):
            name = max(missing, key=lambda one: (missing[one], one))
            beyond_help = self._give_one_to(name)
            for one in beyond_help:
                missing.pop(one, None)
            if not beyond_help:
                have[name] += 1
                missing[name] -= 1
                missing = +missing

    def _give_one_to(self, name: str) -> set[str]:
        """Let a group need one node more, and each of the others as many as before: the shortest row of groups of which
        each gives a node to the one before it, and the last takes one that nobody needs. If there is none, the groups
        that this was found true of."""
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
        """Of nodes that nobody needs: one without a group; else of a group that has too many; else of one that the
        rules name; else of the one that has most to spare."""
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
        """Whether the rules of either group say that nodes of `source` go to `target` first."""
        return source in self._configs[target].transfer_from or target in self._configs[source].transfer_to

    def _place_others(self, have: Counter[str]) -> dict[int, str]:
        placed = dict(self._needed)
        room = {name: config.node_count_max - have[name] for name, config in self._configs.items()}
        others = [node for node in sorted(self._nodes) if node not in placed]
        for node in others:
            home = self._home.get(node)
            if home is not None and room[home] > 0:
                placed[node] = home
                room[home] -= 1
        for node in others:
            if node not in placed:
                placed[node] = self._new_home(node, room)
                room[placed[node]] -= 1
        return placed

    def _new_home(self, node: int, room: Mapping[str, int]) -> str:
        """The group that the rules name, or the one with most room."""
        home = self._home.get(node)
        open_to_it = [name for name in room if room[name] > 0 and accepts(self._configs[name], self._nodes[node])]
        if not open_to_it:
            return DEFAULT_RESOURCE_GROUP
        return max(open_to_it, key=lambda one: (home is not None and self._is_named(home, one), room[one], one))
