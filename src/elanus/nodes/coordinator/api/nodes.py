"""The coordinator's calls that other nodes make on their own behalf."""

from __future__ import annotations

from elanus.nodes.coordinator.api.base import Service
from elanus.nodes.protocols.contracts import Range


class Timestamps(Service):
    """Hands out ranges of timestamps, ids and automatic keys."""

    async def allocate_ids(self, count: int) -> Range:
        return await self.leader.ids.allocate(count)

    async def allocate_keys(self, count: int) -> Range:
        return await self.leader.keys.allocate(count)

    async def reserve_keys(self, collection_id: int, highest_key: int) -> int:
        return await self.leader.keys.reserve(collection_id, highest_key)

    async def allocate_timestamps(self) -> Range:
        return await self.leader.oracle.window()


class ChannelAssignment(Service):
    """Reassigns a pchannel whose owner can no longer append to the WAL."""

    async def report_failed(self, pchannel: str, term: int) -> None:
        self.leader.channels.report_failed(pchannel, term)
