"""Asks the data nodes how much memory a task can have, so that merges are sized to it (`compaction/sizing.py`)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from elanus.base.errors import ElanusError
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.cluster.protocol_version import REPORTS_ROOM
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.protocols.contracts import UNLIMITED_BYTES, Data, TaskRoom

ROOM_TTL_S: Final = 10.0
ASK_S_MAX: Final = 2.0
"""A node that hangs delays the planning of merges by this much, once in `ROOM_TTL_S`."""
_UNLIMITED: Final = TaskRoom(size_bytes=UNLIMITED_BYTES, threads=1, downloads_files=False, upload_bytes_max=0)


class DataRoom:
    """The room that every data node has, since a task may go to any of them."""

    def __init__(self, context: CoordinatorContext, peers: Peers) -> None:
        self._runtime = context.runtime
        self._protocol = context.protocol
        self._peers = peers
        self._asking = asyncio.Lock()
        self._asked_s = -math.inf
        self.latest: TaskRoom | None = None
        """None until the nodes have answered, which they are asked to only once all are upgraded."""

    async def refresh(self) -> None:
        """Update `latest`, unless it is recent. If a node does not answer, it stays as it is."""
        peers, clock = self._peers, self._runtime.clock
        if self._protocol.active < REPORTS_ROOM or not (node_ids := peers.non_draining(peers.data)):
            return
        nodes = [peers.data[node_id] for node_id in node_ids if peers.resources(node_id).memory_bytes]
        if not nodes:
            self.latest = _UNLIMITED
            return
        async with self._asking:
            if clock.monotonic_s() < self._asked_s + ROOM_TTL_S:
                return
            with suppress(ElanusError, TimeoutError):
                self.latest = await self._runtime.tasks.timeout(ASK_S_MAX, _ask(nodes))
            self._asked_s = clock.monotonic_s()


async def _ask(nodes: Sequence[Data]) -> TaskRoom:
    rooms = [await node.report_room() for node in nodes]
    return TaskRoom(
        size_bytes=min(room.size_bytes for room in rooms),
        threads=max(room.threads for room in rooms),
        downloads_files=any(room.downloads_files for room in rooms),
        upload_bytes_max=max(room.upload_bytes_max for room in rooms),
    )
