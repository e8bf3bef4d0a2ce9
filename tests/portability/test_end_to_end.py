"""What a user does, on whichever system runs these tests. `tools/test_platform.py` runs them on Windows and macOS."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import numpy as np
import pyarrow as pa
import pytest
from pymilvus import DataType, MilvusClient

import elanus
from elanus.app import cli
from elanus.base.platform import SYSTEM
from tests.portability.travelling_store import check, create, kill_server, row
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.soak, pytest.mark.apart, pytest.mark.usefixtures("on_loopback")]

ROWS = 1100
"""Enough for index files."""
WAIT_S_MAX = 600.0
GRAPH = {"M": 8, "efConstruction": 32}
INDEXES: dict[str, dict[str, int]] = {
    "HNSW_SQ": GRAPH,
    "HNSW_PQ": GRAPH | {"m": 4, "nbits": 4},
    "HNSW_PRQ": GRAPH | {"m": 2, "nbits": 4},
    "IVF_FLAT": {"nlist": 4},
    "IVF_SQ8": {"nlist": 4},
    "IVF_PQ": {"nlist": 4, "m": 4, "nbits": 4},
    "IVF_RABITQ": {"nlist": 4},
    "SCANN": {"nlist": 4},
    "DISKANN": {},
}
SECOND_PROCESS = """
import sys, elanus
client = elanus.connect(sys.argv[1])
client.insert("notes", [{"id": 5000, "vector": [9.0] * 8, "text": "second"}])
print(elanus.address(sys.argv[1]))
"""
PRESS_CTRL_C = """
import ctypes, sys
kernel = ctypes.WinDLL("kernel32")
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])) and kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0)
"""
WITH_CTRL_C = """
import ctypes, elanus.__main__
ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(None, False)  # The test runner may have turned Ctrl-C off.
elanus.__main__.main()
"""


def python(*words: str, cwd: Path | None = None) -> str:
    """Run Python to a successful end, and return its output."""
    done = subprocess.run([sys.executable, *words], input="", capture_output=True, encoding="utf-8", cwd=cwd)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def fetch(url: str, body: object = None, key: str = "") -> str:
    request = Request(url, None if body is None else json.dumps(body).encode(), {"Authorization": f"Bearer {key}"})
    with build_opener(ProxyHandler({})).open(request) as response:
        return str(response.read().decode())


def wait_indexed(client: Any, name: str, field: str) -> None:
    def is_indexed() -> bool:
        described = client.describe_index(name, field)
        assert described["state"] != "Failed", described
        return bool(described["indexed_rows"] == ROWS)

    wait_until(is_indexed, "the index", within_s=WAIT_S_MAX)


def segment_files(directory: str) -> list[str]:
    return [name for _, _, names in os.walk(SYSTEM.native_path(f"{directory}/objects/collection")) for name in names]


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[str]:
    """Yield the path of a store, in several scripts and longer than Windows's 260 characters."""
    path = SYSTEM.absolute_path(tmp_path) + f"/Größe 日本 {'x' * 70}" * 3 + "/My.db"
    yield path
    kill_server(SYSTEM.native_path(path))


def test_two_processes_share_a_store_that_survives_a_kill_and_gives_space_back(folder: str) -> None:
    with closing(elanus.connect(Path(folder))) as client:
        create(client, "notes")
        client.insert("notes", [row(key) for key in range(ROWS)])
        client.flush("notes")
        wait_indexed(client, "notes", "vector")
        respelled = folder.replace("test_two", "TEST_TWO")
        respelled = respelled if os.path.exists(SYSTEM.native_path(respelled)) else folder
        address = python("-c", SECOND_PROCESS, respelled).strip()
        assert client.get("notes", 5000)[0]["text"] == "second"
        client.delete("notes", [5000])
        client.insert("notes", [row(key) for key in range(ROWS, ROWS + 50)])

        kill_server(SYSTEM.native_path(folder))
        check(client, "notes", ROWS + 50)
        assert client.search("notes", ["w7"], anns_field="words", limit=1)[0][0]["id"] == 7
        with closing(MilvusClient(address)) as plain:
            assert plain.list_collections() == ["notes"]

        assert segment_files(folder)
        client.drop_collection("notes")
        wait_until(lambda: not segment_files(folder), "the files to go", within_s=WAIT_S_MAX)


def test_every_index_type_is_built_and_searched(folder: str) -> None:
    vectors = np.array([row(key)["vector"] for key in range(ROWS)], np.float32)
    bits = [one.tobytes() for one in np.packbits(np.hstack([vectors > edge for edge in (-0.7, 0, 0.3, 0.7)]), axis=1)]
    kinds = [(name, DataType.FLOAT_VECTOR, 8, "L2", vectors, params) for name, params in INDEXES.items()]
    kinds.append(("BIN_IVF_FLAT", DataType.BINARY_VECTOR, 32, "HAMMING", bits, {"nlist": 4}))
    with closing(elanus.connect(folder)) as client:
        for name, data_type, dimension, metric, data, params in kinds:
            schema = client.create_schema()
            schema.add_field("id", DataType.INT64, is_primary=True)
            schema.add_field("vector", data_type, dim=dimension)
            client.create_collection(name, schema=schema)
            client.insert(name, [{"id": key, "vector": vector} for key, vector in enumerate(data)])
            client.flush(name)
            indexes = client.prepare_index_params()
            indexes.add_index("vector", name, "vector", metric_type=metric, params=params)
            indexes.add_index("id", "STL_SORT", "id")
            client.create_index(name, indexes, sync=False)
        for name, _, _, _, data, _ in kinds:
            wait_indexed(client, name, "vector")
            client.load_collection(name)
            assert 7 in [hit["id"] for hit in client.search(name, [data[7]], "id != 8", limit=20)[0]], name


