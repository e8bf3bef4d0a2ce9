"""The coordinator role: composes the services in `api/`, and activates them when this process is elected."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from elanus.meta.records import NodeRecord
from elanus.nodes.cluster.verdicts import NO_ROOM, NOT_DECIDED
from elanus.nodes.coordinator.api.aliases import AliasDdl
from elanus.nodes.coordinator.api.backups import Backups
from elanus.nodes.coordinator.api.balancing import BalanceService
from elanus.nodes.coordinator.api.base import DdlRunner
from elanus.nodes.coordinator.api.collections import CollectionDdl
from elanus.nodes.coordinator.api.compaction import Compaction
from elanus.nodes.coordinator.api.databases import DatabaseDdl
from elanus.nodes.coordinator.api.erasure import Erasure
from elanus.nodes.coordinator.api.health import Health
from elanus.nodes.coordinator.api.imports import BulkImport
from elanus.nodes.coordinator.api.indexes import IndexService
from elanus.nodes.coordinator.api.jobs import JobService
from elanus.nodes.coordinator.api.loads import QueryViews
from elanus.nodes.coordinator.api.monitoring import StoreMonitor
from elanus.nodes.coordinator.api.nodes import ChannelAssignment, Timestamps
from elanus.nodes.coordinator.api.partitions import PartitionDdl
from elanus.nodes.coordinator.api.pinned_reads import PinnedReads
from elanus.nodes.coordinator.api.rbac import AccessControl
from elanus.nodes.coordinator.api.resource_groups import ResourceGroups
from elanus.nodes.coordinator.api.row_policies import RowPolicies
from elanus.nodes.coordinator.api.snapshot_exports import SnapshotExports
from elanus.nodes.coordinator.api.snapshots import Snapshots
from elanus.nodes.coordinator.balance.eviction_room import has_room
from elanus.nodes.coordinator.election import Leadership
from elanus.nodes.coordinator.enforcement.rate_limit_shares import RateLimitShares
from elanus.nodes.coordinator.jobs.compaction.joins import Joins
from elanus.nodes.coordinator.jobs.compaction.manual_job import list_compactions
from elanus.nodes.coordinator.jobs.idle_recorder import IdleRecorder
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.protocols import contracts
from elanus.nodes.protocols.facade import attach_calls


class Coordinator:
    """Implements `contracts.Coordinator`: each call of the contract is bound to the one service that defines it."""

    def __init__(self, make: Callable[[Leadership], Leader]) -> None:
        self._make = make
        self._ddl = ddl = DdlRunner()
        self.is_started = False
        self.pchannels: tuple[str, ...] = ()
        """The store's channels, as of this coordinator's last leadership."""
        access, indexing, views = AccessControl(ddl), IndexService(ddl), QueryViews(ddl)
        backups, health = Backups(ddl, access), Health(ddl)
        snapshots, erasure = Snapshots(ddl, backups), Erasure(ddl)
        exports = SnapshotExports(ddl, snapshots)
        self._job_listers = (snapshots.list_restores, exports.list_exports, erasure.list_erasures, list_compactions)
        """Each returns the unfinished jobs of one kind. Imports are loaded with the leader's other state."""
        row_policies = RowPolicies(ddl)
        services = (
            DatabaseDdl(ddl, access, views),
            CollectionDdl(ddl, access, indexing, views, row_policies),
            row_policies,
            PartitionDdl(ddl),
            AliasDdl(ddl),
            access,
            Timestamps(ddl),
            PinnedReads(ddl),
            ChannelAssignment(ddl),
            health,
            StoreMonitor(ddl, health),
            views,
            ResourceGroups(ddl),
            BalanceService(ddl),
            Compaction(ddl),
            erasure,
            JobService(ddl),
            indexing,
            BulkImport(ddl),
            backups,
            snapshots,
            exports,
        )
        attach_calls(self, contracts.Coordinator, services)

    @property
    def leader(self) -> Leader:
        """The state of this process as the active coordinator. Raises NotLeadingError on a standby."""
        return self._ddl.leader

    @property
    def is_leading(self) -> bool:
        """Whether this is the active coordinator, even if it is still starting."""
        return self._ddl.active is not None

    def object_to_eviction(self, record: NodeRecord, taker_ids: Sequence[int]) -> str:
        """Implement `fitness.Evictor`."""
        leader = self._ddl.active
        if leader is None:
            return NOT_DECIDED
        if record.role != "query":
            return ""
        takers = [leader.peers.records[node_id] for node_id in taker_ids]
        held, group_of = leader.placement.copies.held, leader.node_groups.group_of
        return "" if has_room(record.node_id, takers, held, group_of, leader.catalog.group_configs) else NO_ROOM

    def resign(self) -> None:
        """Implement `fitness.Evictor`."""
        if self._ddl.active is not None:
            self._ddl.active.step_down()

    async def take_over(self, leadership: Leadership) -> None:
        """Become the active coordinator. Reads are served once the catalog is read, DDL once everything has started."""
        async with self._ddl.lock:
            leader = self._make(leadership)
            await leader.prepare()
            for list_unfinished in self._job_listers:
                leader.jobs.add(*await list_unfinished(leader))
            self._ddl.active, self.pchannels = leader, leader.pchannels
            allotment = RateLimitShares(leader.context.runtime.clock, leader.peers)
            leader.tasks.spawn(allotment.follow(), name="allotment of limits")
            await leader.start()
            leader.tasks.spawn(IdleRecorder(leader).run(), name="idle records")
            if not leader.jobs.is_read_only:
                Joins(leader).start()
            self.is_started = True

    def step_down(self) -> None:
        """Become a standby, which refuses every call."""
        if self._ddl.active is not None:
            self._ddl.active.stop()
        self._ddl.active = None
        self.is_started = False
