"""Turns a shard's target into its difference from the previous one, and back.

A large shard has thousands of segments, and most commits change one. Encoding them all would hold the event loops of
the coordinator and of every delegator at each flush.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from elanus.nodes.protocols.contracts import ShardTarget, TargetChange


def identify_target(target: ShardTarget) -> tuple[int, str, int]:
    """Return what identifies the target's segments and locations. Integers hash alike in every process."""
    return target.manifest.version, target.manifest.token, hash(frozenset(target.locations.items()))


def diff_targets(base: ShardTarget, target: ShardTarget) -> TargetChange:
    """Return the change that turns `base` into `target`."""
    known = {entry.segment_id: entry for entry in base.manifest.segments}
    segment_ids = [entry.segment_id for entry in target.manifest.segments]
    changed = tuple(entry for entry in target.manifest.segments if known.get(entry.segment_id) != entry)
    moved = {one: nodes for one, nodes in target.locations.items() if base.locations.get(one) != nodes}
    return TargetChange(
        base=identify_target(base),
        target=replace(target, manifest=replace(target.manifest, segments=changed), locations=moved),
        segment_ids=np.array(segment_ids, np.int64),
        unloaded_ids=tuple(sorted((base.locations.keys() - target.locations.keys()).intersection(segment_ids))),
    )


def apply_target_change(base: ShardTarget | None, change: TargetChange) -> ShardTarget | None:
    """Return the whole target, or None if the change was not made for `base`."""
    if base is None or identify_target(base) != change.base:
        return None
    target, segment_ids = change.target, change.segment_ids.tolist()
    entries = {entry.segment_id: entry for entry in (*base.manifest.segments, *target.manifest.segments)}
    nodes, unloaded = base.locations | target.locations, set(change.unloaded_ids)
    return replace(
        target,
        manifest=replace(target.manifest, segments=tuple(map(entries.__getitem__, segment_ids))),
        locations={one: nodes[one] for one in segment_ids if one in nodes and one not in unloaded},
    )
