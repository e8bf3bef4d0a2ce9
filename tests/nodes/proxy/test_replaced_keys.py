"""By default, an inserted or imported key replaces its row in the same partition, and a new key leaves no delete."""

from __future__ import annotations

import json
import random
from collections import Counter
from typing import Any

import pytest

from elanus.meta.records import REPLACED_KEYS_VERSION
from elanus.model.errors import BadParameterError, ImportFailedError
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.row_edits import EditRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.cluster.protocol_version import REPLACES_KEYS
from elanus.nodes.streaming.shard import Shard
from elanus.testing.client import FIELDS, REPEATED_KEYS, TEXT_ID, Client, row, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import HOUR, now, restore
from tests.timeline.test_import_commit import wait_for

PARTITIONS = ("_default", "a", "b")
COLLECTION = CollectionRequest(collection="c")
CODEC = Options(codec=True)
pytestmark = pytest.mark.slow


async def start_import(world: World, imported: list[Any], partition: str = "", **options: str) -> ImportJobsRequest:
    name = f"import/{world.process.runtime.random.token()}.json"
    await world.process.objects.put(name, json.dumps(imported).encode())
    request = ImportRequest(collection="c", partition=partition, groups=((name,),), options=options)
    return ImportJobsRequest(job_id=await world.proxy.begin_import(request))


async def commit(world: World, job: ImportJobsRequest) -> None:
    await wait_for(world, job, ImportState.UNCOMMITTED)
    await world.proxy.commit_import(job)
    await wait_for(world, job, ImportState.COMPLETED)


def list_shards(world: World) -> list[Shard]:
    vchannels = world.process.leader.catalog.collection(COLLECTION).record.vchannels
    channels = world.process.streaming._channels
    return [channels.of_shard(vchannel).channel.shard(vchannel) for vchannel in vchannels]


def run_against_a_model(seed: int) -> None:
    rng, has_text_keys = random.Random(seed), seed % 2 == 1
    model: dict[tuple[str, Any], int] = {}
    """The value of each key in each partition."""

    def draw(value: int) -> list[dict[str, Any]]:
        numbers = rng.sample(range(600), rng.choice((1, 10, 150)))
        return [row(number, value, id=f"k{number}" if has_text_keys else number) for number in numbers]

    def record(partition: str, written: list[dict[str, Any]]) -> None:
        model.update({(partition, one["id"]): one["value"] for one in written})

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:]) if has_text_keys else FIELDS)
        await client.create(shard_count=1 + seed % 3 // 2)
        for name in PARTITIONS[1:]:
            await client.create_partition(name)

        async def insert(partition: str, written: list[dict[str, Any]]) -> None:
            await client.insert([one | {"value": -1} for one in written[:3]] + written, partition=partition)
            record(partition, written)

        async def delete_values(values: list[int]) -> None:
            matching = [pair for pair, value in model.items() if value in values]
            assert (await client.delete(f"value in {values}")).delete_count == len(matching)
            for pair in matching:
                del model[pair]

        for value in range(0, 60, 2):
            partition, written = rng.choice(PARTITIONS), draw(value)
            match rng.choices(("insert", "import", "delete", "flush", "unload", "crash"), (8, 3, 3, 4, 1, 1))[0]:
                case "insert":
                    await insert(partition, written)
                case "import":  # A write by key while it runs applies to its rows.
                    job = await start_import(world, written, partition, auto_commit="false")
                    beside, other = rng.choice(PARTITIONS), draw(value + 1)
                    await insert(beside, other)
                    deleted = {one["id"] for one in draw(0)}
                    await client.delete_ids(sorted(deleted))
                    await commit(world, job)
                    newer = {one["id"] for one in other} if beside == partition else set()
                    record(partition, [one for one in written if one["id"] not in newer])
                    for pair in [pair for pair in model if pair[1] in deleted]:
                        del model[pair]
                case "delete":
                    await delete_values(rng.sample(range(60), 20))
                case "flush":
                    await rng.choice((client.flush, client.flush, client.compact))()
                case "unload":
                    await client.release()
                    for _ in range(2):
                        await insert(partition, draw(value))
                        await client.flush()
                    await client.load()
                case "crash":
                    await world.crash()
            counts = Counter(partition for partition, _ in model)
            for name in PARTITIONS:
                expected = {key: value for (home, key), value in model.items() if home == name}
                assert await client.values(partitions=(name,)) == expected
                assert await client.count(partitions=(name,)) == counts[name]
        await client.drop()  # Imported rows are in no WAL, against which the final checks compare.

    play(scenario, CODEC)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(one, marks=pytest.mark.extended) for one in range(4, 40))])
