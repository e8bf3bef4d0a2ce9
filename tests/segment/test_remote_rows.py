"""Partial reads of rows from a remote vector file."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from elanus.legacy.remote_rows import CHUNK_BYTES, RemoteRows, VectorChunkCache
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import checksum
from elanus.objects.memory import MemoryObjectStore
from elanus.segment.cache.file_cache import NOT_RESIDENT, CachedSegmentFiles, FileCache
from elanus.testing.fakes.virtual_time import run

VALUES = np.random.default_rng(1).normal(size=(700, 100)).astype(np.float16)
HEAD = b"what stands before the rows, odd"


async def stored(retained: VectorChunkCache, damage: int = -1) -> RemoteRows:
    data = bytearray(HEAD + VALUES.tobytes() + b"tail")
    values = np.frombuffer(data, np.float16, VALUES.size, len(HEAD)).reshape(VALUES.shape)
    file = FileRef("v", len(data), checksum(bytes(data)))
    store = MemoryObjectStore()
    far = RemoteRows(store, retained, file, memoryview(data), values)
    if damage >= 0:
        data[damage] ^= 1
    await store.put("v", bytes(data))
    return far


@given(st.lists(st.lists(st.integers(0, len(VALUES) - 1), max_size=30), min_size=1, max_size=5), st.integers(0, 3))
def test_fetched_rows_match_stored_rows(asked: list[list[int]], kept_pieces: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        far = await stored(VectorChunkCache(kept_pieces * CHUNK_BYTES))
        files = CachedSegmentFiles(FileCache(runtime, MemoryObjectStore()), 1)

        async def take(rows: list[int]) -> np.ndarray:
            return far.take(np.array(rows, np.int64))

        found = await asyncio.gather(*(files.read(lambda rows=rows: take(rows)) for rows in asked))
        for rows, values in zip(asked, found, strict=True):
            assert np.array_equal(values, VALUES[rows])

    run(scenario)


def test_damaged_chunk_is_never_returned() -> None:
    async def scenario(runtime: Runtime) -> None:
        far = await stored(VectorChunkCache(), damage=len(HEAD) + 5)
        with pytest.raises(NOT_RESIDENT) as away:
            far.take(np.array([0, 699]))
        first, last = away.value.numbers
        with pytest.raises(CorruptedError, match="v is damaged"):
            await far.fetch([first])
        await far.fetch([last])
        assert np.array_equal(far.take(np.array([699])), VALUES[699:])

    run(scenario)
