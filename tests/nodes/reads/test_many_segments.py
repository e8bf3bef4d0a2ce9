"""A search of many segments returns the same hits with the cutoff by score as without, and fetches fewer keys."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import product
from unittest.mock import patch

import pytest

from elanus.base.thresholds import Thresholds
from elanus.search import locations
from elanus.testing.client import REPEATED_KEYS, Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import NO_MERGES, outcome

SEGMENT_BY_SEGMENT = Thresholds(candidates_max=0)


@pytest.mark.slow
@pytest.mark.parametrize("metric", ["L2", "COSINE"])
def test_cutoff_keeps_ties_and_survives_repeated_keys(metric: str) -> None:
    rng = random.Random(metric)

    async def scenario(world: World) -> None:
        client, execution = Client(world), world.process.streaming._execution
        await client.create(metric=metric, properties=NO_MERGES | REPEATED_KEYS)
        for number in range(10):
            keys = rng.sample(range(40), 8)
            await client.insert([row(key, number, vector=[key // 2, 1.0]) for key in keys])
            await client.flush()
        await client.insert([row(99, vector=[-50.0, 1.0])])
        await client.flush()
        await client.delete_ids([3, 4, 5])
        await world.settle()
        for limit, filter_, params in product((1, 5, 100), ("", "value % 3 > 0"), ({}, {"params": '{"radius": 0.9}'})):
            search = {"vector": [rng.randrange(20), 1.0], "filter": filter_, "params": params, "limit": limit}
            with patch.object(execution, "masking", replace(execution.masking, thresholds=SEGMENT_BY_SEGMENT)):
                expected = await outcome(client, output_fields=("value", "name"), **search)
            assert await outcome(client, output_fields=("value", "name"), **search) == expected
        with patch.object(locations, "take_fields", wraps=locations.take_fields) as take_keys:
            assert [key for key, _ in await client.search([-50.0, 1.0], 1)] == [99]
        assert take_keys.call_count == 1

    play(scenario, Options())
