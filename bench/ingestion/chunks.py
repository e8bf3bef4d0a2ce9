"""Searches of document chunks, at rest and beside writes of whole documents, half of which replace one.

The callers search without pauses, each kind for a second in turn. Meanwhile every other kind arrives about once a
second, so that its caches must follow the writes. All requests are encoded in advance.
"""

from __future__ import annotations

import json
import selectors
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
import numpy as np
from pymilvus import RRFRanker
from pymilvus.client.prepare import Prepare
from pymilvus.grpc_gen import milvus_pb2

from bench.documents.calls import CONTENT, Call, Draw, draw_calls
from bench.documents.corpus import DOCUMENT_CHUNKS, Corpus
from bench.documents.server import CHUNKS, build_search
from bench.ingestion.callers import CALLERS, pace_writes
from bench.ingestion.servers import MilvusServer, check_write
from bench.support.load_client import Connection

ROW_COUNT: Final = 60_000
ROWS_PER_S: Final = 320
SPARE_COUNT: Final = 40_000
QUERY_COUNT: Final = 600
DENSE_KINDS: Final = ("top 10", "tenant ==", "JSON document in 10 (Dify)")
BM25_KINDS: Final = ("BM25, 4 words", "BM25, 25 words")
HYBRID, TEXT_MATCH = "hybrid", "top 10 with `text_match`"
KINDS: Final = (*DENSE_KINDS, *BM25_KINDS, HYBRID, TEXT_MATCH)
OTHER_KIND_S: Final = 1 / len(KINDS)
REST_ROUNDS, ROUNDS_BEFORE_FLUSH, ROUNDS_AFTER_FLUSH = 2, 8, 3
FLUSH_ROUNDS: Final = 4
"""These have only the dense kinds, so that each of them meets what follows a flush."""

AT_REST: Final = "Chunks, {}: searches a second at rest"
UNDER_WRITES: Final = "Chunks, {}: searches a second under writes"
WORST_SECOND: Final = "Chunks, {}: in the worst second"
WRITE_MEDIAN, WRITE_P99 = "Chunks: a document's write, median, ms", "Chunks: a document's write, p99, ms"


class Document(NamedTuple):
    """The requests that write a document. `delete` is empty unless it replaces one."""

    delete: bytes
    insert: bytes


class Workload:
    """The chunks, and the requests that every server gets."""

    def __init__(self, path: Path) -> None:
        self.corpus = Corpus(path, ROW_COUNT, SPARE_COUNT)
        self.searches = _encode_searches(self.corpus)
        self._documents: list[Document] = []

    def list_documents(self, fields: Sequence[dict[str, Any]]) -> list[Document]:
        """Return the writes for a collection with these fields."""
        self._documents = self._documents or list(_encode_documents(self.corpus, fields))
        return self._documents


def _encode_searches(corpus: Corpus) -> dict[str, list[bytes]]:
    def encode_hybrid(call: Call) -> Any:
        parts = [build_search(call, limit=20), build_search(call, is_text=True, limit=20)]
        return Prepare.hybrid_search_request_with_ranker(
            CHUNKS, parts, RRFRanker(), 10, None, CONTENT, use_default_consistency=True
        )

    draw = Draw(corpus, "others")
    requests = {
        kind: [build_search(call, is_text=kind in BM25_KINDS) for call in draw_calls(corpus, kind, QUERY_COUNT)]
        for kind in (*DENSE_KINDS, *BM25_KINDS)
    }
    requests[TEXT_MATCH] = [
        build_search(draw.search(("text", "text_match", draw.words(1)))) for _ in range(QUERY_COUNT)
    ]
    requests[HYBRID] = [encode_hybrid(draw.search(words=10)) for _ in range(QUERY_COUNT)]
    return {kind: [request.SerializeToString() for request in requests[kind]] for kind in KINDS}


