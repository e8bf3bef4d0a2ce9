"""The coordinator's calls about manual compaction."""

from __future__ import annotations

from typing import Final

from elanus.model.errors import (
    UnsupportedError,
)
from elanus.model.requests import (
    CollectionRequest,
    CompactionState,
    CompactReply,
    CompactRequest,
)
from elanus.model.types import DataType
from elanus.nodes.coordinator.api.base import Service
from elanus.rows.schema import UNCLUSTERED_TYPES

UNORDERED_TYPES: Final = UNCLUSTERED_TYPES | {DataType.ARRAY, DataType.JSON, DataType.GEOMETRY}


class Compaction(Service):
    """Starts manual compactions and reports their progress; `jobs/scheduler.py` runs them."""

    async def compact(self, request: CompactRequest) -> CompactReply:
        leader = self.leader
        record = leader.catalog.collection(request).record
        leader.quarantine.check(record.collection_id)
        compaction_id = await leader.ids.allocate_handle()
        key = None
        if request.major:
            key = next((field for field in record.schema.fields if field.is_clustering_key), None)
            if key is None:
                return CompactReply(-1, 0)
            if key.data_type in UNORDERED_TYPES:
                raise UnsupportedError(f"clustering by a field of type {key.data_type.label}")
        async with leader.quarantine.reading_manifests(record.collection_id):
            planned = await leader.background.compact(record, compaction_id, request, key)
        return CompactReply(compaction_id, planned) if planned else CompactReply(-1, 0)

    async def compaction_state(self, compaction_id: int) -> CompactionState:
        return self.leader.background.compaction_state(compaction_id)

    async def compaction_tasks(self, request: CollectionRequest) -> CompactionState:
        return self.leader.background.compaction_tasks(self.leader.catalog.collection(request).record)
