"""Collection snapshots are retained until dropped, and restored by a job that survives crashes."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from elanus.app.admin.backup_location import backup_in
from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild_snapshots import find_lost_snapshots
from elanus.base.errors import ElanusError, UnavailableError
from elanus.model.errors import BadParameterError, SnapshotNotFoundError, SnapshotPinnedError
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    ExportSnapshotRequest,
    PinSnapshotRequest,
    RestoreExternalRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotExportReply,
    SnapshotExportState,
    SnapshotRequest,
    SnapshotRestoreReply,
    SnapshotRestoreState,
)
from elanus.nodes.backup.snapshot_export import as_bad_parameter
from elanus.nodes.coordinator.backup import file_pins
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.objects.posix import PosixObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import check_no_leftovers, restore_into_world, verify

SHORT_S = 5.0
"""Replaces retention periods that are normally hours long."""
ONE = SnapshotRequest(collection="c", name="one")


@pytest.fixture(autouse=True)
def short_keeping(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PIN_TTL_MS", "JOB_RETENTION_MS"):
        monkeypatch.setattr(file_pins, name, int(1000 * SHORT_S))


async def _restored(world: World, name: str) -> SnapshotRestoreReply:
    request = RestoreSnapshotRequest(collection="c", name="one", new_name=name)
    return await _ended(world, await world.proxy.restore_snapshot(request))


async def _ended(world: World, job_id: int) -> SnapshotRestoreReply:
    while True:
        (reply,) = await world.proxy.snapshot_restores(RestoreJobsRequest(job_id=job_id))
        if reply.state is not SnapshotRestoreState.EXECUTING:
            return reply
        await world.sleep(0.1)


async def _exported(world: World, position: str) -> SnapshotExportReply:
    request = ExportSnapshotRequest(collection="c", name="one", place=position)
    return await _left(world, await world.proxy.export_snapshot(request))


async def _left(world: World, reply: SnapshotExportReply) -> SnapshotExportReply:
    while reply.state is SnapshotExportState.EXECUTING:
        await world.sleep(0.1)
        reply = await world.proxy.snapshot_export(reply.job_id)
    return reply


async def _refused(call: Any, kind: type[ElanusError]) -> None:
    with pytest.raises(kind):
        await call


def _play(scenario: Any, seed: int = 0) -> None:
    play(scenario, Options(codec=True), seed=seed)


def test_snapshot_survives_changes_to_its_collection() -> None:
    async def scenario(world: World) -> None:
        client, proxy = Client(world), world.proxy
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        create = CreateSnapshotRequest(collection="c", name="one", description="first")
        await proxy.create_snapshot(create)
        await _refused(proxy.create_snapshot(create), BadParameterError)
        await client.delete_ids(range(10))
        await client.compact()
        (listed,) = await proxy.list_snapshots(CollectionRequest(collection="c"))
        assert (listed.name, listed.description, listed.partitions) == ("one", "first", ("_default",))
        pin_id = await proxy.pin_snapshot(PinSnapshotRequest(collection="c", name="one", ttl_s=60))
        await _refused(proxy.drop_snapshot(ONE), SnapshotPinnedError)
        await client.drop()
        await world.restart()
        await world.sleep(20 * SHORT_S)
        reply = await _restored(world, "d")
        assert (reply.state, reply.progress) == (SnapshotRestoreState.COMPLETED, 100)
        assert await Client(world, "d").ids() == list(range(20))
        reply = await _restored(world, "e")
        await _refused(_restored(world, "e"), ElanusError)
        elsewhere = RestoreSnapshotRequest(collection="c", name="one", new_database="no name", new_name="f")
        await _refused(world.proxy.restore_snapshot(elsewhere), BadParameterError)
        await world.proxy.unpin_snapshot(pin_id)
        await world.proxy.drop_snapshot(ONE)
        await _refused(world.proxy.drop_snapshot(ONE), SnapshotNotFoundError)
        await check_no_leftovers(world, SHORT_S)

    _play(scenario)


@pytest.mark.parametrize("failure_count", [0, 1])
def test_a_completed_restore_has_its_collection(failure_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The coordinator is slow to read its catalog again, and may fail at first."""
    refresh, failures = Catalog.refresh, [UnavailableError("the meta store is away")] * failure_count

    async def scenario(world: World) -> None:
        async def refresh_slowly(catalog: Catalog) -> None:
            await world.sleep(1)
            if failures:
                raise failures.pop()
            await refresh(catalog)

        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="one"))
        monkeypatch.setattr(Catalog, "refresh", refresh_slowly)
        assert (await _restored(world, "d")).state is SnapshotRestoreState.COMPLETED
        assert await Client(world, "d").ids() == list(range(20))
        assert not failures

    _play(scenario)


