"""Backup helpers in virtual time, with the command and the server in one process."""

from __future__ import annotations

from elanus.app.admin.backup import back_up
from elanus.app.admin.backup_coverage import Retention
from elanus.app.admin.backup_location import Backup, BackupLocation, backup_in, find_damaged
from elanus.app.admin.restore import Name, RestoreSelection, restore
from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import fetch_all
from elanus.meta.records import BACKUP_POINTS, RESTORES, SHARDS, ShardPointer, decode
from elanus.model.segment import Manifest
from elanus.model.snapshots import RestoreJobsRequest, SnapshotRestoreState
from elanus.nodes.cluster.coordinator_client import active_coordinator
from elanus.nodes.coordinator.backup.file_pins import EXPIRY_CHECK_S
from elanus.nodes.protocols.backup import PIN_TTL_S, Backups
from elanus.nodes.proxy.backups import StoredFiles
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, ClientEnvironment
from elanus.testing.harness.cluster import ClusterWorld
from elanus.testing.harness.standalone import World


def server_of(world: World) -> Backups:
    process = world.process
    return StoredFiles(process.runtime, process.coordinator, process.objects)


def silent(text: str) -> None:
    """Discard progress output."""


async def take(world: World, target: ObjectStore) -> Backup:
    """Take a backup, retrying transient errors as the command does."""
    while True:
        try:
            return (await back_up(world.process.runtime, server_of(world), target, silent)).backup
        except UnavailableError:
            await world.sleep(0.1)


async def restore_into_world(
    world: World | ClusterWorld,
    source: ObjectStore,
    names: dict[str, str] | None = None,
    *,
    name: str = "",
    access: bool = False,
) -> None:
    """Restore a backup, optionally only these collections of the default database, under new names."""
    requested: dict[Name, Name] = {("default", old): ("default", new) for old, new in (names or {}).items()}
    runtime: Runtime = world.process.runtime
    server = server_of(world) if isinstance(world, World) else server_of_cluster(world)
    await restore(runtime, source, server, await backup_in(source, name), RestoreSelection(requested, access), silent)


def server_of_cluster(world: ClusterWorld) -> Backups:
    """Return a backup client that finds the leading coordinator, as a proxy does."""
    runtime = world.process.runtime
    transport = world.network.transport(world.tasks, runtime.random.token(), codec=True)
    return StoredFiles(
        runtime, active_coordinator(runtime.clock, world.meta, transport, tasks=runtime.tasks), world.objects
    )


async def check_no_leftovers(world: World, retention_s: float = PIN_TTL_S) -> None:
    """Wait for all pins to expire, then assert that every file is in a shard's current or previous manifest."""
    await world.sleep(retention_s + 3 * EXPIRY_CHECK_S)
    await world.settle()
    process = world.process
    assert await world.meta.range(BACKUP_POINTS) == await world.meta.range(RESTORES) == []
    named: set[str] = set()
    for stored in await fetch_all(world.meta, ShardPointer, SHARDS):
        for file in (stored.record.file, stored.record.previous):
            if file is not None:
                manifest = decode(Manifest, await read_verified(process.runtime, process.objects, file), file.key)
                named |= {file.key, *(one.key for one in manifest.files)}
    assert set(await process.objects.list(paths.COLLECTIONS_PREFIX)) - named == set()
    assert await process.objects.list(paths.SPILL_PREFIX) == []


async def finished(world: ClientEnvironment, job_id: int, name: str) -> Client:
    """Wait until a snapshot is restored, and return a client of the new collection."""
    while True:
        (reply,) = await world.proxy.snapshot_restores(RestoreJobsRequest(job_id=job_id))
        if reply.state is not SnapshotRestoreState.EXECUTING:
            assert (reply.state, reply.reason) == (SnapshotRestoreState.COMPLETED, "")
            return Client(world, name)
        await world.sleep(0.01)


async def backups_in(source: ObjectStore) -> list[Backup]:
    """Return all complete backups, oldest first."""
    return [await backup_in(source, summary.name) for summary in await BackupLocation(source).summaries()]


async def verify(runtime: Runtime, source: ObjectStore, backup: Backup) -> list[str]:
    """Read every file of a backup, and return the keys of those that are missing or damaged."""
    return [file.key for file in await find_damaged(runtime, source, backup.moment.files.values())]


async def keep_newest(target: ObjectStore, count: int) -> int:
    """Delete all but the newest `count` backups of the store that was backed up last. Return the number deleted."""
    location = BackupLocation(target)
    backups = await location.summaries()
    cluster_id = next((backup.cluster_id for backup in reversed(backups) if backup.cluster_id), "")
    return await location.prune(cluster_id, Retention(count), "keep")
