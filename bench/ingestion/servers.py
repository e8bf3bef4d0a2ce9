"""Elanus, Milvus and pgvector, each with one collection of keys and vectors."""

from __future__ import annotations

import logging
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import grpc
import numpy as np
from pymilvus import DataType, MilvusClient
from pymilvus.client.prepare import Prepare
from pymilvus.grpc_gen import milvus_pb2, milvus_pb2_grpc

from bench.documents.server import wait_until_idle
from bench.ingestion.callers import GrpcSearches, PostgresSearches, Searches
from bench.ingestion.rows import Rows
from bench.support.environment import import_from
from bench.support.server_process import Launch, Server, ports_in_a_row
from bench.support.workload import Floats, Ints, K
from bench.systems.client import first_answer
from bench.systems.milvus import Milvus
from bench.systems.servers import MILVUS, POSTGRES
from elanus.base.protobuf import varint

NAME: Final = "rows"
BATCH_ROWS: Final = 1000
TENANTS: Final = 1000
START_S_MAX: Final = 180
POLL_S: Final = 0.25
PEER_GRAPH: Final = {"M": 16, "efConstruction": 100}
_NEAREST: Final = f"SELECT id FROM {NAME} ORDER BY vector <=> {{}} LIMIT {K}"


class Layout(NamedTuple):
    """How Elanus runs: with so many `processes`, or as a cluster with two replicas; with or without a partition key."""

    processes: int = 1
    is_cluster: bool = False
    has_partition_key: bool = False


class MilvusServer:
    """A server of Milvus's protocol. `width` is the `ef` of its searches, or 0 for none."""

    def __init__(self, process: Server, port: int, layout: Layout, index_type: str, params: dict[str, int]) -> None:
        self.process = process
        self.width = 0
        self.port = port
        self._layout = layout
        self._index = index_type, params
        self.client = MilvusClient(f"http://127.0.0.1:{port}")
        self.channel = grpc.insecure_channel(f"127.0.0.1:{port}")
        self._stub = milvus_pb2_grpc.MilvusServiceStub(self.channel)

    @property
    def is_elanus(self) -> bool:
        return self._index[0] == "AUTOINDEX"

    def create(self, dimension: int, name: str = NAME) -> None:
        """Create a collection without an index."""
        schema = self.client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        if self._layout.has_partition_key:
            schema.add_field("tenant", DataType.INT64, is_partition_key=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=dimension)
        self.client.create_collection(name, schema=schema, consistency_level="Bounded")

    def create_index(self, index_type: str, params: dict[str, int], name: str = NAME) -> None:
        """Create an index, and wait for it."""
        indexes = self.client.prepare_index_params()
        indexes.add_index("vector", index_type, "vector", metric_type="COSINE", params=params)
        self.client.create_index(name, indexes)

    def fill(self, rows: Rows, row_count: int) -> None:
        """Create and load the collection, insert rows, and wait until they are indexed."""
        self.create(rows.vectors.shape[1])
        self.create_index(*self._index)
        self.load()
        self.insert(rows, row_count)
        while self.count_unindexed():
            time.sleep(POLL_S)

    def load(self, name: str = NAME) -> None:
        self.client.load_collection(name, replica_number=2 if self._layout.is_cluster else 1)

    def insert(self, rows: Rows, row_count: int, name: str = NAME) -> None:
        """Insert new rows, and flush them."""
        for start in range(0, row_count, BATCH_ROWS):
            keys, vectors = rows.draw(min(BATCH_ROWS, row_count - start))
            check_write(self._stub.Insert(self._encode(milvus_pb2.InsertRequest(collection_name=name), keys, vectors)))
        self.client.flush(name)

    def upsert(self, keys: Ints, vectors: Floats) -> None:
        """Write rows in one call. Threads may call it at once."""
        check_write(self._stub.Upsert(self._encode(milvus_pb2.UpsertRequest(collection_name=NAME), keys, vectors)))

    def _encode(self, request: Any, keys: Ints, vectors: Floats) -> Any:
        """Add the columns to a request, at a small fraction of pymilvus's cost."""
        request.num_rows = len(keys)
        numbers = {"id": keys, "tenant": keys % TENANTS} if self._layout.has_partition_key else {"id": keys}
        for name, values in numbers.items():
            request.fields_data.add(field_name=name, type=DataType.INT64).scalars.long_data.data.extend(values.tolist())
        column = request.fields_data.add(field_name="vector", type=DataType.FLOAT_VECTOR).vectors
        column.dim = vectors.shape[1]
        column.float_vector.ParseFromString(b"\n" + varint(vectors.nbytes) + vectors.tobytes())
        return request

    def count_unindexed(self) -> int:
        return int(self.client.describe_index(NAME, "vector")["pending_index_rows"])

    def count_segments(self) -> int:
        """Count the sealed segments."""
        return len(self.client.list_persistent_segments(NAME))

    def wait_until_idle(self) -> None:
        wait_until_idle(self.process)

    def _search_params(self) -> dict[str, Any]:
        return {"metric_type": "COSINE", "params": {"ef": self.width} if self.width else {}}

    def search(self, queries: Floats) -> list[list[int]]:
        """Return each query's nearest keys among all acknowledged rows. Only the first call must wait for those."""
        search = partial(self.client.search, NAME, anns_field="vector", limit=K, search_params=self._search_params())
        levels = chain(["Strong"], repeat("Bounded"))
        return [list(search(data=[query], consistency_level=next(levels))[0].ids) for query in queries]

    def prepare_searches(self, queries: Floats) -> Callable[[int], Searches]:
        """Return a picklable function that connects callers."""
        encode = partial(Prepare.search_requests_with_expr, NAME, "vector", self._search_params(), K)
        messages = [encode(data=[query], use_default_consistency=True).SerializeToString() for query in queries]
        return partial(GrpcSearches, self.port, messages)

    def close(self) -> None:
        self.channel.close()
        self.client.close()