@pytest.mark.slow
def test_snapshot_restore_resumes_after_crash() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="one"))
        for turn in range(6):
            request = RestoreSnapshotRequest(collection="c", name="one", new_name=f"d{turn}")
            job_id = await world.proxy.restore_snapshot(request)
            for _ in range(40 * turn):
                await world.sleep(0)
            await world.crash(power_seed=turn)
            assert (await _ended(world, job_id)).state is SnapshotRestoreState.COMPLETED
            assert await Client(world, f"d{turn}").ids() == list(range(20))
        await world.proxy.drop_snapshot(ONE)
        await check_no_leftovers(world, SHORT_S)

    _play(scenario)


def test_snapshot_is_exported_as_backup_and_restored() -> None:
    async def scenario(world: World) -> None:
        client, proxy = Client(world), world.proxy
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        await client.delete_ids(range(5))
        await proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="one"))
        await client.insert(rows(range(20, 30)))
        left = await _exported(world, "exports/one")
        assert (left.state, left.progress, left.copied_count) == (SnapshotExportState.COMPLETED, 100, left.file_count)
        assert (await _exported(world, "exports/one")).state is SnapshotExportState.COMPLETED
        await proxy.drop_snapshot(ONE)
        await client.drop()
        reply = await _ended(
            world, await proxy.restore_external_snapshot(RestoreExternalRequest(new_name="d", file=left.file))
        )
        assert (reply.state, reply.reason) == (SnapshotRestoreState.COMPLETED, "")
        assert await Client(world, "d").ids() == list(range(5, 20))

        runtime = world.process.runtime
        source = PosixObjectStore(runtime, f"{world.backend.folder}/objects/exports/one")
        backup = await backup_in(source, "")
        assert (await verify(runtime, source, backup), backup.moment.access) == ([], None)
        await restore_into_world(world, source, {"c": "e"})
        assert await Client(world, "e").ids() == list(range(5, 20))

        lost = next(iter(backup.moment.files))
        await source.delete(lost)
        request = RestoreExternalRequest(new_name="f", file=left.file)
        reply = await _ended(world, await proxy.restore_external_snapshot(request))
        assert (reply.state, lost in reply.reason) == (SnapshotRestoreState.FAILED, True)
        await check_no_leftovers(world, SHORT_S)

    _play(scenario)


def test_export_notices_a_damaged_copy_of_the_right_size() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(20)))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="one"))
        await _exported(world, "exports/one")
        copies = PosixObjectStore(world.process.runtime, f"{world.backend.folder}/objects/exports/one")
        file = next(iter((await backup_in(copies, "")).moment.files.values()))
        objects = PosixObjectStore(world.process.runtime, f"{world.backend.folder}/objects")
        key = f"exports/one/{file.key}"
        await objects.delete(key)
        await objects.put(key, bytes(file.size_bytes))
        reply = await _exported(world, "exports/one")
        assert (reply.state, file.key in reply.reason) == (SnapshotExportState.FAILED, True)
        await objects.delete(key)
        assert (await _exported(world, "exports/one")).state is SnapshotExportState.COMPLETED

    _play(scenario)


@pytest.mark.extended
def test_export_resumes_after_crash() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="one"))
        for turn in range(6):
            request = ExportSnapshotRequest(collection="c", name="one", place=f"exports/turn{turn}")
            begun = await world.proxy.export_snapshot(request)
            await _refused(world.proxy.drop_snapshot(ONE), SnapshotPinnedError)
            for _ in range(40 * turn):
                await world.sleep(0)
            await world.crash(power_seed=turn)
            left = await _left(world, await world.proxy.snapshot_export(begun.job_id))
            assert (left.state, left.file) == (SnapshotExportState.COMPLETED, begun.file)
            requested = RestoreExternalRequest(new_name=f"d{turn}", file=left.file)
            job_id = await world.proxy.restore_external_snapshot(requested)
            for _ in range(40 * turn):
                await world.sleep(0)
            await world.crash(power_seed=turn)
            assert (await _ended(world, job_id)).state is SnapshotRestoreState.COMPLETED
            assert await Client(world, f"d{turn}").ids() == list(range(20))
        await world.proxy.drop_snapshot(ONE)
        await check_no_leftovers(world, SHORT_S)

    _play(scenario)


def test_errors_from_external_file_are_blamed_on_that_file() -> None:
    with pytest.raises(BadParameterError, match="a bundle is inconsistent"), as_bad_parameter("a bundle"):
        np.uint64(-5)  # such as a negative delete timestamp


def test_a_rebuild_names_the_snapshots_that_it_cannot_bring_back() -> None:
    async def scenario(world: World) -> None:
        client, objects = Client(world), world.process.objects
        await client.create()
        await client.insert(rows(range(5)))
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="nightly"))
        recorded = CatalogDraft({item.key: item.value for item in await world.meta.range("")}, "catalog/1")
        keys = await objects.list("")
        assert await find_lost_snapshots(objects, keys, recorded) == []
        (damaged,) = await find_lost_snapshots(objects, [key for key in keys if "/segments/" not in key], recorded)
        assert damaged.startswith("nightly of default/c") and "files are missing" in damaged
        (unrecorded,) = await find_lost_snapshots(objects, keys, CatalogDraft({}, "catalog/1"))
        assert unrecorded.startswith("a snapshot or fork of default/c as of")

    play(scenario)
