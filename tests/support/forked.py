"""A fork server that starts `elanus` processes without importing the package again.

The import takes a second of CPU time, and the tests start hundreds of standalone and embedded servers. Each child gets
the requested arguments, environment, working directory and output, as if it had been started from scratch.

    python forked.py DESCRIPTOR     runs the fork server, which reads requests from that socket
"""

from __future__ import annotations

import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import IO, NoReturn

REQUEST_BYTES_MAX = 200_000
NUMBER_BYTES = 20
HELPER = "helper"
"""Pseudo-command: run the embedded server of a directory."""


def for_python(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that Python reads at startup."""
    return {name: value for name, value in environment.items() if name.startswith("PYTHON")}


OWN = for_python(os.environ)


def serves(environment: Mapping[str, str]) -> bool:
    """Return whether a process with this environment would import the same code, and so may be forked."""
    return sys.platform == "linux" and for_python(environment) == OWN


class Forked:
    """A forked process, with the subset of `subprocess.Popen` that tests use."""

    def __init__(self, words: Sequence[str], stderr: int, environment: Mapping[str, str]) -> None:
        self.returncode: int | None = None
        self._lock = threading.Lock()
        output, theirs = os.pipe()
        self.stdout: IO[str] = open(output)  # noqa: SIM115 - it is read and closed like that of `subprocess.Popen`
        self._told, telling = os.pipe()
        weakref.finalize(self, os.close, self._told)
        request = json.dumps([[*map(str, words)], dict(environment), os.getcwd()]).encode()
        try:
            socket.send_fds(_loaded()[0], [request], [theirs, stderr, telling])
        finally:
            os.close(theirs)
            os.close(telling)
        self.pid = int(os.read(self._told, NUMBER_BYTES))

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code, negative for a signal. Raises TimeoutExpired after `timeout`."""
        waiting = select.poll()
        waiting.register(self._told, select.POLLIN)
        if self.returncode is None and waiting.poll(None if timeout is None else 1000 * timeout):
            with self._lock:
                if self.returncode is None:
                    self.returncode = int(os.read(self._told, NUMBER_BYTES))
        if self.returncode is None:
            raise subprocess.TimeoutExpired("elanus", timeout or 0)
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited."""
        with suppress(ProcessLookupError):
            if self.poll() is None:
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


@cache
def _loaded() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Return the fork server's socket and process. The fork server exits with this process."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", __file__, str(theirs.fileno())]
        # Children inherit `sys.stdout`, which remembers whether it can seek, and their output is a pipe.
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    return ours, process


# --- inside the fork server ---
def was_forked(asking: socket.socket, die_with_parent: Callable[[], None]) -> bool:
    """Fork once per request. Return True in each child, and False in the server when the socket closes."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, _, _ = socket.recv_fds(asking, REQUEST_BYTES_MAX, 3)
        if not request:
            return False
        if os.fork() == 0:
            die_with_parent()  # A signal to `make test` does not reach other sessions.
            asking.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            output, errors, telling = descriptors
            process = os.fork()
            if process:
                os.close(output)
                os.close(errors)
                _watch(process, telling)
            die_with_parent()
            os.close(telling)
            _become(request, output, errors)
            return True
        for descriptor in descriptors:
            os.close(descriptor)


def _watch(process: int, telling: int) -> NoReturn:
    """Report the process id, then the exit code once the process exits."""
    try:
        os.closerange(0, 3)  # so that readers of the test output do not wait for this process
        os.write(telling, b"%*d" % (NUMBER_BYTES, process))
        code = os.waitstatus_to_exitcode(os.waitpid(process, 0)[1])
        os.write(telling, b"%*d" % (NUMBER_BYTES, code))
    finally:
        os._exit(0)


def _become(request: bytes, output: int, errors: int) -> None:
    """Apply the requested arguments, environment, working directory and output."""
    words, environment, directory = json.loads(request)
    os.setsid()
    for provided, own in ((output, 1), (errors, 2)):
        os.dup2(provided, own)
        os.close(provided)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv[1:] = words


if __name__ == "__main__":
    from elanus.app import cli
    from elanus.app.commands import cluster, serve
    from elanus.app.config import settings
    from elanus.app.server import embedded_server
    from elanus.base.process.parent_death import end_with_parent
    from elanus.index.scan import faiss_kernels
    from elanus.wire.proto.messages import messages

    assert cluster and serve  # preloaded, like the modules that a server imports at startup
    settings.describe()
    faiss_kernels.library()
    messages()
    gc.collect()
    gc.freeze()
    if was_forked(socket.socket(fileno=int(sys.argv[1])), end_with_parent(signal.SIGKILL)):
        if sys.argv[1] == HELPER:
            embedded_server.main(*sys.argv[2:])
        else:
            cli.main()
