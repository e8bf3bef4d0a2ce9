"""Loads and the memory there is, through the whole composition."""

from __future__ import annotations

from typing import Any

from elanus.model.errors import MemoryLimitError
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, refused, rows

ROOM_BYTES = 30_000
"""Of a query node: for one of the collections below and a half."""


def test_a_load_that_memory_cannot_hold_is_refused_and_what_is_loaded_is_served_on(composed: Any) -> None:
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
