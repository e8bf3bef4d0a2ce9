"""An added field costs nothing for each existing row: not when it is applied, replayed, flushed or compacted."""

import pytest

from elanus.base.limits import MIB
from elanus.model.requests import AddFieldRequest, CollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.segment.virtual_columns import VirtualColumn
from tests.nodes.node_calls import FIELDS, Client, row, rows, run

DIMENSION = 32_768
COUNT = 2000
WIDE = FieldSchema(0, "wide", DataType.FLOAT_VECTOR, nullable=True, type_params={"dim": str(DIMENSION)})
LONG = FieldSchema(
    0, "long", DataType.VARCHAR, nullable=True, default="a" * 60_000, type_params={"max_length": "65535"}
)
SHORT = FieldSchema(0, "short", DataType.INT64, nullable=True, default=7)


@pytest.mark.extended
@pytest.mark.parametrize("flushes_first", [False, True])
def test_added_fields_stay_virtual(flushes_first, monkeypatch):
    filled, fill = [], VirtualColumn._filled
    monkeypatch.setattr(
        VirtualColumn, "_filled", lambda self, count: filled.append(count * self.one.nbytes) or fill(self, count)
    )

    async def check(client):
        old, new = await client.rows(f"id in [5, {COUNT}]", ("wide", "long", "short"))
        assert (old["wide"], old["long"], old["short"]) == (None, LONG.default, 7)
        assert (new["wide"], new["long"], new["short"]) == ([1.0] * DIMENSION, "b", 8)
        assert await client.count("short == 7") == COUNT
        found = await client.search([1.0] * DIMENSION, params={"anns_field": "wide"})
        assert found == [(COUNT, 0.0)]

    async def scenario(world):
        client = Client(world)
        await client.create()
        for start in range(0, COUNT, 100):
            await client.insert(rows(range(start, start + 100)))
        if flushes_first:
            await client.flush()
        for field in (WIDE, LONG, SHORT):
            await world.proxy.add_field(AddFieldRequest(collection=client.name, field=field))
        client.fields = (*FIELDS, WIDE, LONG, SHORT)
        await client.index("wide", {"index_type": "FLAT", "metric_type": "L2"})
        await client.insert([row(COUNT, wide=[1.0] * DIMENSION, long="b", short=8)])
        await check(client)
        await world.crash()
        await client.load()
        await check(client)
        await client.flush()
        await client.compact()
        await world.settle()
        await check(client)
        segments = await world.proxy.list_segments(CollectionRequest(collection=client.name))
        assert sorted(segment.row_count for segment in segments) == [1, COUNT]

    run(scenario)
    assert 0 < max(filled) < MIB  # Filled in, the vectors would take 250 MiB.
