"""A scalar index on 60,000 rows takes at most three times as long while DISKANN is built on the same rows.

Both times are medians of one run.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path

import pytest
from pymilvus import DataType, MilvusClient

from tests.support.filled import INSERT_ROWS, create_index, normal_vectors
from tests.support.servers import LocalServer

ROWS, DIM = 60_000, 64
TURNS = 7
RATIO_MAX = 3.0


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


def pending_rows(client: MilvusClient, name: str) -> int:
    return int(client.describe_index("rows", name)["pending_index_rows"])


def scalar_index_s(client: MilvusClient) -> float:
    """Return the seconds from the request until every row is indexed."""
    indexes = client.prepare_index_params()
    indexes.add_index("price", index_name="price", index_type="STL_SORT")
    start = time.monotonic()
    client.create_index("rows", indexes, sync=False)
    while pending_rows(client, "price"):
        time.sleep(0.005)
    passed = time.monotonic() - start
    client.drop_index("rows", "price")
    time.sleep(0.5)
    return passed


@pytest.mark.extended
@pytest.mark.timed
def test_a_scalar_index_does_not_wait_for_a_vector_index(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    server = LocalServer(tmp_path / "data").wait_ready()
    try:
        client = MilvusClient(server.uri)
        fill(client)
        time.sleep(3)
        scalar_index_s(client)  # warm-up
        alone = statistics.median(scalar_index_s(client) for _ in range(TURNS))
        create_index(client, "rows", {"index_type": "DISKANN", "metric_type": "L2"}, sync=False)
        time.sleep(3)
        beside = statistics.median(scalar_index_s(client) for _ in range(TURNS))
        still_building = pending_rows(client, "v")
        client.close()
    finally:
        server.kill()
    with capsys.disabled():
        print(f"\nscalar index on {ROWS:,} rows: {alone:.3f} s alone, {beside:.3f} s beside a DISKANN build")
    assert still_building == ROWS, "the long build ended too soon to show anything"
    assert beside <= RATIO_MAX * alone
