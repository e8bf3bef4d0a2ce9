"""The local object store leaves no empty directories, and its mappings hold no descriptors."""

import asyncio
import os
from pathlib import Path

import pytest

from elanus.base.runtime.system import local_files, real_runtime
from elanus.objects.posix import open_posix
from elanus.testing.fakes.disk import ForgettingDisk, Point
from elanus.testing.harness.standalone import VirtualBackend


def test_directories_go_with_their_last_object_and_leftovers_at_the_first_listing(tmp_path: Path) -> None:
    runtime = real_runtime(lambda name, error: None, cores=1)
    (tmp_path / "collection/7/shard/deletes").mkdir(parents=True)

    async def scenario() -> None:
        store = await open_posix(runtime, str(tmp_path))
        for _ in range(2):
            await store.put("collection/1/shard/segments/a/rows.bin", b"a")
            await store.put("collection/1/shard/segments/b/rows.bin", b"b")
            await store.delete("collection/1/shard/segments/a/rows.bin")
            assert os.listdir(tmp_path / "collection/1/shard/segments") == ["b"]
            await store.delete("collection/1/shard/segments/b/rows.bin")
            assert os.listdir(tmp_path / "collection") == ["7"]
        assert await store.list("collection/") == []
        assert os.listdir(tmp_path / "collection") == []

    try:
        asyncio.run(scenario())
    finally:
        runtime.close()


@pytest.mark.parametrize("shared", [False, True])
def test_a_put_survives_the_removal_of_its_directory(shared: bool) -> None:
    disk, removals = ForgettingDisk(), list[bool]()

    def remove_before_link(point: Point) -> None:
        if (point.verb, point.phase) == ("link", "before") and len(removals) < 2:
            removals.append(disk.remove_directory("/store/collection/1/deletes"))

    async def scenario() -> None:
        store = await open_posix(VirtualBackend(0, disk).doors(lambda name, error: None), "/store", shared=shared)
        disk.hook = remove_before_link
        await store.put("collection/1/deletes/a.bin", b"a")

    asyncio.run(scenario())
    assert removals == [True, True]
    for seed in range(8):
        assert disk.crash(seed).read("/store/collection/1/deletes/a.bin") == b"a"


def test_mappings_hold_no_descriptors(tmp_path: Path) -> None:
    content = bytes(range(256)) * 33
    (tmp_path / "file").write_bytes(content)
    before = len(os.listdir("/dev/fd"))
    views = [local_files().map(str(tmp_path / "file")) for _ in range(50)]
    assert len(os.listdir("/dev/fd")) <= before
    assert all(view == content and view.readonly for view in views)
