"""The `elanus` command, run as real processes: one-line errors and clean exits."""

from __future__ import annotations

import argparse
import re
import socket
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import psutil
import pymilvus
import pytest

import elanus
from elanus.app.cli import main, parser
from elanus.app.commands.flags import FLAGS
from tests.support import servers
from tests.support.waiting import WAIT_S_MAX

Serve = Callable[..., Any]

# An idle server needs none of these, and each costs startup time and memory.
HEAVY = (
    *("pandas", "pymilvus", "numba", "tantivy", "shapely", "icu", "icu4py", "uvicorn", "obstore", "pydantic", "rich"),
    "grpc",
)
ENDINGS = """
import atexit, os, sys
from elanus.app.cli import main

def end(*words, output=1):
    if (process := os.fork()) == 0:
        os.dup2(output, 1)
        atexit.register(os.abort)
        sys.argv[1:] = words
        main()
    print("code", os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]), file=sys.stderr, flush=True)

reading, writing = os.pipe()
os.close(reading)
end("settings")
end("rebuild", "--meta", "x", "--store", "y")
end("settings", output=writing)
"""
"""Checks how three commands exit, each in a fork of a process that has imported them."""
PSS_BYTES_MAX = 150 * 1024 * 1024


class Empty(BaseHTTPRequestHandler):
    """An empty object store."""

    def do_HEAD(self) -> None:
        self.send_response(404)
        self.end_headers()


def test_help_explains_every_option() -> None:
    (commands,) = (action for action in parser()._actions if isinstance(action, argparse._SubParsersAction))
    assert set(commands.choices) == {
        *("list", "drop"),
        "milvus",
        "leases",
        "jobs",
        *("check", "repair", "explain", "why-not", "tune", "ui", "stop", "fork", "history", "keys", "erase"),
        "search",
        "query",
        "balance",
        "drain",
        "serve",
        "run",
        "up",
        "status",
        "promote",
        "demote",
        "rebuild",
        "move-log",
        "backup",
        "backups",
        "restore",
        "import",
        "export",
        "demo",
        "settings",
    }
    for name, command_parser in commands.choices.items():
        assert command_parser.description, name
        for action in command_parser._actions:
            assert action.help, f"{name} {action.dest}"


def test_an_option_means_the_same_everywhere() -> None:
    (commands,) = (action for action in parser()._actions if isinstance(action, argparse._SubParsersAction))
    for flag, (setting, _, text) in FLAGS.items():
        message = [
            (action.dest, str(action.help).split(" (default: ")[0])
            for command_parser in commands.choices.values()
            for action in command_parser._actions
            if flag in action.option_strings and "." in action.dest  # Elsewhere the flag has another meaning.
        ]
        assert message and set(message) == {(setting, text)}, flag


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["http_proxy", "ALL_PROXY"])
def test_loopback_requests_bypass_http_proxy(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    """Accesses a local object store the way a role would."""
    stores = pytest.importorskip("obstore.store", reason="pip install 'elanus[cluster]'")
    with HTTPServer(("127.0.0.1", 0), Empty) as server, socket.create_server(("127.0.0.1", 0)) as proxy:
        threading.Thread(target=server.handle_request, daemon=True).start()
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.setenv(name, "")
        monkeypatch.setenv(variable, "http://{}:{}".format(*proxy.getsockname()))
        main(["settings"])
        endpoint, options = f"http://127.0.0.1:{server.server_port}", {"allow_http": True, "timeout": "5s"}
        store = stores.S3Store("bucket", endpoint=endpoint, skip_signature=True, client_options=options)
        with pytest.raises(FileNotFoundError):
            store.head("key")


@pytest.mark.slow
def test_version_and_settings() -> None:
    ended = subprocess.run([sys.executable, "-m", "elanus", "--version"], capture_output=True, text=True, timeout=120)
    assert ended.stdout == f"elanus {elanus.__version__}\n"
    listed = servers.elanus("settings").stdout
    assert "server.port = 19530" in listed
    assert "ELANUS_SEGMENT_FLUSH_BYTES_MAX" in listed


@pytest.mark.extended
def test_exit_codes_survive_library_threads_and_broken_pipe() -> None:
    """obstore's threads may still touch Python objects after the last call has returned."""
    ended = subprocess.run([sys.executable, "-W", "ignore", "-c", ENDINGS], capture_output=True, text=True)
    settings, refused, left = (line for line in ended.stderr.splitlines() if line.startswith("code "))
    assert (settings, left) == ("code 0", "code 1") and int(refused.removeprefix("code ")) > 0, ended.stderr
    assert ended.stderr.endswith(f"{refused}\n{left}\n"), "nothing is said to who has left"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--port", "70000"], "server.port"),
        (["--set", "server.prt=1"], "did you mean 'server.port'"),
        (["--set", "nonsense"], "NAME=VALUE"),
        (["--config", "/nowhere.toml"], "/nowhere.toml"),
        (["--log-level", "loud"], "logging.level"),
    ],
)
def test_wrong_settings_are_refused_by_name(flags: list[str], words: str) -> None:
    ended = servers.elanus("serve", *flags)
    assert ended.returncode == 2
    assert words in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.slow
