"""The simulated disk enforces Windows's rules, deferred removal makes up for them, and storage works on top."""

from __future__ import annotations

from itertools import count

import pytest

from elanus.base.errors import FileBusyError, StorageError
from elanus.base.runtime.deferred_removal import DeferredRemovalFiles
from elanus.base.runtime.interfaces import Files, Runtime
from elanus.objects.posix import open_posix
from elanus.testing.conformance import files, objects, wal
from elanus.testing.conformance.cases import case_name
from elanus.testing.fakes import windows_disk
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run
from elanus.testing.fakes.windows_disk import WindowsDisk, as_on_windows
from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import play
from tests.wal.log_harness import FileHarness

FOR_EVER = 10**9
seeds = pytest.mark.parametrize("seed", range(2))


def write(disk: Files, path: str, data: bytes = b"old") -> None:
    file = disk.create(path)
    file.append(data)
    file.close()


class Machine:
    """A disk with the files /a and /b: as it is, as Windows shows it, and as Elanus uses it."""

    def __init__(self) -> None:
        self.disk = ForgettingDisk()
        self._tokens = map(str, count())
        self.restart()
        write(self.files, "/a")
        write(self.files, "/b")

    def restart(self) -> None:
        self.pauses: list[float] = []
        self.windows = WindowsDisk(self.disk, scanned_share=0)
        self.files = DeferredRemovalFiles(self.windows, lambda: next(self._tokens), self._pause)

    def _pause(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.windows.pause(seconds)


@pytest.fixture
def machine() -> Machine:
    return Machine()


# --- the rules ---
@pytest.mark.parametrize("how", ["open", "map"])
def test_file_in_use_is_neither_removed_nor_replaced(machine: Machine, how: str) -> None:
    windows = machine.windows
    held = windows.open("/a") if how == "open" else windows.map("/a")[1:]
    with pytest.raises(FileBusyError):
        windows.remove("/a")
    with pytest.raises(FileBusyError):
        windows.rename("/b", "/a")
    del held
    windows.remove("/a")
    assert windows.list("/") == ["b"]


def test_locked_file_cannot_be_read(machine: Machine) -> None:
    with machine.windows.locked("/a"), pytest.raises(FileBusyError):
        machine.windows.read("/a")
    assert machine.windows.read("/a") == b"old"


def test_case_is_folded(machine: Machine) -> None:
    assert machine.windows.read("/A") == b"old"
    with pytest.raises(FileExistsError):
        machine.windows.create("/B")


@pytest.mark.parametrize("name", ["a:b", "what?", "NUL", "com1.txt", "dot.", "x" * 256, "x/" * 17_000], ids=len)
def test_invalid_name_is_refused(machine: Machine, name: str) -> None:
    with pytest.raises(StorageError, match="not a valid path"):
        machine.windows.create(f"/{name}")


# --- deferred removal ---
def test_name_of_mapped_file_is_free_at_once_and_its_space_returns_later(machine: Machine) -> None:
    mapped = machine.files.map("/a")
    machine.files.remove("/a")
    assert machine.files.list("/") == ["b"]
    write(machine.files, "/a", b"new")
    machine.files.retry_removals()
    assert mapped == b"old" and machine.files.pending_count == 1
    del mapped
    machine.files.retry_removals()
    assert machine.disk.list("/") == ["a", "b"] and machine.files.pending_count == 0 and not machine.pauses


def test_listing_reclaims_what_a_killed_process_could_not_remove(machine: Machine) -> None:
    mapped = machine.files.map("/a")
    machine.files.remove("/a")
    assert len(machine.disk.list("/")) == 2 and mapped == b"old"
    machine.restart()
    assert machine.files.list("/") == machine.disk.list("/") == ["b"]


def test_scanned_file_is_hidden_and_holds_up_no_other(machine: Machine) -> None:
    machine.windows.scan("/a", FOR_EVER)
    machine.files.remove("/a")
    machine.files.remove("/b")
    machine.files.retry_removals()
    assert machine.disk.list("/") == ["a"] and not machine.pauses
    assert machine.files.list("/") == [] and not machine.files.exists("/a")
    for call in (machine.files.read, machine.files.open, machine.files.map, machine.files.size):
        with pytest.raises(FileNotFoundError):
            call("/a")
    machine.windows.scan("/a", 0)
    machine.files.retry_removals()
    assert machine.disk.list("/") == []


def test_new_file_waits_for_a_hidden_name_and_is_not_removed_in_its_place(machine: Machine) -> None:
    machine.windows.scan("/a", 30)
    machine.files.remove("/a")
    write(machine.files, "/a", b"new")
    machine.files.retry_removals()
    assert machine.pauses and machine.files.read("/a") == b"new"


def test_rename_replaces_a_mapped_file(machine: Machine) -> None:
    mapped = machine.files.map("/a")
    write(machine.files, "/c", b"new")
    machine.files.rename("/c", "/a")
    assert (mapped, machine.files.read("/a"), machine.files.list("/")) == (b"old", b"new", ["a", "b"])


def test_read_gives_up_on_a_file_that_stays_busy(machine: Machine) -> None:
    machine.windows.scan("/a", FOR_EVER, bars_reading=True)
    with pytest.raises(FileBusyError):
        machine.files.read("/a")
    assert 1 < sum(machine.pauses) < 10


# --- the storage suites ---
@seeds
@pytest.mark.parametrize("case", files.CASES, ids=case_name)
def test_files(case: files.Case, seed: int) -> None:
    disk = as_on_windows(ForgettingDisk(hard_links=seed % 2 == 0), seed)
    disk.make_directory("/folder")
    case(disk, "/folder")


@seeds
@pytest.mark.parametrize(
    "case", [one for one in objects.CASES if one is not objects.local_files_hold_the_object], ids=case_name
)
def test_objects(case: objects.Case, seed: int) -> None:
    async def main(runtime: Runtime) -> None:
        await case(await open_posix(runtime, "/store/objects"))

    run(main, seed, files=as_on_windows(ForgettingDisk(hard_links=seed % 2 == 0), seed))


@seeds
@pytest.mark.parametrize("case", wal.CASES, ids=case_name)
def test_wal(case: wal.Case, seed: int) -> None:
    run(
        lambda runtime: case(FileHarness(runtime, "/store/wal", 300)), seed, files=as_on_windows(ForgettingDisk(), seed)
    )


# --- the simulator ---
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(8, marks=pytest.mark.slow),
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(9, 209)),
    ],
)
@pytest.mark.sampled(3)
def test_simulated_server_keeps_its_guarantees(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    disks: list[WindowsDisk] = []
    monkeypatch.setattr(
        windows_disk, "WindowsDisk", lambda *provided: disks.append(WindowsDisk(*provided)) or disks[-1]
    )
    outcome = play(plan_of(seed, "windows"))
    assert not outcome.failure, outcome.failure
    assert any(disk.refusals for disk in disks)
