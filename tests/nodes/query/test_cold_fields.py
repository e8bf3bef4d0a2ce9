"""Reads of keys, fields and raw vectors in a bucket return what a local node does, and cost what they touch."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakSet

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.base.errors import CorruptedError, OverloadedError
from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.interfaces import Runtime
from elanus.base.thresholds import Thresholds
from elanus.index.effort import BACKGROUND
from elanus.index.file import write_arrays
from elanus.model.channel import ORIGIN
from elanus.model.columns import STRING, Batch, Column, to_arrow
from elanus.model.index import Warmup
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import DeleteFile, Manifest, SegmentEntry
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.data.deletes import resolve_deletes
from elanus.nodes.protocols.contracts import ResolveDeletesTask, SegmentLoad, SegmentRead
from elanus.nodes.query.node import QueryNode
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.checksums import write_file
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.sparse_copy import SparseCopy
from elanus.objects.store import ObjectInfo
from elanus.search.execute import SegmentExecutor
from elanus.search.selection import Selection
from elanus.segment.deletes import ALL_PARTITIONS, Deletes, encode_deletes
from elanus.segment.formats import storage
from elanus.segment.formats.files import SegmentData
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run

ROWS, SEGMENTS, DIMENSION = 36_000, 3, 16
KEY, VECTOR, PRICE, GROUP, TITLE, BODY = range(100, 106)
TRIP_S = 100.0
"""The latency of the bucket, which dwarfs all other virtual time."""
MB = 1_000_000


class SlowBucket(MemoryObjectStore):
    """Counts range reads, and refuses to report a size."""

    request_count = 0
    read_bytes = 0

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        await asyncio.sleep(TRIP_S)
        data = (await super().get(key))[offset : offset + length]
        self.request_count += 1
        self.read_bytes += len(data)
        return data

    async def stat(self, key: str) -> ObjectInfo | None:
        raise AssertionError(f"the manifest has the size of {key}")


def schema_of(has_text_keys: bool) -> CollectionSchema:
    return CollectionSchema(
        "c",
        (
            FieldSchema(KEY, "id", DataType.VARCHAR if has_text_keys else DataType.INT64, is_primary=True),
            FieldSchema(VECTOR, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}, nullable=True),
            FieldSchema(PRICE, "price", DataType.DOUBLE, nullable=True),
            FieldSchema(GROUP, "shelf", DataType.INT64),
            FieldSchema(TITLE, "title", DataType.VARCHAR),
            FieldSchema(BODY, "body", DataType.TEXT),
        ),
    )


def random_texts(rng: np.random.Generator, length: int) -> Column:
    buffers = np.arange(ROWS + 1) * length, rng.integers(48, 112, ROWS * length, np.uint8)
    return Column(pa.Array.from_buffers(STRING, ROWS, [None, *map(pa.py_buffer, buffers)]))


@cache
def write_segments(format_max: int, has_text_keys: bool) -> tuple[dict[str, bytes], tuple[SegmentEntry, ...]]:
    """Return the objects and entries of segments whose keys have seven digits. Format 1 has no block checksums."""

    async def write(runtime: Runtime) -> Any:
        if format_max == 1:
            runtime = dataclasses.replace(runtime, thresholds=Thresholds(key_index_bytes_min=1 << 40))
        store, entries, rng = MemoryObjectStore(), [], np.random.default_rng(1)
        for number in range(1, SEGMENTS + 1):
            keys = number * MB + 2 * np.arange(ROWS)
            valid = np.arange(ROWS) % 7 > 0
            columns = {
                KEY: Column(pa.array(keys).cast(STRING) if has_text_keys else keys),
                VECTOR: Column(rng.random((ROWS, DIMENSION), np.float32), valid if number == 2 else None),
                PRICE: Column(rng.random(ROWS) * valid, valid),
                GROUP: Column(rng.integers(0, 300, ROWS)),
                TITLE: random_texts(rng, 120),
                BODY: random_texts(rng, 50),
            }
            data = SegmentData(Batch(ROWS, columns), np.arange(1, ROWS + 1, dtype=np.uint64), None)
            destination = storage.SegmentDestination(1, "v", number, 1, ORIGIN, "t", format_max)
            entries.append(await storage.write_segment(runtime, store, data, schema_of(has_text_keys), destination))
        return {key: await store.get(key) for key in await store.list("")}, tuple(entries)

    with pytest.MonkeyPatch.context() as patch:
        if format_max == 1:
            patch.setattr(storage, "write_mappable", write_file)
        if format_max == 3:
            patch.setattr(storage, "choose_costly_to_fetch", lambda *_: {})
            patch.setattr("elanus.segment.formats.key_index.write_arrays", write_without_fences)
        return run(write)


def write_without_fences(arrays: dict[str, Any], trailer: Any, magic: bytes) -> Any:
    unfenced = {name: array for name, array in arrays.items() if not name.startswith("fence.")}
    return write_arrays(unfenced, msgspec.structs.replace(trailer, fence_rows=0), magic)


class Nodes:
    """A query node on a bucket, without warmup, and one on a local store with the same segments."""

    def __init__(self, format_max: int = 4, *, has_text_keys: bool = False, cache_bytes: int = 100 * MB) -> None:
        self.objects, self.entries = write_segments(format_max, has_text_keys)
        self.schema = schema_of(has_text_keys)
        self.limits = CacheLimits(disk_bytes_max=cache_bytes)
        self.load_options: dict[str, Any] = {}
        self.disk = ForgettingDisk()

    async def start(self, runtime: Runtime) -> None:
        runtime = self.runtime = replace(runtime, files=self.disk)
        self.bucket, local = SlowBucket(), MemoryObjectStore()
        for key, data in self.objects.items():
            await self.bucket.put(key, data)
            await local.put(key, data)
        self.cache = CachedObjectStore(runtime, self.bucket, "/cache", self.limits)
        self.cache.prepare()
        self.cold, self.local = (
            QueryNode(runtime, store, SegmentExecutor(runtime.compute, runtime.random, 2, memory=NO_BUDGET))
            for store in (self.cache, local)
        )
        manifest = Manifest("v", 1, 1, "t", 1, segments=self.entries)
        warmups = dict.fromkeys(range(KEY, BODY + 1), Warmup.DISABLE)
        for node in (self.cold, self.local):
            await node.load(
                SegmentLoad(schema=self.schema, manifest=manifest, field_warmup=warmups, **self.load_options)
            )

    async def compare(self, filter_: str, *field_ids: int, segment_ids: Any = (1, 2, 3), **options: Any) -> Cost:
        """Check that both nodes return the same rows, and return the cost in the bucket."""
        read = ShardRead(
            vchannel="v",
            level=ConsistencyLevel.STRONG,
            at_timestamp=1 << 62,
            filter=filter_,
            output_field_ids=field_ids,
            **options,
        )
        request = SegmentRead(segment_ids=segment_ids, deletes_through=ORIGIN, read=read)

        async def read_rows(node: QueryNode) -> list[Any]:
            result = await (node.search(request) if read.vector else node.query(request))
            assert result.keys is not None and len(result.keys)
            return [to_arrow(column) for column in (result.keys, *map(result.fields.__getitem__, field_ids))]

        self.bucket.request_count = self.bucket.read_bytes = 0
        start_s = self.runtime.clock.monotonic_s()
        assert await read_rows(self.cold) == await read_rows(self.local)
        trips = round((self.runtime.clock.monotonic_s() - start_s) / TRIP_S)
        return Cost(self.bucket.request_count, trips, self.bucket.read_bytes / MB)

    def play(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def start_and_play(runtime: Runtime) -> None:
            await self.start(runtime)
            await scenario()

        run(start_and_play)


class Cost(NamedTuple):
    requests: int
    trips: int
    mb: float


def nearest(**params: Any) -> VectorQuery:
    return VectorQuery(field_id=VECTOR, metric="L2", k=5, queries=np.ones((1, DIMENSION), np.float32), params=params)


@pytest.mark.parametrize("long_field", [TITLE, BODY])
def test_get_reads_the_blocks_of_its_row(long_field: int) -> None:
    nodes = Nodes()

    async def scenario() -> None:
        assert nodes.bucket.read_bytes < MB
        get = partial(nodes.compare, "id == 2034566", VECTOR, PRICE, long_field, segment_ids=(2,))
        cost = await get()
        assert cost.requests <= 6 and cost.trips == 3 and cost.mb <= 0.3
        assert await get() == (0, 0, 0)

    nodes.play(scenario)


@pytest.mark.extended
def test_get_reads_no_more_of_ten_times_the_rows_with_a_tenth_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("ROWS", 10 * ROWS), ("SEGMENTS", 1), ("write_segments", write_segments.__wrapped__)):
        monkeypatch.setitem(globals(), name, value)
    nodes = Nodes(cache_bytes=9 * MB)
    nodes.disk.capacity_bytes = 9 * MB  # Beyond it, whole files would be fetched.
    assert nodes.entries[0].size_bytes > 90 * MB

    async def scenario() -> None:
        rows = np.random.default_rng(1).integers(0, ROWS, 200)
        costs = [await nodes.compare(f"id == {MB + 2 * row}", VECTOR, PRICE, TITLE, segment_ids=(1,)) for row in rows]
        assert sum(cost.mb for cost in costs) > 2 * 9
        reopening = [cost for cost in costs if cost.mb > 0.3 or cost.trips > 3]
        assert len(reopening) <= 10 and max(cost.mb for cost in costs) < 0.6

    nodes.play(scenario)


def test_segments_share_their_trips_and_only_the_step_that_missed_repeats(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes()
    filtered = []
    scan = Selection._scan
    monkeypatch.setattr(Selection, "_scan", lambda *args, **kwargs: filtered.append(1) or scan(*args, **kwargs))

    async def scenario() -> None:
        cost = await nodes.compare("id in [1020000, 2020002, 3020000, 3040000]", VECTOR, PRICE, TITLE, BODY)
        assert cost.trips == 3
        cost = await nodes.compare("price > 0.9999", TITLE)
        assert cost.trips == 3 and cost.mb < 2.5
        assert len(filtered) <= 2 * SEGMENTS + 1  # The first miss is inline, and its segment starts again.

    nodes.play(scenario)


def test_filter_on_a_narrow_column_takes_one_request_for_each_segment() -> None:
    nodes = Nodes(2)  # Its titles make row groups.

    async def scenario() -> None:
        await nodes.compare("id > 0")
        cost = await nodes.compare("shelf == 7")
        assert cost.requests == SEGMENTS and cost.trips == 1

    nodes.play(scenario)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("format_max", "has_text_keys", "cache_bytes"),
    [
        (4, False, 3 * MB),
        *(
            pytest.param(format_max, has_text_keys, cache_bytes, marks=pytest.mark.extended)
            for format_max, has_text_keys in ((1, False), (3, False), (3, True), (4, True))
            for cache_bytes in (MB, 100 * MB)
        ),
    ],
)
def test_concurrent_reads_match_a_local_node(format_max: int, has_text_keys: bool, cache_bytes: int) -> None:
    nodes = Nodes(format_max, has_text_keys=has_text_keys, cache_bytes=cache_bytes)
    as_key = str if has_text_keys else int

    async def scenario() -> None:
        fields = range(VECTOR, BODY + 1)
        for row in (0, 511, 512, 513, 4096, 20_000, ROWS - 1):  # around fences and the ends of blocks
            await nodes.compare(f"id in {[as_key(2 * MB + 2 * row + step) for step in (-1, 0, 1)]}", *fields)
        await asyncio.gather(
            nodes.compare(f"id > {as_key(MB + 50_000)!r}", *fields, limit=3),
            nodes.compare(f"id in {list(map(as_key, range(3 * MB, 3 * MB + 70_000, 201)))}", *fields),
            nodes.compare("title like 'ab%' and price is not null", *fields),
            nodes.compare("shelf == 7", *fields, vector=nearest()),
            nodes.compare("", BODY, vector=nearest(), profiled=True),
        )
        await nodes.cold.release((1, 2, 3), 0)
        assert nodes.cold._loaded.file_cache.resident_bytes == 0 and nodes.cache.disk_bytes <= cache_bytes

    nodes.play(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("segment_count", [1, 3])
def test_gets_keep_a_cache_smaller_than_one_file_within_its_limit(segment_count: int) -> None:
    nodes = Nodes(cache_bytes=2 * MB)
    nodes.disk.capacity_bytes = 2 * MB  # Beyond it, whole files would be fetched.
    nodes.entries = nodes.entries[:segment_count]

    async def scenario() -> None:
        costs = []
        for turn, row in enumerate(np.random.default_rng(1).integers(0, ROWS, 70)):
            number = 1 + turn % segment_count
            costs.append(await nodes.compare(f"id == {number * MB + 2 * row}", TITLE, segment_ids=(number,)))
        sizes_mb = [cost.mb for cost in costs]
        assert sum(sizes_mb) > 2 and max(sizes_mb) < 0.6 and np.median(sizes_mb) < 0.2
        assert all(file.may_be_sparse for file in nodes.cold._loaded.file_cache.ledger.current)

    nodes.play(scenario)


def test_evicted_copies_are_unmapped_without_a_garbage_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deleted file takes disk space for as long as it is mapped."""
    nodes = Nodes(cache_bytes=4 * MB)
    alive: WeakSet[SparseCopy] = WeakSet()
    adopt_tail = SparseCopy.adopt_tail
    monkeypatch.setattr(SparseCopy, "adopt_tail", lambda copy, start: alive.add(copy) or adopt_tail(copy, start))

    async def scenario() -> None:
        for filter_ in ("id in [1020000, 2020002, 3020000]", "", "shelf == 7", "title like 'ab%'"):
            await nodes.compare(filter_, TITLE, BODY, vector=nearest())
            await asyncio.sleep(1)
            assert set(alive) <= {file.sparse for file in nodes.cold._loaded.file_cache.ledger.current}, filter_

    gc.disable()
    try:
        nodes.play(scenario)
    finally:
        gc.enable()