def check_write(response: Any) -> None:
    if response.status.code or response.status.error_code:
        raise RuntimeError(f"a write has failed: {response.status.reason}")


class PostgresServer:
    """pgvector, with the calls of `MilvusServer` that the load under writes needs."""

    def __init__(self, process: Server, port: int) -> None:
        self.process = process
        self.width = 0
        self._port = port
        self._connections: dict[int, Any] = {}

    def _connect(self) -> Any:
        """Return the calling thread's connection."""
        import_from("postgres")
        import psycopg
        from pgvector.psycopg import register_vector

        thread = threading.get_ident()
        if thread not in self._connections:
            connection = psycopg.connect(
                host="127.0.0.1", port=self._port, user="bench", dbname="postgres", autocommit=True
            )
            connection.execute("CREATE EXTENSION IF NOT EXISTS vector")
            register_vector(connection)
            self._connections[thread] = connection
        return self._connections[thread]

    def fill(self, rows: Rows, row_count: int) -> None:
        connection = self._connect()
        connection.execute(f"CREATE TABLE {NAME} (id int8 PRIMARY KEY, vector vector({rows.vectors.shape[1]}))")
        with connection.cursor().copy(f"COPY {NAME} FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["int8", "vector"])
            for start in range(0, row_count, BATCH_ROWS):
                keys, vectors = rows.draw(min(BATCH_ROWS, row_count - start))
                for row in zip(keys.tolist(), vectors, strict=True):
                    copy.write_row(row)
        connection.execute("SET maintenance_work_mem = '2GB'")
        graph = f"m = {PEER_GRAPH['M']}, ef_construction = {PEER_GRAPH['efConstruction']}"
        connection.execute(f"CREATE INDEX ON {NAME} USING hnsw (vector vector_cosine_ops) WITH ({graph})")
        connection.execute("VACUUM ANALYZE")
        connection.execute("CHECKPOINT")

    def upsert(self, keys: Ints, vectors: Floats) -> None:
        statement = f"INSERT INTO {NAME} VALUES (%s, %b) ON CONFLICT (id) DO UPDATE SET vector = EXCLUDED.vector"
        connection, order = self._connect(), np.argsort(keys)  # Locks in one order cannot deadlock.
        with connection.transaction():
            connection.cursor().executemany(statement, zip(keys[order].tolist(), vectors[order], strict=True))

    def search(self, queries: Floats) -> list[list[int]]:
        connection = self._connect()
        connection.execute(f"SET hnsw.ef_search = {self.width}")
        return [[key for (key,) in connection.execute(_NEAREST.format("%b"), (query,))] for query in queries]

    def prepare_searches(self, queries: Floats) -> Callable[[int], Searches]:
        vectors = [struct.pack(">HH", len(query), 0) + query.astype(">f4").tobytes() for query in queries]
        return partial(PostgresSearches, self._port, self.width, _NEAREST.format("$1::vector"), vectors)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


@contextmanager
def serve_elanus(source: Path, directory: Path, layout: Layout) -> Iterator[MilvusServer]:
    """Run the Elanus of this source directory with default settings."""
    port = ports_in_a_row(2)
    words: Sequence[str] = ("serve", "--data", str(directory / "data"), "--metrics-port", "-1")
    if layout.is_cluster:
        words = ("up", "--folder", str(directory / "cluster"), "--coordinators", "1")
    command = (sys.executable, "-m", "elanus", *words, "--port", str(port), "--processes", str(layout.processes))
    directory.mkdir(exist_ok=True)
    with Launch(command, port, directory, {"PYTHONPATH": str(source)}).start() as process:
        first_answer(Milvus(port), START_S_MAX)
        with closing(MilvusServer(process, port, layout, "AUTOINDEX", {})) as server:
            yield server


@contextmanager
def serve_peer(name: str) -> Iterator[MilvusServer | PostgresServer]:
    """Run an empty `milvus` or `postgres`."""
    system = MILVUS if name == "milvus" else POSTGRES
    system.setup()
    logging.disable(logging.WARNING)  # pymilvus warns about this old server.
    with TemporaryDirectory(prefix="elanus-ingestion-") as directory:
        launch = system.launch(Path(directory))
        with launch.start() as process:
            first_answer(system.client(launch.port), START_S_MAX)
            if system is MILVUS:
                server: Any = MilvusServer(process, launch.port, Layout(), "HNSW", PEER_GRAPH)
            else:
                server = PostgresServer(process, launch.port)
            with closing(server):
                yield server