def test_each_partition_has_the_last_row_of_each_key(seed: int) -> None:
    run_against_a_model(seed)


@pytest.mark.parametrize("is_loaded", [True, False])
@pytest.mark.parametrize("has_text_keys", [True, False])
def test_new_keys_leave_hardly_a_delete(is_loaded: bool, has_text_keys: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:]) if has_text_keys else FIELDS)
        await client.create(load=is_loaded)
        numbers = iter(random.Random(0).sample(range(10**9), 5000))

        async def insert(count: int) -> int:
            (shard,) = list_shards(world)
            before = shard.deletes.count
            keys = [next(numbers) for _ in range(count)]
            await client.insert([row(0, id=f"k{key}" if has_text_keys else key) for key in keys])
            await world.sleep(1)
            return shard.deletes.count - before

        assert [await insert(count) for count in (1, 1000, 1000, 1)] == [0, 0, 0, 0]
        await client.flush()
        assert await insert(10) == 10, "the sealed segment's filter is not loaded yet"
        assert await insert(2000) < 20

    play(scenario)


def test_inserts_replace_the_rows_of_an_import_that_the_shards_manifest_does_not_show() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)  # The coordinator then sends the shard no manifests.
        job = await start_import(world, rows([1, 2, 3], 1), auto_commit="false")
        await client.insert(rows([1], 2))
        await client.flush()
        await world.crash()
        await client.insert(rows([2], 2))
        await commit(world, job)
        await client.insert(rows([3], 3))
        await client.load()
        assert (await client.values(), await client.count()) == ({1: 2, 2: 2, 3: 3}, 3)
        await client.drop()

    play(scenario, CODEC)


def test_an_import_may_not_repeat_a_key_unless_the_property_allows_it() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        with pytest.raises(ImportFailedError, match=r"omit write_mode, or set the property primary_key\.unique"):
            await start_import(world, rows([1]), write_mode="append")
        job = await start_import(world, rows([1, 2, 1]))
        assert "primary key 1 is in more than one row" in await wait_for(world, job, ImportState.FAILED)
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=REPEATED_KEYS))
        await wait_for(world, await start_import(world, rows([1, 2, 1]), write_mode="append"), ImportState.COMPLETED)
        await client.insert(rows([2]))
        assert await client.count() == 4
        await client.drop()

    play(scenario, CODEC)


def test_a_partition_key_replaces_nothing_and_a_delete_stays_in_its_partitions() -> None:
    tenant = FieldSchema(0, "value", DataType.INT64, is_partition_key=True)

    async def scenario(world: World) -> None:
        client = Client(world, fields=tuple(tenant if field.name == "value" else field for field in FIELDS))
        await client.create(partition_count=64)
        for value in (1, 2, 3, 3):
            await client.insert(rows([1, 2], value))
        assert await client.count() == 8
        assert (await client.delete("value != 2")).delete_count == 4
        await world.crash()
        assert (await client.values(), await client.count()) == ({1: 2, 2: 2}, 2)

    play(scenario, CODEC)


