"""Object key layout and checksum verification."""

from __future__ import annotations

import asyncio
import threading
import zlib
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elanus.base.errors import CorruptedError, InvariantError
from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.thread_pools import DISK_THREADS, PoolCompute
from elanus.model.channel import Position
from elanus.model.segment import FileRef
from elanus.objects import checksums, paths
from elanus.objects.checksums import (
    checksum,
    is_intact,
    map_verified,
    read_private_copy,
    read_verified,
    verify_file,
    write_file,
)
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.posix import open_posix
from elanus.objects.store import ObjectNotFoundError, check_key
from elanus.testing.fakes import virtual_time

NUMBERS = st.integers(0, 2**40)
TOKENS = st.text("0123456789abcdef", min_size=16, max_size=16)
SHARDS = st.integers(0, 99).map(lambda number: f"elanus-dml_{number}_4711v{number % 3}")
POSITIONS = st.builds(Position, st.integers(0, 10**7), st.integers(0, 10**11), st.integers(0, 1000))


@given(collection=NUMBERS, shard=SHARDS, number=NUMBERS, writer=TOKENS, builder=TOKENS, through=POSITIONS)
def test_every_key_identifies_its_writer(
    collection: int, shard: str, number: int, writer: str, builder: str, through: Position
) -> None:
    directory = paths.segment_directory(collection, shard, number, writer)
    written = [
        paths.scalars(directory),
        paths.vector(directory, 101),
        paths.deletes(collection, shard, through, writer),
        paths.manifest(collection, shard, number, writer),
        paths.catalog_snapshot(number, writer),
    ]
    built = paths.index(paths.directory_of(paths.scalars(directory)), 7, builder, "IVF_FLAT")
    for key in (*written, built):
        check_key(key)
        assert key.startswith((paths.shard_prefix(collection, shard), paths.CATALOG_PREFIX))
    assert {paths.token_of(key) for key in written} == {writer}
    right = paths.owner_of_term(number) if number % 2 else paths.coordinator_of_term(number)
    assert paths.fencing_token_of(right.token(writer)) == right and paths.fencing_token_of(writer) is None
    directory = paths.segment_directory(collection, shard, number, right.token(writer))
    assert paths.token_of(paths.scalars(directory)) == right.token(writer)
    assert paths.token_of(built) == builder and built.startswith(paths.directory_of(written[0]) + "/")
    assert paths.parse_manifest(written[3]) == (collection, shard, number, writer)
    assert paths.parse_catalog_snapshot(written[4]) == (number, writer)
    assert len({*written, built}) == 6
    for key in (*written[:3], built):
        assert paths.parse_manifest(key) is None and paths.parse_catalog_snapshot(key) is None


@given(st.lists(st.tuples(st.integers(0, 10**7), st.integers(0, 10**11)), min_size=2))
def test_wal_slot_and_delete_keys_sort_by_position(positions: list[tuple[int, int]]) -> None:
    slots = [paths.log_slot("elanus-dml_0", term, sequence) for term, sequence in sorted(positions)]
    assert slots == sorted(slots)
    files = [paths.deletes(1, "p_0_1v0", Position(*position), "ab") for position in sorted(positions)]
    assert files == sorted(files)
    assert all(paths.token_of(slot) is None for slot in slots)
    assert slots[0].startswith(paths.log_prefix("elanus-dml_0", sorted(positions)[0][0]))


@pytest.mark.parametrize("bad", ["", "a/b", "..", "a.b", "a b", "é"])
def test_invalid_key_components_are_rejected(bad: str) -> None:
    for make in (
        lambda: paths.shard_prefix(1, bad),
        lambda: paths.segment_directory(1, "shard", 2, bad),
        lambda: paths.log_slot(bad, 1, 2),
    ):
        with pytest.raises(InvariantError):
            make()


@given(st.lists(st.binary(max_size=100), max_size=5))
def test_checksum_is_crc32_of_the_whole(parts: list[bytes]) -> None:
    assert checksum(parts) == checksum(b"".join(parts)) == zlib.crc32(b"".join(parts))


