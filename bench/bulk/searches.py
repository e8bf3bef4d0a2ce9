"""Batches of searches, beside NumPy and faiss on one thread."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

import faiss
import msgspec
import numpy as np

from bench.bulk.cases import BUCKETS, CONNECT, REST, Call, Case, Costs, Fixtures, encode_json
from bench.support.workload import TIE_EPSILON, Floats, Ints
from elanus.nodes.query.index_files import VERIFY_DELAY_S

NUMPY, FAISS = "NumPy", "faiss"
PRODUCT_FLOATS_MAX: Final = 1 << 25
"""The most scores that NumPy computes at a time."""
CHECKED_QUERIES: Final = 200
"""The number of queries whose hits are compared with the true ones."""
EFS: Final = (10, 12, 14, 17, 20, 24, 28, 34, 40, 48, 56, 68, 80, 96, 128, 160, 200, 256, 512)
PLATEAU_MARGIN: Final = 0.005
"""faiss need not come closer than this to its own best recall. Elanus may have scanned, which no walk matches."""
RESCORED_FACTOR: Final = 1.5
"""faiss rescores this multiple of k."""
NARROW_CODES: Final = {"float16": "SQfp16", "bfloat16": "SQbf16", "int8": "SQ8"}


class Search(NamedTuple):
    """One request. With `is_filtered`, 1 % of the rows pass."""

    label: str
    index_type: str
    query_count: int
    k: int
    is_filtered: bool = False


GRAPH: Final = Search("Graph, top 10 of 1,000 queries", "AUTOINDEX", 1000, 10)
FILTERED: Final = Search("1 % pass, top 10 of 1,000 queries", "FLAT", 1000, 10, is_filtered=True)
DEEP: Final = Search("Exact, top 1,000 of 100 queries", "FLAT", 100, 1000)
SINGLE: Final = Search("Exact, top 10 of one query", "FLAT", 1, 10)
SEARCHES: Final = (GRAPH, FILTERED, DEEP, Search("Exact, top 10 of 100 queries", "FLAT", 100, 10), SINGLE)


def measure_search(fixtures: Fixtures, search: Search, case: Case) -> Costs:
    """Measure a search and its peers. Raises RuntimeError if an exact search misses a row."""
    queries = fixtures.make_queries(case)[: search.query_count]
    call = prepare_call(fixtures, search, case, queries)
    call()
    if search.index_type != "FLAT" or case.vector_type == "int8":  # A graph is scanned until its file is verified.
        time.sleep(VERIFY_DELAY_S)
        fixtures.server.wait_until_idle()
    units, unit_queries = _normalize(fixtures.make_vectors(case)), _normalize(queries)
    hits: Any = prepare_call(fixtures, search, replace(case, client=CONNECT), queries[:CHECKED_QUERIES])()
    recall = Recall(units, unit_queries, search)
    reached = recall.measure(np.array([one.ids for one in hits]))
    if search.index_type != "FLAT":
        peers: Mapping[str, Call] = {FAISS: _prepare_graph(fixtures, search, case, reached)}
    elif reached == 1:
        peers = _prepare_scans(units, unit_queries, search, case)
    else:
        raise RuntimeError(f"{search.label}, {case.label}: the recall is {reached}")
    if case.client == REST:  # The peers get their queries as JSON too.
        decode = partial(msgspec.json.decode, encode_json(queries), type=list[list[float]])
        peers = {f"msgspec, {name}": partial(_call_both, decode, peer) for name, peer in peers.items()}
    return fixtures.compare(call, peers)


def _call_both(first: Call, second: Call) -> None:
    first()
    second()


def prepare_call(fixtures: Fixtures, search: Search, case: Case, queries: np.ndarray) -> Call:
    """Return a function that sends the search through the case's client."""
    name = fixtures.find_collection(case, search.index_type)
    condition = "bucket == 0" if search.is_filtered else ""
    if case.client == REST:
        body = {"collectionName": name, "data": queries, "filter": condition, "limit": search.k}
        return partial(fixtures.post, "entities/search", encode_json(body))
    params = {"params": {"target_recall": 1}} if case.vector_type == "int8" and search.index_type == "FLAT" else {}
    return partial(fixtures.find_client(case).search, name, list(queries), condition, search.k, search_params=params)


