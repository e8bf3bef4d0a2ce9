"""Sparse copies on a real disk."""

from __future__ import annotations

import asyncio
import random
import sys
from pathlib import Path

import numpy as np
import pytest

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.block_checksums import BLOCK_BYTES
from elanus.objects.cache import CachedObjectStore, open_cache
from elanus.objects.checksums import write_mappable
from elanus.objects.sparse_copy import SparseCopy
from tests.objects.test_cache import Counting, copies, play

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows caches whole files")

BODY = random.Random(1).randbytes(100 * BLOCK_BYTES + 5)
KEY = "collection/1/file"


def with_footer(size_bytes: int) -> bytes:
    return BODY + bytes(size_bytes) + size_bytes.to_bytes(4, "little") + b"PAR1"


async def open_copy(
    runtime: Runtime, directory: Path, footer_bytes: int = 20
) -> tuple[Counting, CachedObjectStore, SparseCopy]:
    remote = Counting()
    ref = await write_mappable(runtime, remote, KEY, with_footer(footer_bytes))
    store = await open_cache(runtime, remote, str(directory / "cache"))
    copy = await store.lend_sparse(ref)
    assert copy is not None
    return remote, store, copy


@pytest.mark.parametrize(("footer_bytes", "request_count"), [(20, 1), (200_000, 2)])
def test_each_block_is_fetched_once(tmp_path: Path, footer_bytes: int, request_count: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote, store, copy = await open_copy(runtime, tmp_path, footer_bytes)
        assert remote.reads == request_count
        starts = np.array([3, 4, 50]) * BLOCK_BYTES
        with pytest.raises(CacheMissError) as miss:
            copy.verify_ranges(starts, starts + 1)
        assert miss.value.blocks == {copy: {3, 4, 50}}
        first, second = (asyncio.ensure_future(copy.fetch({3, 4, 50})) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        await second
        assert remote.reads == request_count + 2
        assert store.disk_bytes == copy.present_bytes < len(BODY) / 5
        assert store.local_path(KEY) is None
        assert (await store.map(KEY))[: len(BODY)] == BODY
        assert remote.reads == request_count + 5
        store.give_back(copy.ref)
        remote.down = True
        restarted = await open_cache(runtime, remote, str(tmp_path / "cache"))
        assert await restarted.lend(copy.ref) == copy.data

    play(tmp_path, scenario)


def test_quick_tests_accept_exactly_the_present_items(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        *_, copy = await open_copy(runtime, tmp_path)
        await copy.fetch([0, 2, 3])
        for start in (0, 1, 8, 4095):
            offsets = np.arange(41) * 4096
            for item in range(40):
                is_present = copy.is_verified(start + item * 4096, start + (item + 1) * 4096)
                for count in (1, 50):
                    assert copy.are_verified(start, 4096, np.full(count, item)) == is_present
                has_offsets = item < 17
                assert copy.are_strings_verified(BLOCK_BYTES - 8 * 18, offsets, start, [item]) == (
                    is_present and has_offsets
                )

    play(tmp_path, scenario)


def test_block_stays_absent_after_a_failed_fetch(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote, _, copy = await open_copy(runtime, tmp_path)
        for damaged in (b"?" + BODY[1:], BODY[:100]):
            await remote.delete(KEY)
            await remote.put(KEY, damaged)
            with pytest.raises(CorruptedError, match=KEY):
                await copy.fetch([0])
        remote.down = True
        with pytest.raises(StorageError):
            await copy.fetch([0])
        copy.mark_verified()
        assert not copy.is_verified(0, 1)

    play(tmp_path, scenario)


def test_purge_removes_the_blocks_of_a_deleted_object(tmp_path: Path) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote, store, _ = await open_copy(runtime, tmp_path)
        await store.purge()
        assert copies(tmp_path)
        await remote.delete(KEY)
        await store.purge()
        assert not copies(tmp_path) and store.disk_bytes == 0

    play(tmp_path, scenario)


def test_sparse_copies_leave_file_descriptors_for_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(runtime: Runtime) -> None:
        remote, store, copy = await open_copy(runtime, tmp_path)
        other = await write_mappable(runtime, remote, "other", with_footer(20))
        assert await store.lend_sparse(other) is None
        store.give_back(copy.ref)
        assert await store.lend_sparse(other) is not None

    monkeypatch.setattr(type(SYSTEM), "descriptors_max", lambda _: 4)
    play(tmp_path, scenario)


def test_a_fetch_of_many_blocks_spans_small_gaps_without_caching_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("elanus.objects.sparse_copy.GAPPED_BLOCKS_MIN", 5)
    blocks = [0, 1, 4, 20, 37, 39]

    async def scenario(runtime: Runtime) -> None:
        remote, store, copy = await open_copy(runtime, tmp_path)
        reads_before, bytes_before = remote.reads, copy.present_bytes
        await asyncio.gather(copy.fetch([2]), copy.fetch(blocks))
        assert remote.reads - reads_before == 1 + 2
        assert store.disk_bytes == copy.present_bytes == bytes_before + 7 * BLOCK_BYTES
        starts = np.arange(50) * BLOCK_BYTES
        assert np.flatnonzero(copy.mark_local(starts, starts + BLOCK_BYTES)).tolist() == sorted([2, *blocks])
        assert np.flatnonzero(copy.mark_local(starts + 1, starts + 2 * BLOCK_BYTES + 1)).tolist() == [0]
        for span in (slice(block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES) for block in blocks):
            assert copy.data[span] == BODY[span]

    play(tmp_path, scenario)