def _encode_documents(corpus: Corpus, fields: Sequence[dict[str, Any]]) -> Iterator[Document]:
    replaced = np.random.default_rng(5).permutation(corpus.document_count)
    for number in range(SPARE_COUNT // DOCUMENT_CHUNKS):
        rows = list(corpus.build_document(corpus.document_count + number))
        insert = Prepare.row_insert_param(CHUNKS, rows, "", fields, enable_dynamic=True)
        first = DOCUMENT_CHUNKS * replaced[number]
        keys = json.dumps(corpus.keys[first : first + DOCUMENT_CHUNKS])
        delete = milvus_pb2.DeleteRequest(collection_name=CHUNKS, expr=f"id in {keys}")
        yield Document(delete.SerializeToString() if number % 2 else b"", insert.SerializeToString())


class _Searcher:
    """Connections that have one search in flight at most."""

    def __init__(self, port: int, workload: Workload) -> None:
        self._messages = {kind: cycle(messages) for kind, messages in workload.searches.items()}
        self._other_kinds = cycle(KINDS)
        self._selector = selectors.DefaultSelector()
        self._free: dict[str, list[Connection]] = {}
        for method in ("Search", "HybridSearch"):
            free = self._free[method] = [Connection(port, method, "default") for _ in range(4 * CALLERS)]
            for connection in free:
                self._selector.register(connection.socket, selectors.EVENT_READ, (free, connection))

    def measure_rounds(self, kinds: Sequence[str], round_count: int, rates: defaultdict[str, list[float]]) -> None:
        """Give each kind a second in each round, and add its searches a second to `rates`."""
        for kind in round_count * list(kinds):
            rates[kind].append(self._measure_second(kind))

    def _measure_second(self, kind: str) -> float:
        other_due_s = start_s = time.monotonic()
        running_count = answered_count = 0
        while (now_s := time.monotonic()) < start_s + 1 or running_count:
            while now_s < start_s + 1 and running_count < CALLERS:
                self._send(kind, is_counted=True)
                running_count += 1
            if now_s >= other_due_s:
                self._send(next(self._other_kinds), is_counted=False)
                other_due_s = now_s + OTHER_KIND_S
            count = self._receive()
            running_count -= count
            answered_count += count
        return answered_count / (now_s - start_s)

    def _send(self, kind: str, *, is_counted: bool) -> None:
        connection = self._free["HybridSearch" if kind == HYBRID else "Search"].pop()
        connection.send(next(self._messages[kind]), is_counted, 0.0)
        connection.flush()

    def _receive(self) -> int:
        """Wait briefly, and return how many counted searches have been answered. Raises RuntimeError if one fails."""
        count = 0
        for key, _ in self._selector.select(OTHER_KIND_S):
            free, connection = key.data
            for reply in connection.receive():
                if not reply.is_ok:
                    raise RuntimeError(f"a search has failed: {reply.start!r}")
                free.append(connection)
                count += reply.tag
        return count

    def close(self) -> None:
        for key in self._selector.get_map().values():
            key.data[1].socket.close()
        self._selector.close()


def _write(channel: grpc.Channel, document: Document) -> None:
    for method, request in (("Delete", document.delete), ("Insert", document.insert)):
        if request:
            path = f"/milvus.proto.milvus.MilvusService/{method}"
            check_write(channel.unary_unary(path, None, milvus_pb2.MutationResult.FromString)(request))


def measure_chunks(server: MilvusServer, workload: Workload) -> dict[str, float]:
    """Measure a server that has loaded the workload's chunks."""
    documents = workload.list_documents(server.client.describe_collection(CHUNKS)["fields"])
    writes = (partial(_write, server.channel, document) for document in documents)
    at_rest, under_writes = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    with closing(_Searcher(server.port, workload)) as searcher, ThreadPoolExecutor(1) as flusher:
        searcher.measure_rounds(KINDS, 1, defaultdict(list))  # This loads the kernels and the indexes.
        server.wait_until_idle()
        searcher.measure_rounds(KINDS, REST_ROUNDS, at_rest)
        with pace_writes(writes, ROWS_PER_S / DOCUMENT_CHUNKS) as sent:
            searcher.measure_rounds(KINDS, ROUNDS_BEFORE_FLUSH, under_writes)
            flush = flusher.submit(server.client.flush, CHUNKS)
            searcher.measure_rounds(DENSE_KINDS, FLUSH_ROUNDS, under_writes)
            searcher.measure_rounds(KINDS, ROUNDS_AFTER_FLUSH, under_writes)
        flush.result()
    figures = {}
    for kind in KINDS:
        figures[AT_REST.format(kind)] = float(np.mean(at_rest[kind]))
        figures[UNDER_WRITES.format(kind)] = float(np.mean(under_writes[kind]))
        if kind in DENSE_KINDS:
            figures[WORST_SECOND.format(kind)] = min(under_writes[kind])
    figures[WRITE_MEDIAN], figures[WRITE_P99] = 1000 * np.quantile([write.result() for write in sent], (0.5, 0.99))
    return figures
