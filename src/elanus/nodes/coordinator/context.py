"""The dependencies shared by all parts of a coordinator: runtime, stores and fencing token."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.meta.manifests import Manifests, RecentHeads
from elanus.meta.store import MetaStore
from elanus.objects.export_locations import ExportLocations
from elanus.objects.paths import FencingToken, coordinator_of_term
from elanus.objects.store import ObjectStore

NOT_ELECTED: Final = coordinator_of_term(0)


@dataclass(frozen=True, slots=True)
class CoordinatorContext:
    """The context of one coordinator process.

    `places`: the locations allowed for snapshot export and import. `right`: the fencing token in the names of files
    that it writes as leader; `NOT_ELECTED` until then.
    """

    node_id: int
    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    events: Events
    places: ExportLocations
    right: FencingToken = NOT_ELECTED
    recent_heads: RecentHeads = field(default_factory=RecentHeads)

    @property
    def manifests(self) -> Manifests:
        """Reads and commits shard manifests."""
        return Manifests(self.runtime, self.meta, self.objects, self.right, self.recent_heads)

    def token(self) -> str:
        """Return a unique file name token for files that this coordinator may commit."""
        return self.right.token(self.runtime.random.token())
