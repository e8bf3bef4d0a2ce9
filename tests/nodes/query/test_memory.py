"""Memory limits on collection loading."""

from __future__ import annotations

from typing import Any

from elanus.model.errors import MemoryLimitError
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, refused, rows

ROOM_BYTES = 30_000
"""A query node's capacity: one and a half of the collections below."""


def test_load_over_memory_limit_is_rejected_and_loaded_collections_still_serve(composed: Any) -> None:
    async def scenario(world: World) -> None:
        clients = [Client(world, name) for name in ("first", "second")]
        for client in clients:
            await client.create(load=False)
            await client.insert(rows(range(400)))
            await client.flush()
        first, second = clients
        await first.load()
        await refused(second.load(), MemoryLimitError, "memory limit exceeded[predict=")
        assert await first.count() == 400
        await first.insert(rows(range(400, 1200)))
        await first.flush()
        await world.settle()
        assert await first.count() == 1200
        await refused(second.load(), MemoryLimitError)
        await first.release()
        await second.load()
        assert await second.count() == 400

    composed(scenario, loaded_bytes_max=ROOM_BYTES)
