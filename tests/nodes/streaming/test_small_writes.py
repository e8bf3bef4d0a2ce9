"""Writes of a few rows: group commit when the sync blocks the event loop, and the format of their records."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.testing.client import FIELDS
from elanus.testing.harness.standalone import Options, World
from elanus.wal.compact_records import is_compact
from tests.nodes.node_calls import Client, row, run
from tests.support import old_formats

ONE_CHANNEL = Options(pchannel_count=1)


def test_concurrent_writers_share_a_sync_on_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("elanus.testing.fakes.disk.SLOW_SYNC_SHARE", 0.0)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(0)])
        await world.settle()
        await client.insert([row(1)])
        runtime: Runtime = world.process.runtime
        disk: Any = runtime.files
        before = disk.synced_points
        with monkeypatch.context() as patch:
            patch.setattr(runtime.compute, "run_io", None)
            await asyncio.gather(*[client.insert([row(key)]) for key in range(2, 10)])
        assert disk.synced_points - before == 2  # Before and after one sync.
        await world.crash(power_seed=0)
        assert await client.ids() == list(range(10))

    run(scenario, ONE_CHANNEL)


@pytest.mark.parametrize("tags", [None, [1, 2]])
def test_compact_records_are_replayed_beside_those_in_arrow(tags: list[int] | None) -> None:
    array = FieldSchema(0, "tags", DataType.ARRAY, element_type=DataType.INT64, type_params={"max_capacity": "4"})
    fields, values = ((*FIELDS, array), {"tags": tags}) if tags else (FIELDS, {})

    async def scenario(world: World) -> None:
        client, process = Client(world, fields=fields), world.process
        await client.create()
        found = []
        for key, writing in enumerate((old_formats.arrow_wal_records, nullcontext)):
            with writing():
                await client.insert([row(key, **values)])
            (pchannel,) = process.streaming.owned
            found.append([is_compact(data) async for _, data in process.log.read(pchannel, ORIGIN)][-1])
        assert found == [False, True]
        await world.crash(power_seed=0)
        assert await client.ids() == [0, 1]

    run(scenario, ONE_CHANNEL)
