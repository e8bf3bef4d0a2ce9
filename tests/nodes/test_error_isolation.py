"""An unexpected error fails only the operation that hit it, not the process or later restarts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Generator
from itertools import count
from types import coroutine
from typing import Any

import pytest

from elanus.base.errors import UnforeseenError
from elanus.base.runtime.tasks import LoopTasks
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import (
    AddFieldRequest,
    AlterPropertiesRequest,
    CollectionRequest,
    CreateCollectionRequest,
    ListCollectionsRequest,
    PartitionRequest,
)
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.nodes.coordinator.api import base
from elanus.nodes.coordinator.metadata import ddl
from elanus.nodes.coordinator.metadata.ddl import ShardDdl
from elanus.nodes.coordinator.metadata.ddl_intents import CreateCollection
from elanus.nodes.protocols.contracts import Frontend
from elanus.testing.client import FIELDS
from elanus.testing.harness.ddl_workload import read_catalog
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, refused, row, run

Step = Callable[["Other"], Awaitable[None]]


class Injected(Exception):
    """An error that no handler catches by name."""


@coroutine
def broken(steps: Coroutine[Any, Any, None], place: int) -> Generator[Any, Any, bool]:
    """Run `steps`, injecting an error after its `place`-th await completes. Return whether that point was reached."""
    for number in count():
        is_there = number == place
        try:
            waited = steps.throw(Injected()) if is_there else steps.send(None)
        except StopIteration:
            return number >= place
        yield waited
    raise AssertionError


class Faults:
    """The faults injected into a coordinator, and the faults it reported."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.place = -1
        self.was_there = False
        self.reported: list[str] = []
        self._to_the_end = base.run_shielded
        monkeypatch.setattr(base, "run_shielded", self._broken)

    async def _broken(self, lead: Any, steps: Any, name: str) -> None:
        position, self.place = self.place, -1

        async def take() -> None:
            self.was_there = True
            self.was_there = await broken(steps, position)

        await self._to_the_end(lead, steps if position < 0 else take(), name)

    def heard(self, world: World) -> None:
        """Expect fault reports from now until the next restart."""
        tasks = world.process.runtime.tasks
        assert isinstance(tasks, LoopTasks)
        tasks.on_fault = lambda name, error: self.reported.append(name)


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    return Faults(monkeypatch)


def extra_field(number: int) -> FieldSchema:
    return FieldSchema(0, f"extra{number}", DataType.INT64, nullable=True, default=7)


class Other:
    """A second collection, with the calls that set up each DDL operation."""

    name = "other"

    def __init__(self, client: Client) -> None:
        self._client = client
        self._count = 0

    @property
    def _proxy(self) -> Frontend:
        return self._client.proxy

    async def _is_there(self) -> bool:
        return self.name in {one.name for one in await self._proxy.list_collections(ListCollectionsRequest())}

    async def ensure(self) -> None:
        if not await self._is_there():
            await self.create()

    async def create(self) -> None:
        schema = CollectionSchema(name=self.name, fields=FIELDS)
        await self._proxy.create_collection(CreateCollectionRequest(schema=schema, shard_count=2))

    async def drop(self) -> None:
        if await self._is_there():
            await self._proxy.drop_collection(CollectionRequest(collection=self.name))

    async def alter(self) -> None:
        self._count += 1
        note = {"note": str(self._count)}
        await self._proxy.alter_collection(AlterPropertiesRequest(collection=self.name, properties=note))

    async def add_field(self) -> None:
        self._count += 1
        await self._proxy.add_field(AddFieldRequest(collection=self.name, field=extra_field(self._count)))

    async def create_partition(self) -> None:
        await self._proxy.create_partition(PartitionRequest(collection=self.name, partition="p"))

    async def drop_partition(self) -> None:
        await self._proxy.drop_partition(PartitionRequest(collection=self.name, partition="p"))

    async def truncate(self) -> None:
        await self._proxy.truncate_collection(CollectionRequest(collection=self.name))


STEPS: dict[str, tuple[Step, Step]] = {
    "create": (Other.drop, Other.create),
    "alter": (Other.ensure, Other.alter),
    "add field": (Other.ensure, Other.add_field),
    "create partition": (Other.drop_partition, Other.create_partition),
    "truncate": (Other.create_partition, Other.truncate),
    "drop partition": (Other.create_partition, Other.drop_partition),
    "drop": (Other.ensure, Other.drop),
}
"""For each DDL operation: its setup, and the operation itself."""


