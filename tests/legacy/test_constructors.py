"""The adapters in `legacy/` do their released calls' jobs. `test_released.py` only checks that the calls bind."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import elanus
from elanus.base.errors import DiskFullError, TooLargeError
from elanus.base.runtime.backoff import Backoff
from elanus.http.application import Method
from elanus.index.compiled.beam import Records
from elanus.model.errors import CallerError
from elanus.model.requests import (
    CollectionRequest,
    DatabaseRequest,
    FieldOperation,
    FieldUpdate,
    InsertRequest,
    QueryRequest,
)
from elanus.nodes.cluster.coordinator_client import NotLeadingError
from elanus.nodes.coordinator import leader as leader_module
from elanus.nodes.coordinator.api.aliases import AliasDdl
from elanus.nodes.coordinator.api.base import DdlRunner
from elanus.nodes.coordinator.api.databases import DatabaseDdl
from elanus.nodes.coordinator.api.snapshots import Snapshots
from elanus.nodes.coordinator.balance.placement import LoadedSegment, Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler
from elanus.nodes.coordinator.jobs.task_slots import TaskSlots
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints
from elanus.nodes.coordinator.metadata.ddl import ShardDdl
from elanus.nodes.data.memory import TaskMemory
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import Client, rows

COLLECTION = CollectionRequest(collection="c")


def test_inline_handler_of_a_method_is_tried_first() -> None:
    method = Method(lambda *_: asyncio.sleep(0, b"awaited"), handle_inline=lambda message, _: message or None)
    assert asyncio.run(method.handle(b"inline", None)) == method.handle_inline(b"inline", None) == b"inline"
    assert asyncio.run(method.handle(b"", None)) == b"awaited"


async def fill(world: World) -> Client:
    client = Client(world)
    await client.create()
    for first in (0, 10):
        await client.insert(rows(range(first, first + 10)))
        await client.flush()
    return client


def test_coordinator_runs_on_parts_with_their_first_constructors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_module, "Placement", lambda *parts: Placement(*parts[:4], parts[5]))
    monkeypatch.setattr(leader_module, "ShardDdl", lambda *parts: ShardDdl(*parts[:4], parts[5]))
    monkeypatch.setattr(leader_module, "CatalogCheckpoints", lambda *parts: CatalogCheckpoints(*parts[:2]))

    async def scenario(world: World) -> None:
        client = await fill(world)
        leader = world.process.leader
        collection = leader.catalog.collection(COLLECTION).record
        assert leader.placement.groups(collection.collection_id) == (tuple(leader.peers.query),)
        assert await leader.background.compact(collection, 1) == 1
        await world.settle()
        (entry,) = leader.placement.shards[collection.vchannels[0]].manifest.segments
        assert LoadedSegment(entry).size_bytes == entry.size_bytes
        assert await client.count() == 20

        new = leader.context
        old = CoordinatorContext(new.node_id, new.runtime, new.meta, new.objects, new.events, new.fencing_token)
        assert old.fencing_token == new.fencing_token
        workers = TaskSlots(old, leader.peers, lambda *_: None)
        assert workers.slots >= 1
        assert await workers.run("shard", lambda node, token: asyncio.sleep(0, "result")) == "result"
        BackgroundScheduler(
            old, leader.catalog, leader.placement, leader.ids, workers, leader._limits.background
        ).start()

    play(scenario)


@pytest.mark.parametrize("service_type", [DdlRunner, AliasDdl, DatabaseDdl, Snapshots])
def test_service_leads_like_a_coordinator(service_type: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        leader = world.process.leader
        for step in ("prepare", "start"):  # The server has run them.
            monkeypatch.setattr(leader, step, lambda: asyncio.sleep(0))
        service = service_type(lambda _: leader)
        await service.take_over(office=None)
        await service.create_database(DatabaseRequest(database="films"))
        assert service.leader.catalog.database("films")
        service.step_down()
        with pytest.raises(NotLeadingError):
            await service.list_databases()

    play(scenario)


def test_proxy_asks_its_guard_and_routes_reads() -> None:
    class NoQueries:
        def check(self, privilege: str, database: str, name: str) -> None:
            if (privilege, database, name) == ("Query", "default", "c"):
                raise CallerError("no queries")

    async def scenario(world: World) -> None:
        await fill(world)
        process = world.process
        coordinator = process.proxy.access.coordinator
        nodes = process.leader.peers.streaming
        proxy = Proxy(process.runtime, coordinator, nodes, NoQueries())
        assert await proxy.collection_row_count(COLLECTION) == 20
        with pytest.raises(CallerError, match="no queries"):
            await proxy.query(QueryRequest(collection="c", filter="id > 0"))
        router = ShardRouter(process.runtime.clock, CollectionCache(coordinator), nodes)
        entry = await router.with_entry(COLLECTION, lambda entry: asyncio.sleep(0, entry), kind="reading")
        assert router.reader(entry.shards[0]) is router.node(entry.shards[0])
        assert await router.patience().pause()

    play(scenario)


def test_released_limits_still_limit() -> None:
    async def scenario(world: World) -> None:
        storage = world.process.streaming._storage
        assert Backpressure(storage, 1.0, 1.0, 0).shortage() is None
        assert isinstance(Backpressure(storage, 1.0, 1.0, 1 << 70).shortage(), DiskFullError)
        memory = TaskMemory(storage.runtime.clock, lambda: 0.1, 1000)
        async with memory.promised(100):
            with pytest.raises(TooLargeError):
                await memory.promised(1000).__aenter__()

    play(scenario)


def test_subclass_may_call_a_released_constructor() -> None:
    class Patient(Backoff):
        def __init__(self, runtime: Any) -> None:
            super().__init__(runtime)

    async def scenario(world: World) -> None:
        runtime = world.process.runtime
        began_s = runtime.clock.monotonic_s()
        await Patient(runtime).wait()
        assert runtime.clock.monotonic_s() > began_s

    play(scenario)


def test_adapters_declare_the_class_of_self() -> None:
    """Otherwise mypy would not see a change of that class break them."""
    modules = (Path(elanus.__file__).parent / "legacy").glob("*.py")
    assert [module.name for module in modules if "self: Any" in module.read_text(encoding="utf-8")] == []


def test_released_values_keep_their_meaning() -> None:
    operation = list(FieldOperation)[1]
    assert InsertRequest(operations=(("tags", operation),)).updates == (FieldUpdate("tags", operation),)
    read, cached = np.float32([1, 2]), np.float32([3, 4])
    records = Records(read, read.view(np.int32), cached, cached.view(np.int32), np.array([[1, -1, -2]]), 8)
    assert records.floats[records.starts].tolist() == [[2, 3, 4]]
