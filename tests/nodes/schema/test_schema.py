"""Adding fields, truncation and TTL: atomic, repeatable and safe under a crash at any step."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, cast

import msgspec
import pytest

from elanus.base.errors import ElanusError
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.requests import AddFieldRequest, AlterPropertiesRequest, CollectionRequest, IndexRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.node_calls import FIELDS, Client, refused, row, rows, run

EXTRA = FieldSchema(0, "extra", DataType.INT64, nullable=True, default=7)
NOTE = FieldSchema(0, "note", DataType.VARCHAR, nullable=True, type_params={"max_length": "8"})
OTHER = FieldSchema(0, "other", DataType.FLOAT_VECTOR, nullable=True, type_params={"dim": "2"})
BUSY = {"growing_bytes_max": 4096, "growing_idle_s": 1.0, "retention_ms": 0}
STEPS_BETWEEN_KILLS = 7


async def add(client: Client, field: FieldSchema) -> None:
    await client.proxy.add_field(AddFieldRequest(collection=client.name, field=field))


async def truncate(client: Client) -> None:
    await client.proxy.truncate_collection(CollectionRequest(collection=client.name))


async def alter(client: Client, **properties: str) -> None:
    named = {key.replace("_", "."): value for key, value in properties.items()}
    await client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=named))


async def killed_after(world: World, call: Awaitable[Any], steps: int) -> bool:
    """Run `call` for some event loop steps, then crash and restart. Return whether the call had finished."""
    task = asyncio.ensure_future(call)
    for _ in range(steps):
        await asyncio.sleep(0)
        if task.done():
            break
    ended = task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await world.kill()
    await world.start()
    return ended


@pytest.mark.extended
def test_added_fields_are_read_everywhere(composed: Any) -> None:
    """Covers sealed, growing and later rows, with filters, searches, partial upserts and compaction, restarting after
    each.
    """

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(10)))
        await client.flush()
        await client.insert(rows(range(10, 20)))
        for number, field in enumerate((EXTRA, NOTE, OTHER)):
            await add(client, field)
            client.fields = (*client.fields, field)
            await client.insert([row(20 + number, extra=1, note="x", other=[1.0, 1.0])])
            await world.settle()
        await client.insert([row(23)])
        expected = dict.fromkeys(range(20), 7) | {20: 1, 21: 1, 22: 1, 23: 7}
        for happens in (client.ids, client.flush, world.restart, client.compact, world.crash):
            await happens()
            found = await client.rows("", ("extra", "note"))
            assert {one["id"]: one["extra"] for one in found} == expected
            assert {one["id"] for one in found if one["note"] == "x"} == {21, 22}
            assert await client.ids("note is null and extra == 7") == [*range(20), 23]
            near = {"params": {"anns_field": "vector"}, "filter": "extra == 7"}
            assert [key for key, _ in await client.search((3.0, 0.0), 1, **near)] == [3]
        await client.upsert([{"id": 5, "extra": 50}], partial_update=True)
        (changed,) = await client.rows("id == 5", ("value", "extra", "name"))
        assert (changed["extra"], changed["name"]) == (50, "n5")

    composed(scenario, **BUSY)


def test_oversized_ddl_is_rejected_before_it_starts() -> None:
    """Otherwise every restart would resume the operation and fail."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await alter(client, note="x" * 600_000)
        long = msgspec.structs.replace(NOTE, description="x" * 500_000)
        await refused(add(client, long), BadParameterError, "are stored: shorten its properties, descriptions")
        await add(client, NOTE)
        await world.restart()
        assert await client.ids() == []

    run(scenario)


