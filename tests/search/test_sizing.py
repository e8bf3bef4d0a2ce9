"""Requests are sized before they run: large ones run in chunks with the same results, or are refused at once."""

import tracemalloc
from contextlib import contextmanager

import numpy as np
import pytest

from elanus.base.limits import MIB
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import SearchRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.search import sizing
from tests.nodes.node_calls import FIELDS, STRONG, Client, python_values, refused, row, rows, run

TEXT = FieldSchema(0, "text", DataType.VARCHAR, nullable=True, type_params={"max_length": "65535"})


@contextmanager
def allocating_at_most(size_bytes):
    """Check the peak of NumPy's and Python's allocations."""
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < size_bytes
    finally:
        tracemalloc.stop()


def search(client, queries, k, *fields, **params):
    request = SearchRequest(
        collection=client.name,
        queries=np.array(queries, np.float32),
        query_type=DataType.FLOAT_VECTOR,
        params={"topk": str(k), **params},
        output_fields=fields,
        consistency=STRONG,
    )
    return client.proxy.search(request)


@pytest.mark.slow
def test_answers_above_the_limit_are_refused_before_they_are_built():
    async def scenario(world):
        client = Client(world, fields=(*FIELDS, TEXT))
        await client.create()
        await client.insert([row(0, text="a" * 60_000), *rows(range(1, 800))])
        assert len((await search(client, [[9, 0]] * 300, 1, "text")).keys) == 300
        with allocating_at_most(16 * MIB):
            await refused(search(client, [[0, 0]] * 16_384, 800), RequestError, "the limit for this request is 256")
        # The average value is short, but every query hits the long one.
        await refused(search(client, [[0, 0]] * 5000, 1, "text"), RequestError, "the limit for this request is 256")

    run(scenario)


@pytest.mark.slow
def test_the_memory_budget_lowers_the_limits():
    async def scenario(world):
        client = Client(world, fields=(*FIELDS, TEXT))
        await client.create()
        await client.insert([row(number, text="a" * 10_000) for number in range(300)])
        world.process.runtime.memory.limit_bytes = 16 * MIB
        await refused(client.query("id >= 0", ("text",)), RequestError, "the limit for this request is 2 MiB")
        await refused(search(client, [[0, 0]], 300, "text"), RequestError, "the limit for this request is 2 MiB")
        assert len(await client.rows("id < 60", ("text",))) == 60
        world.process.runtime.memory.limit_bytes = 0

    run(scenario)


@pytest.mark.slow
def test_chunks_and_early_merges_change_no_result(monkeypatch):
    async def responses(client):
        queries = [[number * 7.3, 0] for number in range(40)]
        found = [
            await search(client, queries, 70, "value", "name"),
            await search(client, queries, 9, "name", group_by_field="value", group_size="2"),
            await search(client, queries, 70, "name", params='{"radius": 400}'),
        ]
        hits = [
            (one.counts.tolist(), python_values(one.keys), one.scores.tolist(), python_values(one.fields[-1].column))
            for one in found
        ]
        return hits, await client.rows("id >= 0"), await client.rows("", limit=150, offset=20)

    async def scenario(world):
        client = Client(world)
        await client.create()
        for start in range(3):
            await client.insert([row(number, number % 31) for number in range(start, 300, 3)])
            await client.flush()
        await client.insert([row(number, 5, vector=[0.0, 0.0]) for number in range(300, 500)])  # These rows tie.
        whole = await responses(client)
        monkeypatch.setattr(sizing, "CHUNK_BYTES", 2000)
        assert await responses(client) == whole

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "field",
    [
        FieldSchema(0, "wide", DataType.FLOAT_VECTOR, nullable=True, type_params={"dim": "32768"}),
        FieldSchema(0, "wide", DataType.VARCHAR, default="a" * 65_535, type_params={"max_length": "65535"}),
    ],
    ids=["null", "default"],
)
def test_writes_are_sized_with_their_nulls_and_defaults(field):
    async def scenario(world):
        client = Client(world, fields=(*FIELDS, field))
        await client.create()
        for write in (client.insert, client.upsert):
            await refused(write(rows(range(9000))), BadParameterError, "most of it in field wide")
        await client.insert(rows(range(3)))
        assert await client.count() == 3

    run(scenario)
