"""The stores of `bench.parts.stores` behind one interface, each called as its own documentation shows.

All build HNSW for cosine similarity with the same parameters, and index the filtered number if they can. Each runs in a
process and an environment of its own, so this module imports only NumPy, and a store's library in `load`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import numpy as np

K = 10
M = 16
EF_CONSTRUCTION = 200
SIZE = "installed_size_kb"
FIELDS = ["section", "priority", SIZE]


type Sizes = Sequence[int] | None
"""A filter on SIZE: `[below]`, or `[at least, below]`."""


def condition_of(sizes: Sequence[object]) -> str:
    """Return the filter in the syntax that SQL and Milvus share."""
    *lowest, below = sizes
    return " and ".join([*(f"{SIZE} >= {one}" for one in lowest), f"{SIZE} < {below}"])


class Rows(NamedTuple):
    """Rows as columns. `fields` has one tuple per row, in the order of FIELDS."""

    keys: Sequence[int]
    fields: Sequence[Sequence[Any]]
    vectors: np.ndarray

    def documents(self) -> list[dict[str, Any]]:
        """Return the scalar fields of each row."""
        return [dict(zip(FIELDS, values, strict=True)) for values in self.fields]


class Store:
    """One collection, in `folder` or on the server at `port`.

    With a `list_count`, the servers and LanceDB build IVF_FLAT instead of HNSW, and `ef` is the number of probes.
    """

    packages: ClassVar[tuple[str, ...]] = ()
    """What pip installs for it; nothing for those that run in the project's environment."""
    module: ClassVar[str]
    durability: ClassVar[str]
    """The state of a row when `insert` returns, by the `fsync`, `fdatasync` and `msync` calls that strace shows."""
    has_one_ef: ClassVar[bool] = False
    """Whether `ef` is a setting of the collection, and so the same for all filters."""
    lacks: ClassVar[tuple[str, ...]] = ()
    """The cases that it cannot run."""

    def __init__(self, directory: str, port: int, list_count: int = 0) -> None:
        self.list_count = list_count
        self.folder, self.name, self.port = directory, Path(directory).name.replace("-", "_"), port
        self.server_pid = 0
        """Another process that does the store's work, if any."""

    def load(self) -> None:
        """Import the library."""
        self.library: Any = import_module(self.module)

    def create(self, dimension: int) -> None:
        raise NotImplementedError

    def open(self) -> None:
        raise NotImplementedError

    def connect(self) -> None:
        """Prepare to write to a collection that another process has created."""
        self.open()

    def insert(self, rows: Rows) -> None:
        raise NotImplementedError

    def delete(self, keys: list[int]) -> None:
        raise NotImplementedError

    def sync(self) -> None:
        """Make the inserted rows survive a power loss."""

    def index(self) -> None:
        """Return when all rows are indexed and can be searched."""

    def set_ef(self, ef: int) -> None:
        """Set `ef`, for stores whose searches do not take it."""

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        """Return the keys of the nearest rows, or with `with_fields` their FIELDS."""
        raise NotImplementedError

    def get(self, key: int) -> Any:
        """Return the FIELDS of one row."""
        raise NotImplementedError

    def close(self) -> None:
        """Release the store, so that another process can open it."""


