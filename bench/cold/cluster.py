"""A cluster on MinIO whose query nodes reach the bucket through a proxy, and can be replaced by others."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import threading
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

from pymilvus import MilvusClient
from tests.support.services import BUCKET, free_port, s3_environment, start_etcd, start_minio

from bench.support.latency_proxy import LatencyProxy
from bench.support.memory_limit import create_cgroup, in_cgroup

SPARSE_OVERHEAD_BYTES: Final = 8192
"""What the file system adds to a sparse file, and the limit does not count: its last page's rest, and its extents."""
SETTINGS: Final = ("segment.flush_bytes_max=900000000", "compaction.enabled=false", "cluster.lease_s=60")
"""Only explicit flushes make segments, so that every run has the same."""


class Watch:
    """A thread that tracks the cache's peak disk usage, including deleted files that stay mapped."""

    def __init__(self, cache: Path, process_id: int) -> None:
        self.most_bytes = 0
        self._cache = cache
        self._maps = Path(f"/proc/{process_id}/maps")
        self._sizes: dict[tuple[str, int], int] = {}
        """The last scan, which knows how large a sparse file was before its deletion."""
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._ends.wait(0.05):
            self.most_bytes = max(self.most_bytes, self._taken())

    def _taken(self) -> int:
        """Return the usage at one instant. A scan takes time, so only files that two scans both see have coexisted."""
        first, second = self._scan(), self._scan()
        return sum(min(first[file], second[file]) for file in first.keys() & second.keys())

    def _scan(self) -> dict[tuple[str, int], int]:
        """Return the allocated bytes of the cached and the mapped files, by path and inode."""
        sizes = {}
        for path in self._cache.glob("objects/*"):
            with suppress(FileNotFoundError):
                status = path.stat()
                sizes[str(path), status.st_ino] = _data_bytes(status)
        for line in self._maps.read_text().splitlines() if self._maps.exists() else ():
            if "/objects/" in line and line.endswith("(deleted)"):
                inode, name = line.split()[4:6]
                sizes[name, int(inode)] = self._sizes.get((name, int(inode)), 0)
        self._sizes = sizes
        return sizes

    def end(self) -> None:
        """Stop the thread."""
        self._ends.set()
        self._thread.join()


def _data_bytes(status: os.stat_result) -> int:
    allocated_bytes = 512 * status.st_blocks
    if allocated_bytes >= status.st_size:
        return status.st_size
    return max(0, allocated_bytes - SPARSE_OVERHEAD_BYTES)


class QueryNode(NamedTuple):
    process: subprocess.Popen[str]
    watch: Watch
    metrics_port: int


class Cluster:
    """One process for each role but the query nodes, run from the directory `source`. `stack` ends them."""

    def __init__(self, stack: ExitStack, directory: Path, source: Path, memory_bytes: int) -> None:
        self._directory = directory
        store, etcd = start_minio(directory), start_etcd(directory, "--unsafe-no-fsync")
        stack.callback(store.kill)
        stack.callback(etcd.kill)
        self.store_port = store.port
        self.proxy = LatencyProxy(store.port)
        stack.callback(self.proxy.shutdown)
        self._urls = ["--meta", f"etcd://127.0.0.1:{etcd.port}/bench", "--store", f"s3://{BUCKET}/bench"]
        self._group = create_cgroup(memory_bytes) if memory_bytes else None
        if self._group is not None:
            stack.callback(self._group.rmdir)
        self.query_nodes: list[QueryNode] = []
        processes = [self._start(role, role, source) for role in ("coordinator", "streaming", "data", "proxy")]
        for process in processes:
            stack.callback(process.wait)
            stack.callback(process.kill)
        stack.callback(self._stop_query_nodes)
        addresses = [_read_address(process) for process in processes]
        self.client = MilvusClient(f"http://{addresses[-1]}", timeout=600)
        stack.callback(self.client.close)

    def replace_query_nodes(self, count: int, source: Path, cache_bytes: int) -> None:
        """Start query nodes with empty caches, of `cache_bytes` together. No collection may be loaded."""
        self._stop_query_nodes()
        for number in range(count):
            name, port = f"query-{number}", free_port()
            shutil.rmtree(self._directory / name / "objects", ignore_errors=True)
            process = self._start("query", name, source, port, f"cluster.cache_bytes_max={cache_bytes // count}")
            self.query_nodes.append(QueryNode(process, Watch(self._directory / name, process.pid), port))
        for node in self.query_nodes:
            _read_address(node.process)

    def count_hedges(self) -> int:
        """Return how many requests the query nodes have sent once more."""
        count = 0
        for node in self.query_nodes:
            with urllib.request.urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics") as response:
                values = re.findall(r"^elanus_hedged_gets_total\S* (\S+)", response.read().decode(), re.MULTILINE)
            count += sum(int(float(value)) for value in values)
        return count

    def _start(
        self, role: str, name: str, source: Path, metrics_port: int = -1, *settings: str
    ) -> subprocess.Popen[str]:
        words = [sys.executable, "-m", "elanus", "run", role, *self._urls, "--cache", str(self._directory / name)]
        words += ["--port", "0", "--metrics-port", str(metrics_port)]
        words += [f"--set={setting}" for setting in (*SETTINGS, *settings)]
        if role == "query" and self._group is not None:
            words = in_cgroup(self._group, words)
        store_port = self.proxy.port if role == "query" else self.store_port
        environment = os.environ | s3_environment(store_port) | {"PYTHONPATH": str(source)}
        with (self._directory / f"{name}.log").open("a") as log:
            return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=log, text=True, env=environment)

    def _stop_query_nodes(self) -> None:
        while self.query_nodes:
            node = self.query_nodes.pop()
            node.watch.end()
            node.process.terminate()
            node.process.wait()


def _read_address(process: subprocess.Popen[str]) -> str:
    """Return the address that a process announces."""
    assert process.stdout is not None
    line = process.stdout.readline()
    assert " on " in line, f"a process of the cluster ended: {line!r}"
    return line.partition(" on ")[2].split(",")[0].strip()
