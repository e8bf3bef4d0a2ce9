"""Bulk import is atomic and exactly-once under crashes, and leaves no orphan files."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterable
from typing import Any
from uuid import UUID

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elanus.app.server.roles import Roles
from elanus.base.errors import ElanusError
from elanus.base.limits import META_VALUE_BYTES_MAX, MIB, REASON_LENGTH_MAX
from elanus.base.process.memory_budget import Consumer
from elanus.meta.catalog import fetch_all
from elanus.meta.records import SHARDS, ShardPointer, decode
from elanus.model.errors import BadParameterError, ImportFailedError, PartitionNotFoundError, UnsupportedError
from elanus.model.imports import (
    WAIT_FOR_INDEX,
    ImportJobReply,
    ImportJobsRequest,
    ImportRequest,
    ImportState,
    timeout_s_of,
)
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import IndexFile, Manifest
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs.imports import listing as import_files
from elanus.nodes.coordinator.jobs.imports import manager as import_jobs
from elanus.nodes.data import imports
from elanus.nodes.data.memory import TaskMemory
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask
from elanus.objects import paths
from elanus.objects.checksums import read_verified
from elanus.objects.import_sources import ImportSources
from elanus.objects.posix import PosixObjectStore
from elanus.objects.store import Content, FileVersion, size_of
from elanus.rows import files
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, outcome, play
from tests.nodes.node_calls import VALUE, VECTOR, Client, refused, row, rows

AUTO_ID = FieldSchema(0, "id", DataType.INT64, is_primary=True, auto_id=True)
GROUP = FieldSchema(0, "group", DataType.VARCHAR, is_partition_key=True, type_params={"max_length": "8"})


async def _put(world: World, name: str, many: Iterable[dict[str, Any]]) -> None:
    await world.process.objects.put(name, json.dumps({"rows": list(many)}).encode())


async def _begin(world: World, *names: str, **more: Any) -> int:
    request = ImportRequest(collection="c", groups=tuple((name,) for name in names), **more)
    return await world.proxy.begin_import(request)


async def _job(world: World, job_id: int) -> ImportJobReply:
    (reply,) = await world.proxy.import_jobs(ImportJobsRequest(job_id=job_id))
    return reply


async def _ended(world: World, job_id: int) -> ImportJobReply:
    while not (reply := await _job(world, job_id)).state.is_over:
        await world.sleep(0.1)
    return reply


async def _check_no_leftovers(world: World) -> None:
    """Assert that every segment file is referenced by its shard's current or previous manifest."""
    await world.settle()
    process = world.process
    named: set[str] = set()
    for stored in await fetch_all(world.meta, ShardPointer, SHARDS):
        for file in (stored.record.file, stored.record.previous):
            if file is not None:
                manifest = decode(Manifest, await read_verified(process.runtime, process.objects, file), file.key)
                named |= {one.key for one in manifest.files}
        assert not process.leader.placement.shards[stored.record.vchannel].manifest.imports
    there = await process.objects.list(paths.COLLECTIONS_PREFIX)
    assert {key for key in there if "/segments/" in key} - named == set()


def test_imported_rows_are_added_to_existing_rows() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=3)
        await client.insert(rows(range(5)))
        await _put(world, "import/a.json", rows(range(100, 200), 7))
        await _put(world, "import/b.json", rows(range(200, 230), 8))
        reply = await _ended(world, await _begin(world, "import/a.json", "/import/b.json"))
        assert (reply.state, reply.row_count, reply.progress) == (ImportState.COMPLETED, 130, 100)
        expected = {**dict.fromkeys(range(5), 0), **dict.fromkeys(range(100, 200), 7)}
        assert await client.values() == {**expected, **dict.fromkeys(range(200, 230), 8)}
        assert (await client.search([150.0, 0.0], 1))[0][0] == 150
        await client.delete_ids([150])
        assert await client.count() == 134
        await world.restart()
        assert await client.count() == 134
        await _check_no_leftovers(world)

    _play(scenario)


def _play(scenario: Any, seed: int = 0, **options: Any) -> None:
    """Play a scenario without the invariants that compare rows with the WAL, which imports bypass."""
    play(scenario, Options(codec=True, **options), seed=seed)


def test_writes_after_import_start_take_precedence() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        await client.delete_ids(range(20))
        await _put(world, "a.json", rows(range(40), 1))
        job_id = await _begin(world, "a.json")
        await client.delete_ids([0, 1])
        await client.upsert([row(2, 9), row(3, 9)])
        await client.flush()
        await client.compact()
        assert (await _ended(world, job_id)).state is ImportState.COMPLETED
        assert await client.values() == {2: 9, 3: 9, **dict.fromkeys(range(4, 40), 1)}

    _play(scenario)


