"""Has Spark and Ray write a partitioned table, and checks that all three ways in store the same rows.

`run_pipelines.py` calls it without a network. `tests/exchange/test_other_tables.py` does the same for other libraries.
"""

from __future__ import annotations

import subprocess
import sys
import time
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.dataset
from pymilvus import DataType

import elanus

TIME = datetime(2026, 1, 1, tzinfo=UTC)
EXPECTED = [
    {"id": 1, "vector": [1.0, 2.0], "price": 9.99, "at": "2026-01-01T00:00:00Z", "month": "09"},
    {"id": 2, "vector": [0.0, 3.0], "price": 0.5, "at": "2026-01-01T00:00:00Z", "month": "10"},
]


def write_with_spark(lake: Path) -> None:
    """Call this before any client connects: PySpark forks to start Java, and gRPC's threads can abort that child."""
    from pyspark.ml.linalg import Vectors
    from pyspark.sql import SparkSession

    spark = SparkSession.builder.getOrCreate()
    rows = [
        (Decimal(1), Vectors.dense(1, 2), Decimal("9.99"), TIME, "09"),
        (Decimal(2), Vectors.sparse(2, {1: 3}), Decimal("0.5"), TIME, "10"),
    ]
    frame = spark.createDataFrame(rows, list(EXPECTED[0]))
    frame.write.partitionBy("month").parquet(f"{lake}/spark")
    frame.selectExpr("id", "vector", "parse_json('[1]') AS extra").write.parquet(f"{lake}/variant")
    texts = spark.createDataFrame([(1, "[1, 2]", 'say "hi" now')], ["id", "vector", "text"]).repartition(3)
    texts.write.csv(f"{lake}/backslashes", header=True)
    texts.write.csv(f"{lake}/doubled", header=True, escape='"')
    spark.stop()


def write_with_ray(lake: Path) -> None:
    import ray

    def make_rows(_: object) -> dict[str, Any]:
        return {
            "id": np.array([1, 2]),
            "vector": np.array([row["vector"] for row in EXPECTED], np.float32),
            "price": [Decimal("9.99"), Decimal("0.50")],
            "at": np.array(["2026-01-01"] * 2, "datetime64[ns]"),
            "month": ["09", "10"],
        }

    ray.data.range(1).map_batches(make_rows).write_parquet(f"{lake}/ray", partition_cols=["month"])
    ray.shutdown()


def create_collection(client: Any, name: str) -> None:
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("at", DataType.TIMESTAMPTZ, nullable=True)
    indexes = client.prepare_index_params("vector")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")


def run_job(client: Any, collection: str, directory: Path) -> str:
    """Return why the job has failed, or ''."""
    job = client._post(
        "/v2/vectordb/jobs/import/create", {"collectionName": collection, "files": [[f"{directory}/"]]}, 60
    )
    while (status := client._post("/v2/vectordb/jobs/import/describe", job, 60))["state"] not in (
        "Completed",
        "Failed",
    ):
        time.sleep(0.2)
    return status.get("reason", "")


def check_engines(url: str, lake: Path) -> None:
    """Call `write_with_spark` first."""
    write_with_ray(lake)
    client = elanus.connect(url)
    partitioning = pyarrow.dataset.partitioning(pyarrow.schema({"month": pyarrow.string()}), flavor="hive")
    for engine in ("spark", "ray"):
        names = [f"{engine}_{way}" for way in ("job", "command", "write")]
        for name in names:
            create_collection(client, name)
        assert not (reason := run_job(client, names[0], lake / engine)), reason
        flags = ["--to", url, "--into", names[1], "--yes", "--no-wait"]
        subprocess.run([sys.executable, "-m", "elanus", "import", lake / engine, *flags], check=True, stdout=sys.stderr)
        elanus.write(client, names[2], pyarrow.dataset.dataset(lake / engine, partitioning=partitioning).scanner())
        for name in names:
            rows = [{**row, "vector": list(row["vector"])} for row in client.query(name, "id > 0", ["*"])]
            assert rows == EXPECTED, (name, rows)
        print(f"ok the table of {engine}")
    create_collection(client, "others")
    assert "VARIANT" in (reason := run_job(client, "others", lake / "variant")), reason
    assert "backslash" in (reason := run_job(client, "others", lake / "backslashes")), reason
    assert not (reason := run_job(client, "others", lake / "doubled")), reason
    assert [row["text"] for row in client.query("others", "id > 0", ["text"])] == ['say "hi" now']
    print("ok Spark's VARIANT and CSV")
