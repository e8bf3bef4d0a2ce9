"""USEARCH: the HNSW graph of the USearch library as an index type."""

import threading

import numpy as np
from usearch.index import Index, MetricKind

from elanus.index.contract import BestRows
from elanus.index.declaration import FLOAT_TYPES, Declaration
from elanus.index.parameters import IntegerParameter
from elanus.model.types import Metric

KINDS = {Metric.L2: MetricKind.L2sq, Metric.IP: MetricKind.IP, Metric.COSINE: MetricKind.Cos}
METRICS = {kind: metric for metric, kind in KINDS.items()}
EF_DEFAULT = 64


class Usearch(Declaration):
    name = "USEARCH"
    data_types = FLOAT_TYPES
    metrics = frozenset(KINDS)
    build_parameters = (IntegerParameter("M", low=2, high=128, default=16),)
    search_parameters = (IntegerParameter("ef", low=1, high=65_536),)

    def build(self, resolved, vectors, threads):
        kind, links = KINDS[resolved.metric], resolved.params["M"]
        graph = Index(ndim=vectors.shape[1], metric=kind, dtype="f32", connectivity=links)
        graph.add(np.arange(len(vectors)), vectors, threads=threads)
        return graph.save()

    def load(self, data):
        return UsearchIndex(data)


class UsearchIndex:
    index_type = "USEARCH"
    scores_exactly = True

    def __init__(self, data):
        header = Index.metadata(data)
        kind = header["kind_metric"]
        self.metric, self.dimension = METRICS[kind], header["dimensions"]
        self._graph = Index(ndim=self.dimension, metric=kind, dtype="f32", expansion_search=1)
        self._graph.view(data)
        self._data = data  # The graph does not keep the mapping alive.
        self._lock = threading.Lock()  # Elanus searches from several threads.
        self.row_count, self.size_bytes = len(self._graph), len(data)

    def search(self, queries, k, mask, params):
        # USearch takes neither a filter nor an `ef` per call, so fetch `ef` rows and filter them.
        count = min(self.row_count, max(k, params.get("ef", EF_DEFAULT)))
        distances = np.full((len(queries), k), np.inf, np.float32)
        rows = np.full((len(queries), k), -1, np.int64)
        for position, query in enumerate(queries):
            with self._lock:
                matches = self._graph.search(query, count, threads=1)
            keys = matches.keys.astype(np.int64)
            order = np.lexsort((keys, matches.distances))
            if mask is not None:
                order = order[mask.contains(keys[order])]
            best = order[:k]
            distances[position, : len(best)] = matches.distances[best]
            rows[position, : len(best)] = keys[best]
        return BestRows(distances if self.metric is Metric.L2 else 1 - distances, rows)

    def candidates(self, k, params):
        return k

    def params_for(self, k, rank, params):
        return {**params, "ef": max(params.get("ef", EF_DEFAULT), 4 * rank)}

    def cost_us(self, k, params):
        return 30 + max(k, params.get("ef", EF_DEFAULT)) * (1 + self.dimension / 100)
