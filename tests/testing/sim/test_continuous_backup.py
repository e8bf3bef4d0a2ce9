"""A continuous backup under the simulator's faults and DDL: each listed time restores to what the WAL held then."""

from __future__ import annotations

import random
from contextlib import suppress
from copy import deepcopy
from functools import cache
from typing import Any

import pytest

from elanus.app.admin import backup, backup_coverage
from elanus.app.admin.backup_coverage import Retention, restorable_ranges
from elanus.app.admin.backup_location import BackupError, BackupLocation
from elanus.app.admin.continuous_backup import BackupSchedule, ContinuousBackup
from elanus.app.admin.restore import RestoreSelection, restore
from elanus.base.errors import ElanusError
from elanus.meta.backup_manifest import BACKUP_ENDING, decode_backup_manifest
from elanus.model.history import timestamp_as_of
from elanus.model.requests import CollectionRequest
from elanus.model.wal_records import ChangeKind, ChangeRecord, Record, WriteRecord
from elanus.nodes.protocols.backup import Backups
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content, ObjectStore, buffers
from elanus.testing.client import ID, VALUE, Client, python_values, row
from elanus.testing.harness.standalone import Options, World, play
from elanus.testing.sim.network import SimTransport
from elanus.testing.sim.plan import plan_cluster, plan_standalone
from elanus.testing.sim.run import ClientSite, Run, play_steps
from elanus.wal.records import decode_record
from tests.backup.backup_worlds import server_of, silent, take

STEPS = 130
TIMES_PER_RANGE = 3


class FilesFirst(MemoryObjectStore):
    """A location that checks that a crash could never leave a manifest without its files."""

    async def put(self, key: str, data: Content) -> None:
        if key.endswith(BACKUP_ENDING):
            files = decode_backup_manifest(b"".join(buffers(data)), key).files
            assert files.keys() <= set(await self.list("")), "the manifest came first"
        await super().put(key, data)


async def work(site: ClientSite, rng: random.Random) -> None:
    """Write for minutes, so that deleted rows are purged. Outcomes need not be known, since the WAL is the model."""
    main, brief = Client(site, "main"), Client(site, "brief")
    for step in range(STEPS):
        with suppress(ElanusError):
            if step % 10 == 0:
                await main.create(shard_count=2, load=False)
            if step in (25, 50):
                await brief.create(load=False)
                await brief.upsert([row(1, step)])
                await site.sleep(rng.uniform(0.1, 8))
                await brief.drop()
            if step == 60:
                await site.proxy.truncate_collection(CollectionRequest(collection="main"))
            await main.upsert([row(key, step) for key in rng.sample(range(12), 3)])
            await main.delete_ids([rng.randrange(12)])
        await site.sleep(rng.uniform(0, 1 if step < 60 else 12))


@cache
def run_primary(shape: str, seed: int) -> tuple[ObjectStore, list[Record]]:
    """Return the backup location and all records of the WAL."""
    plan = plan_cluster(seed) if shape == "cluster" else plan_standalone(seed)
    store, records = FilesFirst(), list[Record]()

    async def open_store() -> ObjectStore:
        return store

    async def steps(run: Run) -> None:
        run.shape.start()
        site = ClientSite(run, "client")
        runtime = site.host.runtime(lambda _, task, error: run.shape.broken.append(error))
        server = SimTransport(run.network, site.host).connect(run.shape.addresses()[0], Backups)
        schedule = BackupSchedule(interval_s=7)
        loop = ContinuousBackup(runtime, server, open_store, schedule, on_backup=lambda _: None, print_line=silent)
        # A drop is timed by the coordinator's clock and a write by its owner's, so their order needs equal clocks.
        run.injector.begin([fault for fault in plan.faults if fault.kind != "clock_step"])
        backing_up = site.incarnation.start(loop.run(), "backup")
        await run.until([site.incarnation.start(work(site, random.Random(seed)), "work")])
        assert not backing_up.done(), backing_up.exception()
        machines: Any = run.shape
        history = machines.log_history if shape == "cluster" else machines.world.log_history
        records.extend(decode_record(memoryview(data)) for log in history.records.values() for data in log.values())

    failure = play_steps(plan, steps, lasts_s_max=1200).failure
    assert not failure, failure
    return store, sorted(records, key=lambda record: record.timestamp)


