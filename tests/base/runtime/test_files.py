"""File conformance tests on the real disk, the simulated disk and limited file systems, plus tests specific to each."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.base.errors import DiskFullError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.runtime import system_files
from elanus.base.runtime import system_files as module
from elanus.base.runtime.interfaces import UNKNOWN_FREE_BYTES
from elanus.base.runtime.overlay_files import OverlayFiles
from elanus.base.runtime.system_files import SystemFiles
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.files import CASES, Case
from elanus.testing.fakes.disk import ForgettingDisk, Point, PowerCut
from tests.support.platforms import needs_linux
from tests.support.volumes import KINDS, mounted

cases = pytest.mark.parametrize("case", CASES, ids=case_name)


@cases
def test_real_disk(case: Case, tmp_path: Path) -> None:
    case(SystemFiles(), str(tmp_path))


@cases
def test_overlay_leaves_the_disk_empty(case: Case, tmp_path: Path) -> None:
    case(OverlayFiles(SystemFiles()), str(tmp_path))
    assert not os.listdir(tmp_path)


def test_overlay_hides_and_renames_files_of_the_disk(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    for name in "ab":
        (tmp_path / "old" / name).write_text(name)
    files = OverlayFiles(SystemFiles())
    files.link(f"{tmp_path}/old/a", f"{tmp_path}/first")
    files.rename(f"{tmp_path}/old/b", f"{tmp_path}/second")
    assert not files.remove_directory(f"{tmp_path}/old")
    files.remove(f"{tmp_path}/old/a")
    assert files.remove_directory(f"{tmp_path}/old")
    assert {name: files.read(f"{tmp_path}/{name}") for name in files.list(str(tmp_path))} == {
        "first": b"a",
        "second": b"b",
    }
    files.make_directory(f"{tmp_path}/old")
    assert files.list(f"{tmp_path}/old") == []
    with pytest.raises(FileNotFoundError):
        files.map(f"{tmp_path}/old/a")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["a", "b", "old"]


@cases
def test_forgetting_disk(case: Case) -> None:
    disk = ForgettingDisk()
    disk.make_directory("/folder")
    case(disk, "/folder")


@cases
def test_forgetting_disk_without_hard_links(case: Case) -> None:
    disk = ForgettingDisk(hard_links=False)
    disk.make_directory("/folder")
    case(disk, "/folder")


# --- limited file systems ---
def failing(number: int, when: Callable[..., bool] = lambda *_, **__: True, real: Any = None) -> Callable[..., Any]:
    """Return a system call that fails with this errno if `when` accepts its arguments, and otherwise calls `real`."""

    def call(*arguments: Any, **named: Any) -> Any:
        if when(*arguments, **named):
            raise OSError(number, os.strerror(number))
        return real(*arguments, **named)

    return call


def is_folder(descriptor: int) -> bool:
    return stat.S_ISDIR(os.fstat(descriptor).st_mode)


def without_links(patch: pytest.MonkeyPatch, number: int) -> None:
    patch.setattr(os, "link", failing(number))


def without_folder_sync(patch: pytest.MonkeyPatch, number: int) -> None:
    patch.setattr(os, "fsync", failing(number, is_folder, os.fsync))


def without_mapping(patch: pytest.MonkeyPatch, number: int) -> None:
    patch.setattr(mmap, "mmap", failing(number))


LACKS = [
    *((without_links, number) for number in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, errno.EXDEV)),
    *((without_folder_sync, number) for number in (errno.EINVAL, errno.EOPNOTSUPP, errno.EBADF)),
    *((without_mapping, number) for number in (errno.ENODEV, errno.EINVAL)),
]


@cases
@pytest.mark.parametrize(("lack", "number"), LACKS, ids=lambda one: getattr(one, "__name__", errno.errorcode.get(one)))
def test_real_disk_with_missing_feature(
    lack: Callable[[pytest.MonkeyPatch, int], None],
    number: int,
    case: Case,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lack(monkeypatch, number)
    case(SystemFiles(), str(tmp_path))


@needs_linux("only Linux can sync a whole volume")
def test_volume_is_synced_if_directory_sync_is_unsupported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[bool] = []
    without_folder_sync(monkeypatch, errno.EINVAL)
    monkeypatch.setattr(SYSTEM, "sync_volume", lambda descriptor: synced.append(is_folder(descriptor)))
    SystemFiles().sync_directory(str(tmp_path))
    assert synced == [True]
    monkeypatch.setattr(SYSTEM, "sync_volume", failing(errno.ENOSYS))
    with pytest.raises(StorageError, match="local disk"):
        SystemFiles().sync_directory(str(tmp_path))


@needs_linux("it fails `fsync`, which macOS does not call")
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_failed_directory_sync_is_not_mistaken_for_unsupported(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_folder_sync(monkeypatch, number)
    monkeypatch.setattr(SYSTEM, "sync_volume", lambda descriptor: None)
    with pytest.raises((StorageError, DiskFullError)):
        SystemFiles().sync_directory(str(tmp_path))


def test_unsupported_lock_error_suggests_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOLCK))
    with pytest.raises(StorageError, match="local disk"), SystemFiles().locked(str(tmp_path / "lock")):
        pass


def test_only_ample_free_space_is_remembered_and_only_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s, files = 1.0, SystemFiles()
    measured = [system_files.AMPLE_FREE_BYTES, 2, 1]
    monkeypatch.setattr(SYSTEM, "free_bytes", lambda _: measured.pop(0))
    monkeypatch.setattr(system_files, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert files.free_bytes("/") == files.free_bytes("/") == system_files.AMPLE_FREE_BYTES
    now_s += system_files.AMPLE_FREE_S
    assert [files.free_bytes("/"), files.free_bytes("/")] == [2, 1]


def test_a_volume_without_a_size_is_not_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result((4096, 4096, 0, 0, 0, 0, 0, 0, 0, 255)))
    assert SystemFiles().free_bytes(str(tmp_path)) == UNKNOWN_FREE_BYTES


@pytest.fixture(scope="module", params=KINDS)
def volume(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with mounted(request.param, tmp_path_factory.mktemp("volume")) as directory:
        yield directory


@pytest.mark.slow
@cases
def test_mounted_volume(volume: Path, case: Case) -> None:
    directory = volume / case_name(case)
    directory.mkdir()
    case(SystemFiles(), str(directory))


@pytest.mark.parametrize("has_call", [True, False])
def test_chunked_write_is_complete(has_call: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PORTION_BYTES", 1000)
    monkeypatch.setattr(module, "_JOIN_BYTES_MAX", 0)
    if not has_call:
        monkeypatch.setattr(SYSTEM, "start_writeback", lambda descriptor: None)
    for sizes in ([1], [0, 999, 1, 0], [1000, 1000], [2500, 3, 0, 4000]):
        parts = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
        file = SystemFiles().create(str(tmp_path / str(sizes)))
        file.gather(parts)
        file.sync()
        file.close()
        assert (tmp_path / str(sizes)).read_bytes() == b"".join(parts)


# --- specific to one disk ---
def test_full_device_raises_disk_full_error() -> None:
    """/dev/full answers every write with ENOSPC."""
    if not Path("/dev/full").exists():
        pytest.skip("no /dev/full on this system")
    from elanus.base.runtime.system_files import SystemAppendFile

    file = SystemAppendFile(os.open("/dev/full", os.O_WRONLY), "/dev/full")
    with pytest.raises(DiskFullError):
        file.append(b"x")
    with pytest.raises(StorageError):
        file.append(b"x")
    file.close()


def test_reading_a_directory_is_a_storage_error(tmp_path: Path) -> None:
    with pytest.raises(StorageError):
        SystemFiles().read(str(tmp_path))


def test_only_synced_bytes_under_synced_names_survive() -> None:
    retained, torn, nameless = set(), set(), set()
    for seed in range(60):
        disk = ForgettingDisk()
        disk.make_directory("/d")
        file = disk.create("/d/a")
        file.append(b"synced.")
        file.sync()
        disk.sync_directory("/d")
        file.append(b"unsynced")
        disk.create("/d/b").append(b"x")
        found = disk.crash(seed)
        retained.add(found.read("/d/a")[:7])
        torn.add(len(found.read("/d/a")))
        nameless.add(found.exists("/d/b"))
        with pytest.raises(PowerCut):
            disk.read("/d/a")
    assert retained == {b"synced."}
    assert torn == set(range(7, 16))
    assert nameless == {False, True}


def test_removed_file_may_reappear_until_directory_is_synced() -> None:
    for sync, expected in ((False, {False, True}), (True, {False})):
        found = set()
        for seed in range(20):
            disk = ForgettingDisk()
            disk.make_directory("/d")
            disk.create("/d/a").sync()
            disk.sync_directory("/d")
            disk.remove("/d/a")
            if sync:
                disk.sync_directory("/d")
            found.add(disk.crash(seed).exists("/d/a"))
        assert found == expected


def test_bytes_of_failed_sync_are_readable_but_lost_on_crash() -> None:
    def fail(point: Point) -> None:
        if point.verb == "sync":
            raise StorageError("input/output error")

    disk = ForgettingDisk(hook=fail)
    disk.make_directory("/d")
    file = disk.create("/d/a")
    file.append(b"12345678")
    with pytest.raises(StorageError):
        file.sync()
    with pytest.raises(StorageError):
        file.append(b"9")
    disk.hook = None
    disk.sync_directory("/d")
    assert disk.read("/d/a") == b"12345678"
    assert disk.crash(0).read("/d/a") == bytes(8)


def test_a_full_forgetting_disk_keeps_a_prefix() -> None:
    disk = ForgettingDisk(capacity_bytes=10)
    file = disk.create("/a")
    file.append(b"1234567")
    assert disk.free_bytes("/") == 3
    with pytest.raises(DiskFullError):
        file.append(b"890ab")
    assert disk.read("/a") == b"1234567890"
    with pytest.raises(StorageError):
        file.sync()