@pytest.mark.parametrize("size", [0, 10, 200 * KIB])
@pytest.mark.parametrize("kind", ["memory", "fake disk"])
def test_corruption_error_names_the_file(kind: str, size: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = MemoryObjectStore() if kind == "memory" else await open_posix(runtime, "/objects")
        data = bytes(n % 251 for n in range(size))
        ref = await write_file(runtime, store, "a/b.parquet", [data[:5], data[5:]])
        assert ref == FileRef("a/b.parquet", size, zlib.crc32(data))
        assert await read_verified(runtime, store, ref) == data
        assert await map_verified(runtime, store, ref) == data
        wrong = [FileRef(ref.key, size + 1, ref.checksum), FileRef(ref.key, size, ref.checksum ^ 1)]
        for bad in wrong:
            for call in (read_verified(runtime, store, bad), map_verified(runtime, store, bad)):
                with pytest.raises(CorruptedError, match=r"a/b\.parquet"):
                    await call
        with pytest.raises(ObjectNotFoundError, match="no/such"):
            await read_verified(runtime, store, FileRef("no/such", 1, 1))

    virtual_time.run(scenario)


@pytest.mark.parametrize("size_kib", [255, 256, 600])
def test_a_local_file_is_verified_and_copied_in_few_calls_of_a_thread(
    size_kib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each call waits for a turn of the event loop, which searches keep busy until the file is verified."""
    monkeypatch.setattr(checksums, "LOCAL_READ_BYTES", 4 * KIB)
    monkeypatch.setattr(checksums, "LOCAL_CALL_BYTES", 256 * KIB)
    data = bytes(range(256)) * 4 * size_kib

    async def main(runtime: Runtime) -> None:
        store = await open_posix(runtime, "/objects", lambda error: None)
        ref = await write_file(runtime, store, "file", data)
        for read in (verify_file, map_verified, read_private_copy, is_intact):
            compute = mock.Mock(wraps=runtime.compute)
            await read(replace(runtime, compute=compute), store, ref)
            assert 0 < len(compute.method_calls) <= 2 + size_kib // 256
        assert (await read_private_copy(runtime, store, ref)).tobytes() == data
        assert await is_intact(runtime, store, ref)
        for wrong in (FileRef("file", len(data), ref.checksum ^ 1), FileRef("file", len(data) - 1, ref.checksum)):
            assert not await is_intact(runtime, store, wrong)
            for read in (verify_file, map_verified, read_private_copy):
                with pytest.raises(CorruptedError):
                    await read(runtime, store, wrong)
        with pytest.raises(ObjectNotFoundError):
            await verify_file(runtime, store, FileRef("absent", 1, 0))

    virtual_time.run(main)


def test_verifications_on_a_slow_disk_leave_the_threads_of_the_wal_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checksums, "READ_BYTES", 4 * KIB)
    disk_answers = threading.Event()

    async def main(runtime: Runtime) -> None:
        store = await open_posix(runtime, "/objects", lambda error: None)
        ref = await write_file(runtime, store, "file", bytes(8 * KIB))
        read = runtime.files.read

        def read_slowly(path: str, offset: int, length: int) -> bytes:
            disk_answers.wait()
            return read(path, offset, length)

        monkeypatch.setattr(runtime.files, "read", read_slowly)
        with closing(PoolCompute(1)) as compute:
            threaded = replace(runtime, compute=compute)
            verifications = [asyncio.create_task(verify_file(threaded, store, ref)) for _ in range(2 * DISK_THREADS)]
            await asyncio.sleep(0)
            try:
                assert await asyncio.wait_for(compute.run_io(str, "synced"), 30) == "synced"
                assert not any(verification.done() for verification in verifications)
            finally:
                disk_answers.set()
                await asyncio.gather(*verifications)

    asyncio.run(main(virtual_time.virtual_runtime()))
