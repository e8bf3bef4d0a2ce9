"""The coordinator's calls about partitions."""

from __future__ import annotations

import msgspec

from elanus.model.errors import (
    RequestError,
)
from elanus.model.requests import (
    PartitionInfo,
    PartitionRequest,
)
from elanus.nodes.coordinator.api import describe
from elanus.nodes.coordinator.api.base import Service, uninterrupted
from elanus.nodes.coordinator.api.collections import check_unprotected
from elanus.nodes.coordinator.backup.history import snapshot_before
from elanus.nodes.coordinator.metadata.ddl import check_size
from elanus.nodes.coordinator.metadata.ddl_intents import (
    CreatePartition,
    DropPartition,
)


class PartitionDdl(Service):
    """Creates and drops partitions."""

    @uninterrupted
    async def create_partition(self, request: PartitionRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            record = leader.catalog.collection(request).record
            if any(partition.name == request.partition for partition in record.partitions):
                await self.leader.confirm()
                return
            leader.counts.check_partitions(len(record.partitions) + 1, reported=len(record.partitions))
            ids = await leader.ids.allocate(2)
            partition = PartitionInfo(ids.first, request.partition, await leader.oracle.next())
            check_size(msgspec.structs.replace(record, partitions=(*record.partitions, partition)))
            await leader.ddl.begin(ids.first + 1, CreatePartition(record.collection_id, partition))
            await self.ddl.announce(record.collection_id)
        load = leader.catalog.loads.get(record.collection_id)
        if load is not None and load.record.loads_new_partitions:
            await leader.reconcile(record.collection_id)  # The shards serve only the partitions of their list.

    @uninterrupted
    async def drop_partition(self, request: PartitionRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            record = leader.catalog.collection(request).record
            found = [partition for partition in record.partitions if partition.name == request.partition]
            if not found:
                await self.leader.confirm()
                return
            check_unprotected(record, "drop a partition")
            partition_id = found[0].partition_id
            loaded = describe.loaded_partition_ids(leader, record)
            if loaded is not None and partition_id in loaded:
                raise RequestError("partition cannot be dropped, partition is loaded, please release it first")
            await snapshot_before(leader, record, f"the drop of the partition {request.partition}")
            intent_id = (await leader.ids.allocate(1)).first
            change = DropPartition(record.collection_id, partition_id, await self.ddl.timestamp_after_reads(record))
            await leader.ddl.begin(intent_id, change)
            await self.ddl.changed(record.collection_id)
