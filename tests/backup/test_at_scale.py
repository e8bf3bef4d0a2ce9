"""Recovery and continuous backup at full size, on real processes. With `-s`, the tests print what they measure."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest
from pymilvus import MilvusClient

import elanus as library
from elanus.wal.object_store.log import REPLAY_SLOTS_MAX
from tests.backup.test_disasters import count_rows
from tests.support.servers import LocalServer, cluster, elanus
from tests.support.services import start_etcd

pytestmark = [pytest.mark.extended, pytest.mark.soak]
DIMENSION, INTRINSIC_DIMENSION = 64, 8
LOAD_S = int(os.environ.get("BACKUP_LOAD_S", "600"))


def draw_vectors(seed: int, count: int) -> np.ndarray:
    """Return vectors of one subspace. Graphs of uniform noise cost three times as much, too much for two slow cores."""
    basis = np.random.default_rng(0).standard_normal((INTRINSIC_DIMENSION, DIMENSION), np.float32)
    return np.einsum("ni,id->nd", np.random.default_rng(seed).standard_normal((count, len(basis)), np.float32), basis)


def write_rows(client: MilvusClient, first: int, count: int) -> None:
    vectors = draw_vectors(first, count)
    library.write(client, "orders", {"id": np.arange(first, first + count), "vector": vectors})


def file_stats(directory: Path) -> list[os.stat_result]:
    return [path.stat() for path in directory.rglob("*") if path.is_file()]


def test_a_streaming_node_recovers_after_100_000_single_writes(tmp_path: Path) -> None:
    with ExitStack() as stack:
        etcd = start_etcd(tmp_path)
        stack.callback(etcd.kill)
        urls = ("--meta", f"etcd://127.0.0.1:{etcd.port}/a", "--store", f"file://{tmp_path}/bucket")
        with cluster(tmp_path / "up", *urls) as address, closing(library.connect(f"http://{address}")) as client:
            client.create_collection("orders", dimension=2)
            with ThreadPoolExecutor(16) as pool:
                list(pool.map(lambda key: client.insert("orders", [{"id": key, "vector": [key, 1]}]), range(100_000)))
        object_count = len(file_stats(tmp_path / "bucket/wal"))
        print(f"{object_count} WAL objects are left")
        assert object_count < 2 * REPLAY_SLOTS_MAX
        # A node that lost this short lease during its replay would never finish one.
        with cluster(tmp_path / "up", *urls, "--set", "cluster.lease_s=3") as address:
            assert count_rows(stack.enter_context(closing(MilvusClient(f"http://{address}")))) == 100_000


def test_a_standby_serves_two_million_rows_without_writing_them_again(tmp_path: Path) -> None:
    location = tmp_path / "west/objects/standby"
    with ExitStack() as stack:
        primary, standby = (LocalServer(tmp_path / name).wait_ready() for name in ("east", "west"))
        stack.callback(primary.kill)
        stack.callback(standby.kill)
        client = stack.enter_context(closing(MilvusClient(primary.uri)))
        client.create_collection("orders", dimension=DIMENSION)
        write_rows(client, 0, 2_000_000)
        client.delete("orders", ids=list(range(0, 2_000_000, 1000)))
        assert elanus("backup", str(location), "--from", primary.uri).returncode == 0
        primary.kill()
        began_s = time.monotonic()
        assert elanus("restore", str(location), "--to", standby.uri).returncode == 0
        stats = file_stats(tmp_path / "west/objects/collection")
        client = stack.enter_context(closing(MilvusClient(standby.uri)))
        assert count_rows(client) == 1_998_000 and client.search("orders", [[1.0] * DIMENSION])[0]
        written_share = sum(stat.st_size for stat in stats if stat.st_nlink == 1) / sum(stat.st_size for stat in stats)
        print(f"served after {time.monotonic() - began_s:.1f} s, with {written_share:.1%} of the bytes written again")
        assert written_share < 0.05


@pytest.mark.alone  # Compactions run at a low priority, so they keep up only where a core is free.
@pytest.mark.parametrize("backs_up", [False, True])
def test_segments_level_off_at_1000_rows_a_second(backs_up: bool, tmp_path: Path) -> None:
    with ExitStack() as stack:
        server = LocalServer(tmp_path / "east").wait_ready()
        stack.callback(server.kill)
        client = stack.enter_context(closing(library.connect(server.uri)))
        client.create_collection("orders", dimension=DIMENSION)
        if backs_up:
            command = [sys.executable, "-m", "elanus", "backup", str(tmp_path / "west"), "--every", "10s"]
            backup = stack.enter_context(subprocess.Popen([*command, "--from", server.uri], stdout=subprocess.DEVNULL))
            stack.callback(backup.kill)
        latencies_s, segment_counts, began_s = [], [], time.monotonic()
        for second in range(LOAD_S):
            write_rows(client, 1000 * second, 1000)
            segment_counts.append(len(client.list_persistent_segments("orders")))
            for tenth, query in enumerate(draw_vectors(second, 10).tolist(), 1):
                sent_s = time.monotonic()
                client.search("orders", [query])
                latencies_s.append(time.monotonic() - sent_s)
                time.sleep(max(0.0, began_s + second + tenth / 10 - time.monotonic()))
    copied = sum(stat.st_size for stat in file_stats(tmp_path / "west")) / (1000 * LOAD_S * (8 + 4 * DIMENSION))
    p50_ms, p99_ms = 1000 * np.quantile(latencies_s, (0.5, 0.99))
    print(f"search p50 {p50_ms:.1f} ms, p99 {p99_ms:.1f} ms; at most {max(segment_counts)} segments")
    print(f"{copied:.1f} bytes copied per byte written")
    assert max(segment_counts) < 20 and (copied > 0.8) == backs_up
