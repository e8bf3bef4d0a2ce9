"""An Elanus server on a bucket, and its collections."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from pymilvus import DataType, Function, FunctionType, MilvusClient
from tests.support.services import BUCKET, free_port, s3_environment

import elanus
from bench.cold.corpus import LISTS, PROBES, TEXT_QUERY, Corpus, K
from bench.support.server_process import Server

TIMEOUT_S: Final = 3600
NO_WARMUP: Final = {
    f"warmup.{kind}": "disable" for kind in ("scalarField", "scalarIndex", "vectorField", "vectorIndex")
}
INDEXES: Final = {"IVF_SQ8": {"nlist": LISTS}, "HNSW": {"M": 18, "efConstruction": 32}}
"""HNSW has the default index's M, and so its file size. A cold search uses no links, so they are built fast."""
SEGMENT_ROWS: Final = 150_000
SETTINGS: Final = ("compaction.enabled=false", "segment.flush_bytes_max=900000000")
"""Only explicit flushes make segments, so that every run has the same."""


class BucketServer:
    """`elanus serve` on a prefix of the bucket behind `store_port`."""

    def __init__(self, directory: Path, store_port: int, prefix: str) -> None:
        self._directory = directory
        self._environment = s3_environment(store_port)
        self._prefix = prefix
        self._process: Server | None = None
        self.client: Any = None
        self.uri = ""

    def restart(self, *settings: str) -> None:
        """Kill the server if it runs, and start one with an empty disk."""
        self.kill()
        port, log = free_port(), self._directory / f"{self._prefix}.log"
        command = [sys.executable, "-m", "elanus", "serve", "--data", f"s3://{BUCKET}/{self._prefix}"]
        command += ["--cache", f"cache-{self._prefix}", "--port", str(port), "--metrics-port", "-1"]
        command += [f"--set={setting}" for setting in (*SETTINGS, *settings)]
        self._process = Server(command, log, self._environment, self._directory)
        while not any(line.startswith("Elanus ") for line in log.read_text().splitlines()):
            self._process.check_alive()
            time.sleep(0.02)
        self.uri = f"http://127.0.0.1:{port}"
        self.client = MilvusClient(self.uri, timeout=TIMEOUT_S)

    def kill(self) -> None:
        """Kill the server, and remove its cache."""
        if self._process is not None:
            os.kill(self._process.pid, signal.SIGKILL)
            self._process.stop()
            self._process = None
        shutil.rmtree(self._directory / f"cache-{self._prefix}", ignore_errors=True)

    def run_command(self, *words: str) -> None:
        """Run an `elanus` command that can reach the bucket."""
        command = [sys.executable, "-m", "elanus", *words]
        subprocess.run(command, env=os.environ | self._environment, check=True, stdout=subprocess.DEVNULL)


class Collection:
    """The corpus under one of `INDEXES`, without warmup, alone on its server. Each read returns its rows' keys."""

    name = "docs"

    def __init__(self, server: BucketServer, corpus: Corpus, index_type: str) -> None:
        self.server = server
        self._corpus = corpus
        self._index_type = index_type

    def build(self) -> None:
        """Write and index the rows. Beside IVF, their texts get a BM25 index."""
        self.server.restart()
        client = self.server.client
        schema, indexes = client.create_schema(), client.prepare_index_params()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("tenant", DataType.INT64)
        schema.add_field("text", DataType.VARCHAR, max_length=4000, enable_analyzer=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=self._corpus.dimension)
        indexes.add_index("vector", self._index_type, metric_type="COSINE", params=INDEXES[self._index_type])
        if self._index_type != "HNSW":
            schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
            schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["terms"]))
            indexes.add_index("terms", "SPARSE_INVERTED_INDEX", metric_type="BM25")
        client.drop_collection(self.name)
        client.create_collection(self.name, schema=schema, properties=NO_WARMUP)
        row_count = 0
        for batch in self._corpus.batches():
            elanus.write(client, self.name, batch)
            row_count += len(batch)
            if row_count % SEGMENT_ROWS == 0 or row_count == self._corpus.row_count:
                client.flush(self.name, timeout=TIMEOUT_S)
        client.create_index(self.name, indexes, timeout=TIMEOUT_S)
        for index_name in client.list_indexes(self.name):
            while client.describe_index(self.name, index_name)["indexed_rows"] < row_count:
                time.sleep(1)

    def empty_cache(self, *settings: str) -> None:
        """Leave the collection released, on a new server."""
        if self.server.client is None:
            self.server.restart()
        self.server.client.release_collection(self.name)
        self.server.restart(*settings)

    def load(self) -> None:
        self.server.client.load_collection(self.name, timeout=TIMEOUT_S)

    def get(self) -> list[int]:
        return [row["id"] for row in self.server.client.get(self.name, self._corpus.key)]

    def search(self, number: int = 0, tenant: int | None = None) -> list[int]:
        condition = "" if tenant is None else f"tenant == {tenant}"
        params = {} if self._index_type == "HNSW" else {"nprobe": PROBES}
        return self._search("vector", self._corpus.queries[number], filter=condition, search_params={"params": params})

    def search_text(self) -> list[int]:
        return self._search("terms", TEXT_QUERY)

    def _search(self, field: str, query: Any, **options: Any) -> list[int]:
        client = self.server.client
        (hits,) = client.search(self.name, [query], anns_field=field, limit=K, output_fields=["text"], **options)
        return [hit["id"] for hit in hits]