class Elanus(Store):
    """`elanus.connect` on a directory."""

    module = "elanus"
    durability = "durable: the WAL is synced first"
    scalar_index = "INVERTED"

    def connect(self) -> None:
        self.client = self.library.connect(self.folder)
        self.server_pid = int(Path(self.folder, "LOCK").read_text().split()[0])

    def open(self) -> None:
        self.connect()
        self.client.load_collection(self.name)

    def create(self, dimension: int) -> None:
        self.connect()
        kinds = import_module("pymilvus").DataType
        schema = self.client.create_schema()
        schema.add_field("id", kinds.INT64, is_primary=True)
        schema.add_field("section", kinds.VARCHAR, max_length=256)
        schema.add_field("priority", kinds.VARCHAR, max_length=256)
        schema.add_field(SIZE, kinds.INT64)
        schema.add_field("vector", kinds.FLOAT_VECTOR, dim=dimension)
        self.client.create_collection(self.name, schema=schema)

    def insert(self, rows: Rows) -> None:
        data = [
            {"id": key, "section": section, "priority": priority, SIZE: size, "vector": vector}
            for key, (section, priority, size), vector in zip(*rows, strict=True)
        ]
        self.client.insert(self.name, data)

    def delete(self, keys: list[int]) -> None:
        self.client.delete(self.name, keys)

    def index(self) -> None:
        self.client.flush(self.name)
        indexes = self.client.prepare_index_params()
        params = {"nlist": self.list_count} if self.list_count else {"M": M, "efConstruction": EF_CONSTRUCTION}
        indexes.add_index(
            "vector", "IVF_FLAT" if self.list_count else "HNSW", "vector", metric_type="COSINE", params=params
        )
        indexes.add_index(SIZE, self.scalar_index, SIZE)
        self.client.create_index(self.name, indexes, sync=False)
        while any(self._is_pending(name) for name in ("vector", SIZE)):
            time.sleep(0.05)
        self.client.load_collection(self.name)

    def _is_pending(self, index: str) -> bool:
        found = self.client.describe_index(self.name, index)
        return bool(found.get("pending_index_rows")) or found.get("state", "Finished") != "Finished"

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        condition, fields = "" if sizes is None else condition_of(sizes), FIELDS if with_fields else None
        params = {"params": {"nprobe" if self.list_count else "ef": ef}}
        hits = self.client.search(self.name, [query], condition, K, fields, params)[0]
        return [hit["entity"] for hit in hits] if with_fields else [hit["id"] for hit in hits]

    def get(self, key: int) -> Any:
        return self.client.get(self.name, key, FIELDS)[0]

    def close(self) -> None:
        self.client.close()


class ElanusServer(Elanus):
    """`elanus.connect` to a server, over TCP."""

    lacks: ClassVar[tuple[str, ...]] = ("open",)

    def connect(self) -> None:
        self.client = self.library.connect(f"http://127.0.0.1:{self.port}")


class PlainClient(ElanusServer):
    """pymilvus's own client on an Elanus server."""

    module = "pymilvus"

    def connect(self) -> None:
        self.client = self.library.MilvusClient(f"http://127.0.0.1:{self.port}")


class Milvus(PlainClient):
    """pymilvus on a Milvus server."""

    packages = ("pymilvus==2.6.17",)
    durability = "in its message queue; the syncs were not traced"
    lacks = ("open", "durable")
    scalar_index = "STL_SORT"


class MilvusLite(Elanus):
    """pymilvus on a file name."""

    packages = ("milvus-lite==3.2.2", "pymilvus==2.6.17")
    module = "pymilvus"
    durability = "not synced; flush() syncs it"

    def connect(self) -> None:
        os.makedirs(self.folder, exist_ok=True)
        # Its server disconnects a client that sends pymilvus's usual pings during a long index build.
        pings = {"grpc.keepalive_time_ms": 3_600_000}
        self.client = self.library.MilvusClient(f"{self.folder}/milvus.db", grpc_options=pings)

    def sync(self) -> None:
        self.client.flush(self.name)


