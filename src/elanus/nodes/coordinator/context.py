"""The dependencies shared by all parts of a coordinator: runtime, stores and fencing token."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.meta.manifests import Manifests, RecentHeads
from elanus.meta.store import MetaStore
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.objects.export_locations import ExportLocations
from elanus.objects.import_sources import ImportSources
from elanus.objects.paths import FencingToken, coordinator_of_term
from elanus.objects.store import ObjectStore

NOT_ELECTED: Final = coordinator_of_term(0)


@dataclass(frozen=True, slots=True)
class CoordinatorContext:
    """The context of one coordinator process.

    `export_locations`: the locations allowed for snapshot export and import. `fencing_token`: the token in the names
    of files that it writes as leader; `NOT_ELECTED` until then.
    """

    node_id: int
    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    events: Events
    export_locations: ExportLocations
    protocol: ClusterProtocol
    import_sources: ImportSources
    fencing_token: FencingToken = NOT_ELECTED
    recent_heads: RecentHeads = field(default_factory=RecentHeads)

    @property
    def manifests(self) -> Manifests:
        """Reads and commits shard manifests."""
        return Manifests(self.runtime, self.meta, self.objects, self.fencing_token, self.recent_heads)

    def token(self) -> str:
        """Return a unique file name token for files that this coordinator may commit."""
        return self.fencing_token.token(self.runtime.random.token())