class Recall:
    """Compares hits with the true ones. A row that ties with the k-th best is correct."""

    def __init__(self, vectors: Floats, queries: Floats, search: Search) -> None:
        self._scores = queries[:CHECKED_QUERIES] @ vectors.T
        if search.is_filtered:
            self._scores[:, np.arange(len(vectors)) % BUCKETS > 0] = -np.inf
        self._least = np.partition(self._scores, -search.k)[:, -search.k, None] - TIE_EPSILON

    def measure(self, keys: Ints) -> float:
        """Return the recall of the first queries' hits (`CHECKED_QUERIES`, k)."""
        return float(np.mean(np.take_along_axis(self._scores, keys, 1) >= self._least))


def _normalize(vectors: np.ndarray) -> Floats:
    units = vectors.astype(np.float32)
    faiss.normalize_L2(units)
    return units


def _prepare_graph(fixtures: Fixtures, search: Search, case: Case, recall_min: float) -> Call:
    """Return faiss's search of Elanus's own graph, with rescoring, at the least `ef` that reaches the recall."""
    wide = replace(case, vector_type="float32")
    vectors, queries = fixtures.make_vectors(wide), fixtures.make_queries(wide)[: search.query_count]
    graph: Any = fixtures.map_graph(case)
    index: Any = faiss.IndexRefineFlat(graph, faiss.swig_ptr(vectors))
    index.k_factor = RESCORED_FACTOR
    recall = Recall(vectors, queries, search)

    def reach(ef: int) -> float:
        graph.hnsw.efSearch = ef
        return recall.measure(index.search(queries[:CHECKED_QUERIES], search.k)[1])

    recall_min = min(recall_min, reach(EFS[-1]) - PLATEAU_MARGIN)
    graph.hnsw.efSearch = next(ef for ef in EFS if reach(ef) >= recall_min)
    return partial(index.search, queries, search.k)


def _prepare_scans(vectors: Floats, queries: Floats, search: Search, case: Case) -> dict[str, Call]:
    """Return the peers' exact searches of unit vectors. A batch is left to NumPy, whose BLAS is newer than faiss's."""
    k = search.k
    buckets = np.arange(len(vectors)) % BUCKETS

    def select() -> Floats:
        return vectors[buckets == 0] if search.is_filtered else vectors

    peers: dict[str, Call] = {NUMPY: lambda: _search_with_numpy(select(), queries, k)}
    if search.query_count > 1:
        return peers
    peers[FAISS] = lambda: faiss.knn(queries, select(), k, faiss.METRIC_INNER_PRODUCT)
    if codes := NARROW_CODES.get(case.vector_type):
        narrow: Any = faiss.index_factory(case.dimension, codes, faiss.METRIC_INNER_PRODUCT)
        narrow.train(vectors)
        narrow.add(vectors)
        peers[f"{FAISS}'s {codes}"] = partial(narrow.search, queries, k)
    return peers


def _search_with_numpy(vectors: Floats, queries: Floats, k: int) -> list[tuple[Ints, Floats]]:
    """Return the sorted rows and scores (queries, k) of each block of queries."""
    step = PRODUCT_FLOATS_MAX // len(vectors)
    results = []
    for start in range(0, len(queries), step):
        scores = queries[start : start + step] @ vectors.T
        rows = np.argpartition(scores, -k)[:, -k:]
        scores = np.take_along_axis(scores, rows, 1)
        order = np.argsort(-scores)
        results.append((np.take_along_axis(rows, order, 1), np.take_along_axis(scores, order, 1)))
    return results
