"""The coordinator's calls that other nodes make on their own behalf."""

from __future__ import annotations

from elanus.nodes.coordinator.api.base import Service
from elanus.nodes.protocols.contracts import Range


class Timestamps(Service):
    """Hands out ranges of timestamps and ids."""

    async def allocate_ids(self, count: int) -> Range:
        return await self.leader.ids.allocate(count)

    async def allocate_timestamps(self) -> Range:
        return await self.leader.oracle.window()


class ChannelAssignment(Service):
    """Reassigns a pchannel whose owner can no longer append to the WAL."""

    async def report_failed(self, pchannel: str, term: int) -> None:
        self.leader.channels.report_failed(pchannel, term)
