"""A streamed vector file has the bytes of one that is written from a copy of its vectors."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.base.thresholds import Thresholds
from elanus.model.channel import ORIGIN
from elanus.model.columns import NUMPY_DTYPES, Batch, Column, take_across
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import ReadChunks
from elanus.segment.formats.files import SegmentData
from elanus.segment.formats.storage import SegmentDestination, write_segment
from elanus.segment.gathered_rows import GatheredVectors, gather, runs_of
from elanus.segment.virtual_columns import VirtualColumn
from elanus.testing.fakes.virtual_time import run

INPUT_ROWS = 1501
DENSE = [kind for kind in NUMPY_DTYPES if kind.is_vector]
KEY = FieldSchema(100, "id", DataType.INT64, is_primary=True)


class RetryingStore(MemoryObjectStore):
    """Gives up its first attempt at each stream after two chunks."""

    chunk_bytes_max = 0

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        abandoned = read_chunks()
        await anext(abandoned)
        await anext(abandoned)
        chunks = [chunk async for chunk in read_chunks()]
        assert sum(map(len, chunks)) == size_bytes
        self.chunk_bytes_max = max(map(len, chunks))
        await self.put(key, chunks)


@pytest.mark.parametrize("is_interleaved", [False, True])
@pytest.mark.parametrize("is_nullable", [False, True])
@pytest.mark.parametrize("kind", DENSE, ids=lambda kind: kind.name)
def test_a_streamed_file_equals_a_copied_one(kind: DataType, is_nullable: bool, is_interleaved: bool) -> None:
    rng = np.random.default_rng(0)
    field = FieldSchema(101, "v", kind, type_params={"dim": "24"}, nullable=is_nullable)
    schema = CollectionSchema(name="c", fields=(KEY, field))
    sources = [Column(rng.integers(1, 100, (INPUT_ROWS, field.width)).astype(NUMPY_DTYPES[kind])) for _ in range(3)]
    if is_nullable:
        sources[0] = VirtualColumn(Column(sources[0].values[:1], np.zeros(1, np.bool_)), INPUT_ROWS)
        sources[1] = Column(sources[1].values, rng.random(INPUT_ROWS) < 0.5)
    rows = rng.permutation(3 * INPUT_ROWS)[7:] if is_interleaved else np.delete(np.arange(3 * INPUT_ROWS), 2000)

    async def write(runtime: Runtime, vectors: Column) -> tuple[Any, bytes, int]:
        store, destination = RetryingStore(), SegmentDestination(1, "v", 1, 1, ORIGIN, "t")
        batch = Batch(len(rows), {100: Column(np.arange(len(rows))), 101: vectors})
        data = SegmentData(batch, np.ones(len(rows), np.uint64), None)
        entry = await write_segment(runtime, store, data, schema, destination)
        return entry, await store.get(entry.vectors[101].key), store.chunk_bytes_max

    async def scenario(runtime: Runtime) -> None:
        runtime = replace(runtime, thresholds=Thresholds(whole_file_bytes_max=0, gathered_bytes_max=0))
        gathered = gather(sources, rows, runs_of(rows))
        assert isinstance(gathered, GatheredVectors)
        entry, file, chunk_bytes = await write(runtime, gathered)
        assert (entry, file, 0) == await write(runtime, take_across(sources, rows))
        assert 0 < chunk_bytes < len(file) / 3

    run(scenario)
