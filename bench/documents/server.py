"""An Elanus server that is filled and called through pymilvus, as the applications do."""

from __future__ import annotations

import json
import math
import os
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import numpy as np
from pymilvus import DataType, Function, FunctionType, MilvusClient
from pymilvus.client.embedding_list import EmbeddingList
from pymilvus.client.prepare import Prepare
from tests.support.launcher import ELANUS, serve_words

from bench.documents.calls import Call, Condition
from bench.documents.corpus import TOKEN_DIMENSIONS, Corpus, Row
from bench.support.server_process import Server, free_ports
from bench.systems.client import first_answer
from bench.systems.milvus import Milvus
from elanus.index.file import Trailer, read_trailer

CHUNKS: Final = "chunks"
_IDLE_CPU_MS: Final = 150
"""A server that uses less in two seconds has no background work. An idle cluster uses over 40."""


@contextmanager
def serve(
    directory: Path, memory: str = "4G", program: Sequence[str] = ELANUS, source: Path | None = None
) -> Iterator[Elanus]:
    """Run one process on a store. The slow-query log is off, since a slow call would have the next ones profiled.

    `source` is the directory `src` of another version.
    """
    (port,) = free_ports(1)
    flags = ("--port", str(port), "--memory", memory, "--set", "monitoring.slow_query_s=-1")
    command = [*program, *serve_words(directory, *flags)]
    log = directory.with_suffix(".log")
    variables = {} if source is None else {"PYTHONPATH": str(source)}
    with Server(command, log, variables, directory.parent) as process:
        try:
            first_answer(Milvus(port), 120)
        except TimeoutError as error:
            error.add_note(log.read_text(errors="replace"))  # A temporary directory takes the log with it.
            raise
        with closing(MilvusClient(f"http://127.0.0.1:{port}")) as client:
            server = Elanus(process, port, client)
            server.wait_until_idle()
            yield server


def wait_until_idle(process: Server) -> None:
    """Wait until a server has next to no work for two seconds."""
    while True:
        before_s = process.cpu_s()
        time.sleep(2)
        if round(1000 * (process.cpu_s() - before_s)) < _IDLE_CPU_MS:
            return


@contextmanager
def watch_graph_files(store: Path) -> Iterator[dict[Path, Trailer]]:
    """Collect the trailer of every HNSW file that the store has during the block."""
    trailers: dict[Path, Trailer] = {}
    stopped = threading.Event()

    def watch() -> None:
        while not stopped.wait(1):  # A replaced file stays for half a minute.
            for directory, _, names in os.walk(store / "objects"):
                for path in {Path(directory, name) for name in names if name.endswith(".hnsw")} - trailers.keys():
                    with suppress(FileNotFoundError):
                        trailers[path] = read_trailer(np.memmap(path, mode="r").data)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield trailers
    finally:
        stopped.set()
        watcher.join()


def _pace(batches: Iterable[list[Row]], rows_per_s: float) -> Iterator[list[Row]]:
    for batch in batches:
        due_s = time.monotonic() + len(batch) / rows_per_s
        yield batch
        time.sleep(max(0.0, due_s - time.monotonic()))


def fill_chunks(client: Any, corpus: Corpus, partition_count: int = 0, rows_per_s: float = math.inf) -> None:
    """Store the chunks, partitioned by tenant if a count is given."""
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.VARCHAR, max_length=36, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=corpus.vectors.shape[1])
    schema.add_field("text", DataType.VARCHAR, max_length=65535, enable_analyzer=True, enable_match=True)
    schema.add_field("metadata", DataType.JSON)
    schema.add_field("groups", DataType.ARRAY, element_type=DataType.VARCHAR, max_length=32, max_capacity=16)
    schema.add_field("tenant", DataType.VARCHAR, max_length=36, is_partition_key=bool(partition_count))
    schema.add_field("document", DataType.VARCHAR, max_length=36)
    schema.add_field("created", DataType.INT64)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["sparse"]))
    options = {"num_partitions": partition_count} if partition_count else {}
    _fill(
        client,
        CHUNKS,
        schema,
        {"vector": "COSINE", "sparse": "BM25"},
        _pace(corpus.build_batches(), rows_per_s),
        **options,
    )


def _fill(
    client: Any, name: str, schema: Any, metrics: dict[str, str], batches: Iterable[list[Row]], **options: int
) -> None:
    indexes = client.prepare_index_params()
    for field, metric in metrics.items():
        indexes.add_index(field, index_type="AUTOINDEX", metric_type=metric)
    client.create_collection(name, schema=schema, index_params=indexes, **options)
    for batch in batches:
        client.insert(name, batch)
    client.flush(name)
    while any(client.describe_index(name, field)["pending_index_rows"] for field in metrics):
        time.sleep(1)


