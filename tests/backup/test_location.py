"""A backup does not trust its location: files may be damaged, foreign, or impossible to delete."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest

from elanus.app.admin.backup_coverage import Retention
from elanus.app.admin.backup_location import BackupError, BackupLocation, find_damaged
from elanus.base.errors import CorruptedError
from elanus.meta.backup_manifest import backup_key, encode_backup_manifest
from elanus.objects import file_copy, paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.remote import StoreRefusesError
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import restore_into_world, take


async def filled(world: World) -> Client:
    client = Client(world)
    await client.create(shard_count=2)
    await client.insert(rows(range(20)))
    return client


def test_large_files_are_streamed_in_both_directions(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("app.admin.backup", "nodes.proxy.backups"):
        monkeypatch.setattr(f"elanus.{module}.STREAMED_BYTES_MIN", 1000)
    for name in ("objects.file_copy.RANGE_BYTES", "objects.transfers.RANGE_BYTES", "app.admin.restore.CHUNK_BYTES_MAX"):
        monkeypatch.setattr(f"elanus.{name}", 100)

    async def scenario(world: World) -> None:
        client, store = await filled(world), MemoryObjectStore()
        with mock.patch.object(file_copy, "put_stream", side_effect=file_copy.put_stream) as put_stream:
            files = (await take(world, store)).moment.files.values()
            assert put_stream.call_count == sum(file.size_bytes >= 1000 for file in files) > 0
            put_stream.reset_mock()
            await restore_into_world(world, store, {client.name: "restored"})
            assert put_stream.called
        restored = Client(world, "restored")
        await restored.load()
        assert await restored.rows() == await client.rows()

    play(scenario, Options())


def test_cut_and_altered_files_are_copied_again() -> None:
    async def scenario(world: World) -> None:
        await filled(world)
        store = MemoryObjectStore()
        cut, altered, *_ = (await take(world, store)).moment.files.values()
        for file, content in ((cut, b"short"), (altered, bytes(altered.size_bytes))):
            await store.delete(file.key)
            await store.put(file.key, content)
        await take(world, store)
        assert await find_damaged(world.process.runtime, store, [cut, altered]) == []

    play(scenario, Options())


@pytest.mark.parametrize("foreign", [{"cluster_id": "lost"}, {"is_export": True}])
def test_pruning_spares_what_is_not_its_own(foreign: dict[str, object]) -> None:
    async def scenario(world: World) -> None:
        client, store = await filled(world), MemoryObjectStore()
        location, point = BackupLocation(store), (await take(world, store)).moment
        await store.put(backup_key("1999"), encode_backup_manifest(msgspec.structs.replace(point, **foreign)))
        await store.put("collection/2026/summer/photo-1.jpg", b"a user's")
        await client.drop()
        await take(world, store)
        keys = await store.list(paths.COLLECTIONS_PREFIX)
        assert await location.prune(point.cluster_id, Retention(), "pruner") == 1
        assert await store.list(paths.COLLECTIONS_PREFIX) == keys

        await store.put(backup_key("1998"), b"damaged, so it may name any file")
        with pytest.raises(CorruptedError, match="1998"):
            await location.delete(["1999"], "pruner")
        assert await store.list(paths.COLLECTIONS_PREFIX) == keys
        await location.delete(["1998"], "pruner")
        assert await store.list(paths.COLLECTIONS_PREFIX) == ["collection/2026/summer/photo-1.jpg"]

    play(scenario, Options())


class AppendOnly(MemoryObjectStore):
    async def delete(self, key: str) -> None:
        raise StoreRefusesError("AccessDenied")


def test_refused_pruning_does_not_block_later_backups() -> None:
    async def scenario(world: World) -> None:
        await filled(world)
        location = BackupLocation(AppendOnly())
        cluster_id = (await take(world, location.store)).moment.cluster_id
        with pytest.raises(StoreRefusesError):
            await location.prune(cluster_id, Retention(), "pruner")
        await take(world, location.store)
        assert len(await location.summaries()) == 2

    play(scenario, Options())


def test_a_live_object_store_is_no_location() -> None:
    async def scenario(world: World) -> None:
        store = MemoryObjectStore()
        await store.put(paths.CLUSTER, b"id")
        with pytest.raises(BackupError, match="another prefix"):
            await take(world, store)

    play(scenario, Options())
