"""A real cluster's WAL moves from a broker to the object store and back, with unflushed rows."""

from __future__ import annotations

import os
import subprocess
import time
import uuid
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.support.filled import create, stored_words, word_rows
from tests.support.servers import cluster, elanus
from tests.support.services import start_etcd

pytestmark = pytest.mark.broker("ELANUS_KAFKA")
SERVERS = os.environ.get("ELANUS_KAFKA", "")

DIM = 8
LEASE_S = 2
STOPPED_S_MAX = 30


def when_stopped(*words: str) -> subprocess.CompletedProcess[str]:
    """Run a command, retrying while the leases of killed processes are still alive."""
    end_s = time.monotonic() + STOPPED_S_MAX
    while "is running" in (done := elanus(*words)).stderr and time.monotonic() < end_s:
        time.sleep(LEASE_S / 4)
    return done


def test_the_log_of_a_cluster_moves(tmp_path: Path) -> None:
    logs = (f"kafka://{SERVERS}/{uuid.uuid4().hex}", "store://")
    expected: dict[int, str] = {}
    etcd = start_etcd(tmp_path)
    urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/elanus", "--store", f"file://{tmp_path / 'objects'}")
    try:
        for turn in range(3):
            here, there = logs[turn % 2], logs[1 - turn % 2]
            with cluster(tmp_path / "up", *urls, "--wal", here, "--set", f"cluster.lease_s={LEASE_S}") as address:
                client = MilvusClient(f"http://{address}", timeout=60, dedicated=True)
                if not turn:
                    create(
                        client, "things", DIM, {"index_type": "FLAT", "metric_type": "L2"}, vector="vector", text="word"
                    )
                assert stored_words(client, "things") == expected
                for start in (200 * turn, 200 * turn + 100):
                    some = word_rows(start, start + 100, DIM)
                    client.insert("things", some)
                    expected |= {one["id"]: one["word"] for one in some}
                    if start % 200 == 0:
                        client.flush("things")
                client.delete("things", ids=[200 * turn, 200 * turn + 150])
                expected = {number: word for number, word in expected.items() if number % 200 not in (0, 150)}
                client.close()
            if turn == 2:
                break
            words = ("move-log", "--from", here, "--to", there, *urls)
            moved = when_stopped(*words)
            assert moved.returncode == 0 and "moved: 16 channels" in moved.stdout, moved.stderr
            assert "moved: 0 channels" in elanus(*words).stdout
            refused = elanus("run", "query", *urls, "--wal", here)
            assert refused.returncode == 2 and f"start with `--wal {there}`" in refused.stderr, refused.stderr
    finally:
        etcd.kill()
