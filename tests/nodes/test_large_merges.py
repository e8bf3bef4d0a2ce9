"""A merge stays within its reservation, which does not grow with its dense vectors unless they are downloaded."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import psutil
import pyarrow as pa
import pytest

from elanus.base.errors import TooLargeError
from elanus.base.limits import GIB, MIB
from elanus.base.process.malloc_tuning import keep_heap_small, release_memory
from elanus.base.process.memory_budget import Consumer, MemoryBudget
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import Manifest
from elanus.model.types import DataType
from elanus.nodes.protocols.contracts import CompactTask
from elanus.nodes.shortage import read_shortage
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectStore
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.testing.fakes.virtual_time import run
from tests.nodes.test_large_builds import draw, prepare
from tests.objects.test_remote_conformance import play
from tests.support.platforms import needs_linux
from tests.support.role_parts import new_data_node

RNG = np.random.default_rng(0)


def draw_strings(row_count: int, length: int, kind: pa.DataType) -> pa.Array:
    """Return random letters, which hardly compress."""
    letters = RNG.integers(48, 123, row_count * length, np.uint8)
    return pa.Array.from_buffers(
        kind, row_count, [None, *map(pa.py_buffer, (np.arange(row_count + 1) * length, letters))]
    )


def draw_field(name: str, row_count: int) -> tuple[FieldSchema, Column]:
    """Return a field of the kind `name`, and values for it."""
    kind, _, size = name.removeprefix("nullable ").partition(" ")
    valid = RNG.random(row_count) < 0.9 if name.startswith("nullable") else None
    values: Any
    if kind in ("float32", "clustering"):
        data_type, params, values = DataType.FLOAT_VECTOR, {"dim": size}, RNG.random((row_count, int(size)), np.float32)
    elif kind == "int64":
        data_type, params, values = DataType.INT64, {}, RNG.integers(0, 1 << 62, row_count)
    elif kind == "sparse":
        data_type, params = DataType.SPARSE_FLOAT_VECTOR, {}
        values = draw_strings(row_count, int(size), pa.large_binary())
    else:
        data_type, params = DataType[kind.upper()], {"max_length": size}
        values = draw_strings(row_count, int(size), pa.large_string())
    more = {"nullable": valid is not None, "is_clustering_key": kind == "clustering"}
    return FieldSchema(101, "f", data_type, type_params=params, **more), Column(values, valid)


async def write_inputs(
    runtime: Runtime, store: ObjectStore, name: str, keys: str, row_count: int, input_count: int
) -> CompactTask:
    """Write segments with one field beside the key, and return the task that merges them."""
    key_type = DataType.VARCHAR if keys == "uuid" else DataType.INT64
    key = FieldSchema(100, "id", key_type, is_primary=True, type_params={"max_length": "36"})
    entries, count = [], row_count // input_count
    for number in range(input_count):
        field, column = draw_field(name, count)
        schema = CollectionSchema(name="c", fields=(key, field))
        ids = draw_strings(count, 36, pa.large_string()).sort() if keys == "uuid" else number * count + np.arange(count)
        data = SegmentData(
            Batch(count, {100: Column(ids), 101: column}), np.arange(1, count + 1, dtype=np.uint64), None
        )
        destination = SegmentDestination(1, "v", number + 1, 1, ORIGIN, "t", 4)
        entries.append(await write_segment(runtime, store, data, schema, destination))
    return CompactTask(
        collection_id=1,
        manifest=Manifest(vchannel="v", collection_id=1, version=1, token="t", term=1, segments=tuple(entries)),
        inputs=tuple(entry.segment_id for entry in entries),
        output_ids=(11,),
        schema=schema,
        purge_before=0,
        expire_before=0,
        token="t",
        format_max=4,
    )


async def measure_merge(runtime: Runtime, store: ObjectStore, task: CompactTask) -> tuple[int, int]:
    """Return the peak of a merge's anonymous memory, and its reservation."""

    def measure() -> int:
        memory = psutil.Process().memory_info()
        return int(memory.rss - memory.shared)

    budget = MemoryBudget(100 * GIB, runtime.clock)
    node = new_data_node(replace(runtime, memory=budget), store)
    release_memory()
    before, peak_bytes, reserved_bytes = measure(), 0, 0
    merging = asyncio.ensure_future(node.compact(task))
    while not merging.done():
        peak_bytes = max(peak_bytes, measure() - before)
        reserved_bytes = max(reserved_bytes, budget.held_bytes(Consumer.BUILDS))
        await asyncio.sleep(0.002)
    await merging
    return peak_bytes, reserved_bytes


