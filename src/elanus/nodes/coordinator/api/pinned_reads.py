"""The coordinator's calls for reads that stay at one timestamp."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.meta.backup_manifest import CollectionBackupManifest
from elanus.meta.definitions import gained_ttl, reads_changed_at, rewind_definition
from elanus.model.history import LeaseReply, LeaseRequest, unretained_timestamp
from elanus.model.requests import CollectionRequest, EndLeaseRequest
from elanus.model.status import LeaseStatus
from elanus.nodes.coordinator.api import describe
from elanus.nodes.coordinator.api.base import Service, confirmed
from elanus.nodes.coordinator.status.leases import describe_leases
from elanus.nodes.protocols.contracts import CollectionView


class PinnedReads(Service):
    """Leases timestamps to readers, and describes a collection as it was at one."""

    @confirmed
    async def renew_lease(self, request: LeaseRequest) -> LeaseReply:
        leader = self.leader
        collection = CollectionRequest(collection_id=request.collection_id)
        lease = None
        if await leader.oracle.reach(request.timestamp):
            record = leader.catalog.collection(collection).record
            lease = await leader.background.leases.renew(record, request, leader.background.retention_ms(record))
        # The renewal has waited for a change that was dated before the oracle reached the timestamp.
        return LeaseReply(lease, reads_changed_at(leader.catalog.collection(collection).record))

    @confirmed
    async def list_leases(self, request: CollectionRequest) -> tuple[LeaseStatus, ...]:
        return tuple(describe_leases(self.leader, self.leader.catalog.collection(request).record))

    @confirmed
    async def end_lease(self, request: EndLeaseRequest) -> bool:
        leader = self.leader
        record = leader.catalog.collection(request).record
        if request.hold_id:
            has_ended = await leader.background.leases.end_hold(record, request.hold_id)
        else:
            has_ended = await leader.background.leases.end_lease(record, request.lease_id)
        if has_ended:
            leader.background.replan(record.collection_id)
            # A proxy that misses this counts on the lease for a while. Shards refuse its reads once rows are purged.
            await self.ddl.announce(record.collection_id)
        return has_ended

    @confirmed
    async def describe_as_of(self, collection_id: int, timestamp: int) -> CollectionView:
        leader = self.leader
        record = leader.catalog.collection(CollectionRequest(collection_id=collection_id)).record
        if gained_ttl(record, timestamp, leader.background.purge_before(record)):
            raise unretained_timestamp(timestamp)
        source = CollectionBackupManifest(database="", collection=record, manifests=())
        past = rewind_definition(source, timestamp).collection
        # Of the indexes, only those that cast values change a result. The others must be those that are loaded.
        indexes = [index for index in record.indexes if not index.casts_texts]
        indexes += (index for index in past.indexes if index.casts_texts)
        return describe.view(leader, replace(past, indexes=tuple(indexes)))
