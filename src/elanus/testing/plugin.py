"""A pytest plugin whose `elanus_server` fixture gives each test its own empty server.

    def test_it(elanus_server):
        client = MilvusClient(elanus_server.uri)

All servers run in one helper process per session, which starts on first use. After that, a fresh server is ready in
well under 0.3 s. Injected faults are real, so they work with any SDK:

    elanus_server.meet(delayed=0.1, reply_lost=0.05, restart_every_s=2.0, seed=7)
    elanus_server.restart()
    elanus_server.calm()
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest

from elanus.base.platform.interpreter import module_command


class ServerProcess:
    """The helper process, started by the first test in the session that needs a server."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            module_command("elanus.testing.servers"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
        )

    def ask(self, do: str, **more: Any) -> str:
        """Send a command, wait for it to finish, and return the server's address."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps({"do": do, **more}) + "\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the process of the test servers ended with code {self._process.wait()}")
        response = json.loads(line)
        if response.get("error"):
            raise RuntimeError(f"{do}: {response['error']}")
        return str(response["address"])

    def close(self) -> None:
        """Stop the process and all its servers."""
        self._process.communicate()


class ElanusServer:
    """A running server with its own data directory."""

    def __init__(self, process: ServerProcess, directory: str) -> None:
        self._process = process
        self.folder = directory
        self.address = process.ask("start", folder=directory)

    @property
    def uri(self) -> str:
        """The URI for `MilvusClient` or any other SDK."""
        return f"http://{self.address}"

    def restart(self) -> None:
        """Restart the server with the same data and address."""
        self._process.ask("restart", address=self.address)

    def meet(self, **outage: float) -> None:
        """Start injecting faults; see `testing.fault_proxy`.

        Accepts the probabilities `delayed`, `refused` and `reply_lost` (0 to 1), and `delay_s`, `restart_every_s` and
        `seed`.
        """
        self._process.ask("meet", address=self.address, outage=outage)

    def calm(self) -> None:
        """Stop injecting faults."""
        self._process.ask("meet", address=self.address, outage={})

    def close(self) -> None:
        """Stop the server."""
        self._process.ask("stop", address=self.address)


@pytest.fixture(scope="session")
def elanus_server_process() -> Iterator[ServerProcess]:
    """Provide the helper process behind `elanus_server`."""
    process = ServerProcess()
    yield process
    process.close()


@pytest.fixture
def elanus_server(elanus_server_process: ServerProcess) -> Iterator[ElanusServer]:
    """Provide an empty server for one test."""
    directory = tempfile.mkdtemp(prefix="elanus-test-")
    server = ElanusServer(elanus_server_process, directory)
    yield server
    server.close()
    shutil.rmtree(directory, ignore_errors=True)
