"""With `primary_key.unique`, a collection has one row for each key, across all writers and partitions."""

import asyncio
import random
from typing import Any

import numpy as np
import pytest

from elanus.model.errors import BadParameterError, ImportFailedError
from elanus.model.imports import ImportRequest
from elanus.model.requests import AlterPropertiesRequest, Comparison, MissingRow, WriteCondition
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.testing.client import FIELDS, ID, TEXT_ID, Client, row, rows
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.harness.standalone import Options, VirtualBackend, World, play

UNIQUE = {"primary_key.unique": "true"}
WRITER_COUNT, KEY_COUNT = 8, 40
FLUSH_COUNT, DIMENSION = 9, 128
EMBEDDING = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)})


def write_overlapping_keys(seed: int) -> None:
    """Let writers race between flushes, compactions and crashes, and compare the rows with the newest writes."""
    rng, has_text_keys = random.Random(seed), seed % 2 == 1
    newest: dict[Any, tuple[int, int, int]] = {}
    """For each key: its write's timestamp, its position in the request, and its value."""

    async def write(client: Client) -> None:
        is_upsert = rng.random() < 0.25
        numbers = rng.sample(range(KEY_COUNT), 5) if is_upsert else rng.choices(range(KEY_COUNT), k=12)
        written = [row(one, rng.randrange(10**9), id=f"k{one}" if has_text_keys else one) for one in numbers]
        await client.world.sleep(rng.random() / 100)
        reply = await (client.upsert if is_upsert else client.insert)(written, partition=rng.choice(("", "other")))
        assert reply.insert_count == len(reply.keys) == len(written)
        for position, one in enumerate(written):
            newest[one["id"]] = max(newest.get(one["id"], ()), (reply.timestamp, position, one["value"]))

    async def scenario(world: World) -> None:
        client, shard_count = Client(world, fields=(TEXT_ID, *FIELDS[1:]) if has_text_keys else FIELDS), 1 + seed % 3
        await client.create(properties=UNIQUE, shard_count=shard_count)
        await client.create_partition("other")
        for _ in range(6):
            await asyncio.gather(*(write(client) for _ in range(WRITER_COUNT)))
            await rng.choice((client.flush, client.flush, client.compact, world.crash))()
            assert await client.count() == len(newest)
            # A reply has the newest timestamp of its shards, which orders the writes of a key only if there is one.
            assert shard_count > 1 or await client.values() == {key: one[2] for key, one in newest.items()}

    play(scenario)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(one, marks=pytest.mark.extended) for one in range(4, 30))])
def test_each_key_has_one_row(seed: int) -> None:
    write_overlapping_keys(seed)


def test_replacing_rows_only_in_the_named_partition_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CollectionEntry, "upsert_scope", lambda entry, partition_id: partition_id)
    with pytest.raises(AssertionError):
        write_overlapping_keys(0)


def test_partial_and_conditional_upserts_find_the_row_in_another_partition() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=UNIQUE)
        await client.create_partition("other")
        await client.insert([row(1, 5), row(2, 5)], partition="other")
        await client.upsert([{"id": 1, "name": "stays"}], partial_update=True)
        await client.upsert([row(2, 4)], condition=WriteCondition("value", Comparison.GREATER, MissingRow.INSERT))
        assert await client.values() == {1: 5, 2: 5} and await client.count() == 2
        assert await client.ids(partitions=("other",)) == [1, 2]
        await client.upsert([{"id": 1, "value": 6}], partial_update=True, partition="_default")
        assert await client.ids(partitions=("other",)) == [2]

    play(scenario)


def test_the_property_needs_an_empty_collection_and_refuses_bulk_imports() -> None:
    async def scenario(world: World) -> None:
        full, empty = Client(world, name="full"), Client(world, name="empty")
        for client in (full, empty):
            await client.create()
        await full.insert(rows([1]))
        with pytest.raises(BadParameterError, match="only while the collection is empty"):
            await world.proxy.alter_collection(AlterPropertiesRequest(collection="full", properties=UNIQUE))
        for _ in range(2):  # Setting it again changes nothing, so rows are no obstacle.
            await world.proxy.alter_collection(AlterPropertiesRequest(collection="empty", properties=UNIQUE))
            await empty.insert(rows([1]))
        assert await empty.count() == 1
        with pytest.raises(ImportFailedError, match="cannot keep the keys"):
            await world.proxy.begin_import(ImportRequest(collection="empty", groups=(("import/rows.json",),)))

    play(scenario)


def bytes_written(properties: dict[str, str], key: FieldSchema, batch_rows: int) -> int:
    """Return the bytes that ingesting new keys writes to the WAL and the objects, with its flushes and merges."""
    sizes: list[int] = []
    batch_count = max(1, 8 // batch_rows)

    class CountingDisk(ForgettingDisk):
        def take(self, content: Any, data: bytes) -> None:
            sizes.append(len(data))
            super().take(content, data)

    async def scenario(world: World) -> None:
        world.backend = VirtualBackend(disk=CountingDisk())
        await world.crash()
        client, rng = Client(world, fields=(key, EMBEDDING)), np.random.default_rng(1)
        await client.create(properties=properties)
        sizes.clear()
        for _ in range(FLUSH_COUNT):
            for _ in range(batch_count):
                numbers = rng.integers(1 << 62, size=batch_rows).tolist()
                keys = [f"{one:x}" for one in numbers] if key is TEXT_ID else numbers
                await client.insert([{"id": one, "vector": rng.random(DIMENSION)} for one in keys])
            await client.flush()
        await world.settle()
        assert await client.count() == FLUSH_COUNT * batch_count * batch_rows

    play(scenario, Options(retention_ms=0))
    return sum(sizes)


@pytest.mark.extended
@pytest.mark.parametrize(("key", "batch_rows"), [(ID, 1), (TEXT_ID, 100)])
def test_ingesting_new_keys_writes_at_most_a_fifth_more(key: FieldSchema, batch_rows: int) -> None:
    assert bytes_written(UNIQUE, key, batch_rows) <= 1.2 * bytes_written({}, key, batch_rows)
