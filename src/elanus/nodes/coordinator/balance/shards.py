"""What the leader knows of each shard: its newest manifest, and what the delegators serve."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field
from typing import NamedTuple

from elanus.meta.manifests import Head, Manifests
from elanus.meta.records import Collection, LoadRecord, ShardPointer
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.coordinator.balance.copies import ShardCopies
from elanus.nodes.coordinator.balance.segment_balancer import Groups
from elanus.nodes.protocols.contracts import ShardTarget


class PlanInputs(NamedTuple):
    """What a shard's placement depends on. `departures` counts the query nodes that have left with their segments."""

    manifest_version: int
    delegators: tuple[int, ...]
    collection: Collection
    load: LoadRecord
    load_id: int
    groups: Groups
    departures: int
    rebalances: bool
    reclaim_pass: int


@dataclass(slots=True)
class ShardState:
    """A shard's newest manifest, and the version being served. Only `Placement` writes the fields after `pointer`."""

    manifest: Manifest
    pointer: ShardPointer
    _: KW_ONLY
    copies: ShardCopies = field(default_factory=ShardCopies)
    targets: dict[int, ShardTarget] = field(default_factory=dict)
    """The last target sent to each delegator."""
    served_version: int = -1
    settled_for: PlanInputs | None = None
    """The inputs of the last round, if it left no work."""
    revision: int = field(default=0, init=False)
    """Rises with each `unsettle`, so that a round does not settle a shard that has changed while it ran."""
    served_segments: tuple[SegmentEntry, ...] = ()
    """The segments of `served_version`, unless that is -1."""
    manual_moves: dict[int, int] = field(default_factory=dict)
    """For each segment that an operator is moving, its new node."""
    manual_for: Groups = ()
    """The replicas' nodes at an operator's last move. The shard is not rebalanced while they stay the same."""
    moved_for: tuple[Groups, bool] = ((), True)
    """The replicas' nodes, and whether balancing was on, when the shard's moves were planned."""
    has_inherited_view: bool = False
    """Whether a new owner, whose `served_version` is -1, still serves the view that it had as a follower."""
    freed_versions: dict[int, int] = field(default_factory=dict)
    """The last manifest that each follower got while the collection was not loaded."""

    def unsettle(self) -> None:
        """Have the next round plan the shard, even if its `PlanInputs` are the same."""
        self.settled_for = None
        self.revision += 1


class Shards(dict[str, ShardState]):
    """The shards whose manifests this leader has read, by virtual channel."""

    def __init__(self, manifests: Manifests) -> None:
        super().__init__()
        self._manifests = manifests

    async def read(self, vchannel: str) -> ShardState | None:
        """Return the shard's state at its newest committed manifest, or None if the shard is dropped or gone."""
        return self._note_head(vchannel, await self._manifests.read(vchannel))

    async def read_cached(self, vchannel: str) -> ShardState | None:
        """Like `read`, but use the cached manifest if there is one. For callers that rerun on each new manifest."""
        head = self._manifests.recent.newest(vchannel) or await self._manifests.read(vchannel)
        return self._note_head(vchannel, head)

    def _note_head(self, vchannel: str, head: Head | None) -> ShardState | None:
        if head is None or head.pointer.record.dropped:
            return None
        state = self.get(vchannel)
        if state is None:
            state = self[vchannel] = ShardState(head.manifest, head.pointer.record)
        state.manifest, state.pointer = head.manifest, head.pointer.record
        return state

    def is_read(self, vchannel: str, version: int) -> bool:
        """Return whether reads may still use a view older than manifest `version`."""
        state = self.get(vchannel)
        if state is None or state.served_version < 0:
            return False
        return state.served_version < version or bool(state.copies.releasing)
