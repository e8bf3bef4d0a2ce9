"""`elanus check`: verifies a stopped store without changing it, or has a running server verify its own."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

import msgspec

from elanus.app.server.data_directory import META_NAME
from elanus.app.server.high_water_marks import TORN_REASON, StoreMarks, torn_batches
from elanus.base.errors import CorruptedError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import decode_backup_manifest
from elanus.meta.catalog import decode_snapshot, fetch, fetch_all, fetch_channel
from elanus.meta.integrity import FileDamage, file_fault, find_damage, named_files
from elanus.meta.manifests import Manifests
from elanus.meta.records import (
    BACKUP_POINTS,
    CLUSTER,
    COLLECTIONS,
    DATABASES,
    SHARDS,
    BackupPointRecord,
    Cluster,
    Collection,
    CollectionState,
    Database,
    ShardPointer,
    decode,
)
from elanus.meta.sqlite import open_sqlite
from elanus.meta.store import MetaStore
from elanus.model.health import ConditionKind
from elanus.model.segment import FileRef, Manifest
from elanus.nodes.coordinator.metadata.catalog_checkpoints import checkpoint_keys
from elanus.nodes.protocols.health import StoreHealth
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.store import ObjectNotFoundError, ObjectStore
from elanus.segment.formats.files import ScalarFile
from elanus.wal.local.recovery import ChainReader
from elanus.wal.local.salvage import ChannelFiles

Progress = Callable[[int, int], None]
"""Told how much is done, and of how much."""


class ProblemKind(StrEnum):
    """What a problem concerns. The first four are the values of `FileKind`."""

    DATA = "data"
    MANIFEST = "manifest"
    INDEX = "index"
    REDUNDANT_MANIFEST = "redundant_manifest"
    ROW_COUNT = "row_count"
    SNAPSHOT = "snapshot"
    CHECKPOINT = "checkpoint"
    CLUSTER_ID = "cluster_id"
    METADATA = "metadata"
    WAL = "wal"
    TORN_WRITE = "torn_write"
    QUARANTINE = "quarantine"


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """One finding. `reason` names the file; `path` is its key or local path, `channel` its vchannel or pchannel."""

    kind: ProblemKind
    path: str
    reason: str
    collection: str = ""
    channel: str = ""
    file: FileRef | None = None


class CheckReport(msgspec.Struct, kw_only=True):
    """The result of a check. `orphans` are files that nothing names; garbage collection deletes them."""

    collection_count: int = 0
    file_count: int = 0
    size_bytes: int = 0
    problems: list[Problem] = []
    orphans: list[str] = []


@dataclass(frozen=True)
class StoppedStore:
    """A store that no server uses. `directory` is empty for a cluster's; `meta` is None if it cannot be opened."""

    runtime: Runtime
    objects: ObjectStore
    meta: MetaStore | None
    directory: str = ""
    meta_fault: str = ""


