"""An import as users of pymilvus do it: its bulk writer's files, its calls, and a server that is killed meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from pymilvus import DataType, MilvusClient

from tests.support.servers import LocalServer

ROWS = 3000


@pytest.mark.slow
def test_files_of_the_bulk_writer(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    # Here: it takes a second to load.
    from pymilvus.bulk_writer import BulkFileType, LocalBulkWriter, bulk_import, get_import_progress

    server = serve()
    client = MilvusClient(server.uri)
    schema = MilvusClient.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=16)
    indexes = MilvusClient.prepare_index_params("vector", index_type="HNSW", metric_type="L2")
    client.create_collection("films", schema=schema, index_params=indexes)
    vectors = np.random.default_rng(1).random((ROWS, 16), np.float32)
    folder = tmp_path / "data" / "objects" / "import"
    with LocalBulkWriter(schema=schema, local_path=str(folder), file_type=BulkFileType.PARQUET) as writer:
        for number, vector in enumerate(vectors):
            writer.append_row({"id": number, "vector": vector.tolist(), "year": 1900 + number % 100})
        writer.commit()
        files = [[str(Path(name).relative_to(folder.parent)) for name in group] for group in writer.batch_files]
        reply = bulk_import(url=server.uri, collection_name="films", files=files).json()
        server.kill()
        server = serve()
        client = MilvusClient(server.uri)
        job_id = reply["data"]["jobId"]
        while (job := get_import_progress(url=server.uri, job_id=job_id).json()["data"])["state"] != "Completed":
            assert job["state"] in ("Pending", "Importing"), job
            time.sleep(0.1)
    assert job["importedRows"] == ROWS
    counted = client.query("films", output_fields=["count(*)"], consistency_level="Strong")
    assert counted == [{"count(*)": ROWS}]
    (hits,) = client.search("films", [vectors[7].tolist()], limit=1, output_fields=["year"])
    assert (hits[0]["id"], hits[0]["entity"]["year"]) == (7, 1907)
    assert client.describe_index("films", "vector")["indexed_rows"] == ROWS
