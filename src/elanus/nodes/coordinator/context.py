"""What every part of a coordinator is given: the runtime, the stores, and the right under which it writes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.meta.manifests import Manifests, RecentHeads
from elanus.meta.store import MetaStore
from elanus.objects.export_locations import Places
from elanus.objects.paths import Right, coordinator_of_lead
from elanus.objects.store import ObjectStore

NOT_ELECTED: Final = coordinator_of_lead(0)


@dataclass(frozen=True, slots=True)
class CoordinatorContext:
    """Of one coordinator process. `places`: where snapshots may go and come from. `right`: under which it writes files
    while it is the active coordinator, as their names tell; `NOT_ELECTED` before."""

    node_id: int
    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    events: Events
    places: Places
    right: Right = NOT_ELECTED
    recent_heads: RecentHeads = field(default_factory=RecentHeads)

    @property
    def manifests(self) -> Manifests:
        """Reads and commits of shard manifests."""
        return Manifests(self.runtime, self.meta, self.objects, self.right, self.recent_heads)

    def token(self) -> str:
        """A fresh token for files that this coordinator may commit."""
        return self.right.token(self.runtime.random.token())
