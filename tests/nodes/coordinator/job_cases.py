"""One job of each kind, on stores whose requests can be held or failed, for the runner's conformance suite."""

from __future__ import annotations

import asyncio
import json
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from elanus.app.config.settings import Settings, StorageSettings
from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import ElanusError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.erasure import ErasureStage
from elanus.model.imports import ImportJobsRequest, ImportRequest, ImportState
from elanus.model.jobs import JobKind
from elanus.model.requests import CollectionRequest, CompactRequest
from elanus.model.snapshots import (
    CreateSnapshotRequest,
    ExportSnapshotRequest,
    RestoreExternalRequest,
    RestoreJobsRequest,
    RestoreSnapshotRequest,
    SnapshotExportState,
    SnapshotRequest,
    SnapshotRestoreState,
)
from elanus.model.types import CompactionStatus
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, Parts, World

LAKE = "s3://lake"
REQUEST_S = 0.01
KEYS = list(range(30))
COLLECTION = CollectionRequest(collection="c")
SNAPSHOT = {"collection": "c", "name": "nightly"}
_REQUESTS = ("put", "get", "get_range", "list", "delete", "stat", "map")


class JobOptions(Options, frozen=True, kw_only=True):
    compacts: bool = False
    is_read_only: bool = False

    def settings(self) -> Settings:
        storage = StorageSettings(free_bytes_min=0, read_only=self.is_read_only, places=LAKE, import_sources=LAKE)
        return replace(super().settings(), storage=storage)


class Stores(Parts):
    """The server's `own` store and a user's `lake`. `errors` has, by those names, what each request raises."""

    def __init__(self) -> None:
        self.lake = MemoryObjectStore()
        self.errors: dict[str, ElanusError] = {}
        self.manifest_count = 0
        """How many manifests of exports were sent to the lake."""
        self.is_holding = asyncio.Event()
        self._released = asyncio.Event()
        self._requests_before_hold = -1

    async def objects(
        self, runtime: Runtime, directory: str, on_failure: Callable[[StorageError], None]
    ) -> ObjectStore:
        return self._wrap("own", await super().objects(runtime, directory, on_failure))

    def __call__(self, context: ProcessContext) -> Roles:
        return Roles(context)  # Their data node, unlike that of `Parts`, knows the import sources.

    async def open_lake(self, *_: Any, writes: bool) -> ObjectStore:
        return self._wrap("lake", self.lake)

    def hold_after(self, request_count: int) -> None:
        """Let this many requests pass, and hold the next one until `release`."""
        self._requests_before_hold = request_count

    def release(self) -> None:
        self._requests_before_hold = -1
        self._released.set()

    def _wrap(self, name: str, store: ObjectStore) -> Any:
        def delay(method: str) -> Any:
            async def request(*arguments: Any) -> Any:
                self.manifest_count += (name, method) == ("lake", "put") and arguments[0].endswith(".moment")
                await asyncio.sleep(REQUEST_S)
                self._requests_before_hold -= 1
                if self._requests_before_hold == -1:
                    self.is_holding.set()
                    await self._released.wait()
                if name in self.errors:
                    raise self.errors[name].copy()
                return await getattr(store, method)(*arguments)

            return staticmethod(request)

        methods = {method: delay(method) for method in _REQUESTS}
        return type("DelayedStore", (), {**methods, "local_path": staticmethod(store.local_path)})()


class Case(ABC):
    """A job on the collection `c`, which has three segments. `uses_lake`: it reads or writes the user's store."""

    kind: JobKind
    uses_lake = False
    own_error = ""
    """What it says while the own store fails, if that is not the store's error."""

    def __init__(self, world: World, stores: Stores) -> None:
        self.world, self.stores, self.client = world, stores, Client(world)
        self.job_id = 0

    async def prepare(self) -> None:
        await self.client.create(shard_count=1)
        for start in range(0, len(KEYS), 10):
            await self.client.insert(rows(KEYS[start : start + 10]))
            await self.client.flush()

    @abstractmethod
    async def begin(self) -> None:
        """Start the job, and set its id."""

    @abstractmethod
    async def state(self) -> tuple[str, str]:
        """Return `running`, `completed` or `failed`, and the reason, as the kind's own call reports them."""

    @abstractmethod
    async def check_done(self) -> None: ...

    @abstractmethod
    async def check_undone(self) -> None: ...


class Import(Case):
    kind, uses_lake = JobKind.IMPORT, True

    async def begin(self) -> None:
        names = ["a.json", "b.json"]
        for start, name in zip((100, 110), names, strict=True):
            await self.stores.lake.put(name, json.dumps(rows(range(start, start + 10))).encode())
        groups = tuple((f"{LAKE}/{name}",) for name in names)
        self.job_id = await self.world.proxy.begin_import(ImportRequest(collection="c", groups=groups))

    async def state(self) -> tuple[str, str]:
        (job,) = await self.world.proxy.import_jobs(ImportJobsRequest(job_id=self.job_id))
        return {ImportState.COMPLETED: "completed", ImportState.FAILED: "failed"}.get(job.state, "running"), job.reason

    async def check_done(self) -> None:
        assert await self.client.count() == len(KEYS) + 20

    async def check_undone(self) -> None:
        assert await self.client.count() == len(KEYS)
        assert await self.stores.lake.list("") == ["a.json", "b.json"]


