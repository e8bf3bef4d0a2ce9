"""Starts, measures and reliably stops server processes.

A server runs in its own session, and the kernel kills it when the benchmark dies (`PR_SET_PDEATHSIG`), even by SIGKILL.
Linux only: memory is read from `/proc/<pid>/smaps_rollup`.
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

import psutil  # type: ignore[import-untyped]
from tests.support.launcher import launch, stop

PORT_TRIES = 100
PR_SET_PDEATHSIG = 1
MIB = 1024 * 1024

_libc = ctypes.CDLL(None)


class ServerDied(RuntimeError):
    """The server process exited before it responded. The message has the end of its log."""


def free_ports(count: int) -> list[int]:
    """Return `count` distinct free loopback TCP ports."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [int(each.getsockname()[1]) for each in sockets]
    finally:
        for each in sockets:
            each.close()


def ports_in_a_row(count: int) -> int:
    """Return the first of `count` consecutive free loopback TCP ports."""
    for (first,) in (free_ports(1) for _ in range(PORT_TRIES)):
        with contextlib.ExitStack() as held, contextlib.suppress(OSError, OverflowError):
            for port in range(first, first + count):
                held.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return first
    raise OSError(f"found no {count} free ports in a row")


def wrap_command(command: Sequence[str], user: str | None = None) -> list[str]:
    """Return a command that runs as `user`, if there is one, and that the kernel kills when its parent exits.

    The options of `subprocess` for this would make it fork, and gRPC's fork handlers sometimes abort the child of a
    process that has used a client.
    """
    words = ["setpriv", "--pdeathsig", "KILL"]
    if user is not None:
        words += ["--reuid", user, "--regid", str(pwd.getpwnam(user).pw_gid), "--clear-groups"]
    return [*words, "--", *command]


def die_with_parent() -> None:
    """Make the kernel kill this process when its parent exits."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _pss_bytes(pid: int, kind: str = "Pss") -> int:
    """Return a process's proportional set size, or one kind of it; 0 if the process is gone."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except FileNotFoundError, ProcessLookupError:
        return 0
    for line in text.splitlines():
        if line.startswith(f"{kind}:"):
            return int(line.split()[1]) * 1024
    return 0


def resident(pid: int | None = None) -> dict[str, int]:
    """Return VmRSS and its parts in bytes, by default for this process; nothing if the process is gone."""
    try:
        lines = Path(f"/proc/{pid or 'self'}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return {}
    return {line.split(":")[0]: int(line.split()[1]) * 1024 for line in lines if line.startswith(("VmRSS", "Rss"))}


def own_memory_mib(pid: int) -> float:
    """Return a process's anonymous memory in MiB; 0 if it is gone."""
    return resident(pid).get("RssAnon", 0) / MIB


def disk_mib(directory: Path) -> float:
    """Return the disk usage of a directory tree in MiB, ignoring files that disappear meanwhile."""
    blocks = 0
    for position, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                blocks += os.lstat(os.path.join(position, name)).st_blocks
    return blocks * 512 / MIB


def prefetch_files(directory: Path) -> None:
    """Read a directory tree into the page cache, which may have evicted the files of a server that was idle."""
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            if path.is_file():
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    while file.read(MIB):
                        pass


def own_pss_mib() -> float:
    """Return this process's proportional set size in MiB."""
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
        self._process = launch(wrap_command(command, user), self._log_file, {**os.environ, **env}, cwd=cwd)

    def __enter__(self) -> Server:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, at: TracebackType | None) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        """The id of the process that was started."""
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
        """Return the process tree's proportional set size in MiB.

        `shared_mib` is the shared memory that the server has filled, which may exceed what its processes currently map.
        """
        tree = self._tree()
        mapped_mib = sum(_pss_bytes(each.pid, "Pss_Shmem") for each in tree) / MIB
        return sum(_pss_bytes(each.pid) for each in tree) / MIB + max(0.0, shared_mib - mapped_mib)

    def anonymous_pss_mib(self) -> float:
        """Return the part of `pss_mib` that is neither a mapped file nor shared memory."""
        return sum(_pss_bytes(each.pid, "Pss_Anon") for each in self._tree()) / MIB

    def own_memory_mib(self) -> float:
        """Return the process tree's anonymous memory in MiB.

        Mapped files are excluded, as the kernel can reclaim them.
        """
        return sum(own_memory_mib(each.pid) for each in self._tree())

    def cpu_s(self) -> float:
        """Return the tree's user and system CPU seconds, including reaped children."""
        total = 0.0
        for each in self._tree():
            try:
                times = each.cpu_times()
            except psutil.NoSuchProcess:
                continue
            total += times.user + times.system + times.children_user + times.children_system
        return total

    def run_on(self, cores: Collection[int]) -> None:
        """Pin every thread of the tree to these cores."""
        for each in self._tree():
            for thread in Path(f"/proc/{each.pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cores)

    def stop(self) -> None:
        """Send SIGTERM, then kill what remains of the server's session. Idempotent."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            stop(self._process)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._log_file.close()


@dataclass(frozen=True)
class Launch:
    """The command that starts a server on a new directory, and its client port on 127.0.0.1."""

    command: tuple[str, ...]
    port: int
    cwd: Path
    env: Mapping[str, str] = field(default_factory=dict)
    user: str | None = None
    """The user to run as, if not the current one."""

    def start(self) -> Server:
        """Spawn the process; its output goes to ``server.log`` beside its data."""
        return Server(self.command, self.cwd / "server.log", self.env, self.cwd, self.user)
