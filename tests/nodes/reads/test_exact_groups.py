"""The groups of an exact search have their nearest rows, however those are divided and cached."""

from __future__ import annotations

from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import World, play


def test_an_exact_search_fills_its_groups() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(key, key % 400, vector=[key, 0]) for key in range(1200)])
        params = {"group_by_field": "value", "group_size": "3", "params": '{"target_recall": 1}'}
        reply = await client.search_reply([0, 0], 2, params=params)
        assert reply.keys.values.tolist() == [0, 400, 800, 1, 401, 801]

    play(scenario)
