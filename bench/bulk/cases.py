"""The cases of the benchmark, their rows and collections, and how a call's CPU time is measured."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import faiss
import msgspec
import numpy as np
import urllib3
from ml_dtypes import bfloat16
from pymilvus import DataType

import elanus
from bench.documents.server import Elanus
from bench.parts.beyond_memory import Blends
from bench.support.workload import Floats

QUERIES: Final = 1000
BUCKETS: Final = 100
"""A row's bucket is its key modulo this, so one bucket has 1 % of the rows."""
BLENDED_ROWS: Final = 10_000
"""The number of rows that are generated at a time."""
ROUNDS_MIN: Final = 3
ROUNDS_MAX: Final = 25
ROUNDS_S: Final = 1.0
"""After `ROUNDS_MIN`, a comparison goes on until it has taken this long."""
CONNECT, PYMILVUS, REST = "`elanus.connect`", "pymilvus", "REST"
VECTOR_TYPES: Final = {
    "float32": DataType.FLOAT_VECTOR,
    "float16": DataType.FLOAT16_VECTOR,
    "bfloat16": DataType.BFLOAT16_VECTOR,
    "int8": DataType.INT8_VECTOR,
}

type Call = Callable[[], object]


@dataclass(frozen=True)
class Case:
    """A value for each factor. The defaults are the base case."""

    client: str = CONNECT
    vector_type: str = "float32"
    dimension: int = 384
    row_count: int = 20_000
    segment_count: int = 1

    @property
    def label(self) -> str:
        """The factors that differ from the base case."""
        words = {
            "client": self.client,
            "vector_type": self.vector_type,
            "dimension": f"{self.dimension:,} dimensions",
            "row_count": f"{self.row_count:,} rows",
            "segment_count": f"{self.segment_count} segments",
        }
        return ", ".join(word for name, word in words.items() if getattr(self, name) != getattr(BASE, name)) or "base"


BASE: Final = Case()
LARGE: Final = Case(row_count=200_000)
TRANSFER_CASES: Final = (
    BASE,
    Case(client=PYMILVUS),
    Case(client=REST),
    Case(vector_type="float16"),
    Case(vector_type="int8"),
    Case(dimension=3072),
    Case(segment_count=8),
)
SEARCH_CASES: Final = (*TRANSFER_CASES, LARGE)


class Costs(NamedTuple):
    """The median CPU milliseconds of a call in the server and in the client, and of each peer's call."""

    server_ms: float
    client_ms: float
    peers_ms: Mapping[str, float]


