"""Milvus 2.3.5, which gets the same pymilvus calls as Elanus. It has no full-text search and no sparse vectors."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace

from pymilvus import DataType, MilvusClient

from bench.documents.calls import Call
from bench.documents.corpus import Corpus
from bench.documents.server import CHUNKS, Elanus
from bench.support.server_process import Server
from bench.systems.servers import MILVUS


class MilvusPeer:
    """HNSW, and an index on each field that can have one."""

    system = MILVUS

    def __init__(self, process: Server, port: int) -> None:
        logging.disable(logging.WARNING)  # pymilvus warns about this old server for each iterator.
        self._client = MilvusClient(f"http://127.0.0.1:{port}")
        self._caller = Elanus(process, port, self._client)
        self._width = 0
        self.pid = process.pid

    def can_express(self, call: Call) -> bool:
        searches_text = any(path == "text" for path, _, _ in call.where)
        return not searches_text and call.kind not in ("bm25", "splade", "colbert", "aggregate")

    def fill(self, corpus: Corpus) -> None:
        self.fill_chunks(corpus)

    def count_chunks(self) -> int:
        return self._caller.count_chunks()

    def fill_chunks(self, corpus: Corpus) -> None:
        client = self._client
        schema = client.create_schema(enable_dynamic_field=True)
        schema.add_field("id", DataType.VARCHAR, max_length=36, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=corpus.vectors.shape[1])
        schema.add_field("text", DataType.VARCHAR, max_length=65535)
        schema.add_field("metadata", DataType.JSON)
        schema.add_field("groups", DataType.ARRAY, element_type=DataType.VARCHAR, max_length=32, max_capacity=16)
        schema.add_field("tenant", DataType.VARCHAR, max_length=36)
        schema.add_field("document", DataType.VARCHAR, max_length=36)
        schema.add_field("created", DataType.INT64)
        client.create_collection(CHUNKS, schema=schema, consistency_level="Bounded")
        for batch in corpus.build_batches():
            client.insert(CHUNKS, batch)
        client.flush(CHUNKS)
        indexes = client.prepare_index_params()
        indexes.add_index("vector", "HNSW", "vector", metric_type="COSINE", params={"M": 16, "efConstruction": 100})
        for field, index_type in (("tenant", "Trie"), ("document", "Trie"), ("created", "STL_SORT")):
            indexes.add_index(field, index_type, field)
        client.create_index(CHUNKS, indexes)
        client.load_collection(CHUNKS)

    def set_width(self, width: int) -> None:
        self._width = width

    def run(self, call: Call) -> Iterable[str]:
        if call.kind.startswith("search"):
            params = {**call.options.get("search_params", {}).get("params", {}), "ef": max(self._width, call.limit)}
            call = replace(call, options={**call.options, "search_params": {"metric_type": "COSINE", "params": params}})
        return self._caller.run(call)

    def close(self) -> None:
        self._client.close()
        logging.disable(logging.NOTSET)
