"""Moving a standalone store to a cluster and back keeps all rows, starts new terms and never leaves two live copies."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.support.filled import create, stored_words, word_rows
from tests.support.launcher import LocalCluster
from tests.support.servers import FIRST_OF_EACH, LocalServer, elanus
from tests.support.services import BUCKET, Radosgw, Service, s3_environment, start_etcd

pytestmark = pytest.mark.extended

ROWS, DIM = 400, 8


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Service]:
    service = start_etcd(tmp_path)
    yield service
    service.kill()


@pytest.fixture(params=["folder", "radosgw"])
def store_url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the cluster's object store: a shared directory or a real S3 server."""
    if request.param == "folder":
        yield f"file://{tmp_path / 'shared'}"
        return
    pytest.importorskip("obstore", reason="needs obstore: pip install 'elanus[cluster]'")
    (tmp_path / "radosgw").mkdir()
    service = Radosgw(tmp_path / "radosgw")
    for name, value in s3_environment(service.port).items():
        monkeypatch.setenv(name, value)
    yield f"s3://{BUCKET}/elanus"
    service.kill()


def fill(client: MilvusClient) -> None:
    index = {"index_type": "AUTOINDEX", "metric_type": "L2"}
    create(client, "things", DIM, index, vector="vector", text="word")
    client.insert("things", word_rows(0, ROWS, DIM))
    client.delete("things", ids=list(range(0, ROWS, 10)))
    client.create_alias("things", "other")


def stored(client: MilvusClient) -> dict[int, str]:
    client.load_collection("other")
    return stored_words(client, "other")


EXPECTED = {number: f"w{number}" for number in range(ROWS) if number % 10}


@pytest.mark.sampled(1)
def test_promote_and_demote_keep_all_rows(
    etcd: Service, store_url: str, tmp_path: Path, serve: Callable[..., LocalServer]
) -> None:
    directory = tmp_path / "data"
    urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", "--store", store_url)
    server = serve(directory=directory)
    client = MilvusClient(f"http://{server.address}")
    fill(client)
    running = elanus("promote", str(directory), *urls)
    assert running.returncode == 3 and "in use" in running.stderr, running.stderr
    client.close()
    server.kill()  # unflushed rows remain in the WAL

    moved = elanus("promote", str(directory), *urls)
    assert moved.returncode == 0 and "moved: " in moved.stdout, moved.stderr
    again = elanus("serve", "--data", str(directory), "--port", "0")
    assert again.returncode != 0 and "was moved to" in again.stderr
    twice = elanus("promote", str(directory), *urls)
    assert twice.returncode != 0 and "complete already" in twice.stderr

    counts = ("--coordinators", "1", "--streaming", "1", "--query", "1", "--data", "1", "--proxies", "1")
    up = LocalCluster(tmp_path / "up", *urls, *counts, "--set", "cluster.reply_bytes_max=2048")
    try:
        up.wait_for(*FIRST_OF_EACH)
        client = MilvusClient(up.uri)
        assert stored(client) == EXPECTED
        client.insert("things", word_rows(ROWS, ROWS + 50, DIM))
        assert len(stored(client)) == len(EXPECTED) + 50
        busy = elanus("demote", str(tmp_path / "back"), *urls)
        assert busy.returncode != 0 and "is running" in busy.stderr, busy.stderr
        client.flush("things")
        client.close()
    finally:
        up.end()
    back = elanus("demote", str(tmp_path / "back"), *urls)
    assert back.returncode == 0, back.stderr
    server = serve(directory=tmp_path / "back")
    client = MilvusClient(f"http://{server.address}")
    assert stored(client) == EXPECTED | {number: f"w{number}" for number in range(ROWS, ROWS + 50)}
    client.insert("things", word_rows(ROWS + 50, ROWS + 60, DIM))
    assert len(stored(client)) == len(EXPECTED) + 60
    client.close()


def test_promote_resumes_after_kill_at_any_point(
    etcd: Service, tmp_path: Path, serve: Callable[..., LocalServer]
) -> None:
    directory = tmp_path / "data"
    urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", "--store", f"file://{tmp_path / 'shared'}")
    server = serve(directory=directory)
    client = MilvusClient(f"http://{server.address}")
    fill(client)
    client.close()
    server.stop()
    for line, delay_s in (("flushing", 0.0), (" bytes", 0.0), (" of ", 0.0), (" of ", 0.02), (" of ", 0.05)):
        moving = subprocess.Popen(
            [sys.executable, "-m", "elanus", "promote", str(directory), *urls], stderr=subprocess.PIPE, text=True
        )
        assert moving.stderr is not None
        output = next((one for one in moving.stderr if line in one or one.startswith("elanus: ")), "")
        assert line in output or "complete already" in output, output
        time.sleep(delay_s)
        moving.kill()
        moving.wait()
    last = elanus("promote", str(directory), *urls)
    assert last.returncode == 0 or "complete already" in last.stderr, last.stderr
    assert elanus("promote", str(directory), *urls).stderr.count("complete already") == 1
    assert "was moved to" in elanus("serve", "--data", str(directory), "--port", "0").stderr


def test_damaged_file_aborts_promote_and_source_stays_usable(
    etcd: Service, tmp_path: Path, serve: Callable[..., LocalServer]
) -> None:
    directory = tmp_path / "data"
    urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", "--store", f"file://{tmp_path / 'shared'}")
    server = serve(directory=directory)
    client = MilvusClient(f"http://{server.address}")
    fill(client)
    client.flush("things")
    client.release_collection("things")
    client.close()
    server.stop()
    victim = next((directory / "objects").rglob("vector-*.arrow"))
    whole = victim.read_bytes()
    victim.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    moved = elanus("promote", str(directory), *urls)
    assert moved.returncode != 0 and victim.name in moved.stderr, moved.stderr
    victim.write_bytes(whole)
    server = serve(directory=directory)
    client = MilvusClient(f"http://{server.address}")
    assert stored(client) == EXPECTED
    client.insert("things", word_rows(ROWS, ROWS + 5, DIM))
    client.close()
    server.stop()
    assert elanus("promote", str(directory), *urls).returncode == 0
