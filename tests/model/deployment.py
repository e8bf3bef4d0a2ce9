"""The real server under test, and its clients."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
from pymilvus import MilvusClient

import elanus
from elanus.base.thresholds import VARIABLE
from elanus.testing.thresholds import as_environment
from tests.model.config import Config
from tests.support import held_joins, servers, services, small_blocks

WAIT_S_MAX = 240.0
SMALL_BLOCKS = (sys.executable, "-m", small_blocks.__name__)


class Deployment:
    """`client` is Elanus's own. `clients` also has a plain pymilvus client, unless the store is embedded."""

    def __init__(self, home: Path, config: Config) -> None:
        self.home = home
        self.location = ""
        self.client: Any = None
        self.clients: list[Any] = []
        self.join_gate = home / "gate"
        """With `has_joins`, no join is committed while this file exists."""
        self.release: Path | None = None
        """The source of an earlier release, which then serves instead."""
        self._config = config
        self._token = "root:Milvus" if config.settings.get("access.enabled") == "true" else ""
        self._running = ExitStack()
        self._server = ExitStack()
        self._minio: services.Service | None = None

    def start(self, *, read_only: bool = False) -> None:
        directory, running = self.home / "data", self._running
        settings = self._config.settings
        running.enter_context(patch.dict(os.environ, as_environment(self._config.thresholds)))
        if self._config.deployment == "embedded":
            variables = {f"ELANUS_{name.replace('.', '_').upper()}": value for name, value in settings.items()}
            running.enter_context(patch.dict(os.environ, variables))
            running.callback(elanus.stop, directory)
            self.location = str(directory)
            self.clients = [elanus.connect(directory, read_only=read_only)]
        else:
            if read_only:
                settings = settings | {"storage.read_only": "true", "server.processes": "1"}
            running.callback(self.kill)
            self.location = self._serve(directory, dict(settings))
            # A killed cluster answers only once its coordinator's lease has expired.
            options = {"token": self._token, "timeout": WAIT_S_MAX}
            self.clients = [connect(self.location, **options) for connect in (elanus.connect, MilvusClient)]
        self.client = self.clients[0]
        for client in self.clients:
            running.enter_context(closing(client))

    def _serve(self, directory: Path, settings: dict[str, str]) -> str:
        processes = settings.pop("server.processes", "1")
        flags = [f"--set={name}={value}" for name, value in settings.items()]
        if self._config.deployment == "cluster":
            return f"http://{self._server.enter_context(servers.cluster(directory, *flags))}"
        if self._config.deployment == "bucket":
            server = self._serve_bucket(directory, flags)
        elif self.release is not None:
            with patch.dict(os.environ, {"PYTHONPATH": str(self.release.parent), VARIABLE: ""}):
                server = servers.LocalServer(directory, "--processes", "1", spawn=True)
        elif self._config.has_joins:
            with (
                patch.dict(os.environ, {held_joins.VARIABLE: str(self.join_gate)}),
                patch.object(servers, "ELANUS", (sys.executable, "-m", held_joins.__name__)),
            ):
                server = servers.LocalServer(directory, "--processes", "1", *flags, spawn=True)
        else:
            server = servers.LocalServer(directory, "--processes", processes, *flags, spawn=processes != "1")
        self._server.callback(_kill, server)
        return server.wait_ready().uri

    def _serve_bucket(self, cache: Path, flags: list[str]) -> servers.LocalServer:
        self._minio = self._minio or services.start_minio(self.home)
        url = f"s3://{services.BUCKET}/store"
        flags = [f"--cache={cache}", f"--set=cluster.cache_bytes_max={1 << 20}", *flags]
        with (
            patch.dict(os.environ, services.s3_environment(self._minio.port)),
            patch.object(servers, "ELANUS", SMALL_BLOCKS),
        ):
            return servers.LocalServer(url, "--processes", "1", *flags, spawn=True)

    def close(self) -> None:
        """Stop the server and the services that it needs."""
        try:
            self.stop()
        finally:
            if self._minio is not None:
                self._minio.kill()

    def kill(self) -> None:
        """Kill the server, and leave its clients open."""
        self._server.close()

    def stop(self) -> None:
        """Close the clients and kill the server, or stop the embedded store's helper."""
        self._running.close()

    def post(self, path: str, **body: Any) -> Any:
        return self.client._post(path, body, WAIT_S_MAX)

    def run_command(self, *words: str) -> None:
        words += ("--token", self._token) if self._token else ()
        if self._config.deployment == "bucket":  # A restore reads the server's files.
            process = subprocess.run([*SMALL_BLOCKS, *words], capture_output=True, text=True, timeout=WAIT_S_MAX)
        else:
            process = servers.elanus(*words)
        assert process.returncode == 0, process.stdout + process.stderr


def _kill(server: servers.LocalServer) -> None:
    family = psutil.Process(server.process.pid).children(recursive=True) if server.is_alive else []
    log = server.errors()
    server.kill()
    psutil.wait_procs(family, timeout=WAIT_S_MAX)
    assert "Traceback" not in log, log