@asynccontextmanager
async def inspected(runtime: Runtime, objects: ObjectStore, directory_path: str) -> AsyncIterator[StoppedStore]:
    """Open a data directory with a temporary copy of its metadata store, because sqlite writes to what it opens."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        scratch = SYSTEM.absolute_path(directory)
        meta, fault = None, f"{directory_path}/{META_NAME} is missing"
        if await runtime.compute.run_io(_copy_metadata, directory_path, scratch):
            try:
                meta, fault = await open_sqlite(runtime, f"{scratch}/{META_NAME}"), ""
            except CorruptedError as error:
                fault = error.message.replace(scratch, directory_path)
        try:
            yield StoppedStore(runtime, objects, meta, directory_path, fault)
        finally:
            if meta is not None:
                await meta.close()


def _copy_metadata(directory: str, target: str) -> bool:
    for path in Path(SYSTEM.native_path(directory)).glob(f"{META_NAME}*"):
        shutil.copyfile(path, Path(target, path.name))
    return Path(target, META_NAME).exists()


async def check_server(server: StoreHealth, progress: Progress) -> CheckReport:
    """Have a running server verify the files of every collection, and add what it reports about itself."""
    report, after_id = CheckReport(), 0
    while (checked := await server.check_collection(after_id)) is not None:
        after_id = checked.collection_id
        report.collection_count += 1
        report.file_count += checked.file_count
        report.size_bytes += checked.size_bytes
        report.problems += [_problem_of(damage, checked.name) for damage in checked.damage]
        progress(report.collection_count, report.collection_count + checked.remaining_count)
    damaged = {problem.collection for problem in report.problems}
    for condition in await server.conditions():
        if condition.kind is ConditionKind.TORN_WRITE:
            report.problems.append(Problem(ProblemKind.TORN_WRITE, "", condition.reason))
        elif condition.kind is ConditionKind.QUARANTINED and condition.collection not in damaged:
            report.problems.append(Problem(ProblemKind.QUARANTINE, "", condition.reason, condition.collection))
    return report


async def check_store(store: StoppedStore, progress: Progress) -> CheckReport:
    """Verify a stopped store. If its metadata is lost or outdated, that is the only problem reported."""
    report = CheckReport()
    keys = await store.objects.list(paths.COLLECTIONS_PREFIX)
    fault = store.meta_fault if store.meta is None else await _metadata_fault(store, store.meta, keys)
    if store.meta is None or fault:
        report.problems.append(Problem(ProblemKind.METADATA, _meta_name(store), fault))
        return report
    checker = _Checker(store, store.meta, report)
    await checker.check_cluster_id()
    await checker.check_checkpoints()
    await checker.check_shards(progress)
    await checker.check_snapshots()
    if store.directory:
        await checker.check_wal()
    report.orphans = sorted(set(keys) - checker.named_keys)
    return report


def _meta_name(store: StoppedStore) -> str:
    return f"{store.directory}/{META_NAME}" if store.directory else "the metadata store"


async def _metadata_fault(store: StoppedStore, meta: MetaStore, keys: list[str]) -> str:
    """Return why a readable metadata store is not the one that belongs to the files; empty if it is."""
    if await fetch(meta, Cluster, CLUSTER) is None:
        return f"{_meta_name(store)} holds no catalog"
    if store.directory and (
        fault := StoreMarks(store.runtime.files, store.directory, await meta.snapshot("")).outdated_metadata()
    ):
        return fault
    versions = {one.record.vchannel: one.record.version for one in await fetch_all(meta, ShardPointer, SHARDS)}
    for key in keys:
        name = paths.parse_manifest(key)
        # An interrupted commit leaves a manifest one version ahead.
        if name is not None and name.version > versions.get(name.vchannel, name.version) + 1:
            return f"{_meta_name(store)} is an older copy: it does not know {key}"
    return ""


def _problem_of(damage: FileDamage, collection: str) -> Problem:
    return Problem(ProblemKind(damage.kind), damage.file.key, damage.reason, collection, damage.vchannel, damage.file)


class _Checker:
    """Checks the parts of a store whose metadata is intact, and adds its findings to the report."""

    def __init__(self, store: StoppedStore, meta: MetaStore, report: CheckReport) -> None:
        self.named_keys: set[str] = set()
        self._store = store
        self._runtime = store.runtime
        self._objects = store.objects
        self._meta = meta
        self._manifests = Manifests(store.runtime, meta, store.objects)
        self._report = report
        self._verified: set[FileRef] = set()

    async def check_cluster_id(self) -> None:
        cluster = await fetch(self._meta, Cluster, CLUSTER)
        found = None
        with suppress(ObjectNotFoundError):
            found = await self._objects.get(paths.CLUSTER)
        if cluster is not None and found != cluster.record.cluster_id.encode():
            state = "is missing" if found is None else "does not hold the id that the metadata store has"
            self._add(Problem(ProblemKind.CLUSTER_ID, paths.CLUSTER, f"{paths.CLUSTER}.object {state}"))

    async def check_checkpoints(self) -> None:
        for key in await checkpoint_keys(self._objects):
            try:
                decode_snapshot(await self._objects.get(key), key)
            except CorruptedError as error:
                self._add(Problem(ProblemKind.CHECKPOINT, key, error.message))

    async def check_shards(self, progress: Progress) -> None:
        databases = {
            one.record.database_id: one.record.name for one in await fetch_all(self._meta, Database, DATABASES)
        }
        collections = [one.record for one in await fetch_all(self._meta, Collection, COLLECTIONS)]
        collections = [one for one in collections if one.state is CollectionState.CREATED]
        names = {
            vchannel: f"{databases[one.database_id]}.{one.name}" for one in collections for vchannel in one.vchannels
        }
        total = sum([file.size_bytes for one in names for file in await named_files(self._manifests, one)])
        self._report.collection_count = len(collections)

        def count(file: FileRef) -> bool:
            progress(self._report.size_bytes, total)
            return self._count(file)

        for pointer in await fetch_all(self._meta, ShardPointer, SHARDS):
            vchannel = pointer.record.vchannel
            if vchannel in names:
                found = await find_damage(self._manifests, vchannel, count)
                self._report.problems += [_problem_of(damage, names[vchannel]) for damage in found]
                await self._check_manifests(pointer.record, {damage.file for damage in found}, names[vchannel])
        progress(total, total)

    async def _check_manifests(self, pointer: ShardPointer, damaged: set[FileRef], collection: str) -> None:
        """Note which files the shard's two manifests name, and compare the row counts with the files'."""
        if pointer.file in damaged:
            self.named_keys.update(
                await self._objects.list(paths.shard_prefix(pointer.collection_id, pointer.vchannel))
            )
            return
        if pointer.previous is not None and pointer.previous not in damaged:
            self.named_keys.update(file.key for file in (await read_manifest(self._store, pointer.previous)).files)
        for entry in (await read_manifest(self._store, pointer.file)).segments:
            key = entry.scalars.key
            if entry.scalars not in damaged:
                row_count = ScalarFile(await self._objects.map(key), key).row_count
                if row_count != entry.row_count:
                    reason = f"{key} has {row_count} rows, but the manifest says {entry.row_count}"
                    self._add(Problem(ProblemKind.ROW_COUNT, key, reason, collection, pointer.vchannel))

    async def check_snapshots(self) -> None:
        for stored in await fetch_all(self._meta, BackupPointRecord, BACKUP_POINTS):
            file, snapshot = stored.record.file, stored.record.snapshot
            self.named_keys.add(file.key)
            if snapshot is None:
                continue  # The backup point of an interrupted backup, which expires.
            files = [file]
            with suppress(CorruptedError, ObjectNotFoundError):
                files += decode_backup_manifest(
                    await read_verified(self._runtime, self._objects, file), file.key
                ).files.values()
            for one in files:
                if self._count(one) and (fault := await file_fault(self._runtime, self._objects, one)):
                    reason = f"snapshot {snapshot.name}: {fault}"
                    name = f"{snapshot.database}.{snapshot.collection}"
                    self._add(Problem(ProblemKind.SNAPSHOT, one.key, reason, name, file=one))

    async def check_wal(self) -> None:
        files, directory, run_io = self._runtime.files, self._store.directory, self._runtime.compute.run_io
        marks = StoreMarks(files, directory, await self._meta.snapshot(""))
        for channel in marks.channels:
            if fault := await run_io(marks.lost_end, channel) or await self._recovery_fault(channel):
                self._add(Problem(ProblemKind.WAL, channel.directory, fault, channel=channel.pchannel))
            elif (torn := await run_io(marks.torn_batch, channel)) is not None:
                path = channel.path(torn.file)
                reason = f"{path}: at offset {torn.offset}, {TORN_REASON}"
                self._add(Problem(ProblemKind.TORN_WRITE, path, reason, channel=channel.pchannel))
        for path in torn_batches(files, directory):
            self._add(Problem(ProblemKind.TORN_WRITE, path, f"{path}: {TORN_REASON}"))

    async def _recovery_fault(self, channel: ChannelFiles) -> str:
        """Return why the next start would refuse the channel's WAL; empty if it would not."""
        records = await fetch_channel(self._meta, channel.pchannel)
        assert records is not None
        reader = ChainReader(self._runtime.files, channel.directory, channel.pchannel)
        term, replay_from = records.owner.record.term + 1, records.replay_from.record.position
        try:
            await self._runtime.compute.run_io(reader.recover, term, replay_from)
        except CorruptedError as error:
            return error.message
        return ""

    def _count(self, file: FileRef) -> bool:
        """Count a file that is about to be verified. Return False if it was verified before."""
        if file in self._verified:
            return False
        self._verified.add(file)
        self.named_keys.add(file.key)
        self._report.file_count += 1
        self._report.size_bytes += file.size_bytes
        return True

    def _add(self, problem: Problem) -> None:
        self._report.problems.append(problem)


async def read_manifest(store: StoppedStore, file: FileRef) -> Manifest:
    """Read and verify a manifest. Raises CorruptedError or ObjectNotFoundError."""
    return decode(Manifest, await read_verified(store.runtime, store.objects, file), file.key)
