"""The logic of the macOS module, with stand-ins for the calls that only macOS has.

On a Mac, `test_system.py` checks the calls themselves.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import select
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.base.platform import macos
from elanus.client.endpoint import Endpoint
from elanus.testing.conformance import platform

MAC = macos.MacOS()
LINUX_TCP_KEEPIDLE = 4


def test_daemon_is_spawned_without_a_bare_fork(tmp_path: Path) -> None:
    assert "fork" not in " ".join(MAC.daemon_command("pass"))
    platform.a_daemon_gets_its_arguments_and_reports_on_a_pipe(MAC, str(tmp_path))


def test_children_are_detached_without_a_fork(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "_fork_exec", lambda *_: pytest.fail("fork handlers would run"))
    platform.a_daemon_gets_its_arguments_and_reports_on_a_pipe(MAC, str(tmp_path))
    with open(os.devnull) as leaked, open(fcntl.fcntl(leaked, fcntl.F_DUPFD, 100)) as inheritable:
        code = "import os; print(os.getsid(0) == os.getpid(), max(map(int, os.listdir('/dev/fd'))))"
        is_leader, highest = MAC.start_python(code, stdout=subprocess.PIPE).communicate()[0].split()
        assert is_leader == b"True" and int(highest) < inheritable.fileno()


def test_memory_comes_from_libproc_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    def proc_pid_rusage(pid: int, flavor: int, into: Any) -> None:
        ctypes.memmove(into, (ctypes.c_uint64 * 12)(*[0] * 8, 5000, 3000), 96)  # two words of UUID, then six counters

    monkeypatch.setattr(macos, "libc", lambda: SimpleNamespace(proc_pid_rusage=proc_pid_rusage))
    assert (MAC.resident_bytes(), MAC.anonymous_bytes(1)) == (5000, 3000)


def test_instruction_cache_is_invalidated_once_the_code_is_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    invalidated = []

    def invalidate(start: ctypes.c_void_p, size: ctypes.c_size_t) -> None:
        invalidated.append((start.value, ctypes.string_at(start, size.value)))

    monkeypatch.setattr(macos, "libc", lambda: SimpleNamespace(sys_icache_invalidate=invalidate))
    start = MAC.map_code(b"machine code")
    assert invalidated == [(start, b"machine code")]


def test_canonical_path_is_the_kernels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command, buffer: {50: b"/Users/Demo.db".ljust(1024, b"\0")}[command])
    assert MAC.canonical_path(str(tmp_path)) == "/Users/Demo.db"
    assert MAC.canonical_path(f"{tmp_path}/missing") == os.path.realpath(tmp_path / "missing")


def test_sync_falls_back_to_fsync_only_where_full_sync_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    errors, synced = [errno.EIO, errno.ENOTSUP], list[int]()

    def full_sync(descriptor: int, command: int) -> None:
        assert command == 51
        raise OSError(errors.pop(), "refused")

    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", synced.append)
    MAC.sync(7)
    with pytest.raises(OSError, match="refused"):
        MAC.sync(8)
    assert synced == [7]


def test_waiting_needs_no_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll", raising=False)
    reading, writing = os.pipe()
    assert not MAC.wait_readable(reading, -1)
    os.close(writing)
    assert MAC.wait_readable(reading)
    os.close(reading)


def test_reads_stay_below_two_gibibytes(monkeypatch: pytest.MonkeyPatch) -> None:
    lengths: list[int] = []
    monkeypatch.setattr(os, "pread", lambda descriptor, length, offset: lengths.append(length))
    monkeypatch.setattr(os, "preadv", lambda descriptor, buffers, offset: lengths.append(buffers[0].nbytes))
    MAC.read_at(0, 1 << 31, 0)
    with mmap.mmap(-1, 1 << 31, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ) as region:  # address space only
        MAC.read_into(0, memoryview(region), 0)
    assert len(lengths) == 2 and all(0 < length < 1 << 31 for length in lengths)


def test_idle_time_of_keepalive_is_set_under_its_macos_name(monkeypatch: pytest.MonkeyPatch) -> None:
    option = getattr(socket, "TCP_KEEPALIVE", LINUX_TCP_KEEPIDLE)
    monkeypatch.delattr(socket, "TCP_KEEPIDLE", raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", option, raising=False)
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = Endpoint(f"127.0.0.1:{server.getsockname()[1]}", uses_proxy=False)
        with endpoint.open(30) as opened:
            assert opened.getsockopt(socket.IPPROTO_TCP, option) == 10