class Fixtures:
    """A server and the rows of all cases, each of which has only the share `scale` of its rows.

    Vectors and collections that `directory` already has are reused.
    """

    def __init__(self, server: Elanus, blends: Blends, directory: Path, scale: float) -> None:
        self.server = server
        self.directory = directory
        self._blends = blends
        self._scale = scale
        self._uri = f"http://127.0.0.1:{server.port}"

    @cached_property
    def _connected(self) -> Any:
        return elanus.connect(self._uri)

    def find_client(self, case: Case) -> Any:
        return self._connected if case.client == CONNECT else self.server.client

    def post(self, path: str, body: bytes) -> bytes:
        """Send a REST request, and return the reply unparsed. Raises RuntimeError if it has failed."""
        headers = {"Content-Type": "application/json"}
        reply = urllib3.request("POST", f"{self._uri}/v2/vectordb/{path}", body=body, headers=headers, timeout=120).data
        if not reply.startswith(b'{"code":0'):
            raise RuntimeError(reply[:500])
        return reply

    def make_vectors(self, case: Case) -> np.ndarray:
        """Return the vectors (rows, dim) in the case's type. A row's key is its position."""
        row_count = round(self._scale * case.row_count)

        def blend() -> Floats:
            starts = range(0, row_count, BLENDED_ROWS)
            return np.concatenate([self._blends.make_rows(start, BLENDED_ROWS) for start in starts])[:row_count]

        return self._project(f"rows-{row_count}", blend, case)

    def make_queries(self, case: Case) -> np.ndarray:
        """Return the queries (`QUERIES`, dim) in the case's type."""
        return self._project("queries", self._blends.make_queries, case)

    def _project(self, name: str, blend: Callable[[], Floats], case: Case) -> np.ndarray:
        """Return blends of real embeddings, mapped at random to the case's dimension, which preserves their angles."""
        file = self.directory / f"{name}-{case.dimension}.npy"
        if not file.exists():
            blended = blend()
            vectors = blended @ np.random.default_rng(0).standard_normal((blended.shape[1], case.dimension), np.float32)
            faiss.normalize_L2(vectors)
            np.save(file, vectors)
        vectors = np.load(file)
        if case.vector_type == "int8":
            return np.asarray(np.rint(127 / np.abs(vectors).max() * vectors), np.int8)
        return np.asarray(vectors, bfloat16 if case.vector_type == "bfloat16" else case.vector_type)

    def make_columns(self, case: Case) -> dict[str, np.ndarray]:
        vectors = self.make_vectors(case)
        if case.vector_type == "bfloat16":  # Arrow has no such type.
            vectors = vectors.astype(np.float32)
        keys = np.arange(len(vectors))
        return {"id": keys, "bucket": keys % BUCKETS, "vector": vectors}

    def create(self, name: str, case: Case, index_type: str) -> None:
        """Create an empty collection in place of any of this name, and load it."""
        client = self.server.client
        client.drop_collection(name)
        schema = client.create_schema()
        schema.add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("bucket", DataType.INT64)
        schema.add_field("vector", VECTOR_TYPES[case.vector_type], dim=case.dimension)
        if case.vector_type == "int8":  # As in Milvus, it has no FLAT.
            index_type = "AUTOINDEX"
        index = client.prepare_index_params("vector", index_type=index_type, metric_type="COSINE")
        client.create_collection(name, schema=schema, index_params=index)

    def fill(self, name: str, case: Case, index_type: str) -> None:
        """Create a collection with the case's rows and segments, and wait for its index."""
        client = self.server.client
        self.create(name, case, index_type)
        columns = self.make_columns(case)
        for rows in np.array_split(columns["id"], case.segment_count):
            elanus.write(client, name, {field: column[rows] for field, column in columns.items()})
            client.flush(name)
        while client.describe_index(name, "vector")["pending_index_rows"]:
            time.sleep(0.2)
        if len(client.list_persistent_segments(name)) != case.segment_count:
            raise RuntimeError(f"{name} does not have {case.segment_count} segments")

    def find_collection(self, case: Case, index_type: str) -> str:
        """Return the name of a collection that has the case's rows. It must not be changed."""
        name = f"{index_type}_{case.vector_type}_{case.dimension}_{case.row_count}_{case.segment_count}"
        marker = self.directory / f"{name}.filled"
        if not marker.exists():
            self.fill(name, case, index_type)
            marker.touch()
        self.server.client.load_collection(name)
        return name

    def map_graph(self, case: Case) -> Any:
        """Return, as a faiss index, the graph that Elanus builds if the case's rows are float32 in one segment."""
        name = self.find_collection(replace(case, vector_type="float32", segment_count=1), "AUTOINDEX")
        collection_id = self.server.client.describe_collection(name)["collection_id"]
        (file,) = self.directory.glob(f"**/collection/{collection_id}/**/index-*.hnsw")
        return faiss.read_index(str(file))

    def compare(self, call: Call, peers: Mapping[str, Call], prepare: Call = lambda: None) -> Costs:
        """Measure a call of the server in turns with its peers. `prepare` precedes each round, and is not counted."""
        rounds = []
        end_s = time.monotonic() + ROUNDS_S
        while len(rounds) < ROUNDS_MIN or (len(rounds) < ROUNDS_MAX and time.monotonic() < end_s):
            prepare()
            before_ms = self.server.read_cpu_ms()
            client_ms = _measure_ms(call)
            server_ms = self.server.read_cpu_ms() - before_ms
            rounds.append([server_ms, client_ms, *map(_measure_ms, peers.values())])
        server_ms, client_ms, *peers_ms = np.median(rounds, axis=0).tolist()
        return Costs(server_ms, client_ms, dict(zip(peers, peers_ms, strict=True)))


def _measure_ms(call: Call) -> float:
    before_s = time.process_time()
    call()
    return 1000 * (time.process_time() - before_s)


def encode_json(body: object) -> bytes:
    """Return a REST request's body, which may hold NumPy's values."""
    return msgspec.json.encode(body, enc_hook=lambda value: value.tolist())