def test_the_consistency_level_changes_as_a_property() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for text, level in (("Eventually", ConsistencyLevel.EVENTUALLY), ("2", ConsistencyLevel.BOUNDED)):
            named = {"consistency_level": text}
            await client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=named))
            described = await client.proxy.describe_collection(CollectionRequest(collection=client.name))
            assert (described.consistency_level, "consistency_level" in described.properties) == (level, False)

    run(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("first", range(STEPS_BETWEEN_KILLS))
def test_add_field_killed_at_every_step(first: int) -> None:
    """After the restart the schema is entirely old or new, the call can be retried, and no row is lost."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(6)))
        await client.flush()
        await client.insert(rows(range(6, 12)))
        for number in range(60):
            field = msgspec.structs.replace(EXTRA, name=f"extra{number}")
            ended = await killed_after(world, add(client, field), first + number * STEPS_BETWEEN_KILLS)
            assert await client.ids() == list(range(12))
            try:
                await add(client, field)
            except BadParameterError as error:
                assert "duplicate field name" in error.message
            await client.upsert([{"id": 3, "value": number}], partial_update=True)
            found = await client.rows("", (field.name, "value"))
            assert {one["id"]: one[field.name] for one in found} == dict.fromkeys(range(12), 7)
            if ended:
                break
        else:
            raise AssertionError("the call never ends")
        await world.restart()
        assert len(await client.rows("", (field.name,))) == 12

    run(scenario, Options(growing_idle_s=1.0))


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("first", range(STEPS_BETWEEN_KILLS))
def test_truncate_killed_at_every_step(first: int) -> None:
    """Either all rows remain or none, and later writes persist."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.create_partition("p")
        for number in range(60):
            await client.insert(rows(range(6)))
            await client.insert(rows(range(6, 9)), partition="p")
            await client.flush()
            await client.insert(rows(range(9, 12)))
            ended = await killed_after(world, truncate(client), first + number * STEPS_BETWEEN_KILLS)
            assert await client.ids() in ([], list(range(12)))
            await truncate(client)
            assert await client.ids() == []
            await client.insert([row(100)], partition="p")
            await world.crash()
            assert await client.ids() == [100]
            await truncate(client)
            if ended:
                break
        else:
            raise AssertionError("the call never ends")
        await world.settle()
        assert await client.segment_count() == 0

    run(scenario, Options(growing_idle_s=1.0))


def test_truncate_under_writers(composed: Any) -> None:
    """Rows acknowledged before the truncate are gone; rows written after it remain."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        acknowledged: list[tuple[int, bool]] = []
        truncated = False

        async def write(start: int) -> None:
            for number in range(start, start + 40):
                begun_after = truncated
                try:
                    await client.insert([row(number)])
                except ElanusError:
                    continue
                acknowledged.append((number, begun_after))
                await world.sleep(0.01)

        writers = [asyncio.ensure_future(write(1000 * number)) for number in range(3)]
        await world.sleep(0.15)
        before = {number for number, _ in acknowledged}
        await truncate(client)
        truncated = True
        await asyncio.gather(*writers)
        for _ in range(2):
            found = set(await client.ids())
            assert not found & before
            assert {number for number, after in acknowledged if after} <= found
            await world.crash()

    composed(scenario, **BUSY)


def test_a_partial_upsert_of_an_older_schema_keeps_new_fields(composed: Any) -> None:
    """The proxy's cached schema is stale, so the write must be retried under the newest schema."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(3)))
        await client.ids()
        stale = cast("dict[int, object]", world.process.leader.peers.proxies)
        retained = dict(stale)
        stale.clear()
        await add(client, EXTRA)
        stale.update(retained)
        fresh = Client(world)
        fresh.fields = (*FIELDS, EXTRA)
        await client.upsert([{"id": 1, "value": 5}], partial_update=True)
        (found,) = await fresh.rows("id == 1", ("extra", "value"))
        assert (found["extra"], found["value"]) == (7, 5)

    composed(scenario)


def test_the_dynamic_field_is_switched_on_and_off(composed: Any) -> None:
    """Disabling drops the field and its index; after re-enabling it is empty."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(3)))
        await client.flush()
        await alter(client, dynamicfield_enabled="true")
        client.dynamic = True
        await client.insert([row(3, colour="red")])
        for _ in range(2):
            assert await client.ids('colour == "red"') == [3]
            assert await client.ids("not exists colour") == [0, 1, 2]
            await world.restart()
        await client.index("colour", {"index_type": "INVERTED", "json_path": "colour", "json_cast_type": "VARCHAR"})
        await alter(client, dynamicfield_enabled="false")
        client.dynamic = False
        await refused(client.ids('colour == "red"'), BadParameterError, "colour")
        assert [one.name for one in await client.proxy.describe_index(IndexRequest(collection="c"))] == ["vector"]
        await client.insert([row(4)])
        await alter(client, dynamicfield_enabled="true")
        client.dynamic = True
        await client.insert([row(5, colour="red")])
        for happens in (client.flush, client.compact, world.restart):
            assert await client.ids('colour == "red"') == [5]
            assert await client.ids("not exists colour") == [0, 1, 2, 3, 4]
            await happens()

    composed(scenario)


@pytest.mark.parametrize("codec", [False, True])
def test_expired_rows_are_hidden_then_purged(codec: bool) -> None:
    """Expired rows vanish from reads at once and from files later; changing the TTL then does not restore them.

    The invariants ignore TTL, so they are not checked.
    """

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(5)))
        await world.sleep(100)
        await client.insert(rows(range(5, 8)))
        await alter(client, collection_ttl_seconds="50")
        for _ in range(2):
            assert await client.ids() == [5, 6, 7]
            assert await client.count() == 3
            assert [key for key, _ in await client.search((0.0, 0.0), 10)] == [5, 6, 7]
            await world.restart()
        await alter(client, collection_ttl_seconds="-1")
        assert await client.ids() == list(range(8))
        await alter(client, collection_ttl_seconds="50")
        await client.flush()
        await world.sleep(100)
        assert await client.ids() == []
        await client.insert(rows(range(8, 10)))
        await client.flush()
        await world.sleep(300)
        await world.settle()
        assert await client.segment_count() == 0
        await alter(client, collection_ttl_seconds="0")
        assert await client.ids() == []

    play(scenario, Options(codec=codec, retention_ms=0))


@pytest.mark.parametrize("kind", [DataType.BINARY_VECTOR, DataType.SPARSE_FLOAT_VECTOR, DataType.TEXT])
def test_unorderable_clustering_key_is_harmless(kind: DataType) -> None:
    """An added field of any type may be marked as the clustering key."""

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        params = {"dim": "8"} if kind is DataType.BINARY_VECTOR else {}
        await add(client, FieldSchema(0, "key", kind, nullable=True, is_clustering_key=True, type_params=params))
        await client.insert(rows(range(4)))
        await client.flush()
        await refused(client.compact(major=True), UnsupportedError, "clustering by a field of type")
        assert await client.ids() == [0, 1, 2, 3]

    run(scenario, Options())