def test_second_server_on_same_directory_is_rejected(serve: Serve, tmp_path: Path) -> None:
    first = serve()
    ended = servers.elanus("serve", "--data", str(first.folder), "--port", "0")
    assert ended.returncode == 3
    assert str(first.folder) in ended.stderr
    assert str(first.process.pid) in ended.stderr
    assert ended.stderr.count("\n") == 1


@pytest.mark.slow
def test_the_second_server_on_a_port_is_refused(serve: Serve, tmp_path: Path) -> None:
    first = serve()
    port = first.address.rpartition(":")[2]
    ended = servers.elanus("serve", "--data", str(tmp_path / "other"), "--port", port)
    assert ended.returncode == 3
    assert port in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.slow
def test_a_port_of_another_program_is_refused(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = str(holder.getsockname()[1])
        ended = servers.elanus("serve", "--data", str(tmp_path), "--port", port)
    assert ended.returncode == 3
    assert port in ended.stderr


@pytest.mark.slow
def test_sigterm_stops_cleanly_and_store_reopens(serve: Serve) -> None:
    for _ in range(2):
        server = serve()
        assert server.stop() == 0
        assert not servers.without_lag_warnings(server.errors())


@pytest.mark.slow
def test_listening_on_all_interfaces_warns(serve: Serve) -> None:
    assert "warning: 0.0.0.0" in serve("--host", "0.0.0.0", "--access", "false").errors()


@pytest.mark.slow
def test_probes_of_a_real_server(serve: Serve) -> None:
    server = serve("--metrics-port", "0")
    port = re.search(r"metrics on port (\d+)", server.announcement)
    assert port is not None
    pymilvus.MilvusClient(server.uri).list_collections()
    for path, expected in (("livez", b"OK"), ("healthz", b"OK"), ("metrics", b"# HELP")):
        with urllib.request.urlopen(f"http://127.0.0.1:{port[1]}/{path}", timeout=WAIT_S_MAX) as response:
            assert expected in response.read(), path
    assert server.stop() == 0


@pytest.mark.extended
def test_idle_server_imports_little_and_uses_little_memory(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    server = serve("--metrics-port", "0")
    modules = {line.rpartition("|")[2].strip() for line in server.errors().splitlines()}
    # An imported library has loaded submodules; one that was only probed for has not.
    imported = {module.partition(".")[0] for module in modules if "." in module}
    assert "elanus" in imported
    assert not imported & set(HEAVY)
    assert psutil.Process(server.process.pid).memory_full_info().pss < PSS_BYTES_MAX
    assert server.stop() == 0