def _format_condition(condition: Condition) -> str:
    path, operator, value = condition
    name, *keys = path.split(".")
    name += "".join(f'["{key}"]' for key in keys)
    if operator.endswith("_match"):
        return f"{operator}({name}, {json.dumps(value)})"
    if operator == "any":
        return f"{'json' if keys else 'array'}_contains_any({name}, {json.dumps(value)})"
    return f"{name} {operator} {json.dumps(value)}"


def build_search(call: Call, *, is_text: bool = False, limit: int = 10) -> Any:
    """Return the request that pymilvus would send for a dense or a BM25 search."""
    field, query = ("sparse", call.text) if is_text else ("vector", call.vector)
    condition = " and ".join(map(_format_condition, call.where))
    return Prepare.search_requests_with_expr(
        CHUNKS, field, {}, limit, data=[query], expr=condition, output_fields=call.fields, use_default_consistency=True
    )


class Elanus:
    """A running server. No collection gets a scalar index."""

    def __init__(self, process: Server, port: int, client: Any) -> None:
        self.process, self.port, self.client = process, port, client

    def read_cpu_ms(self) -> float:
        """Return the CPU time of the server's process."""
        time.sleep(0.001)  # The kernel updates a thread's CPU time when the thread sleeps.
        return 1000 * time.clock_gettime((~self.process.pid << 3) | 2)

    def wait_until_idle(self) -> None:
        """Wait for loads, merges and index builds, and for the subprocesses that compile kernels."""
        wait_until_idle(self.process)

    def fill_chunks(self, corpus: Corpus, partition_count: int = 0, rows_per_s: float = math.inf) -> None:
        """Store the chunks, and wait for the background work."""
        fill_chunks(self.client, corpus, partition_count, rows_per_s)
        self.wait_until_idle()

    def count_chunks(self) -> int:
        """Count the chunks, including those of every acknowledged write."""
        return int(self.client.query(CHUNKS, "", ["count(*)"], consistency_level="Strong")[0]["count(*)"])

    def fill_other_vectors(self, corpus: Corpus) -> None:
        """Store the learned sparse vectors and the vector lists."""
        schema = self.client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
        batches = ([{"id": key, "sparse": vector} for key, vector in batch] for batch in corpus.build_sparse_batches())
        _fill(self.client, "splade", schema, {"sparse": "IP"}, batches)
        token = self.client.create_struct_field_schema()
        token.add_field("vector", DataType.FLOAT_VECTOR, dim=TOKEN_DIMENSIONS)
        schema = self.client.create_schema().add_field("id", DataType.INT64, is_primary=True)
        schema.add_field("tokens", DataType.ARRAY, element_type=DataType.STRUCT, struct_schema=token, max_capacity=64)
        batches = (
            [{"id": key, "tokens": [{"vector": vector} for vector in tokens]} for key, tokens in batch]
            for batch in corpus.build_token_batches()
        )
        _fill(self.client, "colbert", schema, {"tokens[vector]": "MAX_SIM_COSINE"}, batches)
        self.wait_until_idle()

    def run(self, call: Call) -> Iterable[str]:
        """Make the call, and return the keys if it is a dense search."""
        client, condition = self.client, " and ".join(map(_format_condition, call.where))
        common = {"filter": condition, "output_fields": call.fields, **call.options}
        match call.kind:
            case "search":
                return list(
                    client.search(CHUNKS, [call.vector], anns_field="vector", limit=call.limit, **common)[0].ids
                )
            case "bm25":
                client.search(CHUNKS, [call.text], anns_field="sparse", limit=call.limit, **common)
            case "splade":
                client.search("splade", [call.vector])
            case "colbert":
                (hits,) = client.search("colbert", [EmbeddingList(call.vector)], anns_field="tokens[vector]")
                return list(map(str, hits.ids))
            case "search iterator":
                _read_three_batches(
                    client.search_iterator(CHUNKS, [call.vector], call.limit, anns_field="vector", **common)
                )
            case "query iterator":
                _read_three_batches(client.query_iterator(CHUNKS, call.limit, **common))
            case "get":
                client.get(CHUNKS, call.where[0][2], output_fields=call.fields)
            case "query":
                client.query(CHUNKS, condition, call.fields or ["id"], **({"limit": call.limit} if call.limit else {}))
            case "count":
                client.query(CHUNKS, condition, ["count(*)"])
            case "aggregate":
                self._query_by_rest(
                    filter=condition, groupByFields=["tenant"], outputFields=["tenant", "count(*)"], limit=call.limit
                )
            case _:
                raise NotImplementedError(call.kind)
        return ()

    def _query_by_rest(self, **body: object) -> None:
        with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request("POST", "/v2/vectordb/entities/query", json.dumps({"collectionName": CHUNKS, **body}))
            reply = json.load(connection.getresponse())
        if reply["code"]:
            raise RuntimeError(reply["message"])


def _read_three_batches(iterator: Any) -> None:
    with closing(iterator):
        for _ in range(3):
            if not len(iterator.next()):
                break
