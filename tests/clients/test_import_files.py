"""Bulk import through pymilvus's bulk writer and import calls, with the server killed during the job."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.servers import LocalServer
from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

ROWS = 3000


@pytest.mark.slow
def test_files_of_the_bulk_writer(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    # Imported here because it takes a second to load.
    from pymilvus.bulk_writer import BulkFileType, LocalBulkWriter, bulk_import, get_import_progress

    server = serve()
    client = MilvusClient(server.uri)
    schema = MilvusClient.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=16)
    indexes = MilvusClient.prepare_index_params("vector", index_type="HNSW", metric_type="L2")
    client.create_collection("films", schema=schema, index_params=indexes)
    vectors = np.random.default_rng(1).random((ROWS, 16), np.float32)
    directory = tmp_path / "data" / "objects" / "import"
    with LocalBulkWriter(schema=schema, local_path=str(directory), file_type=BulkFileType.PARQUET) as writer:
        for number, vector in enumerate(vectors):
            writer.append_row({"id": number, "vector": vector.tolist(), "year": 1900 + number % 100})
        writer.commit()
        files = [[str(Path(name).relative_to(directory.parent)) for name in group] for group in writer.batch_files]
        reply = bulk_import(url=server.uri, collection_name="films", files=files).json()
        server.kill()
        server = serve()
        client = MilvusClient(server.uri)
        job_id = reply["data"]["jobId"]

        def describe() -> Any:
            return get_import_progress(url=server.uri, job_id=job_id).json()["data"]

        wait_until(lambda: describe()["state"] not in ("Pending", "Importing"))
        job = describe()
        assert job["state"] == "Completed", job
    assert job["importedRows"] == ROWS
    counted = client.query("films", output_fields=["count(*)"], consistency_level="Strong")
    assert counted == [{"count(*)": ROWS}]
    (hits,) = client.search("films", [vectors[7].tolist()], limit=1, output_fields=["year"])
    assert (hits[0]["id"], hits[0]["entity"]["year"]) == (7, 1907)
    assert client.describe_index("films", "vector")["indexed_rows"] == ROWS


@pytest.mark.slow
def test_paths_as_spark_and_hive_write_them(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    server = serve()
    rest = RestClient(server.address)
    rest.data("collections/create", collectionName="c", dimension=2)
    names = ["out.json/part-0.c000.json", "day=2026-01-01/hour=10%3A00/rows.json", "größe 漢/新 (1).json"]
    for key, name in enumerate(names):
        path = tmp_path / "data" / "objects" / name
        path.parent.mkdir(parents=True)
        path.write_text(f'[{{"id": {key}, "vector": [1, 2]}}]')

    def outcome(*paths: str) -> tuple[str, object]:
        job_id = rest.data("jobs/import/create", collectionName="c", files=[[path] for path in paths])["jobId"]
        describe = partial(rest.data, "jobs/import/describe", jobId=job_id)
        wait_until(lambda: describe()["state"] in ("Completed", "Failed"))
        job = describe()
        return job["state"], job.get("reason") or job["importedRows"]

    assert outcome(*names) == ("Completed", len(names))
    assert "out.json is not a file" in str(outcome("out.json"))
    for name in ("a/../b.json", ".temporary/a.json", "collection/1/a=b.json", "a//b.json", "a\0.json", "a\\b.json"):
        assert rest.ask("jobs/import/create", collectionName="c", files=[[name]])["code"] == 2100