@pytest.mark.parametrize("seed", range(6))
def test_a_delete_by_filter_removes_no_current_row_that_does_not_match(seed: int) -> None:
    """Under a partition key of one partition, or in a collection from before the protocol version."""
    rng, has_tenants = random.Random(seed), seed % 3 > 0
    tenant = FieldSchema(0, "tenant", DataType.INT64, is_partition_key=has_tenants)
    stored: list[dict[str, Any]] = []
    outcomes: Counter[bool] = Counter()

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID if seed % 2 else FIELDS[0], *FIELDS[1:], tenant))
        world.process.leader.context.protocol.active = REPLACES_KEYS - (not has_tenants)
        await client.create(shard_count=2, partition_count=int(has_tenants))
        world.process.leader.context.protocol.active = REPLACES_KEYS
        for step in range(40):
            for number in rng.sample(range(40), 3):
                key, owner = f"k{number}" if seed % 2 else number, rng.randrange(3) if has_tenants else 0
                stored.append(row(number, rng.randrange(8), id=key, tenant=owner))
            await client.insert(stored[-3:])
            if step % 10 == 0:
                await client.flush()
            value = rng.randrange(8)
            keys = {one["id"] for one in stored if one["value"] == value}
            current = {(one["id"], one["tenant"]): one["value"] for one in stored if one["id"] in keys}
            outcomes[is_safe := set(current.values()) <= {value}] += 1
            if not is_safe:
                with pytest.raises(BadParameterError, match="with one that does not match"):
                    await client.delete(f"value == {value}")
                assert await client.count() == len(stored)
            await (client.delete(f"value == {value}") if is_safe else client.delete_ids(sorted(keys)))
            stored[:] = [one for one in stored if one["id"] not in keys]
            assert await client.count() == len(stored)

    play(scenario, CODEC)
    assert min(outcomes[True], outcomes[False]) > 0


def test_tenants_rows_of_one_key_are_merged_only_on_request() -> None:
    tenant = FieldSchema(0, "value", DataType.INT64, is_partition_key=True)

    async def scenario(world: World) -> None:
        client = Client(world, fields=tuple(tenant if field.name == "value" else field for field in FIELDS))
        await client.create(partition_count=1)
        await client.insert([row(1, 1), row(2, 1), row(3, 1)])
        await client.insert([row(1, 2, name="secret"), row(2, 2), row(3, 1)])
        with pytest.raises(BadParameterError, match="key 1 has rows with several values of the partition key"):
            await client.upsert([{"id": 1, "value": 1}], partial_update=True)
        await client.upsert([{"id": 3, "value": 3}], partial_update=True)
        assert await client.count() == 5
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=REPEATED_KEYS))
        await client.upsert([{"id": 1, "value": 1}], partial_update=True)
        await client.delete("value == 2")
        assert await client.values() == {1: 1, 3: 3}

    play(scenario, CODEC)


def test_an_undelete_brings_back_keys_that_another_partition_repeats() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=HOUR)
        await client.create_partition("a")
        await client.insert(rows(range(3), 1))
        await client.insert(rows(range(3), 2), partition="a")
        undelete = EditRequest(collection="c", as_of=await now(world))
        await client.delete("value == 1")
        assert [(await world.proxy.edit_rows(undelete)).written_count for _ in range(2)] == [3, 0]
        assert (await client.count("value == 1"), await client.count()) == (3, 6)

    play(scenario, CODEC)


def test_a_collection_from_before_the_protocol_version_stays_as_it_is() -> None:
    async def scenario(world: World) -> None:
        earlier, later = Client(world), Client(world, "later")
        protocol, catalog = world.process.leader.context.protocol, world.process.leader.catalog
        protocol.active = REPLACES_KEYS - 1
        await earlier.create()
        protocol.active = REPLACES_KEYS
        await later.create()
        for client in (earlier, later):
            await client.insert(rows([1, 1]))
        assert (await earlier.count(), await later.count()) == (2, 1)
        records = [catalog.collection(CollectionRequest(collection=name)).record for name in ("c", "later")]
        assert [record.format_version for record in records] == [1, REPLACED_KEYS_VERSION]
        assert "primary_key.unique" not in records[1].properties

    play(scenario)


def test_a_restored_collection_replaces_the_rows_that_it_began_with() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=HOUR)
        await client.insert(rows(range(5), 1))
        await client.flush()
        await client.release()
        restored = await restore(world, await now(world))
        await restored.release()
        await restored.insert(rows([1, 7], 2))
        await restored.flush()
        await restored.load()
        assert (await restored.count(), await restored.count("value == 2")) == (6, 2)
        await restored.drop()  # Its first rows are in no WAL, against which the final checks compare.

    play(scenario, CODEC)