def test_a_job_resumes_from_a_spilled_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_files, "LISTING_BYTES_MAX", 0)
    monkeypatch.setattr(import_files, "TASK_FILES_MAX", 1)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        for key in range(8):
            await _put(world, f"lake/{key}.json", rows([key]))
        job_id = await _begin(world, "lake/")
        assert len(await world.process.objects.list(paths.SPILL_PREFIX)) == 1
        assert not (await _job(world, job_id)).state.is_over
        await _put(world, "lake/later.json", rows([9]))
        await world.restart()
        assert (await _ended(world, job_id)).state is ImportState.COMPLETED
        assert await client.values() == dict.fromkeys(range(8), 0)

    _play(scenario)


@pytest.mark.extended
def test_the_documented_number_of_files_fits_with_the_names_of_spark() -> None:
    draw, versions = random.Random(0), {}
    for number in range(import_files.LISTED_FILES_MAX):
        name = f"part-{number:05}-{UUID(int=draw.getrandbits(128))}.c000.snappy.parquet"
        for path in (name, f".{name}.crc"):
            versions[f"day={number % 365}/{path}"] = FileVersion(draw.randrange(1, 1 << 28), str(draw.random()))

    class Lake(ImportSources):
        async def list_versions(self, prefix: str, count_max: int) -> dict[str, FileVersion]:
            return versions

    async def scenario(world: World) -> None:
        context = world.process.leader.context
        listing, _ = await import_files.find_job_files(Lake(context.runtime, context.objects), (("lake/",),))
        stored = await import_files.store_listing(context, listing)
        assert sum(map(len, listing)) == 40_000 and len(stored) <= import_files.LISTING_BYTES_MAX
        assert await import_files.load_listing(context.objects, stored) == listing

    _play(scenario)


def test_a_repeated_idempotency_key_starts_no_second_import() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(properties=REPEATED_KEYS)
        await _put(world, "import/a.json", rows(range(10)))
        first, concurrent = await asyncio.gather(*(_begin(world, "import/a.json", idempotency_key="a") for _ in "12"))
        await world.crash()
        await _ended(world, first)
        assert await _begin(world, "import/a.json", idempotency_key="a") == first == concurrent
        assert await client.count() == 10
        await _ended(world, await _begin(world, "import/a.json", idempotency_key="b"))
        assert await client.count() == 20
        for key in ("x" * 257, "caf\xe9", "a\tb"):
            await refused(_begin(world, "import/a.json", idempotency_key=key), BadParameterError, "idempotency key")

    _play(scenario)


def test_automatic_keys_and_partitions() -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(AUTO_ID, VECTOR, VALUE, GROUP))
        await client.create(shard_count=2)
        many = [{"vector": [n, 0], "value": n, "group": f"g{n % 5}"} for n in range(50)]
        await _put(world, "a.json", many)
        assert (await _ended(world, await _begin(world, "a.json"))).row_count == 50
        found = await client.rows("id > 0", ("id", "value"))
        assert sorted(one["value"] for one in found) == list(range(50))
        assert len({one["id"] for one in found}) == 50
        assert await client.count('group == "g3"') == 10
        await refused(_begin(world, "a.json", partition="p"), ImportFailedError, "not allow to set partition name")

    _play(scenario)


def test_invalid_row_fails_job_and_leaves_nothing() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await _put(world, "good.json", rows(range(10)))
        await _put(world, "bad.json", [*rows(range(20, 25)), {"id": 1, "vector": [1.0], "value": 1}])
        reply = await _ended(world, await _begin(world, "good.json", "bad.json"))
        assert reply.state is ImportState.FAILED
        assert "bad.json" in reply.reason
        reply = await _ended(world, await _begin(world, "missing.parquet"))
        assert "missing.parquet" in reply.reason
        await _put(world, "wide.json", [{**row(1), "x" * META_VALUE_BYTES_MAX: 1}])
        reply = await _ended(world, await _begin(world, "wide.json"))
        assert (reply.state, len(reply.reason)) == (ImportState.FAILED, REASON_LENGTH_MAX), "its end can be stored"
        assert await client.count() == 0
        await _check_no_leftovers(world)
        jobs = await world.proxy.import_jobs(ImportJobsRequest(collection="c"))
        assert [one.state for one in jobs] == [ImportState.FAILED] * 3

    _play(scenario)