def model_at(records: list[Record], timestamp: int) -> dict[str, dict[int, int]]:
    """Return the rows of each collection that has any."""
    names, shards = dict[str, str](), dict[str, dict[int, int]]()
    for record in (record for record in records if record.timestamp <= timestamp):
        values = shards.setdefault(record.vchannel, {})
        if isinstance(record, ChangeRecord) and record.change.schema is not None:
            names[record.vchannel] = record.change.schema.name
            field_ids = {field.name: field.field_id for field in record.change.schema.fields}
        elif isinstance(record, ChangeRecord) and record.change.kind in (
            ChangeKind.DROP,
            ChangeKind.REPLACE_PARTITIONS,
        ):
            values.clear()
        elif isinstance(record, WriteRecord):
            for key in () if record.delete_keys is None else python_values(record.delete_keys):
                values.pop(key, None)
            if record.batch is not None:
                columns = (python_values(record.batch.columns[field_ids[name]]) for name in (ID.name, VALUE.name))
                values.update(zip(*columns, strict=True))
    collections: dict[str, dict[int, int]] = {}
    for vchannel, values in shards.items():
        if values:
            collections.setdefault(names[vchannel], {}).update(values)
    return collections


def check(shape: str, seed: int) -> None:
    store, records = run_primary(shape, seed)
    store = deepcopy(store)
    location, rng = BackupLocation(store), random.Random(seed)

    async def restored_values(world: World, time_ms: int) -> dict[str, dict[int, int]]:
        point, collections = await location.as_of(time_ms, (), "", silent), {}
        for entry in await restore(world.process.runtime, store, server_of(world), point, RestoreSelection({}), silent):
            client = Client(world, entry.collection.name)
            await client.index("vector", {"index_type": "FLAT", "metric_type": "L2"})
            await client.load()
            collections[client.name] = await client.values()
            await client.drop()
        return {name: values for name, values in collections.items() if values}

    async def standby(world: World) -> None:
        backups = await location.summaries()
        ranges = restorable_ranges(backups)
        assert ranges[-1].latest_ms - ranges[-1].earliest_ms > 200_000
        deleted_count = await location.prune(backups[-1].cluster_id or "", Retention(period_ms=10**7), "pruner")
        assert deleted_count > len(backups) / 2
        assert restorable_ranges(await location.summaries()) == ranges, "pruning lost a time"
        for earliest_ms, latest_ms in ranges:
            for time_ms in (
                earliest_ms,
                latest_ms,
                *(rng.randint(earliest_ms, latest_ms) for _ in range(TIMES_PER_RANGE)),
            ):
                assert await restored_values(world, time_ms) == model_at(records, timestamp_as_of(time_ms)), (
                    "wrong rows"
                )
            for time_ms in (earliest_ms - 1, latest_ms + 1):
                with pytest.raises(BackupError, match="no backup holds"):
                    await location.as_of(time_ms, (), "", silent)

    play(standby, Options())


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(1, 21))
@pytest.mark.parametrize("shape", ["standalone", "cluster"])
def test_listed_times_are_exact_and_others_are_refused(shape: str, seed: int) -> None:
    check(shape, seed)


@pytest.mark.slow
def test_a_manifest_before_its_files_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy_nothing(*_: object) -> None: ...

    async def scenario(world: World) -> None:
        await Client(world).create()
        await Client(world).insert([row(1)])
        with pytest.raises(AssertionError, match="the manifest came first"):
            await take(world, FilesFirst())

    monkeypatch.setattr(backup._Download, "copy", copy_nothing)
    play(scenario, Options())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "mutant", "symptom"),
    [
        ("restorable_from", lambda _, entry: entry.collection.history_from, "wrong rows"),
        ("_replaces", lambda *_: True, "pruning lost a time"),
    ],
    ids=["ignores_purges", "prunes_a_needed_point"],
)
def test_mutant_is_detected(name: str, mutant: Any, symptom: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_coverage, name, mutant)
    with pytest.raises(AssertionError, match=symptom):
        check("standalone", 1)
