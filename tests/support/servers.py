"""Starts, monitors and kills real server processes."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from elanus.app import embedded_link
from tests.support import forked
from tests.support.launcher import ELANUS, LocalCluster, kill, launch, name_root_password, serve_words, stop
from tests.support.platforms import IS_LINUX, SHARED_PORT_REASON
from tests.support.services import free_port
from tests.support.waiting import wait_until

ANNOUNCE_S_MAX = 60.0
COMMAND_S_MAX = 120.0
USES_READ_WORKER = bool(os.environ.get("TEST_READ_WORKER"))
"""Whether a read worker takes all calls of a server whose test names no `--processes`, as in `make test-workers`."""
SO_ATTACH_REUSEPORT_CBPF, BPF_RETURN = 51, 6

# Small sizes keep flushes, index builds and merges running continuously.
BUSY = (
    *("--set", "segment.flush_bytes_max=65536"),
    *("--set", "segment.segment_bytes_max=1048576"),
    *("--set", "segment.flush_idle_s=0.5"),
    *("--set", "compaction.retention_ms=0"),
    *("--set", "log.file_bytes_max=65536"),
    *("--log-level", "info"),
)


class StartRefusedError(Exception):
    """The server exited before it was ready; carries its exit code and output."""


class LocalServer:
    """An `elanus serve` process on a directory or a bucket URL, on a new port unless the flags say otherwise.

    It comes from the fork server unless `spawn` is set or it runs behind a `prefix` command.
    """

    def __init__(self, directory: Path | str, *flags: str, prefix: tuple[str, ...] = (), spawn: bool = False) -> None:
        self.folder = Path(directory)
        self.started_s = time.monotonic()
        self.said = tempfile.NamedTemporaryFile("w", delete_on_close=False)  # noqa: SIM115 - it outlives the server
        if "--port" not in flags:
            # Port 0 may be that of an earlier server. While an old client waits to reconnect to it, gRPC fails the
            # calls of every new client of that address in this process.
            flags = (*flags, "--port", str(free_port()))
        self._uses_read_worker = USES_READ_WORKER and "--processes" not in flags
        if "--processes" not in flags:
            flags = (*flags, "--processes", "2" if self._uses_read_worker else "1")
        self._process_count = int(flags[flags.index("--processes") + 1])
        if self._process_count > 1 and not IS_LINUX:
            pytest.skip(SHARED_PORT_REASON)
        words = serve_words(directory, *flags)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ELANUS_")}
        environment |= name_root_password(flags)
        self.process: subprocess.Popen[str] | forked.Forked
        if forked.serves(environment) and not prefix and not spawn:
            self.process = forked.Forked(words, self.said.fileno(), environment)
        else:
            self.process = launch([*prefix, *ELANUS, *words], self.said, environment, stdout=subprocess.PIPE)
        self.announcement = ""
        self.address = ""

    def wait_ready(self) -> LocalServer:
        """Wait until the server has printed its address, and all its read workers listen."""
        assert self.process.stdout is not None
        self.announcement = self.process.stdout.readline().strip()
        if " on " not in self.announcement:
            self.process.wait(ANNOUNCE_S_MAX)
            raise StartRefusedError(self.process.returncode, self.errors())
        self.address = self.announcement.partition(" on ")[2].split(",")[0]
        if self._process_count > 1:
            wait_until(lambda: len(self.list_listeners()) == self._process_count, self.errors)
        if self._uses_read_worker:
            steer_connections(self.address, 1)
        return self

    def list_listeners(self) -> list[psutil.Process]:
        """Return those of a server's several processes that accept clients."""
        port, listeners = int(self.address.rpartition(":")[2]), []
        for child in psutil.Process(self.process.pid).children():
            with suppress(psutil.NoSuchProcess):
                sockets = child.net_connections("tcp")
                if any(bound.status == psutil.CONN_LISTEN and bound.laddr.port == port for bound in sockets):
                    listeners.append(child)
        return listeners

    @property
    def uri(self) -> str:
        """The URI for `MilvusClient`."""
        return f"http://{self.address}"

    @property
    def is_alive(self) -> bool:
        """Whether the process still runs."""
        return self.process.poll() is None

    def errors(self) -> str:
        """Return the standard error output so far. A seek in `said` would also move the server's next write."""
        return Path(self.said.name).read_text()

    def kill(self) -> None:
        """Send SIGKILL, if the process still runs, and wait for it to exit."""
        has_children = self._process_count > 1 and self.is_alive
        children = psutil.Process(self.process.pid).children() if has_children else []
        kill(self.process)
        wait_until(lambda: all(map(has_exited, children)), "the processes to release the directory and the port")

    def stop(self) -> int:
        """Send a stop signal and return the exit code."""
        return stop(self.process)


def steer_connections(address: str, position: int) -> None:
    """Give a shared port's new connections to one listener, counted from the oldest, and not to a random one."""
    host, _, port = address.rpartition(":")
    instruction = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, position))
    program = struct.pack("HP", 1, ctypes.addressof(instruction))
    with socket.create_server((host, int(port)), reuse_port=True) as member:  # The program stays with the others.
        member.setsockopt(socket.SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, program)


def has_exited(process: psutil.Process) -> bool:
    """Return whether all threads of a process have ended. In a container, an orphan may never be reaped."""
    try:
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
    except psutil.NoSuchProcess:
        return True


def elanus(*words: str) -> subprocess.CompletedProcess[str]:
    """Run an `elanus` command to completion through the fork server."""
    if words[0] in ("serve", "run"):
        words = (*words, "--metrics-port", "-1")  # parallel tests would compete for the default port
    if not forked.serves(os.environ):
        command = [*ELANUS, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S_MAX)
    with tempfile.TemporaryFile("w+") as errors:
        process = forked.Forked(words, errors.fileno(), os.environ)
        late = threading.Timer(COMMAND_S_MAX, process.kill)
        late.start()
        try:
            with process.stdout as output:
                message = output.read()
            code = process.wait()
        finally:
            late.cancel()
        errors.seek(0)
        return subprocess.CompletedProcess(words, code, message, errors.read())


_start_helper = embedded_link.start_helper


def start_helper(directory: str, socket_dir: str, verdict: int, is_read_only: bool = False) -> None:
    """Start the embedded server through the fork server; replaces `elanus.app.embedded_link.start_helper`.

    Unless a test asks for it, the helper finishes no jobs, which would compete with later tests.
    """
    environment = {"ELANUS_EMBEDDED_FINISH_JOBS": "false", **os.environ}
    if forked.serves(os.environ):
        forked.Forked(
            [forked.HELPER, directory, socket_dir, *["read-only"] * is_read_only], verdict, environment
        ).stdout.close()
    else:
        _start_helper(directory, socket_dir, verdict, is_read_only)


def without_lag_warnings(said: str) -> str:
    """Return the output without the warnings that a busy machine causes."""
    return "".join(line for line in said.splitlines(keepends=True) if " loop.held " not in line)


FIRST_OF_EACH = ("coordinator 1", "streaming 1", "query 1", "data 1", "proxy 1")
ONE_OF_EACH = ("--coordinators", "1", "--streaming", "2", "--query", "1", "--data", "1", "--proxies", "1")


@contextmanager
def cluster(folder: Path, *flags: str) -> Iterator[str]:
    """Run `elanus up` and yield the proxy's address; kill all its processes afterwards."""
    up = LocalCluster(folder, *ONE_OF_EACH, *flags)
    try:
        up.wait_for(*FIRST_OF_EACH)
        yield up.address()
    finally:
        up.kill()
