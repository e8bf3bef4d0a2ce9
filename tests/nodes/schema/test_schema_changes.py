"""Dropping fields and re-adding their names: atomic, repeatable and safe under a crash at any step."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec
import pytest

from elanus.base.errors import ElanusError
from elanus.meta.manifests import Manifests
from elanus.model.errors import BadParameterError
from elanus.model.requests import CollectionRequest, IndexRequest
from elanus.model.schema import CollectionSchema, FieldSchema, StructSchema
from elanus.model.schema_changes import AddIndexedField, AddStruct, ChangeSchemaRequest, DropField, SchemaChange
from elanus.model.types import DataType
from elanus.objects.checksums import map_verified
from elanus.segment.formats.files import ScalarFile
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, refused, row, rows, run
from tests.nodes.schema.test_schema import BUSY, NOTE, OTHER, STEPS_BETWEEN_KILLS, add, alter, killed_after

VALUE = FieldSchema(0, "value", DataType.VARCHAR, nullable=True, type_params={"max_length": "9"})
VALUE_AGAIN = FieldSchema(0, "value", DataType.INT64, nullable=True)
COLOUR = FieldSchema(0, "colour", DataType.VARCHAR, nullable=True, type_params={"max_length": "9"})


async def change(client: Client, what: SchemaChange) -> None:
    await client.proxy.change_schema(ChangeSchemaRequest(collection=client.name, change=what))


async def drop(client: Client, name: str) -> None:
    await change(client, DropField(name))
    client.fields = tuple(field for field in client.fields if field.name != name)


async def schema_of(client: Client) -> CollectionSchema:
    return (await client.proxy.describe_collection(CollectionRequest(collection=client.name))).schema


def test_readded_field_has_none_of_the_old_values(composed: Any) -> None:
    """Covers sealed, growing and later rows, across restarts, flushes and compactions."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(10), value=5))
        await client.flush()
        await client.insert(rows(range(10, 20), value=5))
        assert await client.ids("value == 5") == list(range(20))
        old = (await schema_of(client)).field("value")
        await drop(client, "value")
        await refused(client.ids("value == 5"), BadParameterError, "value")
        await client.insert([{"id": 20, "vector": [0.0, 0.0], "name": "x"}])
        await add(client, VALUE)
        client.fields = (*client.fields, VALUE)
        await client.insert([{"id": 21, "vector": [0.0, 0.0], "name": "x", "value": "new"}])
        new = (await schema_of(client)).field("value")
        assert old is not None
        assert new is not None
        assert new.field_id > old.field_id
        for happens in (client.ids, client.flush, world.restart, client.compact, world.crash):
            await happens()
            found = await client.rows("", ("value",))
            assert {one["id"]: one["value"] for one in found} == dict.fromkeys(range(21)) | {21: "new"}
            assert await client.ids('value == "new"') == [21]
            assert await client.ids("value is null") == list(range(21))

    composed(scenario, **BUSY)


def test_field_and_its_index_are_added_atomically(composed: Any) -> None:

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(3)))
        near = {"index_type": "FLAT", "metric_type": "L2"}
        await change(client, AddIndexedField(field=OTHER, index_name="near", index_params=near))
        client.fields = (*client.fields, OTHER)
        await client.insert([row(3, other=[1.0, 1.0])])
        assert [key for key, _ in await client.search((0.0, 0.0), 5, params={"anns_field": "other"})] == [3]
        for params, text in (({"index_type": "INVERTED"}, "at most one distinct index"), ({}, "name its index_type")):
            wrong = AddIndexedField(field=COLOUR, index_name="near", index_params=params)
            await refused(change(client, wrong), ElanusError, text)
        assert (await schema_of(client)).field("colour") is None
        indexes = await client.proxy.describe_index(IndexRequest(collection="c"))
        assert {one.name: one.field_name for one in indexes} == {"vector": "vector", "near": "other"}

    composed(scenario)


def test_invalid_field_drops_are_rejected() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for name, text in {
            "": "field name is empty",
            "nothing": "field not found: nothing",
            "id": "cannot drop primary key field: id",
            "vector": "cannot drop the last vector field: vector",
            "$meta": "cannot drop system field: $meta",
        }.items():
            await refused(change(client, DropField(name)), BadParameterError, text)
        await add(client, OTHER)
        await add(client, NOTE)
        number = (await schema_of(client)).field("note")
        assert number is not None
        await change(client, DropField(field_id=number.field_id))
        assert (await schema_of(client)).field("note") is None

    run(scenario, Options())


async def stored_fields(world: World, client: Client) -> set[int]:
    """Return the fields that have values in the files of the newest manifests."""
    process, found = world.process, set[int]()
    described = await client.proxy.describe_collection(CollectionRequest(collection=client.name))
    for vchannel in described.virtual_channels:
        head = await Manifests(process.runtime, process.meta, process.objects).read(vchannel)
        for entry in () if head is None else head.manifest.segments:
            file = ScalarFile(await map_verified(process.runtime, process.objects, entry.scalars), "scalars")
            found |= {*entry.vectors, *(number for number in range(100, 120) if file.has(number))}
    return found


