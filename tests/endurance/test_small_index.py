"""Scalar indexes on 60,000 rows are built, one after another, before a DISKANN build on the same rows has ended."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.filled import INSERT_ROWS, create_index, normal_vectors
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

ROWS, DIM = 60_000, 64
TURNS = 3
BUILDING_CPU_S = 2.0
"""CPU time since the flush that only the build can explain."""


def fill(client: MilvusClient) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=DIM)
    schema.add_field("price", DataType.INT64)
    client.create_collection("rows", schema=schema)
    vectors = normal_vectors(ROWS, DIM)
    for start in range(0, ROWS, INSERT_ROWS):
        some = range(start, start + INSERT_ROWS)
        client.insert("rows", [{"id": key, "v": vectors[key], "price": key * 7919 % 1000} for key in some])
    client.flush("rows")


def used_cpu_s(server: LocalServer) -> float:
    times = psutil.Process(server.process.pid).cpu_times()
    return float(times.user + times.system)


def pending_rows(client: MilvusClient, name: str) -> int:
    return int(client.describe_index("rows", name)["pending_index_rows"])


def build_and_drop_scalar_index(client: MilvusClient) -> None:
    indexes = client.prepare_index_params()
    indexes.add_index("price", index_name="price", index_type="STL_SORT")
    client.create_index("rows", indexes, sync=False)
    wait_until(lambda: not pending_rows(client, "price"), pause_s=0.005)
    client.drop_index("rows", "price")


@pytest.mark.extended
@pytest.mark.timed
def test_a_scalar_index_does_not_wait_for_a_vector_index(tmp_path: Path) -> None:
    server = LocalServer(tmp_path / "data", "--processes", "1").wait_ready()
    try:
        client = MilvusClient(server.uri)
        fill(client)
        idle_cpu_s = used_cpu_s(server)
        create_index(client, "rows", {"index_type": "DISKANN", "metric_type": "L2"}, sync=False)
        wait_until(lambda: used_cpu_s(server) > idle_cpu_s + BUILDING_CPU_S, "the build to begin")
        for _ in range(TURNS):
            build_and_drop_scalar_index(client)
        still_building = pending_rows(client, "v")
        client.close()
    finally:
        server.kill()
    assert still_building > 0, "the scalar indexes waited, or the long build ended too soon to show anything"
