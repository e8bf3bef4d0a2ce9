"""Workers run with a read-only root file system and one writable directory, which holds only cached data.

Each process has its own mount namespace in which everything except its cache directory, `/dev` and `/proc` is
read-only, including `/tmp` and the home directory.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.cluster.clusters import RoleProcess, wait_serving
from tests.cluster.hosts import lacking
from tests.support.services import Service, start_etcd

pytestmark = [pytest.mark.extended, pytest.mark.alone]

ROLES = ("coordinator", "streaming", "query", "data", "proxy")

READ_ONLY = """
set -e
mount --make-rprivate /
mount --bind "$CACHE" "$CACHE"
mount --bind "$OBJECTS" "$OBJECTS"
mount -o remount,ro,bind / 2>/dev/null || { mount --bind / / && mount -o remount,ro,bind /; }
for at in /tmp /var/tmp /dev/shm /run "$HOME"; do
    [ -d "$at" ] && { mount --bind "$at" "$at" 2>/dev/null && mount -o remount,ro,bind "$at"; } || true
done
mount --bind "$CACHE" "$CACHE" && mount -o remount,rw,bind "$CACHE"
mount --bind "$OBJECTS" "$OBJECTS" && mount -o remount,rw,bind "$OBJECTS"
for at in "" /tmp /var/tmp "$HOME"; do
    if touch "$at/written" 2>/dev/null; then echo "$at is writable" >&2; exit 9; fi
done
touch "$CACHE/written"
exec "$@"
"""


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Service]:
    if os.geteuid() != 0 or shutil.which("unshare") is None:
        lacking("needs root and unshare for mount namespaces")
    service = start_etcd(tmp_path, "--unsafe-no-fsync")
    yield service
    service.kill()


def make(role: str, directory: Path, etcd: Service) -> RoleProcess:
    cache, objects = directory / "cache" / role, directory / "objects"
    cache.mkdir(parents=True, exist_ok=True)
    objects.mkdir(exist_ok=True)
    command = ["unshare", "--mount", "bash", "-c", READ_ONLY, "bash", sys.executable, "-m", "elanus", "run", role]
    command += ["--meta", f"etcd://127.0.0.1:{etcd.port}/disk", "--store", f"file://{objects}", "--cache", str(cache)]
    command += ["--port", "0", "--metrics-port", "-1", "--lease", "2", "--set", "segment.flush_bytes_max=65536"]
    environment = {"CACHE": str(cache), "OBJECTS": str(objects), "PYTHONDONTWRITEBYTECODE": "1"}
    return RoleProcess(role, command, environment, directory / f"{role}.log")


def start(processes: dict[str, RoleProcess]) -> MilvusClient:
    """Start all processes and return a client once they serve."""
    for process in processes.values():
        process.start()
    for process in processes.values():
        process.wait_ready()
    uri = f"http://{processes['proxy'].address}"
    wait_serving(uri)
    return MilvusClient(uri, timeout=60)


def test_workers_need_only_one_disposable_writable_directory(tmp_path: Path, etcd: Service) -> None:
    processes = {role: make(role, tmp_path, etcd) for role in ROLES}
    try:
        client = start(processes)
        client.create_collection("a", 8, consistency_level="Strong")
        client.insert("a", [{"id": number, "vector": [number / 5000] * 8} for number in range(5000)])
        client.flush("a")
        client.insert("a", [{"id": 5000 + number, "vector": [1.5] * 8} for number in range(100)])
        assert count(client) == 5100
        client.close()
        for process in processes.values():
            process.kill()
        (tmp_path / "cache").rename(tmp_path / "lost")  # A kernel's compiler may still be writing there.
        for role in processes:
            (tmp_path / "cache" / role).mkdir(parents=True)
        client = start(processes)
        assert count(client) == 5100
        assert len(client.search("a", [[0.5] * 8], limit=5, timeout=60)[0]) == 5
        client.close()
    finally:
        for process in processes.values():
            process.kill()


def count(client: MilvusClient) -> int:
    """Return the Strong row count, once the collection is served again."""
    return int(client.query("a", "", output_fields=["count(*)"], timeout=60)[0]["count(*)"])