@pytest.mark.parametrize(
    ("text", "seconds"), [("", 0), ("300s", 300), ("1h30m", 5400), ("1.5m500ms", 90.5), (".5h", 1800)]
)
def test_timeouts_are_parsed_as_go_durations(text: str, seconds: float) -> None:
    assert timeout_s_of({"timeout": text}) == seconds


def test_invalid_import_requests_are_rejected() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await refused(_begin(world, "a.txt"), ImportFailedError, "unexpected file type, files=[a.txt]")
        await refused(_begin(world), ImportFailedError, "unexpected file type, files=[]")
        await refused(_begin(world, "collection/1/x.parquet"), ImportFailedError, "is not a file to import")
        await refused(_begin(world, "../x.parquet"), ImportFailedError, "is not a file to import")
        await refused(_begin(world, "a.json", options={"backup": "true"}), UnsupportedError, "backup")
        await refused(_begin(world, "a.json", options={WAIT_FOR_INDEX: "no"}), ImportFailedError, "true or false")
        for wrong in (".s", "5", "1²s", "1h5"):
            await refused(
                _begin(world, "a.json", options={"timeout": wrong}), ImportFailedError, "is not a duration such as 300s"
            )
        await refused(_begin(world, "a.json", partition="p"), PartitionNotFoundError)
        request = ImportRequest(collection="c", groups=(("a.parquet", "b.parquet"),))
        await refused(world.proxy.begin_import(request), ImportFailedError, "accepts only one file")
        await refused(_job(world, 5), ImportFailedError, "import job does not exist, jobID=5")

    _play(scenario)


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
def test_a_kill_at_any_step_leaves_all_rows_or_none(seed: int) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        expected: list[int] = []
        for turn in range(12):
            keys = range(turn * 100, turn * 100 + 20)
            await _put(world, f"a{turn}.json", rows(keys[:12]))
            await _put(world, f"b{turn}.json", rows(keys[12:]))
            before = {one.job_id for one in await world.proxy.import_jobs(ImportJobsRequest())}
            beginning = asyncio.ensure_future(outcome(_begin(world, f"a{turn}.json", f"b{turn}.json")))
            for _ in range(world.process.runtime.random.below(260)):
                await asyncio.sleep(0)
            await world.crash(power_seed=turn)
            beginning.cancel()
            jobs = [one for one in await world.proxy.import_jobs(ImportJobsRequest()) if one.job_id not in before]
            assert len(jobs) <= 1
            for job in jobs:
                assert (await _ended(world, job.job_id)).state is ImportState.COMPLETED
                expected += keys
            assert await client.ids() == expected
            assert await client.count() == len(expected)
        assert len(expected) > 0
        await _check_no_leftovers(world)

    _play(scenario, seed)


