"""Assignment of query nodes to resource groups, checked against exhaustive search."""

from __future__ import annotations

from collections import Counter
from itertools import product

from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.model.resource_groups import DEFAULT_GROUP_CONFIG, DEFAULT_RESOURCE_GROUP, ResourceGroupConfig
from elanus.nodes.coordinator.balance.group_reconciler import accepts, group_nodes

NAMES = (DEFAULT_RESOURCE_GROUP, "a", "b", "c")
LABELS = st.sampled_from([{}, {"disk": "fast"}, {"disk": "fast", "zone": "1"}, {"zone": "1"}])
OTHERS = st.lists(st.sampled_from(NAMES), max_size=2, unique=True).map(tuple)


@st.composite
def configs(draw: st.DrawFn) -> dict[str, ResourceGroupConfig]:
    found = {DEFAULT_RESOURCE_GROUP: DEFAULT_GROUP_CONFIG}
    for name in draw(st.lists(st.sampled_from(NAMES), unique=True)):
        least = draw(st.integers(0, 3))
        found[name] = ResourceGroupConfig(
            node_count_min=least,
            node_count_max=least + draw(st.integers(0, 2)),
            transfer_from=draw(OTHERS),
            transfer_to=draw(OTHERS),
            node_labels=draw(LABELS),
        )
    return found


CONFIGS = configs()
NODES = st.dictionaries(st.integers(1, 9), LABELS, max_size=5)
BEFORE = st.dictionaries(st.integers(1, 9), st.sampled_from(NAMES), max_size=9)


def needs_met(groups: dict[str, ResourceGroupConfig], nodes: dict[int, dict[str, str]], placed: dict[int, str]) -> int:
    """Return how many of the nodes that the groups request they have."""
    fitting = Counter(name for node, name in placed.items() if accepts(groups[name], nodes[node]))
    return sum(min(fitting[name], config.node_count_min) for name, config in groups.items())


@settings(deadline=None)
@given(CONFIGS, NODES, BEFORE)
def test_assignment_satisfies_as_many_requests_as_possible(
    groups: dict[str, ResourceGroupConfig], nodes: dict[int, dict[str, str]], before: dict[int, str]
) -> None:
    placed = group_nodes(groups, nodes, before)
    assert placed.keys() == nodes.keys()
    every_way = (dict(zip(nodes, names, strict=True)) for names in product(groups, repeat=len(nodes)))
    assert needs_met(groups, nodes, placed) == max(needs_met(groups, nodes, way) for way in every_way)


@settings(deadline=None)
@given(CONFIGS, NODES, BEFORE)
def test_limits_and_labels_hold_and_the_default_group_takes_the_rest(
    groups: dict[str, ResourceGroupConfig], nodes: dict[int, dict[str, str]], before: dict[int, str]
) -> None:
    placed = group_nodes(groups, nodes, before)
    counts = Counter(placed.values())
    for node, name in placed.items():
        if name != DEFAULT_RESOURCE_GROUP:
            assert accepts(groups[name], nodes[node])
            assert counts[name] <= groups[name].node_count_max
    default = groups[DEFAULT_RESOURCE_GROUP]
    unwanted = [node for node in nodes if placed[node] == DEFAULT_RESOURCE_GROUP and not accepts(default, nodes[node])]
    for node in unwanted:
        assert not any(
            accepts(config, nodes[node]) and counts[name] < config.node_count_max
            for name, config in groups.items()
            if name != DEFAULT_RESOURCE_GROUP
        )


@settings(deadline=None)
@given(CONFIGS, NODES, BEFORE)
def test_valid_assignment_is_stable(
    groups: dict[str, ResourceGroupConfig], nodes: dict[int, dict[str, str]], before: dict[int, str]
) -> None:
    placed = group_nodes(groups, nodes, before)
    assert group_nodes(groups, nodes, placed) == placed
    counts = Counter(before[node] for node in nodes if node in before)
    is_well = all(before.get(node) in groups and accepts(groups[before[node]], nodes[node]) for node in nodes) and all(
        config.node_count_min <= counts[name] <= config.node_count_max for name, config in groups.items()
    )
    if is_well:
        assert placed == {node: before[node] for node in nodes}


def test_missing_node_is_taken_according_to_transfer_rules() -> None:
    nodes: dict[int, dict[str, str]] = {number: {} for number in range(1, 8)}
    groups = {
        DEFAULT_RESOURCE_GROUP: DEFAULT_GROUP_CONFIG,
        "a": ResourceGroupConfig(node_count_min=1, node_count_max=1, transfer_from=("b",)),
        "b": ResourceGroupConfig(node_count_min=1, node_count_max=3),
    }
    before = {1: DEFAULT_RESOURCE_GROUP, 2: DEFAULT_RESOURCE_GROUP, 3: DEFAULT_RESOURCE_GROUP, 4: "b", 5: "b"}
    del nodes[6], nodes[7]
    assert group_nodes(groups, nodes, before) == {**before, 5: "a"}
    del nodes[5]
    assert group_nodes(groups, nodes, before)[3] == "a", "b has none to spare"


def test_a_node_with_the_wanted_label_is_exchanged_for_another() -> None:
    """The only matching node is in a group that any other node could serve."""
    groups = {
        DEFAULT_RESOURCE_GROUP: DEFAULT_GROUP_CONFIG,
        "any": ResourceGroupConfig(node_count_min=1, node_count_max=1),
        "fast": ResourceGroupConfig(node_count_min=1, node_count_max=1, node_labels={"disk": "fast"}),
    }
    placed = group_nodes(groups, {1: {"disk": "fast"}, 2: {}}, {1: "any", 2: DEFAULT_RESOURCE_GROUP})
    assert placed == {1: "fast", 2: "any"}
