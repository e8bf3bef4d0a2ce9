"""The logic of the macOS module, with stand-ins for the calls that only macOS has.

On a Mac, `test_system.py` checks the calls themselves.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.base.platform import macos
from elanus.testing.conformance import platform

MAC = macos.MacOS()


def test_daemon_is_spawned_without_a_bare_fork(tmp_path: Path) -> None:
    assert "fork" not in " ".join(MAC.daemon_command("pass"))
    platform.a_daemon_gets_its_arguments_and_reports_on_a_pipe(MAC, str(tmp_path))


def test_memory_comes_from_libproc_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    def proc_pid_rusage(pid: int, flavor: int, into: Any) -> None:
        ctypes.memmove(into, (ctypes.c_uint64 * 12)(*[0] * 8, 5000, 3000), 96)  # two words of UUID, then six counters

    monkeypatch.setattr(macos, "libc", lambda: SimpleNamespace(proc_pid_rusage=proc_pid_rusage))
    assert (MAC.resident_bytes(), MAC.anonymous_bytes(1)) == (5000, 3000)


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