def test_import_export_backup_restore_and_check(folder: str, tmp_path: Path) -> None:
    table, backups = tmp_path / "größe 日本.csv", str(tmp_path / "back ups")
    table.write_bytes('id,名前,vector\r\n1,größe,"[1, 0.5]"\r\n2,日本,"[0.5, 1]"\r\n'.encode())
    with closing(elanus.connect(folder)) as client:
        python("-m", "elanus", "import", str(table), "--to", folder, "--into", "names", "--yes")
        for ending in ("jsonl", "parquet"):
            cli.main(["export", "names", str(tmp_path / f"out.{ending}"), "--from", folder])
            cli.main(["import", str(tmp_path / f"out.{ending}"), "--to", folder, "--into", ending, "--yes"])
        assert "日本" in (tmp_path / "out.jsonl").read_text(encoding="utf-8")
        client.create_collection("times", dimension=2, consistency_level="Strong")
        elanus.write(client, "times", pa.table({"id": [1], "vector": [[1.0, 2.0]], "at": [datetime(2024, 2, 29)]}))
        assert client.get("times", 1)[0]["at"].startswith("2024-02-29T00:00:00")

        cli.main(["backup", backups, "--from", folder])
        client.drop_collection("parquet")
        cli.main(["restore", Path(backups).as_uri(), "--to", folder, "--collection", "parquet"])
        client.load_collection("parquet")
        for name in ("names", "jsonl", "parquet"):
            assert "日本" in client.query(name, "id == 2", output_fields=["*"], consistency_level="Strong")[0].values()
    kill_server(SYSTEM.native_path(folder))
    cli.main(["check", folder])


async def search_asynchronously(directory: str) -> int:
    client = await elanus.connect_async(directory)
    try:
        return int((await client.search("notes", [[1.0, 3.0]], limit=1))[0][0]["id"])
    finally:
        await client.close()


def test_console_and_async_client(folder: str) -> None:
    command = [sys.executable, "-m", "elanus", "ui", folder, "--no-browser"]
    with closing(elanus.connect(folder)) as client, subprocess.Popen(command, stdout=subprocess.PIPE) as console:
        try:
            client.create_collection("notes", dimension=2, metric_type="L2", consistency_level="Strong")
            client.insert("notes", [{"id": key, "vector": [key % 2, key]} for key in range(20)])
            assert asyncio.run(search_asynchronously(folder)) == 3

            assert console.stdout is not None
            site, token = re.findall(r"(http://\S+)/ui/#token=(\S+)", console.stdout.readline().decode())[0]
            assert "<script" in fetch(f"{site}/ui/") and "import" in fetch(f"{site}/ui/views/data/page.js")
            key = json.loads(fetch(f"{site}/ui/token", {"token": token}))["data"]["key"]
            (node,) = json.loads(fetch(f"{site}/elanus/status", {}, key))["data"]["nodes"]
            assert 0 < node["memory"]["usedBytes"] < node["memory"]["limitBytes"] and node["disk"]["freeBytes"] > 0
            mapped = json.loads(fetch(f"{site}/elanus/map", {"collectionName": "notes", "field": "vector"}, key))
            assert len(mapped["data"]["x"]) == 20, mapped
        finally:
            console.kill()


def press_ctrl_c(server: subprocess.Popen[bytes]) -> None:
    if sys.platform == "win32":
        python("-c", PRESS_CTRL_C, str(server.pid))
    else:
        server.send_signal(signal.SIGINT)


def test_server_answers_on_its_routes_and_stops_cleanly_on_ctrl_c(tmp_path: Path) -> None:
    words = ["serve", "--data", str(tmp_path / "日本"), "--port", "0", "--metrics-port", "0", "--processes", "1"]
    start = ["-c", WITH_CTRL_C] if sys.platform == "win32" else ["-m", "elanus"]
    own_console = getattr(subprocess, "CREATE_NO_WINDOW", 0)
    with subprocess.Popen(
        [sys.executable, *start, *words], stdout=subprocess.PIPE, creationflags=own_console
    ) as server:
        try:
            assert server.stdout is not None
            announced = re.search(r"日本 on (\S+), metrics on port (\d+)", server.stdout.readline().decode())
            assert announced
            with closing(elanus.connect(f"http://{announced[1]}")) as client:
                client.create_collection("notes", dimension=2, consistency_level="Strong")
                client.insert("notes", [{"id": 1, "vector": [1.0, 2.0]}])
                assert client.search("notes", [[1.0, 2.0]])[0][0]["id"] == 1
            metrics = fetch(f"http://127.0.0.1:{announced[2]}/metrics")
            (resident,) = re.findall(r"^elanus_resident_bytes (\S+)", metrics, re.MULTILINE)
            assert 1 << 24 < float(resident) < 1 << 32
            press_ctrl_c(server)
            assert server.wait(WAIT_S_MAX) == 0
        finally:
            server.kill()


@pytest.mark.skipif(sys.platform != "win32", reason="other systems run clusters")
@pytest.mark.parametrize(
    ("words", "said"), [(["up"], "does not run on Windows"), (["serve", "--processes=2"], "Linux")]
)
def test_linux_only_modes_say_so(words: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(words)
    assert said in capsys.readouterr().err


def test_demo(tmp_path: Path) -> None:
    assert "How to go on" in python("-m", "elanus", "demo", cwd=tmp_path)


def test_pytest_fixture(elanus_server: Any) -> None:
    with closing(MilvusClient(elanus_server.uri)) as client:
        client.create_database("kept")
    elanus_server.restart()
    with closing(MilvusClient(elanus_server.uri)) as client:
        assert "kept" in client.list_databases()
