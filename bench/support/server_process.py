"""Server processes: free ports, start, memory, CPU and files of the process tree, certain stop.

A server runs in a session of its own and asks the kernel to be killed when the bench dies (`PR_SET_PDEATHSIG`), so
that neither an exception nor a SIGKILL of the bench leaves one behind. Linux only: memory is read from
``/proc/<pid>/smaps_rollup``.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import pwd
import signal
import socket
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

import psutil  # type: ignore[import-untyped]

STOP_S_MAX = 12.0
"""Seconds a server gets to leave after SIGTERM before its whole session is killed."""

PORT_TRIES = 100
PR_SET_PDEATHSIG = 1
MIB = 1024 * 1024

_libc = ctypes.CDLL(None)


class ServerDied(RuntimeError):
    """The server process ended before it answered; the message carries the end of its log."""


def free_ports(count: int) -> list[int]:
    """`count` distinct loopback TCP ports that nobody listens on now."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [int(each.getsockname()[1]) for each in sockets]
    finally:
        for each in sockets:
            each.close()


def ports_in_a_row(count: int) -> int:
    """The first of `count` loopback TCP ports in a row that nobody listens on now."""
    for (first,) in (free_ports(1) for _ in range(PORT_TRIES)):
        with contextlib.ExitStack() as held, contextlib.suppress(OSError, OverflowError):
            for port in range(first, first + count):
                held.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first
    raise OSError(f"found no {count} free ports in a row")


def as_user(name: str | None) -> dict[str, Any]:
    """What `subprocess` needs to run something as that user; nothing for None."""
    return {} if name is None else {"user": name, "group": pwd.getpwnam(name).pw_gid, "extra_groups": ()}


def die_with_parent() -> None:
    """Have the kernel kill the calling process when the one that started it ends, however it ends."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _pss_bytes(pid: int, kind: str = "Pss") -> int:
    """Proportional set size of one process, or one kind of it; 0 when it is gone."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    for line in text.splitlines():
        if line.startswith(f"{kind}:"):
            return int(line.split()[1]) * 1024
    return 0


def resident(pid: int | None = None) -> dict[str, int]:
    """VmRSS and its parts, bytes, of a process, the calling one by default; nothing when it is gone."""
    try:
        lines = Path(f"/proc/{pid or 'self'}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return {}
    return {line.split(":")[0]: int(line.split()[1]) * 1024 for line in lines if line.startswith(("VmRSS", "Rss"))}


def own_memory_mib(pid: int) -> float:
    """What one process holds beside files that it maps, MiB; 0 when it is gone."""
    return resident(pid).get("RssAnon", 0) / MIB


def disk_mib(folder: Path) -> float:
    """What all files below the folder take on the disk, MiB; files that go meanwhile don't count."""
    blocks = 0
    for place, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(os.path.join(place, name)).st_blocks
    return blocks * 512 / MIB


def own_pss_mib() -> float:
    """Proportional set size of the calling process, MiB."""
    return _pss_bytes(os.getpid()) / MIB


class Server:
    """One running server: a process tree with a log file. Use as a context manager; leaving it stops the tree."""

    def __init__(
        self, command: Sequence[str], log: Path, env: Mapping[str, str], cwd: Path, user: str | None = None
    ) -> None:
        self._log = log
        self._log_file = log.open("wb")
        self.started_at_s = time.perf_counter()
        self._program = command[0]
        self._process = subprocess.Popen(
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=self._log_file,
            stderr=subprocess.STDOUT,
            env={**os.environ, **env},
            cwd=cwd,
            start_new_session=True,
            preexec_fn=die_with_parent,
            **as_user(user),
        )

    def __enter__(self) -> Server:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, at: TracebackType | None) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        """Of the process that was started."""
        return self._process.pid

    def check_alive(self) -> None:
        """Raise `ServerDied` with the tail of the log when the process has ended."""
        status = self._process.poll()
        if status is not None:
            tail = self._log.read_text(errors="replace")[-2000:]
            raise ServerDied(f"{self._program} ended with status {status}:\n{tail}")

    def _tree(self) -> list[psutil.Process]:
        try:
            root = psutil.Process(self._process.pid)
            return [root, *root.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def pss_mib(self, shared_mib: float = 0.0) -> float:
        """Proportional set size of the whole process tree, MiB. A server that has filled shared memory says how much:
        what its processes map of it at the moment is less."""
        tree = self._tree()
        mapped_mib = sum(_pss_bytes(each.pid, "Pss_Shmem") for each in tree) / MIB
        return sum(_pss_bytes(each.pid) for each in tree) / MIB + max(0.0, shared_mib - mapped_mib)

    def own_memory_mib(self) -> float:
        """What the process tree holds beside files that it maps, MiB: the kernel can take those pages back."""
        return sum(own_memory_mib(each.pid) for each in self._tree())

    def cpu_s(self) -> float:
        """CPU seconds (user and system) the tree has used, with children already reaped."""
        total = 0.0
        for each in self._tree():
            try:
                times = each.cpu_times()
            except psutil.NoSuchProcess:
                continue
            total += times.user + times.system + times.children_user + times.children_system
        return total

    def run_on(self, cores: Collection[int]) -> None:
        """Let every thread of the tree run on these cores only."""
        for each in self._tree():
            for thread in Path(f"/proc/{each.pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cores)

    def stop(self) -> None:
        """Ask the server to leave, then kill whatever is left of its session. Safe to call twice."""
        if self._process.poll() is None:
            self._process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout=STOP_S_MAX)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._log_file.close()


@dataclass(frozen=True)
class Launch:
    """How to start one server on a fresh folder: `port` is where it answers its clients on 127.0.0.1."""

    command: tuple[str, ...]
    port: int
    cwd: Path
    env: Mapping[str, str] = field(default_factory=dict)
    user: str | None = None
    """Whom it runs as, where that is not who runs the bench."""

    def start(self) -> Server:
        """Spawn the process; its output goes to ``server.log`` beside its data."""
        return Server(self.command, self.cwd / "server.log", self.env, self.cwd, self.user)