def test_reads_go_on_when_the_disk_is_full_or_wiped() -> None:
    nodes = Nodes()

    async def scenario() -> None:
        for name in nodes.disk.list("/cache"):
            nodes.disk.remove(f"/cache/{name}")
        await nodes.compare("", vector=nearest())
        nodes.disk.capacity_bytes = 0
        await nodes.compare("id == 2034566", TITLE, BODY)

    nodes.play(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("has_lost_power", [False, True])
def test_only_complete_copies_survive_a_crash(has_lost_power: bool) -> None:
    nodes = Nodes()

    async def before() -> None:
        await nodes.compare("", TITLE, vector=nearest())
        await asyncio.sleep(1)
        nodes.disk.sync_directory("/cache")

    async def after() -> None:
        cost = await nodes.compare("", TITLE, vector=nearest())
        assert cost.mb > 0 and (cost.mb > 2) == has_lost_power
        await nodes.compare("shelf == 7", TITLE)

    nodes.play(before)
    if has_lost_power:
        nodes.disk = nodes.disk.crash(1)
    nodes.play(after)


def test_scrubber_and_recall_sampler_fetch_nothing() -> None:
    nodes = Nodes()

    async def scenario() -> None:
        with pytest.raises(OverloadedError, match="not cached"):
            await nodes.compare("", vector=nearest(**{BACKGROUND: True}))
        await nodes.cold.scrub(1, 0)
        for name in nodes.disk.list("/cache"):
            nodes.disk.damage(f"/cache/{name}", 100)  # The head of a vector file is present.
        with pytest.raises(CorruptedError):
            await nodes.cold.scrub(1, 0)
        assert nodes.bucket.request_count == 0

    nodes.play(scenario)


def test_data_node_resolves_ten_deletes_from_their_blocks() -> None:
    nodes = Nodes()
    entry, nodes.entries = nodes.entries[0], ()
    rows = np.arange(10) * 3500
    deletes = Deletes(Column(MB + 2 * rows), np.full(10, ROWS, np.uint64), np.full(10, ALL_PARTITIONS))

    async def scenario() -> None:
        data = memoryview(encode_deletes(deletes))
        file = DeleteFile(
            file=await write_file(nodes.runtime, nodes.bucket, "deletes.parquet", data),
            after=ORIGIN,
            through=ORIGIN,
            row_count=10,
        )
        task = ResolveDeletesTask(
            collection_id=1, vchannel="v", primary_id=KEY, segments=(entry,), files=(file,), token="t"
        )
        resolved = await resolve_deletes(nodes.runtime, nodes.cache, task)
        assert [vector.row_count for vector in resolved[1]] == [10]
        assert nodes.bucket.read_bytes < 0.8 * MB and nodes.bucket.request_count <= 8
        assert nodes.cache.disk_bytes == 0

    nodes.play(scenario)