class Zvec(Store):
    packages = ("zvec==0.8.*",)
    module = "zvec"
    durability = "not synced; flush() syncs it"

    def load(self) -> None:
        super().load()
        self.library.init(query_threads=1, optimize_threads=len(os.sched_getaffinity(0)))

    def open(self) -> None:
        self.collection = self.library.open(self.folder)

    def create(self, dimension: int) -> None:
        zvec, kinds = self.library, self.library.DataType
        graph = zvec.HnswIndexParam(metric_type=zvec.MetricType.COSINE, m=M, ef_construction=EF_CONSTRUCTION)
        fields = [zvec.FieldSchema(name, kinds.STRING) for name in FIELDS[:2]]
        ranges = zvec.InvertIndexParam(enable_range_optimization=True)
        fields.append(zvec.FieldSchema(SIZE, kinds.INT64, index_param=ranges))
        vector = zvec.VectorSchema("vector", kinds.VECTOR_FP32, dimension, index_param=graph)
        schema = zvec.CollectionSchema(name="bench", fields=fields, vectors=vector)
        self.collection = zvec.create_and_open(self.folder, schema)

    def insert(self, rows: Rows) -> None:
        documents = [
            self.library.Doc(id=str(key), vectors={"vector": vector}, fields=fields)
            for key, fields, vector in zip(rows.keys, rows.documents(), rows.vectors.tolist(), strict=True)
        ]
        if not all(status.ok() for status in self.collection.insert(documents)):
            raise RuntimeError("zvec refused a row")

    def delete(self, keys: list[int]) -> None:
        self.collection.delete(list(map(str, keys)))

    def sync(self) -> None:
        self.collection.flush()

    def index(self) -> None:
        self.collection.flush()
        self.collection.optimize()

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        hits = self.collection.query(
            self.library.Query(field_name="vector", vector=query, param=self.library.HnswQueryParam(ef=ef)),
            topk=K,
            filter=None if sizes is None else condition_of(sizes),
            output_fields=FIELDS if with_fields else [],
        )
        return [hit.fields for hit in hits] if with_fields else [int(hit.id) for hit in hits]

    def get(self, key: int) -> Any:
        return self.collection.fetch(str(key), output_fields=FIELDS, include_vector=False)[str(key)].fields

    def close(self) -> None:
        self.collection.close()


class QdrantEdge(Store):
    packages = ("qdrant-edge-py==0.9.*",)
    module = "qdrant_edge"
    durability = "not synced; flush() syncs it"

    def open(self) -> None:
        self.shard = self.library.EdgeShard.load(self.folder)

    def create(self, dimension: int) -> None:
        qdrant = self.library
        os.makedirs(self.folder)
        config = qdrant.EdgeConfig(
            vectors=qdrant.EdgeVectorParams(size=dimension, distance=qdrant.Distance.Cosine),
            hnsw_config=qdrant.HnswIndexConfig(m=M, ef_construct=EF_CONSTRUCTION, full_scan_threshold=10_000),
            optimizers=qdrant.EdgeOptimizersConfig(default_segment_number=1),
        )
        self.shard = qdrant.EdgeShard.create(self.folder, config)
        self.shard.update(qdrant.UpdateOperation.create_field_index(SIZE, qdrant.PayloadSchemaType.Integer))

    def insert(self, rows: Rows) -> None:
        points = list(map(self.library.Point, rows.keys, rows.vectors.tolist(), rows.documents()))
        self.shard.update(self.library.UpdateOperation.upsert_points(points))

    def delete(self, keys: list[int]) -> None:
        self.shard.update(self.library.UpdateOperation.delete_points(keys))

    def sync(self) -> None:
        self.shard.flush()

    def index(self) -> None:
        self.shard.flush()
        while self.shard.optimize():
            pass

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        qdrant, condition = self.library, None
        if sizes is not None:
            bounds = qdrant.RangeFloat(gte=sizes[0] if len(sizes) > 1 else None, lt=sizes[-1])
            condition = qdrant.Filter(must=[qdrant.FieldCondition(SIZE, range=bounds)])
        nearest, params = qdrant.Query.Nearest(query.tolist()), qdrant.SearchParams(hnsw_ef=ef)
        request = qdrant.SearchRequest(nearest, K, filter=condition, params=params, with_payload=with_fields)
        hits = self.shard.search(request)
        return [hit.payload for hit in hits] if with_fields else [hit.id for hit in hits]

    def get(self, key: int) -> Any:
        return self.shard.retrieve([key], with_payload=True, with_vector=False)[0].payload

    def close(self) -> None:
        self.shard.close()


