"""Hybrid and grouped searches fetch output fields only for the hits that they return."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from elanus.model.requests import HybridSearchRequest, SearchRequest
from elanus.model.types import DataType
from elanus.nodes.proxy.reads import hybrid
from elanus.nodes.proxy.reads.fetch_by_key import fetch_by_key
from elanus.search import locations
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.testing.client import REPEATED_KEYS, STRONG, Client, python_values, row
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import NO_MERGES


async def search_hybrid(client: Client) -> list[tuple[int, int]]:
    """Return the key and value of each hit of two queries."""
    queries = np.array([[7.2, 0], [5.9, 0]], np.float32)
    search = SearchRequest(collection="c", queries=queries, query_type=DataType.FLOAT_VECTOR, params={"topk": "500"})
    request = HybridSearchRequest(
        collection="c",
        requests=(search, search),
        rank_params={"strategy": "rrf", "params": '{"k": 60}', "limit": "3"},
        output_fields=("value",),
        consistency=STRONG,
    )
    reply = await client.proxy.hybrid_search(request)
    return list(zip(python_values(reply.keys), python_values(reply.fields[0].column), strict=True))


@pytest.mark.parametrize("shard_count", [1, 3])
def test_a_hybrid_search_fetches_the_rows_that_it_ranked(shard_count: int) -> None:
    expected = [(key, 10 * key) for key in (7, 8, 6, 6, 5, 7)]

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=shard_count, properties=REPEATED_KEYS)
        await client.insert([row(key, 10 * key) for key in range(30)])

        async def write_and_fetch(*arguments: Any) -> Any:
            await client.upsert([row(7, -1)])
            return await fetch_by_key(*arguments)

        with (
            patch.object(SegmentSearchPlan, "_fetch", autospec=True, side_effect=SegmentSearchPlan._fetch) as fetch,
            patch.object(hybrid, "fetch_by_key", write_and_fetch),
        ):
            assert await search_hybrid(client) == expected
        assert not any(call.args[0].read.output_field_ids for call in fetch.call_args_list)
        await client.upsert([row(7, 70)])
        await client.insert([row(8, -1, vector=[900.0, 0.0])])  # The key's newest row is not the ranked one.
        assert await search_hybrid(client) == expected

    play(scenario, Options())


def test_a_grouped_search_fetches_after_the_merge() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=NO_MERGES)
        for start in range(3):
            await client.insert([row(key, key // 2) for key in range(start, 30, 3)])
            await client.flush()
        await world.settle()
        with patch.object(locations, "take_fields", wraps=locations.take_fields) as take_fields:
            hits = await client.search_rows([0, 0], 4, params={"group_by_field": "value"}, output_fields=("name",))
        assert [hit["name"] for hit in hits] == ["n0", "n2", "n4", "n6"]
        assert sum(len(call.args[2]) for call in take_fields.call_args_list) == 4

    play(scenario, Options())
