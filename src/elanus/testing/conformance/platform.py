"""The conformance suite for an operating system (`base.platform.contract.System`). Each case takes an empty directory.

@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_system(case, tmp_path): case(SYSTEM, SYSTEM.absolute_path(tmp_path))
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from elanus.base.limits import MIB
from elanus.base.platform.contract import System
from elanus.base.runtime.interfaces import is_absolute

Case = Callable[[System, str], None]

WAIT_S_MAX: Final = 120.0
_EVERY_BYTE: Final = bytes(range(256)) + b"\r\n\x1a\n"
_NEW: Final = os.O_RDWR | os.O_CREAT


@contextmanager
def _opened(system: System, path: str, flags: int = _NEW) -> Iterator[int]:
    descriptor = system.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _can_lock(system: System, descriptor: int, *, shared: bool = False) -> bool:
    try:
        system.lock(descriptor, wait=False, shared=shared)
    except BlockingIOError:
        return False
    system.unlock(descriptor)
    return True


def paths_are_absolute_and_split_by_slashes(system: System, directory: str) -> None:
    assert is_absolute(system.absolute_path("relative")) and "\\" not in directory
    url_path = unquote(urlsplit(Path(directory, "a b").as_uri()).path)
    for spelling in (
        Path(directory, "a b"),
        f"{directory}/x/../a b/",
        url_path,
        system.native_path(f"{directory}/a b"),
    ):
        assert system.absolute_path(spelling) == f"{directory}/a b"


def spellings_of_a_directory_have_one_canonical_path(system: System, directory: str) -> None:
    os.mkdir(f"{directory}/Größe.db")
    same = [f"{directory}/{name}" for name in ("Größe.db/.", "größe.DB", "Gro\N{COMBINING DIAERESIS}ße.db")]
    assert {system.canonical_path(path) for path in same if os.path.exists(path)} == {
        f"{system.canonical_path(directory)}/Größe.db"
    }


def long_paths_in_any_script_hold_every_byte(system: System, directory: str) -> None:
    deep = directory + f"/日本語 {'x' * 100}" * 4
    os.makedirs(system.native_path(deep))
    with _opened(system, f"{deep}/a", os.O_WRONLY | os.O_CREAT | os.O_EXCL) as descriptor:
        rest = memoryview(_EVERY_BYTE)
        while rest:
            rest = rest[system.write_parts(descriptor, [rest[:0], rest[:100], rest[100:]]) :]
        system.start_writeback(descriptor)
        system.sync(descriptor)
    system.sync_directory(deep)
    with _opened(system, f"{deep}/a", os.O_RDONLY) as descriptor:
        assert system.read_at(descriptor, 1000, 0) == _EVERY_BYTE
        mapped = system.map(descriptor, len(_EVERY_BYTE))
    assert mapped.readonly and mapped == _EVERY_BYTE
    assert system.free_bytes(deep) != 0


def threads_read_one_descriptor_at_their_own_offsets(system: System, directory: str) -> None:
    Path(directory, "a").write_bytes(bytes(range(256)))
    found: set[tuple[int, ...]] = set()

    def read(offset: int) -> None:
        buffer = bytearray(2)
        for _ in range(200):
            found.add((offset, system.read_into(descriptor, memoryview(buffer), offset), *buffer))

    with _opened(system, f"{directory}/a", os.O_RDONLY) as descriptor:
        system.disable_read_ahead(descriptor)
        system.prefetch(descriptor, 0, 256)
        threads = [threading.Thread(target=read, args=(offset,)) for offset in (0, 50, 200)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert [system.read_into(descriptor, memoryview(bytearray(9)), at) for at in (250, 256, 1 << 33)] == [6, 0, 0]
    assert found == {(offset, 2, offset, offset + 1) for offset in (0, 50, 200)}


def a_file_in_use_can_be_renamed(system: System, directory: str) -> None:
    with _opened(system, f"{directory}/a") as descriptor:
        os.write(descriptor, b"in use")
        os.replace(f"{directory}/a", f"{directory}/b")
        mapped = system.map(descriptor, 6)
    os.replace(f"{directory}/b", f"{directory}/c")
    assert os.listdir(directory) == ["c"] and bytes(mapped) == b"in use"


def a_read_only_file_is_removed(system: System, directory: str) -> None:
    Path(directory, "a").touch()
    os.chmod(f"{directory}/a", 0o444)
    system.remove(f"{directory}/a")
    assert not os.listdir(directory)


def locks_exclude_each_other_but_no_reader(system: System, directory: str) -> None:
    with _opened(system, f"{directory}/lock") as one, _opened(system, f"{directory}/lock") as other:
        system.lock(one, wait=True)
        os.write(one, b"holder")
        assert not _can_lock(system, other) and not _can_lock(system, other, shared=True)
        assert system.read_at(other, 32, 0) == b"holder"
        system.unlock(one)
        system.lock(one, wait=False, shared=True)
        assert not _can_lock(system, other) and _can_lock(system, other, shared=True)
        system.unlock(one)
        assert _can_lock(system, other)


def a_directory_is_locked_without_a_file_in_it(system: System, directory: str) -> None:
    os.mkdir(f"{directory}/d")
    one, other = (system.open_directory_lock(f"{directory}/d") for _ in range(2))
    system.lock(one, wait=False, shared=True)
    assert not _can_lock(system, other) and not os.listdir(f"{directory}/d")
    os.close(one)
    system.lock(other, wait=True)
    os.close(other)


def a_lock_ends_with_its_process(system: System, directory: str) -> None:
    code = (
        "import os, sys; from elanus.base.platform import SYSTEM;"
        "SYSTEM.lock(SYSTEM.open(sys.argv[1], os.O_RDWR), wait=True); print(flush=True); sys.stdin.read()"
    )
    with _opened(system, f"{directory}/lock") as descriptor:
        command = [sys.executable, "-c", code, f"{directory}/lock"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout is not None and holder.stdout.readline()
            assert not _can_lock(system, descriptor)
            holder.kill()
        system.lock(descriptor, wait=True)


def a_private_directory_is_recognized(system: System, directory: str) -> None:
    system.make_private_directory(f"{directory}/own")
    Path(directory, "own", "file").touch(0o600)
    assert system.is_private_directory(f"{directory}/own") and not system.is_private_directory(f"{directory}/own/file")
    assert not system.is_private_directory(system.absolute_path("/"))
    assert is_absolute(system.runtime_home()) and not system.cache_home({})


def a_daemon_gets_its_arguments_and_reports_on_a_pipe(system: System, directory: str) -> None:
    code = "import os, sys; os.write(2, (sys.argv[1] + os.environ['GIVEN']).encode())"
    reading, writing = os.pipe()
    assert not system.wait_readable(reading, 0.01)
    system.start_daemon(code, ['a "ß" \\'], writing, os.environ | {"GIVEN": "日"})
    os.close(writing)
    output = b""
    while system.wait_readable(reading, WAIT_S_MAX) and (chunk := os.read(reading, 100)):
        output += chunk
    os.close(reading)
    assert output.decode() == 'a "ß" \\日'


def memory_is_reported_in_bytes(system: System, directory: str) -> None:
    before = system.anonymous_bytes(os.getpid())
    held = b"x" * (256 * MIB)
    assert len(held) / 2 < system.anonymous_bytes(os.getpid()) - before < 2 * len(held)
    assert len(held) / 2 < system.resident_bytes() < system.physical_memory_bytes() < 1 << 50
    assert system.anonymous_bytes(0x7FFF_FFF0) == 0


def hints_are_accepted_on_any_thread(system: System, directory: str) -> None:
    times = [system.monotonic_s()]

    def hint() -> None:
        system.lower_thread_priority(1)
        system.set_time_slice(0)
        system.name_thread("conformance")
        system.pin_thread(threading.get_native_id(), system.allowed_cores())
        system.trim_heap()
        times.append(system.monotonic_s())

    thread = threading.Thread(target=hint)
    thread.start()
    thread.join()
    assert len(times) == 2 and times[0] < times[1]


CASES: Final[list[Case]] = [
    paths_are_absolute_and_split_by_slashes,
    spellings_of_a_directory_have_one_canonical_path,
    long_paths_in_any_script_hold_every_byte,
    threads_read_one_descriptor_at_their_own_offsets,
    a_file_in_use_can_be_renamed,
    a_read_only_file_is_removed,
    locks_exclude_each_other_but_no_reader,
    a_directory_is_locked_without_a_file_in_it,
    a_lock_ends_with_its_process,
    a_private_directory_is_recognized,
    a_daemon_gets_its_arguments_and_reports_on_a_pipe,
    memory_is_reported_in_bytes,
    hints_are_accepted_on_any_thread,
]