class Chroma(Store):
    packages = ("chromadb==1.5.9",)
    module = "chromadb"
    durability = "durable: its files are synced first"
    has_one_ef = True

    def connect(self) -> None:
        self.client = self.library.PersistentClient(self.folder, self.library.Settings(anonymized_telemetry=False))

    def open(self) -> None:
        self.connect()
        self.collection = self.client.get_collection("bench", embedding_function=None)

    def create(self, dimension: int) -> None:
        self.connect()
        graph = {"space": "cosine", "max_neighbors": M, "ef_construction": EF_CONSTRUCTION}
        self.collection = self.client.create_collection("bench", configuration={"hnsw": graph}, embedding_function=None)

    def insert(self, rows: Rows) -> None:
        self.collection.add(ids=list(map(str, rows.keys)), embeddings=rows.vectors, metadatas=rows.documents())

    def delete(self, keys: list[int]) -> None:
        self.collection.delete(ids=list(map(str, keys)))

    def set_ef(self, ef: int) -> None:
        self.collection.modify(configuration={"hnsw": {"ef_search": ef}})
        self.client.clear_system_cache()  # a loaded graph keeps its ef
        self.open()

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        where: Any = sizes and {SIZE: {"$lt": sizes[-1]}}
        found = self.collection.query(
            query_embeddings=[query],
            n_results=K,
            where={"$and": [{SIZE: {"$gte": sizes[0]}}, where]} if sizes and len(sizes) > 1 else where,
            include=["distances", "metadatas"] if with_fields else ["distances"],
        )
        return list(found["metadatas"][0]) if with_fields else list(map(int, found["ids"][0]))

    def get(self, key: int) -> Any:
        return self.collection.get(ids=[str(key)], include=["metadatas"])["metadatas"][0]


class LanceDb(Store):
    packages = ("lancedb==0.42.*",)
    module = "lancedb"
    durability = "not synced, and no call syncs it"
    lacks = ("durable",)

    def load(self) -> None:
        super().load()
        self.arrow: Any = import_module("pyarrow")

    def open(self) -> None:
        self.table = self.library.connect(self.folder).open_table("bench")

    def create(self, dimension: int) -> None:
        pa = self.arrow
        kinds = (pa.int64(), pa.string(), pa.string(), pa.int64(), pa.list_(pa.float32(), dimension))
        schema = pa.schema(zip(("id", *FIELDS, "vector"), kinds, strict=True))
        # Without an interval, it would never see what another process writes.
        database = self.library.connect(self.folder, read_consistency_interval=timedelta(seconds=5))
        self.table = database.create_table("bench", schema=schema)

    def insert(self, rows: Rows) -> None:
        vectors = self.arrow.FixedSizeListArray.from_arrays(rows.vectors.ravel(), rows.vectors.shape[1])
        columns = [list(rows.keys), *map(list, zip(*rows.fields, strict=True)), vectors]
        self.table.add(self.arrow.table(columns, names=["id", *FIELDS, "vector"]))

    def delete(self, keys: list[int]) -> None:
        self.table.delete(f"id in {tuple(keys)}")

    def index(self) -> None:
        self.table.optimize()
        graph = {"m": M, "ef_construction": EF_CONSTRUCTION}
        kind = "IVF_FLAT" if self.list_count else "IVF_HNSW_SQ"
        self.table.create_index(metric="cosine", index_type=kind, num_partitions=self.list_count or 1, **graph)
        self.table.create_scalar_index(SIZE)
        self.table.create_scalar_index("id")

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        request = self.table.search(query).distance_type("cosine").limit(K)
        request = request.nprobes(ef) if self.list_count else request.ef(ef)
        request = request.select(["id", "_distance", *(FIELDS if with_fields else ())])
        found = (request if sizes is None else request.where(condition_of(sizes), prefilter=True)).to_arrow()
        return list((found if with_fields else found["id"]).to_pylist())

    def get(self, key: int) -> Any:
        return self.table.search().where(f"id = {key}").select(FIELDS).to_list()[0]


class Faiss(Store):
    """A bare `IndexHNSWFlat`, which has no fields or filters."""

    module = "faiss"
    durability = "in memory only"
    lacks = ("third", "percent", "changing", "fields", "unflushed", "get", "insert", "durable", "batch")

    def open(self) -> None:
        self.graph = self.library.read_index(self.folder)

    def create(self, dimension: int) -> None:
        self.graph = self.library.IndexHNSWFlat(dimension, M, self.library.METRIC_INNER_PRODUCT)
        self.graph.hnsw.efConstruction = EF_CONSTRUCTION

    def insert(self, rows: Rows) -> None:
        self.graph.add(rows.vectors)

    def index(self) -> None:
        self.library.write_index(self.graph, self.folder)

    def set_ef(self, ef: int) -> None:
        self.library.omp_set_num_threads(1)
        self.graph.hnsw.efSearch = ef

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        return list(self.graph.search(query[None], K)[1][0].tolist())