def test_dropped_field_data_is_deleted(composed: Any) -> None:
    """Vector files are deleted directly; scalar values need a compaction, which is not automatic here."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await add(client, OTHER)
        client.fields = (*client.fields, OTHER)
        await client.insert([row(number, other=[1.0, 1.0]) for number in range(10)])
        await client.flush()
        ids = {field.name: field.field_id for field in (await schema_of(client)).fields}
        assert await stored_fields(world, client) == set(ids.values())
        await drop(client, "other")
        await drop(client, "value")
        await world.settle()
        assert await stored_fields(world, client) == set(ids.values()) - {ids["other"]}
        assert await client.ids() == list(range(10))
        await client.compact()
        await world.settle()
        assert await stored_fields(world, client) == set(ids.values()) - {ids["other"], ids["value"]}
        assert [key for key, _ in await client.search((3.0, 0.0), 1)] == [3]

    composed(scenario, compacts=False)


def test_proxy_with_stale_schema_never_mixes_schemas(composed: Any) -> None:
    """Its reads keep their meaning or are replanned: an old filter never matches a re-added field."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await alter(client, dynamicfield_enabled="true")
        client.dynamic = True
        await client.insert([row(number, value=number, colour="red") for number in range(10)])
        await client.flush()
        await client.insert([row(number, value=number, colour="red") for number in range(10, 20)])
        assert await client.ids("value < 15") == list(range(15))
        assert await client.ids('colour == "red"') == list(range(20))
        message = cast("dict[int, object]", world.process.leader.peers.proxies)
        retained = dict(message)
        message.clear()
        await change(client, DropField("value"))
        assert await client.ids('name == "n3"') == [3]
        assert await client.ids("value < 15") == []  # `value` is now a dynamic key
        for field in (VALUE, COLOUR):
            await add(client, field)
        assert await client.ids('colour == "red"') == []
        assert await client.ids("value is null") == list(range(20))
        assert await client.ids('$meta["colour"] == "red"') == list(range(20))
        message.update(retained)

    composed(scenario)


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", range(STEPS_BETWEEN_KILLS))
def test_drop_field_killed_at_every_step(first: int) -> None:
    """After the restart the field is intact or gone, the call can be retried, and a re-added field is empty."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(6), value=1))
        await client.flush()
        await client.insert(rows(range(6, 12), value=1))
        for number in range(60):
            ended = await killed_after(world, change(client, DropField("value")), first + number * STEPS_BETWEEN_KILLS)
            if (await schema_of(client)).field("value") is not None:
                assert await client.ids("value == 1") == list(range(12))
                await change(client, DropField("value"))
            await add(client, VALUE_AGAIN)
            assert await client.ids("value is null") == list(range(12))
            await client.upsert([{"id": key, "value": 1} for key in range(12)], partial_update=True)
            if ended:
                break
        else:
            raise AssertionError("the call never ends")
        await world.restart()
        assert await client.ids("value == 1") == list(range(12))

    run(scenario, Options(growing_idle_s=1.0))


@pytest.mark.extended
def test_a_schema_changes_under_readers_and_writers(composed: Any) -> None:
    """While one field is added and dropped, only requests that use the missing field fail."""

    async def scenario(world: World) -> None:
        client, written = Client(world), 0
        await client.create(shard_count=2)
        await drop(client, "value")
        is_over = False

        async def write() -> None:
            nonlocal written
            while not is_over:
                await client.insert([{"id": written, "vector": [1.0, 0.0], "name": "x"}])
                written += 1
                await world.sleep(0.01)

        async def read() -> None:
            while not is_over:
                known = written
                assert len(await client.ids('name == "x"')) >= known
                await world.sleep(0.01)

        async def call() -> None:
            """Query the field, which must either have its values or not exist."""
            while not is_over:
                try:
                    assert await client.ids("value == 7") == []
                except BadParameterError as error:
                    assert "value not exist" in error.message
                await world.sleep(0.01)

        tasks = [asyncio.ensure_future(one()) for one in (write, read, call)]
        for _ in range(6):
            await add(client, VALUE_AGAIN)
            await world.sleep(0.1)
            await change(client, DropField("value"))
            await world.sleep(0.1)
        is_over = True
        await asyncio.gather(*tasks)
        assert await client.ids() == list(range(written))

    composed(scenario, **BUSY)


def part(name: str, kind: DataType, **params: str) -> FieldSchema:
    return FieldSchema(0, f"clips[{name}]", DataType.ARRAY, element_type=kind, nullable=True, type_params=params)


def test_struct_array_and_its_sub_fields_can_be_added_and_dropped(composed: Any) -> None:
    """Existing rows have no array; a row has either all sub-fields or none."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(4)))
        await client.flush()
        await client.insert(rows(range(4, 6)))
        parts = (part("start", DataType.INT64, max_capacity="3"), part("end", DataType.INT64, max_capacity="3"))
        clips = StructSchema(0, "clips", type_params={"max_capacity": "3"}, nullable=True)
        await refused(
            change(client, AddStruct(msgspec.structs.replace(clips, nullable=False), parts)), BadParameterError
        )
        await change(client, AddStruct(clips, parts))
        client.fields = (*client.fields, *parts)
        await client.insert([row(6, **{"clips[start]": [1, 2], "clips[end]": [3, 4]}), row(7)])
        half = row(8, **{"clips[start]": [1], "clips[end]": None})
        await refused(client.insert([half]), BadParameterError, "inconsistent array length in struct field clips")
        for happens in (client.ids, client.flush, world.restart, client.compact):
            await happens()
            found = {one["id"]: one["clips[end]"] for one in await client.rows("", ("clips[end]",))}
            assert found == dict.fromkeys(range(8)) | {6: [3, 4]}
        await drop(client, "clips[end]")
        await refused(change(client, DropField("clips[start]")), BadParameterError, "the last sub-field")
        assert await client.ids("array_contains(clips[start], 2)") == [6]
        await drop(client, "clips")
        described = await schema_of(client)
        assert (described.structs, described.fields_of("clips")) == ((), ())
        assert await client.ids() == list(range(8))

    composed(scenario)