class Export(Case):
    """It shares its location with an earlier export, whose files it must leave alone."""

    kind, uses_lake = JobKind.EXPORT, True

    async def prepare(self) -> None:
        await super().prepare()
        self.earlier_file = await export_snapshot(self.world)
        self.earlier_keys = await self.stores.lake.list("")
        await self.world.proxy.drop_snapshot(SnapshotRequest(**SNAPSHOT))
        await self.client.insert(rows(range(100, 110)))
        await self.world.proxy.create_snapshot(CreateSnapshotRequest(**SNAPSHOT))

    async def begin(self) -> None:
        reply = await self.world.proxy.export_snapshot(ExportSnapshotRequest(**SNAPSHOT, place=f"{LAKE}/out"))
        self.job_id, self.file = reply.job_id, reply.file

    async def state(self) -> tuple[str, str]:
        job = await self.world.proxy.snapshot_export(self.job_id)
        states = {SnapshotExportState.COMPLETED: "completed", SnapshotExportState.FAILED: "failed"}
        return states.get(job.state, "running"), job.reason

    async def check_done(self) -> None:
        await self._check_restores(self.file, len(KEYS) + 10)

    async def check_undone(self) -> None:
        if self.stores.manifest_count == 1:  # A job that has sent its manifest removes nothing: that may still arrive.
            assert await self.stores.lake.list("") == self.earlier_keys
        await self._check_restores(self.earlier_file, len(KEYS))
        await self.world.proxy.drop_snapshot(SnapshotRequest(**SNAPSHOT))

    async def _check_restores(self, file: str, row_count: int) -> None:
        await self.world.proxy.restore_external_snapshot(RestoreExternalRequest(new_name="copy", file=file))
        await self.world.sleep(10)
        assert await Client(self.world, "copy").count() == row_count


class Restore(Case):
    kind = JobKind.RESTORE

    async def prepare(self) -> None:
        await super().prepare()
        await self.world.proxy.create_snapshot(CreateSnapshotRequest(**SNAPSHOT))

    async def begin(self) -> None:
        self.job_id = await self.world.proxy.restore_snapshot(RestoreSnapshotRequest(**SNAPSHOT, new_name="copy"))

    async def state(self) -> tuple[str, str]:
        (job,) = await self.world.proxy.snapshot_restores(RestoreJobsRequest(job_id=self.job_id))
        states = {SnapshotRestoreState.COMPLETED: "completed", SnapshotRestoreState.FAILED: "failed"}
        return states.get(job.state, "running"), job.reason

    async def check_done(self) -> None:
        assert await Client(self.world, "copy").ids() == KEYS

    async def check_undone(self) -> None:
        assert await self.world.process.objects.list(paths.collection_prefix(self.job_id + 1)) == []
        await Client(self.world, "copy").create()
        assert await self.client.ids() == KEYS


class ExternalRestore(Restore):
    uses_lake = True

    async def prepare(self) -> None:
        await Case.prepare(self)
        self.file = await export_snapshot(self.world)

    async def begin(self) -> None:
        request = RestoreExternalRequest(new_name="copy", file=self.file)
        self.job_id = await self.world.proxy.restore_external_snapshot(request)


class Erasure(Case):
    kind = JobKind.ERASURE

    async def begin(self) -> None:
        await self.client.delete_ids(KEYS[::2])
        await self.world.proxy.erase(COLLECTION)
        (job,) = await self.world.proxy.list_jobs()
        self.job_id = job.job_id

    async def state(self) -> tuple[str, str]:
        state = await self.world.proxy.erasure_state(COLLECTION)
        return "completed" if state.stage is ErasureStage.DONE else "running", state.waiting_for

    async def check_done(self) -> None:
        leader = self.world.process.leader
        record = leader.catalog.collection(COLLECTION).record
        state = await self.world.proxy.erasure_state(COLLECTION)
        assert (record.finished_erasure == record.erasure) != bool(state.orphaned_files)
        shard = await leader.placement.shards.read(record.vchannels[0])
        assert sum(entry.row_count for entry in shard.manifest.segments) == len(KEYS[1::2])

    async def check_undone(self) -> None:
        raise AssertionError("an erasure has been given up")


class DropErasure(Erasure):
    own_error = "cannot be truncated yet"

    async def begin(self) -> None:
        await self.client.drop()
        await self.world.proxy.erase(COLLECTION)
        (job,) = await self.world.proxy.list_jobs()
        self.job_id = job.job_id

    async def check_done(self) -> None:
        assert await self.world.process.objects.list(paths.COLLECTIONS_PREFIX) == []
        assert not await self.world.meta.range("drop_erasure/")


class Compaction(Case):
    kind = JobKind.COMPACTION

    async def begin(self) -> None:
        self.job_id = (await self.world.proxy.compact(CompactRequest(collection="c"))).compaction_id

    async def state(self) -> tuple[str, str]:
        state = await self.world.proxy.compaction_state(self.job_id)
        if state.state is CompactionStatus.EXECUTING:
            return "running", self.world.process.leader.jobs.explain_wait(self.job_id)
        return "failed" if state.failed else "completed", ""

    async def check_done(self) -> None:
        assert await self.client.segment_count() == 1 and await self.client.ids() == KEYS
        assert not await self.world.meta.range("compaction/")

    async def check_undone(self) -> None:
        assert await self.client.ids() == KEYS


async def export_snapshot(world: World) -> str:
    """Take and export a snapshot, and return the export's file."""
    await world.proxy.create_snapshot(CreateSnapshotRequest(**SNAPSHOT))
    reply = await world.proxy.export_snapshot(ExportSnapshotRequest(**SNAPSHOT, place=f"{LAKE}/out"))
    await world.sleep(5)
    return reply.file


CASES = (Import, Export, Restore, ExternalRestore, Erasure, DropErasure, Compaction)
