"""A pytest plugin that gives each test an empty database (`elanus_client`) or an empty server (`elanus_server`).

    def test_one(elanus_client):
        elanus_client.create_collection("notes", dimension=2)

    def test_another(elanus_server):
        client = elanus.connect(elanus_server.uri)

The databases are in one embedded store per session, which under pytest-xdist means one per worker.

All servers run in one helper process per session, which starts on first use. After that, a fresh server is ready in
well under 0.3 s. Injected faults are real, so they work with any SDK:

    elanus_server.meet(delayed=0.1, reply_lost=0.05, restart_every_s=2.0, seed=7)
    elanus_server.restart()
    elanus_server.calm()
"""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import elanus
from elanus.base.platform import SYSTEM

if TYPE_CHECKING:
    from elanus.client.sync_client import ElanusClient

_RUN_SERVERS = "import asyncio; from elanus.testing.servers import main; asyncio.run(main())"
_database_numbers = itertools.count(1)


class ServerProcess:
    """The helper process, started by the first test in the session that needs a server."""

    def __init__(self) -> None:
        self._process = SYSTEM.start_python(
            _RUN_SERVERS, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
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
def elanus_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Provide the directory of the session's embedded store. It is removed afterwards."""
    directory = tmp_path_factory.mktemp("elanus")
    yield directory
    elanus.stop(directory)
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def _elanus_owner(elanus_store: Path) -> Iterator[ElanusClient]:
    """Provide a client that no test can close, and that keeps the store's helper running between tests."""
    with closing(elanus.connect(elanus_store)) as client:
        yield client


@pytest.fixture
def elanus_database(_elanus_owner: ElanusClient) -> Iterator[str]:
    """Provide the name of a new database in `elanus_store`. It is dropped after the test, with all that it holds."""
    name = f"test_{next(_database_numbers)}"
    _elanus_owner.create_database(name)
    yield name
    # pytest loads this plugin in every run, also in those that should not wait for the import of pymilvus.
    import_module("elanus.testing.databases").drop_whole_database(_elanus_owner, name)


@pytest.fixture
def elanus_client(elanus_store: Path, elanus_database: str) -> Iterator[ElanusClient]:
    """Provide a client on an empty database for one test."""
    with closing(elanus.connect(elanus_store, db_name=elanus_database)) as client:
        yield client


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
