"""Disk space comes back without `compact()`, within the retention period plus the collector's delay."""

from collections.abc import Awaitable, Callable
from unittest import mock

import numpy as np
import pytest

from elanus.model.requests import AlterPropertiesRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs import garbage_collector
from elanus.nodes.coordinator.jobs.garbage_collector import SUPERSEDED_S
from elanus.testing.client import ID, Client, Row, rows
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.harness.standalone import Options, VirtualBackend, World, play
from elanus.testing.invariants import check_all

RETENTION_S = 60
OPTIONS = Options(retention_ms=1000 * RETENTION_S, growing_idle_s=5.0)
PROMISED_S = RETENTION_S + SUPERSEDED_S + 10
ROWS, DIMENSION = 400, 128
METADATA_BYTES = 16_000
"""Two manifests and the footers of a segment's files."""
FIELDS = (
    ID,
    FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}),
    FieldSchema(0, "note", DataType.VARCHAR, nullable=True, type_params={"max_length": "2048"}),
)
COLLECTIONS = "/store/objects/collection"


def made_rows(count: int, note_bytes: int = 0) -> list[Row]:
    rng = np.random.default_rng(count)
    vectors = rng.random((count, DIMENSION)).tolist()
    return [{"id": key, "vector": one, "note": rng.bytes(note_bytes).hex()} for key, one in enumerate(vectors)]


def bytes_below(disk: ForgettingDisk, path: str) -> int:
    """Return the size of the files below a path, and fail if it has an empty directory."""
    if "." in path:
        return disk.size(path)
    names = disk.list(path)
    assert names or path == COLLECTIONS, f"{path} is empty"
    return sum(bytes_below(disk, f"{path}/{name}") for name in names)


def stored_bytes(world: World) -> int:
    assert isinstance(world.backend, VirtualBackend)
    return bytes_below(world.backend.disk, COLLECTIONS)


async def delete_all(client: Client) -> int:
    await client.insert(made_rows(ROWS))
    await client.flush()
    await client.delete("id >= 0")
    return 0


async def delete_half_while_growing(client: Client) -> int:
    await client.insert(made_rows(ROWS))
    await client.delete("id % 2 == 0")
    return ROWS // 2


async def upsert_all(client: Client) -> int:
    for _ in range(3):
        await client.upsert(made_rows(ROWS))
        await client.flush()
    return ROWS


async def delete_and_restart(client: Client) -> int:
    await delete_half_while_growing(client)
    await client.flush()
    await client.release()
    assert isinstance(client.world, World)
    await client.world.crash()
    return ROWS // 2


async def drop_partition(client: Client) -> int:
    await client.create_partition("old")
    await client.insert(made_rows(ROWS), partition="old")
    await client.flush()
    await client.delete("id < 3")
    await client.flush()
    await client.release()
    await client.drop_partition("old")
    return 0


async def drop_field(client: Client) -> int:
    await client.insert(made_rows(ROWS, note_bytes=1000))
    await client.flush()
    await client.proxy.change_schema(ChangeSchemaRequest(collection=client.name, change=DropField("note")))
    return ROWS


async def expire(client: Client) -> int:
    await client.insert(made_rows(ROWS))
    ttl = {"collection.ttl.seconds": "2"}
    await client.proxy.alter_collection(AlterPropertiesRequest(collection=client.name, properties=ttl))
    return 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "workload",
    [delete_all, delete_half_while_growing, upsert_all, delete_and_restart, drop_partition, drop_field, expire],
)
def test_an_idle_collection_shrinks_to_its_live_rows(workload: Callable[[Client], Awaitable[int]]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=FIELDS)
        await client.create()
        live_rows = await workload(client)
        await world.sleep(PROMISED_S)
        assert stored_bytes(world) <= 1.3 * live_rows * 4 * DIMENSION + METADATA_BYTES
        await client.load()
        assert await client.count() == live_rows

    play(scenario, OPTIONS)


@pytest.mark.slow
def test_dropped_collections_leave_no_directories_and_few_tombstones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collector, "DROPPED_MAX", 2)
    monkeypatch.setattr(garbage_collector, "TRIM_EVERY", 2)

    async def scenario(world: World) -> None:
        client = Client(world, fields=FIELDS)
        for _ in range(7):
            await client.create()
            await client.insert(made_rows(3))
            await client.flush()
            await client.drop()
        await world.settle()
        assert stored_bytes(world) == 0
        assert len(await world.meta.range(garbage_collector.DROPPED)) <= 4

    play(scenario, OPTIONS)


@pytest.mark.slow
def test_a_trickle_of_deletes_rewrites_no_segment_and_leaves_few_files() -> None:
    delete_count = 19

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.create_partition("small")
        await client.insert(rows(range(200)))
        await client.insert(rows(range(200, 203)), partition="small")
        await client.flush()
        (shard,) = world.process.leader.placement.shards.values()
        files = [entry.data_files for entry in shard.manifest.segments]
        for key in range(delete_count):
            await client.delete_ids([key])
            await client.flush()
        await world.sleep(2 * SUPERSEDED_S)
        assert [entry.data_files for entry in shard.manifest.segments] == files
        assert len(shard.manifest.deletes) <= 4
        assert sum("/deletes/" in key for key in await world.process.objects.list("collection/")) <= 4
        await world.crash()
        assert await client.ids() == list(range(delete_count, 203))

    play(scenario, Options(retention_ms=0), check=check_all)


def test_the_collector_commits_no_manifest_of_a_dropped_collection_that_a_snapshot_keeps() -> None:
    async def scenario(world: World) -> None:
        client, collector = Client(world), world.process.leader.collector
        await client.create()
        await client.insert(rows(range(10)))
        await client.flush()
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="kept"))
        await client.insert(rows(range(10, 20)))
        await client.flush()
        await client.compact()
        await world.sleep(5)
        await client.drop()
        await world.sleep(5)
        with mock.patch.object(collector, "supersede", wraps=collector.supersede) as supersede:
            await world.sleep(3 * SUPERSEDED_S)
            await collector.supersede_all()
        supersede.assert_not_called()

    play(scenario)