class Pgvector(Store):
    """psycopg over TCP, with prepared statements and binary values."""

    packages = ("psycopg[binary]==3.3.9", "pgvector==0.5.1")
    module = "psycopg"
    durability = "durable: the WAL is synced first (synchronous_commit)"
    lacks = ("open",)

    def open(self) -> None:
        login = {"host": "127.0.0.1", "port": self.port, "user": "bench", "dbname": "postgres"}
        self.connection = self.library.connect(**login, autocommit=True)
        self.connection.execute("CREATE EXTENSION IF NOT EXISTS vector")
        import_module("pgvector.psycopg").register_vector(self.connection)
        self.connection.execute("SET hnsw.iterative_scan = strict_order")
        self.cursor = self.connection.cursor(binary=True)
        self.server_pid = self.connection.info.backend_pid

    def create(self, dimension: int) -> None:
        self.open()
        columns = f"id int8 PRIMARY KEY, section text, priority text, {SIZE} int8, vector vector({dimension})"
        self.connection.execute(f"CREATE TABLE {self.name} ({columns})")

    def insert(self, rows: Rows) -> None:
        if len(rows.keys) == 1:
            values = (rows.keys[0], *rows.fields[0], rows.vectors[0])
            self.cursor.execute(f"INSERT INTO {self.name} VALUES (%s, %s, %s, %s, %b)", values, prepare=True)
            return
        with self.cursor.copy(f"COPY {self.name} FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["int8", "text", "text", "int8", "vector"])
            for key, fields, vector in zip(*rows, strict=True):
                copy.write_row((key, *fields, vector))

    def delete(self, keys: list[int]) -> None:
        self.connection.execute(f"DELETE FROM {self.name} WHERE id = ANY(%s)", (keys,))

    def index(self) -> None:
        graph = f"hnsw (vector vector_cosine_ops) WITH (m = {M}, ef_construction = {EF_CONSTRUCTION})"
        lists = f"ivfflat (vector vector_cosine_ops) WITH (lists = {self.list_count})"
        self.connection.execute(f"CREATE INDEX ON {self.name} USING {lists if self.list_count else graph}")
        self.connection.execute(f"CREATE INDEX ON {self.name} ({SIZE})")
        self.connection.execute(f"VACUUM ANALYZE {self.name}")

    def set_ef(self, ef: int) -> None:
        self.connection.execute(f"SET {'ivfflat.probes' if self.list_count else 'hnsw.ef_search'} = {ef}")
        self.connection.execute("DISCARD PLANS")  # The setting decides between the indexes.

    def search(self, query: np.ndarray, ef: int, sizes: Sizes, with_fields: bool) -> list[Any]:
        columns = ", ".join(("id", *FIELDS)) if with_fields else "id"
        condition = "" if sizes is None else "WHERE " + condition_of(["%s"] * len(sizes))
        statement = f"SELECT {columns} FROM {self.name} {condition} ORDER BY vector <=> %b LIMIT {K}"
        found = self.cursor.execute(statement, (*(sizes or ()), query), prepare=True).fetchall()
        return list(found) if with_fields else [row[0] for row in found]

    def get(self, key: int) -> Any:
        statement = f"SELECT {', '.join(FIELDS)} FROM {self.name} WHERE id = %s"
        return self.cursor.execute(statement, (key,), prepare=True).fetchall()[0]

    def close(self) -> None:
        self.connection.close()


STORES: dict[str, type[Store]] = {
    "elanus": Elanus,
    "zvec": Zvec,
    "qdrant-edge": QdrantEdge,
    "chroma": Chroma,
    "lancedb": LanceDb,
    "milvus-lite": MilvusLite,
    "faiss": Faiss,
    "elanus-tcp": ElanusServer,
    "pymilvus-tcp": PlainClient,
    "milvus": Milvus,
    "pgvector": Pgvector,
}
