"""`elanus backup --keep` while another backup to the same location is in progress."""

from __future__ import annotations

import asyncio

import pytest

from elanus.app.admin.backup_location import PRUNING_ENDING, BackupLocation
from elanus.base.errors import StorageError
from elanus.meta.backup_manifest import BACKUP_ENDING, BACKUPS_PREFIX
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import backups_in, take, verify


class SlowlyPruned(MemoryObjectStore):
    """A location where a pruner reads the manifests just before a new one arrives, and then deletes slowly."""

    def __init__(self, world: World, list_s: float, delete_s: float) -> None:
        super().__init__()
        self._world, self._list_s, self._delete_s = world, list_s, delete_s
        self._has_listed = asyncio.Event()
        self.pruning: asyncio.Future[None] | None = None

    async def put(self, key: str, data: Content) -> None:
        if key.endswith(BACKUP_ENDING):
            self.pruning = asyncio.ensure_future(BackupLocation(self).delete((), "pruner"))
            await self._has_listed.wait()
        await super().put(key, data)

    async def list(self, prefix: str) -> list[str]:
        keys = await super().list(prefix)
        if prefix == BACKUPS_PREFIX and asyncio.current_task() is self.pruning:
            self._has_listed.set()
            await self._world.sleep(self._list_s)
        return keys

    async def delete(self, key: str) -> None:
        if key.startswith(paths.COLLECTIONS_PREFIX):
            await self._world.sleep(self._delete_s)
        await super().delete(key)


@pytest.mark.parametrize("stalls", [False, True])
def test_a_backup_survives_a_pruner_that_missed_its_manifest(stalls: bool) -> None:
    async def scenario(world: World) -> None:
        client, target = Client(world), SlowlyPruned(world, list_s=70 if stalls else 0, delete_s=5)
        await client.create()
        await client.insert(rows(range(50)))
        backup = await take(world, target)
        assert target.pruning is not None
        (outcome,) = await asyncio.gather(target.pruning, return_exceptions=True)
        assert isinstance(outcome, StorageError if stalls else type(None))
        assert await backups_in(target) == [backup]
        assert await verify(world.process.runtime, target, backup) == []
        assert not [key for key in await target.list("") if key.endswith(PRUNING_ENDING)]

    play(scenario, Options(codec=True))
