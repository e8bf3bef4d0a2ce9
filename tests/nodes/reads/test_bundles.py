"""Reads give the same results from a bundle as from its small segments, whatever happens after it is built."""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import patch

import pytest

from elanus.nodes.query import bundles
from elanus.segment.bundle import BundleReader
from elanus.segment.sealed import SealedSegment
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.node_calls import at
from tests.nodes.reads.test_read_plan import NO_MERGES

PARTITIONS = tuple(f"p{number}" for number in range(10))


async def read_all(client: Client, **scope: Any) -> list[Any]:
    results: list[Any] = []
    for text in ("", 'name like "%1%" or value == 3', f"id in {list(range(0, 60, 2))}"):
        results.append(await client.count(text, **scope))
        results.append(await client.rows(text, limit=7, **scope))
        # A repeated key has one name. In two groups, it could hide one of them from a search of single segments.
        for params in ({}, {"group_by_field": "name"}):
            search = {"filter": text, "params": params, "output_fields": ("value", "name")}
            results.append(await client.search_rows([20.0, 0.0], 5, **search, **scope))
    return results


async def compare(client: Client, **scope: Any) -> int:
    """Check the results against those without bundles, and return how many reads used one."""
    with patch.object(bundles, "_find_needs", return_value=None):
        expected = await read_all(client, **scope)
    with patch.object(bundles, "BundleReader", wraps=BundleReader) as readers:
        assert await read_all(client, **scope) == expected
    return readers.call_count


@pytest.mark.slow
def test_a_bundle_changes_no_result() -> None:
    rng = random.Random(1)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=NO_MERGES)
        for number, name in enumerate(PARTITIONS):
            await client.create_partition(name)
            keys = rng.sample(range(60), 8)  # Some are in several partitions.
            await client.insert([row(key, number, vector=[key // 2, number]) for key in keys], partition=name)
        earlier = (await client.search_reply([0.0, 0.0])).session_timestamp
        await client.insert([row(key, 99) for key in (19, 20)], partition="p0")
        await client.flush()
        for _ in range(3):
            await read_all(client)
            await world.settle()
        with patch.object(SealedSegment, "column", side_effect=AssertionError("a member was read")):
            read_count = len(await read_all(client))
        await client.delete("id % 3 == 0")
        await client.upsert([row(40, 77)], partition="p1")
        for scope in ({}, {"partitions": PARTITIONS[1:]}, {"consistency": at(earlier)}):
            assert await compare(client, **scope) == read_count
        await client.flush()
        assert await compare(client) == read_count
        await client.release("p2")
        await world.settle()
        assert await compare(client) < read_count  # The released rows have left the memory.

    play(scenario, Options())