@pytest.fixture
def server_allocator() -> Iterator[None]:
    """Allocate as a server does. Arrow's own pool keeps freed pages."""
    keep_heap_small()
    pool = pa.default_memory_pool()
    pa.set_memory_pool(pa.system_memory_pool())
    yield
    pa.set_memory_pool(pool)


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.sampled(3)
@pytest.mark.usefixtures("server_allocator")
@needs_linux("measures anonymous memory")
@pytest.mark.parametrize(
    ("name", "keys", "row_count", "input_count", "output_count"),
    [
        ("float32 768", "ordered", 40_000, 4, 1),
        ("nullable float32 768", "uuid", 40_000, 4, 1),
        ("nullable clustering 768", "uuid", 20_000, 4, 1),
        ("int64", "ordered", 800_000, 4, 1),
        ("int64", "uuid", 400_000, 4, 1),
        ("int64", "uuid", 400_000, 4, 4),
        ("int64", "uuid", 400_000, 1, 2),
        ("nullable varchar 50", "uuid", 400_000, 4, 1),
        ("nullable varchar 1000", "uuid", 40_000, 4, 1),
        ("varchar 1000", "uuid", 40_000, 4, 4),
        ("varchar 1000", "uuid", 40_000, 1, 2),
        ("sparse 1000", "uuid", 40_000, 4, 1),
        ("nullable sparse 1000", "uuid", 40_000, 4, 1),
        ("nullable sparse 1000", "uuid", 40_000, 1, 2),
        ("text 1000", "uuid", 30_000, 4, 1),
        ("text 1000", "uuid", 30_000, 4, 2),
        ("text 1000", "uuid", 60_000, 4, 1),
    ],
)
def test_a_reservation_covers_the_peak(
    tmp_path: Path, name: str, keys: str, row_count: int, input_count: int, output_count: int
) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await open_posix(runtime, str(tmp_path / "first"))
        await measure_merge(runtime, store, await write_inputs(runtime, store, name, keys, 8000, 2))  # Loads libraries.
        store = await open_posix(runtime, str(tmp_path / "second"))
        task = await write_inputs(runtime, store, name, keys, row_count, input_count)
        task = msgspec.structs.replace(task, output_ids=tuple(range(11, 11 + output_count)))
        peak_bytes, reserved_bytes = await measure_merge(runtime, store, task)
        assert peak_bytes <= reserved_bytes < 3 * peak_bytes + 24 * MIB

    play(scenario)


@pytest.mark.parametrize("is_long", [False, True])
@pytest.mark.parametrize("is_build", [False, True])
def test_downloads_are_reserved(is_build: bool, is_long: bool) -> None:
    """Without a cache, a task holds the files that it maps in memory."""

    async def scenario(runtime: Runtime) -> None:
        writer, build = await prepare(runtime, "/store", draw(2000, 256, "float16"), is_long=is_long)
        manifest = Manifest(vchannel="v", collection_id=1, version=1, token="t", term=1, segments=(build.entry,))
        names = {"collection_id": 1, "schema": build.schema, "token": "t", "purge_before": 0, "expire_before": 0}
        merge = CompactTask(manifest=manifest, inputs=(1,), output_ids=(2,), is_long=is_long, **names)

        async def measure_need(store: ObjectStore) -> int:
            node = new_data_node(replace(runtime, memory=MemoryBudget(1000, runtime.clock)), store)
            with pytest.raises(TooLargeError) as refusal:
                await (node.build(build) if is_build else node.compact(merge))
            shortage = read_shortage(refusal.value)
            assert shortage is not None
            return shortage.needed_bytes

        added_bytes = await measure_need(MemoryObjectStore()) - await measure_need(writer._objects)
        assert added_bytes >= build.entry.vectors[101].size_bytes

    run(scenario)
