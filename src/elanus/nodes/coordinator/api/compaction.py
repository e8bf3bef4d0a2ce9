"""The coordinator's calls about manual compaction."""

from __future__ import annotations

from elanus.model.requests import (
    CollectionRequest,
    CompactionState,
    CompactReply,
    CompactRequest,
)
from elanus.nodes.coordinator.api.base import Service, run_shielded
from elanus.nodes.coordinator.jobs.compaction.manual_job import begin_compaction, describe_compaction


class Compaction(Service):
    """Starts manual compactions and reports their progress; see `jobs.compaction.manual_job`."""

    async def compact(self, request: CompactRequest) -> CompactReply:
        leader = self.leader
        steps = begin_compaction(leader, leader.catalog.collection(request).record, request)
        compaction_id, merge_count = await run_shielded(leader, steps, "compact")
        return CompactReply(compaction_id, merge_count) if merge_count else CompactReply(-1, 0)

    async def compaction_state(self, compaction_id: int) -> CompactionState:
        return await describe_compaction(self.leader, compaction_id)

    async def compaction_tasks(self, request: CollectionRequest) -> CompactionState:
        return self.leader.background.compaction_tasks(self.leader.catalog.collection(request).record)
