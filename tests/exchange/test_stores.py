"""Importing from LanceDB and Chroma, and copying whole Milvus collections."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.exchange.copying import CopyError, copy_collection
from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.file_readers import TableSource, TextFileOptions, open_source
from elanus.exchange.schema.inference import TextColumns, propose
from elanus.exchange.schema.survey import survey

pytestmark = pytest.mark.slow


def test_copying_a_whole_collection(client: MilvusClient) -> None:
    schema = MilvusClient.create_schema(auto_id=True, enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index = MilvusClient.prepare_index_params("vector", index_type="HNSW", metric_type="L2", params={"M": 9})
    client.create_collection("whole", schema=schema, index_params=index)
    client.create_partition("whole", "other")
    for partition, rows in (("_default", 300), ("other", 30)):
        table = {"vector": np.arange(2 * rows, dtype=np.float32).reshape(rows, 2), "colour": [partition] * rows}
        elanus.write(client, "whole", table, partition=partition)
    message: list[int] = []
    assert copy_collection(client, client, "whole", "copy", message.append) == message[-1] == 330
    assert elanus.read(client, "copy").read_all().equals(elanus.read(client, "whole").read_all())
    assert elanus.read(client, "copy", partitions=["other"]).read_all().num_rows == 30
    assert client.describe_index("copy", "vector")["M"] == "9"
    with pytest.raises(CopyError, match="collection copy already exists"):
        copy_collection(client, client, "whole", "copy", message.append)
    client.release_collection("whole")
    client.drop_index("whole", "vector")
    with pytest.raises(MilvusException, match="index not found"):
        copy_collection(client, client, "whole", "never", message.append)
    assert not client.has_collection("never")


def check(source: TableSource) -> None:
    """Assert that the source's schema is inferred and its rows are read unchanged."""
    proposal = propose("c", survey([source], lambda count: None), [source], (), TextColumns())
    fields = {name: field.type for name, field in proposal.fields.items()}
    assert fields | {"id": "VARCHAR", "embedding": "FLOAT_VECTOR", "year": "INT64"} == fields
    assert proposal.key[0] == "id"
    columns = [chunk.columns for chunk in source.read()]
    assert [row for one in columns for row in one["embedding"].to_pylist()] == [[0.5, 1.0], [1.0, 2.0], [3.0, 0.0]]
    assert [year for one in columns for year in one["year"].to_pylist()] == [1990, None, 1992]


IDS = ["a", "b", "c"]
EMBEDDINGS = [[0.5, 1.0], [1.0, 2.0], [3.0, 0.0]]


def test_tables_of_lancedb(tmp_path: Path) -> None:
    store = pytest.importorskip("lancedb").connect(str(tmp_path))
    vectors = pa.array(EMBEDDINGS, pa.list_(pa.float32(), 2))
    store.create_table("notes", pa.table({"id": IDS, "embedding": vectors, "year": [1990, None, 1992]}))
    check(open_source(str(tmp_path), TextFileOptions()))
    store.create_table("others", pa.table({"id": IDS}))
    check(open_source(f"{tmp_path}/notes", TextFileOptions()))
    with pytest.raises(UnreadableError, match="holds the tables notes, others: name one"):
        open_source(str(tmp_path), TextFileOptions())


def test_collections_of_chroma(tmp_path: Path) -> None:
    chromadb = pytest.importorskip("chromadb")
    store = chromadb.PersistentClient(str(tmp_path), settings=chromadb.Settings(anonymized_telemetry=False))
    notes = store.create_collection("notes", embedding_function=None)
    metadata = [{"year": 1990}, {"by": "me"}, {"year": 1992}]
    notes.add(ids=IDS, embeddings=EMBEDDINGS, documents=["x", "y", "z"], metadatas=metadata)
    check(open_source(str(tmp_path), TextFileOptions()))
    check(open_source(f"{tmp_path}/notes", TextFileOptions()))
