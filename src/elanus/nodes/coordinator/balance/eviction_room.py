"""Whether the other query nodes have room for the segments of one that is to be evicted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from elanus.meta.records import NodeRecord
from elanus.model.resource_groups import ResourceGroupConfig
from elanus.nodes.coordinator.balance.copies import NodeSegments
from elanus.nodes.coordinator.balance.group_reconciler import group_nodes


def has_room(
    node_id: int,
    takers: Sequence[NodeRecord],
    held: Mapping[int, NodeSegments],
    group_of: Mapping[int, str],
    configs: Mapping[str, ResourceGroupConfig],
) -> bool:
    """Return whether the takers that its resource group would then have can load what only the node holds."""
    regrouped = group_nodes(configs, {taker.node_id: taker.labels for taker in takers}, group_of)
    group = group_of.get(node_id)  # A draining node has none.
    members = [taker for taker in takers if group in (None, regrouped[taker.node_id])]
    held_elsewhere = {segment_id for taker in takers for segment_id in held.get(taker.node_id, ())}
    orphans = [segment for segment_id, segment in held.get(node_id, {}).items() if segment_id not in held_elsewhere]
    if not orphans or any(not member.capacity for member in members):
        return True
    free_bytes = 0
    for member in members:
        used_bytes = sum(segment.size_bytes for segment in held.get(member.node_id, {}).values())
        free_bytes += max(0, member.capacity - used_bytes)
    return sum(segment.size_bytes for segment in orphans) <= free_bytes