@pytest.mark.parametrize("shard_count", [1, 3])
def test_a_large_file_becomes_several_segments(shard_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Imports two files at a time, one sorted and one not."""
    monkeypatch.setattr(files, "TABLE_CHUNK_ROWS_MAX", 100)
    monkeypatch.setattr(imports, "BUFFER_BYTES_MAX", 16_000)
    ordered = rows(range(1500))
    tables = {"ordered": ordered, "mixed": random.Random(1).sample(ordered, len(ordered))}

    async def scenario(world: World) -> None:
        for name, many in tables.items():
            client, sink = Client(world, name), pa.BufferOutputStream()
            await client.create(shard_count=shard_count)
            pq.write_table(pa.Table.from_pylist(many), sink, row_group_size=250)
            await world.process.objects.put(f"{name}.parquet", sink.getvalue().to_pybytes())
            request = ImportRequest(collection=name, groups=((f"{name}.parquet",),))
            assert (await _ended(world, await world.proxy.begin_import(request))).row_count == len(many)
            assert await client.ids() == list(range(len(many)))
            assert [(await client.search([n, 0.0], 1))[0][0] for n in (0, 777, 1499)] == [0, 777, 1499]
        shards = world.process.leader.placement.shards.values()
        counts = [entry.row_count for shard in shards for entry in shard.manifest.segments]
        assert len(counts) >= 6 and sum(counts) == 2 * len(ordered)

    _play(scenario, compacts=False)


def test_import_fails_if_file_changes_while_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Vectors in Arrow files are written without a copy, after their checksum was computed."""
    put, sink = PosixObjectStore.put, pa.BufferOutputStream()
    table = pa.Table.from_pylist(rows(range(20)))
    with pa.ipc.new_file(sink, table.schema) as writer:
        writer.write_table(table)

    async def put_changed(self: PosixObjectStore, key: str, data: Content) -> None:
        await put(self, key, bytes(size_of(data)) if "/vector-" in key else data)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await world.process.objects.put("a.arrow", sink.getvalue().to_pybytes())
        with monkeypatch.context() as patch:
            patch.setattr(PosixObjectStore, "put", put_changed)
            reply = await _ended(world, await _begin(world, "a.arrow"))
        assert reply.state is ImportState.FAILED and "a.arrow changed while it was imported" in reply.reason
        assert (await _ended(world, await _begin(world, "a.arrow"))).state is ImportState.COMPLETED
        assert await client.count() == 20

    _play(scenario)


class HeldNode(DataNode):
    """A data node that blocks index builds until released."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.held = asyncio.Event()

    async def build(self, task: BuildTask) -> IndexFile:
        await self.held.wait()
        return await super().build(task)


class HeldRoles(Roles):
    data_kind = HeldNode


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, False])
def test_imported_rows_can_be_visible_before_index_is_built(waits: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="HNSW")
        await _put(world, "a.json", rows(range(2000)))
        job_id = await _begin(world, "a.json", options={} if waits else {WAIT_FOR_INDEX: "false"})
        await world.sleep(30)
        assert (await _job(world, job_id)).state is (ImportState.IMPORTING if waits else ImportState.COMPLETED)
        assert await client.count() == (0 if waits else 2000)
        node = world.process.data
        assert isinstance(node, HeldNode)
        node.held.set()
        await _ended(world, job_id)
        await client.wait_indexed()
        assert await client.count() == 2000

    play(scenario, Options(codec=True), parts=HeldRoles)


def test_truncate_or_drop_supersedes_earlier_import() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await _put(world, "a.json", rows(range(10)))
        job_id = await _begin(world, "a.json")
        await world.proxy.truncate_collection(CollectionRequest(collection="c"))
        await _ended(world, job_id)
        assert await client.count() == 0
        job_id = await _begin(world, "a.json")
        await client.drop()
        assert (await _ended(world, job_id)).state is ImportState.FAILED

    _play(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("role", ["data", "coordinator", "streaming"])
def test_import_resumes_after_cluster_process_crash(role: str) -> None:
    rng = random.Random(role)

    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        await client.insert(rows(range(5)))
        names = [f"import/{number}.json" for number in range(4)]
        for number, name in enumerate(names):
            many = rows(range(100 * number, 100 * number + 50), 3)
            await world.objects.put(name, json.dumps({"rows": many[5:]}).encode())
        request = ImportRequest(collection="c", groups=tuple((name,) for name in names))
        job_id = await world.proxy.begin_import(request)
        for _ in range(rng.randrange(300)):
            await asyncio.sleep(0)
        await world.kill(world.active if role == "coordinator" else f"{role} 1")
        await world.join(role)
        while True:
            reply = await outcome(world.proxy.import_jobs(ImportJobsRequest(job_id=job_id)))
            if not isinstance(reply, ElanusError) and reply[0].state.is_over:
                break
            await world.sleep(0.5)
        assert (reply[0].state, reply[0].row_count) == (ImportState.COMPLETED, 180)
        assert await client.count() == 185

    for seed in range(3):
        play_cluster(scenario, ClusterOptions(data=2, coordinators=2, streaming=2), seed=seed)


def test_small_segments_are_merged_before_they_are_indexed(monkeypatch: pytest.MonkeyPatch) -> None:
    build, indexed = DataNode.build, list[int]()

    async def counted(node: DataNode, task: BuildTask) -> IndexFile:
        indexed.append(task.entry.row_count)
        return await build(node, task)

    monkeypatch.setattr(DataNode, "build", counted)

    async def scenario(world: World) -> None:
        client, names = Client(world), [f"import/{number}.json" for number in range(3)]
        await client.create(index_type="IVF_FLAT")
        for number, name in enumerate(names):
            await _put(world, name, rows(range(1100 * number, 1100 * (number + 1))))
        job_id = await _begin(world, *names)
        await client.delete_ids([5, 3000])
        await client.flush()
        assert (await _ended(world, job_id)).row_count == 3300
        await world.sleep(100)
        assert indexed == [3300]
        await world.restart()
        assert await client.count() == 3298
        await _check_no_leftovers(world)

    _play(scenario)


async def _prepare(world: World) -> ImportJobsRequest:
    """Import 30 rows with `auto_commit=false`, and return the job once it waits for its commit."""
    await _put(world, "a.json", rows(range(30)))
    job_id = await _begin(world, "a.json", options={"auto_commit": "false"})
    while (await _job(world, job_id)).state is not ImportState.UNCOMMITTED:
        await world.sleep(0.1)
    return ImportJobsRequest(job_id=job_id)


def test_uncommitted_rows_stay_invisible_across_a_crash() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2)
        job = await _prepare(world)
        await client.delete_ids([3])
        await world.crash()
        await world.sleep(20)
        assert await client.count() == 0
        await world.proxy.commit_import(job)
        await world.proxy.commit_import(job)
        await _ended(world, job.job_id)
        assert await client.count() == 29
        await refused(world.proxy.abort_import(job), ImportFailedError, "is completed")

    _play(scenario)


def test_uncommitted_job_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_jobs, "UNCOMMITTED_MS_MAX", 5000)

    async def scenario(world: World) -> None:
        await Client(world).create()
        job = await _prepare(world)
        await world.sleep(7)
        await refused(world.proxy.commit_import(job), ImportFailedError, "not committed within")
        await _check_no_leftovers(world)

    _play(scenario)


def test_abort_cancels_a_running_task(monkeypatch: pytest.MonkeyPatch) -> None:
    import_files = imports.Importer.import_files

    async def write_and_hang(*arguments: Any) -> None:
        await import_files(*arguments)
        await asyncio.Event().wait()

    monkeypatch.setattr(imports.Importer, "import_files", write_and_hang)

    async def scenario(world: World) -> None:
        await Client(world).create()
        await _put(world, "a.json", rows(range(30)))
        job = ImportJobsRequest(job_id=await _begin(world, "a.json"))
        await world.sleep(2)
        await refused(world.proxy.commit_import(job), ImportFailedError, "commits itself")
        await world.proxy.abort_import(job)
        await world.proxy.abort_import(job)
        assert "aborted" in (await _job(world, job.job_id)).reason
        await _check_no_leftovers(world)

    _play(scenario)


@pytest.mark.parametrize("seed", range(12))
def test_commit_abort_and_crash_race_to_all_rows_or_none(seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(world: World) -> None:
        async def later(call: Any, *arguments: Any) -> Any:
            await world.sleep(rng.randrange(20) / 10)
            for _ in range(rng.randrange(40)):
                await asyncio.sleep(0)
            try:
                return await asyncio.wait_for(call(*arguments), 30)
            except (ElanusError, TimeoutError) as error:  # A crashed process never replies.
                return error

        client = Client(world)
        await client.create(shard_count=2)
        job = await _prepare(world)
        proxy = world.proxy
        commit_error, abort_error, _ = await asyncio.gather(
            later(proxy.commit_import, job), later(proxy.abort_import, job), later(world.crash)
        )
        await outcome(rng.choice([world.proxy.commit_import, world.proxy.abort_import])(job))
        is_completed = (await _ended(world, job.job_id)).state is ImportState.COMPLETED
        assert (abort_error if is_completed else commit_error) is not None, "the losing request was acknowledged"
        assert await client.count() == (30 if is_completed else 0)
        await _check_no_leftovers(world)

    _play(scenario, seed)


def test_keys_cannot_be_made_unique_during_an_import() -> None:
    async def scenario(world: World) -> None:
        await Client(world).create()
        await _put(world, "a.json", rows([1, 1]))
        await _begin(world, "a.json", options={"auto_commit": "false"})
        request = AlterPropertiesRequest(collection="c", properties={"primary_key.unique": "true"})
        with pytest.raises(BadParameterError, match="import job"):
            await world.proxy.alter_collection(request)

    play(scenario)


def test_a_small_file_reserves_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    reserve, reserved_bytes = TaskMemory.reserve, {}

    def record(memory: TaskMemory, consumer: Consumer, size_bytes: int, scratch_bytes: int = 0) -> Any:
        reserved_bytes[consumer] = size_bytes
        return reserve(memory, consumer, size_bytes, scratch_bytes)

    async def scenario(world: World) -> None:
        await Client(world).create()
        await _put(world, "a.json", rows(range(1000)))
        await _ended(world, await _begin(world, "a.json"))
        assert 0 < reserved_bytes[Consumer.IMPORTS] < 8 * MIB

    monkeypatch.setattr(TaskMemory, "reserve", record)
    play(scenario)


def test_a_job_with_an_idempotency_key_outlasts_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_jobs, "JOB_RETENTION_MS", 1000)

    async def scenario(world: World) -> None:
        await Client(world).create()
        await _put(world, "a.json", rows([1]))
        keyed = await _ended(world, await _begin(world, "a.json", idempotency_key="nightly"))
        await world.sleep(2)
        await _ended(world, await _begin(world, "a.json"))  # A new job makes the coordinator forget old ones.
        assert await _begin(world, "a.json", idempotency_key="nightly") == keyed.job_id

    play(scenario)
