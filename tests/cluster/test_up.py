"""`elanus up` runs a local cluster that serves clients, survives process crashes and shuts down cleanly."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from pymilvus import MilvusClient, MilvusException

from tests.cluster.local import Up
from tests.support.servers import elanus
from tests.support.services import find_etcd, start_etcd
from tests.support.waiting import wait_until


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Up]:
    started = Up(tmp_path, "--processes", "2", "--set", "cluster.lease_s=2", "--set", "log.pchannel_count=2")
    started.wait_until(lambda output: output.count("proxy 1: Elanus") == 2)
    yield started
    started.process.kill()


@pytest.mark.extended
@pytest.mark.alone
def test_cluster_serves_survives_crashes_and_shuts_down(up: Up) -> None:
    client = MilvusClient(up.uri, timeout=30)
    client.create_collection("a", 8, num_shards=2, consistency_level="Strong")
    rows = [{"id": number, "vector": np.random.default_rng(number).random(8)} for number in range(500)]
    assert client.insert("a", rows)["insert_count"] == 500
    client.flush("a")
    assert count(client) == 500
    status = up.status()
    assert sorted(node["record"]["role"] for node in status["nodes"]) == [
        *("coordinator", "coordinator", "data", "proxy", "proxy", "query", "query", "streaming", "streaming")
    ]
    assert all(node["process"]["resident_bytes"] > 1 << 20 for node in status["nodes"])
    assert [node["process"]["client_address"] for node in status["nodes"] if node["record"]["role"] == "proxy"] == [
        up.address(),
        up.address(),
    ]
    assert len(status["shards"]) == 2
    assert all(shard["owner"] and shard["status"] for shard in status["shards"])
    client.release_collection("a")
    client.load_collection("a", replica_number=2)
    assert {owner_and_follower(shard) for shard in wait_for_followers(up)} == {(2, 1)}
    client.release_collection("a")
    client.load_collection("a")
    family = psutil.Process(up.process.pid).children(recursive=True)
    owner = status["shards"][0]["owner"]
    (victim,) = (node["process"]["process_id"] for node in status["nodes"] if node["record"]["node_id"] == owner)
    os.kill(victim, signal.SIGKILL)
    upsert(client, [{"id": 1000 + number, "vector": [0.5] * 8} for number in range(50)])
    assert count(client) == 550
    up.wait_until(lambda output: len(re.findall(r"streaming \d: Elanus", output)) == 3)  # The killed one is back.
    client.close()
    before = up.said()
    assert up.end() == 0, up.said()
    assert "failed" not in up.said().removeprefix(before), "a clean stop is no failure of anything"
    _, alive = psutil.wait_procs(family, timeout=5)
    assert not alive, alive
    assert "Traceback" not in up.said(), up.said()


@pytest.mark.extended
@pytest.mark.alone
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere etcd outlives a supervisor that is killed")
def test_processes_exit_with_supervisor_and_data_survives(up: Up, tmp_path: Path) -> None:
    family = psutil.Process(up.process.pid).children(recursive=True)
    assert len(family) >= 11
    MilvusClient(up.uri, timeout=30).create_collection("a", 8)
    up.process.kill()
    _, alive = psutil.wait_procs(family, timeout=30)
    assert not alive, alive
    again = Up(tmp_path)
    try:
        assert MilvusClient(again.uri, timeout=30).list_collections() == ["a"]
        assert again.end() == 0, again.said()
    finally:
        again.process.kill()


@pytest.mark.extended
@pytest.mark.alone
def test_managed_etcd_is_restarted(up: Up) -> None:
    client = MilvusClient(up.uri, timeout=30)
    client.create_collection("a", 8, consistency_level="Strong")
    (etcd,) = (one for one in psutil.Process(up.process.pid).children() if "elanus" not in one.cmdline())
    etcd.kill()
    up.wait_until(lambda output: "etcd: ended with code -9; starting again" in output)
    upsert(client, [{"id": number, "vector": [0.5] * 8} for number in range(50)])
    assert count(client) == 50
    client.close()
    assert up.end() == 0, up.said()


def ended_up(directory: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run an `elanus up` that is expected to exit before starting anything."""
    find_etcd()
    ended = elanus("up", "--folder", str(directory / "cluster"), "--port", "0", *flags)
    assert ended.returncode == 2 and not ended.stdout, ended
    assert not (directory / "cluster").exists()
    return ended


@pytest.mark.slow
def test_missing_library_is_reported_before_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "obstore.py").write_text("raise ImportError('taken away')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    ended = ended_up(tmp_path, "--store", "s3://bucket/elanus")
    assert ended.stderr == "elanus: s3:// needs the library obstore: pip install 'elanus[cluster]'\n"


@pytest.mark.slow
def test_invalid_setting_is_reported_before_startup(tmp_path: Path) -> None:
    wrong = [f"cluster.tls_{name}={tmp_path}/nowhere.pem" for name in ("certificate", "key", "authority")]
    ended = ended_up(tmp_path, *(word for one in wrong for word in ("--set", one)))
    assert ended.stderr.count("\n") == 1 and "cluster.tls_" in ended.stderr, ended.stderr


@pytest.mark.slow
def test_an_etcd_that_loses_writes_is_not_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old = tmp_path / "etcd"
    old.write_text("#!/bin/sh\necho 'etcd Version: 3.5.4'; echo 'Git SHA: 08407ff76'; echo \"$@\" >> \"$0.asked\"\n")
    old.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    ended = ended_up(tmp_path)
    assert ended.stderr.startswith("elanus: etcd 3.5.4 ") and "upgrade to 3.5.5 or later" in ended.stderr
    assert (tmp_path / "etcd.asked").read_text() == "--version\n"


@pytest.mark.extended
def test_a_cluster_waits_for_its_etcd(tmp_path: Path) -> None:
    etcd = start_etcd(tmp_path)
    etcd.pause()
    up = Up(tmp_path, "--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", ready=False)
    try:
        up.wait_until(lambda output: "starting again" in output)
        etcd.resume()
        up.wait_until_ready()
        assert up.end() == 0, up.said()
    finally:
        up.process.kill()
        etcd.kill()


def wait_for_followers(up: Up) -> list[Any]:
    """Wait until all shards have followers and return their status."""

    def find_shards() -> list[Any]:
        shards: list[Any] = up.status()["shards"]
        return shards if all(shard["followers"] for shard in shards) else []

    return wait_until(find_shards, up.status)


def owner_and_follower(shard: Any) -> tuple[int, int]:
    """Return the number of distinct nodes that serve the shard, and how many are followers."""
    followers = {one["node_id"] for one in shard["followers"]}
    return len({shard["owner"], *followers}), len(followers)


def upsert(client: MilvusClient, rows: list[dict[str, Any]]) -> None:
    """Upsert, retrying writes whose outcome the owner's crash left unknown."""
    wait_until(lambda: client.upsert("a", rows, timeout=10), "an upsert", ignoring=MilvusException)


def count(client: MilvusClient) -> int:
    return int(client.query("a", "", output_fields=["count(*)"], timeout=30)[0]["count(*)"])
