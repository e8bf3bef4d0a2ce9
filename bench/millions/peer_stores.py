"""Milvus and pgvector with each of their indexes. The first configuration of each is its default."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, NamedTuple, Self

import numpy as np
import psutil  # type: ignore[import-untyped]
from pymilvus import DataType, MilvusException

from bench.millions.stores import Store
from bench.millions.workload import BUCKETS, DIMENSION
from bench.support.environment import import_from
from bench.support.memory_limit import set_limit
from bench.support.server_process import Launch, ServerDied
from bench.support.workload import Floats, Ints
from bench.systems.client import COLLECTION
from elanus.index.autoindex import HNSW_PARAMS

EFS: Final = (10, 16, 24, 32, 48, 64, 100, 128, 192, 256, 384, 512, 768, 1000)
LISTS: Final = 1024
"""In each segment of Milvus's IVF index."""
NPROBES: Final = (4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256)
TRIAL_ROWS: Final = 2000
TRIAL_S_MAX: Final = 60


class DoesNotFit(Exception):
    """The kernel has refused a memory limit below the server's use, or has killed the server for it."""


class MilvusIndex(NamedTuple):
    title: str
    index_type: str
    params: Mapping[str, Any]
    width_name: str
    is_mapped: bool = False


class MilvusStore(Store):
    """Milvus gets its index after the compaction, so that it builds each row once.

    It compacts only indexed segments, so it has a FLAT index until then. It takes an `ef` only with an explicit HNSW
    index, which here has AUTOINDEX's parameters.
    """

    INDEXES: Final = (
        MilvusIndex("HNSW", "HNSW", HNSW_PARAMS, "ef"),
        MilvusIndex("HNSW with mmap", "HNSW", HNSW_PARAMS, "ef", is_mapped=True),
        MilvusIndex("IVF_SQ8", "IVF_SQ8", {"nlist": LISTS}, "nprobe"),
        MilvusIndex("IVF_SQ8 with mmap", "IVF_SQ8", {"nlist": LISTS}, "nprobe", is_mapped=True),
        MilvusIndex("DISKANN", "DISKANN", {}, "search_list"),
    )
    index_type = "FLAT"
    index = INDEXES[0]
    """That of later builds and searches."""

    @property
    def width_name(self) -> str:
        return self.index.width_name

    def list_widths(self, k: int) -> Sequence[int]:
        if self.width_name == "nprobe":
            return NPROBES
        return [ef for ef in EFS if ef >= k]

    def _prepare_launch(self, limit_bytes: int) -> Launch:
        launch = self.system.launch(self.directory)
        settings = {"QUERYNODE_ENABLEDISK": "true"}
        if self.index.is_mapped:
            settings["QUERYNODE_MMAPDIRPATH"] = str(self.directory / "mmap")
        return replace(launch, env={**launch.env, **settings})

    @contextmanager
    def serving_loaded(self, limit_bytes: int = 0) -> Iterator[Self]:
        """Set the limit only after the load, in which Milvus holds whole indexes in memory even if it maps them."""
        with self.serving(psutil.virtual_memory().total if limit_bytes else 0):
            self.load_collection()
            if limit_bytes:
                self._lower_limit(limit_bytes)
            try:
                yield self
            except MilvusException:
                if limit_bytes:
                    self._check_not_killed()
                raise

    def _lower_limit(self, limit_bytes: int) -> None:
        try:
            set_limit(self.cgroup, limit_bytes)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            raise DoesNotFit("the kernel refuses the limit") from error

    def _check_not_killed(self) -> None:
        try:
            self.server.check_alive()
        except ServerDied as error:
            raise DoesNotFit(str(error)) from error

    def create(self) -> None:
        super().create()
        self.client.release_collection(COLLECTION)

    def finish_load(self) -> None:
        super().finish_load()
        self.compact()
        self._replace_index()

    def build_index(self) -> None:
        """Replace any index of another type. Raises MilvusException if this build of Milvus lacks the type."""
        names = self.client.list_indexes(COLLECTION)
        if [self.client.describe_index(COLLECTION, name)["index_type"] for name in names] != [self.index.index_type]:
            self._try_index()
            self._replace_index()

    def _try_index(self) -> None:
        """Index a small collection. Milvus accepts a type that its build lacks, and then retries for ever."""
        schema = self.client.create_schema().add_field("id", DataType.INT64, is_primary=True, auto_id=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
        self.client.create_collection("trial", schema=schema)
        try:
            vectors = np.random.default_rng(0).random((TRIAL_ROWS, DIMENSION), np.float32)
            self.client.insert("trial", [{"vector": vector} for vector in vectors])
            self.client.flush("trial")
            self.client.create_index("trial", self._prepare_index(), timeout=TRIAL_S_MAX)
        finally:
            self.client.drop_collection("trial")

    def _replace_index(self) -> None:
        self.client.release_collection(COLLECTION)
        for name in self.client.list_indexes(COLLECTION):
            self.client.drop_index(COLLECTION, name)
        self.client.create_index(COLLECTION, self._prepare_index())

    def _prepare_index(self) -> Any:
        return self.client.prepare_index_params(
            "vector", index_type=self.index.index_type, metric_type="COSINE", params=self.index.params
        )


class PostgresIndex(NamedTuple):
    """`expression` turns a vector into the indexed value. With `rescores`, the best `ef` rows get exact distances."""

    title: str
    expression: str
    operator_class: str
    operator: str
    rescores: bool = False


class PostgresStore(Store):
    """pgvector, with memory for its whole index, or a quarter of a limit as its buffers.

    The table keeps all its indexes. A search chooses one by its expression.
    """

    INDEXES: Final = (
        PostgresIndex("HNSW", "{}", "vector_cosine_ops", "<=>"),
        PostgresIndex("HNSW of `halfvec`", f"{{}}::halfvec({DIMENSION})", "halfvec_cosine_ops", "<=>"),
        PostgresIndex(
            "HNSW of bits, rescored", f"binary_quantize({{}})::bit({DIMENSION})", "bit_hamming_ops", "<~>", True
        ),
    )
    index = INDEXES[0]
    """That of later builds and searches."""

    def list_widths(self, k: int) -> Sequence[int]:
        return [ef for ef in EFS if ef >= k]

    def _prepare_launch(self, limit_bytes: int) -> Launch:
        launch = self.system.launch(self.directory)
        buffers = f"{limit_bytes >> 22}MB" if limit_bytes else "6GB"
        order = "relaxed_order" if self.index.rescores else "strict_order"
        settings = (
            f"shared_buffers={buffers}",
            "maintenance_work_mem=6GB",
            "max_wal_size=8GB",
            "enable_seqscan=off",
            f"hnsw.iterative_scan={order}",
        )
        return replace(launch, command=(*launch.command, *(f"--{setting}" for setting in settings)))

    def _connect(self, port: int) -> Any:
        import_from("postgres")
        import psycopg
        from pgvector import Vector
        from pgvector.psycopg import register_vector

        connection = psycopg.connect(host="127.0.0.1", port=port, user="bench", dbname="postgres", autocommit=True)
        register_vector(connection)
        self._vector, self._ef = Vector, 0
        return connection

    def load_collection(self) -> None:
        """PostgreSQL has no such step."""

    def create(self) -> None:
        columns = f"id int8 PRIMARY KEY, bucket int8, vector vector({DIMENSION}) STORAGE PLAIN"
        self.client.execute(f"CREATE TABLE {COLLECTION} ({columns})")

    def insert(self, keys: Ints, vectors: Floats) -> None:
        with self.client.cursor().copy(f"COPY {COLLECTION} FROM STDIN (FORMAT binary)") as copy:
            copy.set_types(["int8", "int8", "vector"])
            for key, vector in zip(keys.tolist(), vectors, strict=True):
                copy.write_row((key, key % BUCKETS, vector))

    def finish_load(self) -> None:
        self.client.execute(f"VACUUM ANALYZE {COLLECTION}")
        self.build_index()

    def build_index(self) -> None:
        indexed, operator_class = self.index.expression.format("vector"), self.index.operator_class
        definition = f"ON {COLLECTION} USING hnsw (({indexed}) {operator_class})"
        self.client.execute(f"CREATE INDEX IF NOT EXISTS by_{operator_class} {definition}")
        self.client.execute("CHECKPOINT")

    def search(self, query: list[float], k: int, condition: str, ef: int) -> list[int]:
        if ef != self._ef:
            self._ef = ef
            self.client.execute(f"SET hnsw.ef_search = {ef}")
        convert = self.index.expression.format
        distance = f"{convert('vector')} {self.index.operator} {convert('%(query)b')}"
        nearest = f"FROM {COLLECTION} WHERE {condition or 'true'} ORDER BY {distance}"
        statement = f"SELECT id {nearest} LIMIT {k}"
        if self.index.rescores:
            candidates = f"SELECT id, vector {nearest} LIMIT {ef}"
            statement = f"SELECT id FROM ({candidates}) candidates ORDER BY vector <=> %(query)b LIMIT {k}"
        rows = self.client.execute(statement, {"query": self._vector(query)}, prepare=True, binary=True)
        return [key for (key,) in rows]


PeerStore = MilvusStore | PostgresStore