@pytest.mark.slow
@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.extended)])
def test_error_at_any_step_of_ddl_fails_only_that_operation(faults: Faults, stride: int) -> None:
    """The operation is atomic, memory and store agree, and the server keeps working."""

    async def scenario(world: World) -> None:
        faults.heard(world)
        client = Client(world)
        await client.create()
        await client.insert([row(1)])
        other = Other(client)
        for name, (prepare, define) in STEPS.items():
            for position in count(0, stride):
                await prepare(other)
                received, faults.place, faults.was_there = len(faults.reported), position, False
                try:
                    await define(other)
                except UnforeseenError as error:
                    assert "Injected" in error.message
                if not faults.was_there:
                    break
                assert len(faults.reported) > received, f"{name}: the error at place {position} was hidden"
            assert position > 2, name  # every operation awaits at least a few times
        assert await client.ids() == [1]
        known = await read_catalog(world.proxy)
        await world.restart()
        assert await read_catalog(world.proxy) == known
        await client.insert([row(2)])
        assert await client.ids() == [1, 2]

    run(scenario)


def test_permanently_failing_ddl_is_rolled_back(faults: Faults, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its intent is already stored when it fails, so every new coordinator finds it."""
    creates, alters = ShardDdl._create_collection, ShardDdl._alter_schema

    async def fail_at_the_end(self: Any, intent: Any, body: Any) -> None:
        steps = creates if isinstance(body, CreateCollection) else alters
        with monkeypatch.context() as patch:
            if isinstance(body, CreateCollection) or body.schema.field("extra1") is not None:
                patch.setattr(ShardDdl, "_commit", _fail)
                patch.setattr(ddl, "create_collection", _fail)
            await steps(self, intent, body)

    async def scenario(world: World) -> None:
        faults.heard(world)
        client = Client(world)
        other = Other(client)
        await client.create()
        await client.insert([row(1)])
        monkeypatch.setattr(ShardDdl, "_create_collection", fail_at_the_end)
        await refused(other.create(), UnforeseenError, "Injected")
        await refused(other.create(), UnforeseenError, "Injected")
        monkeypatch.setattr(ShardDdl, "_create_collection", creates)
        await other.create()

        other.name = client.name
        monkeypatch.setattr(ShardDdl, "_alter_schema", fail_at_the_end)
        await refused(other.add_field(), UnforeseenError, "Injected")
        await client.insert([row(2)])
        monkeypatch.setattr(ShardDdl, "_alter_schema", alters)
        await other.add_field()
        client.fields = (*FIELDS, extra_field(2))
        await client.insert([row(3, extra2=9)])
        assert [one["extra2"] for one in await client.rows()] == [7, 7, 9]
        await world.restart()
        assert [one["extra2"] for one in await client.rows()] == [7, 7, 9]

    run(scenario)


def _fail(*_: Any) -> Any:
    raise Injected


def test_ddl_that_cannot_be_rolled_back_is_quarantined(faults: Faults, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other collections are still served, even after a restart, and this one can be dropped."""

    async def scenario(world: World) -> None:
        faults.heard(world)
        client = Client(world)
        other = Other(client)
        await client.create()
        await client.insert([row(1)])
        await other.create()
        await other.create_partition()
        with monkeypatch.context() as patch:
            patch.setattr(ShardDdl, "_drop_partition", _fail)
            await refused(other.drop_partition(), UnforeseenError, "Injected")
            await refused(other.truncate(), RequestError, "cannot be finished, it can only be dropped")
            await world.stop()
            monkeypatch.setattr(World, "_on_failure", lambda self, name, error: faults.reported.append(name))
            await world.start()
            assert await client.ids() == [1]
            await other.drop()
            await other.create()
        await world.restart()
        assert await client.ids() == [1]

    run(scenario)


def test_ddl_too_large_for_one_transaction_is_rejected() -> None:
    """The transaction would store the schema twice: as the current one and as a version."""

    async def scenario(world: World) -> None:
        client = Client(world)
        schema = CollectionSchema(name="long", fields=FIELDS, description="x" * 700_000)
        request = CreateCollectionRequest(schema=schema)
        await refused(world.proxy.create_collection(request), BadParameterError, "are stored: shorten its properties")
        await client.create()

    run(scenario)
