"""The baseline: faiss in its own process, without a server, a protocol or storage.

Its index has the same parameters as every system's. Single searches and CPU time per query use one OpenMP thread. The
build and calls of 1,000 queries use all cores. Throughput with n clients uses n Python threads on one index.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import faiss as installed_faiss
import numpy as np

from bench.support.workload import Bools, Dataset, Floats, Ints, K
from bench.systems.client import EF_CONSTRUCTION, M, Timed

faiss: Any = installed_faiss
"""Untyped, because faiss's stubs lag behind its wrapper."""

CORES = len(os.sched_getaffinity(0))


@dataclass(frozen=True)
class Kernel:
    """The bare index's CPU ms per query and recall, by ef."""

    cpu_ms: dict[int, float]
    recall: dict[int, float]


def bare_graph(vectors: Floats) -> tuple[Any, float]:
    """Build an inner product HNSW on all cores. Return it and the elapsed seconds."""
    index = faiss.IndexHNSWFlat(vectors.shape[1], M, faiss.METRIC_INNER_PRODUCT)
    index.hnsw.efConstruction = EF_CONSTRUCTION
    faiss.omp_set_num_threads(CORES)
    began_s = time.perf_counter()
    index.add(vectors)
    return index, time.perf_counter() - began_s


class BareIndex:
    """An inner product HNSW on unit vectors, with row positions as keys."""

    version: str = faiss.__version__

    def __init__(self, data: Dataset) -> None:
        self._data = data
        self._index, self.build_s = bare_graph(data.vectors)

    def _search(self, queries: Floats, ef: int, selector: Any = None) -> Ints:
        params = faiss.SearchParametersHNSW(efSearch=ef, sel=selector)
        keys: Ints = self._index.search(queries, K, params=params)[1]
        return keys

    def ladder(self, efs: Sequence[int]) -> Kernel:
        """Measure the CPU time and recall of the timed queries, in one call, for each ef."""
        faiss.omp_set_num_threads(1)
        queries = self._data.queries[self._data.timed]
        cpu_ms: dict[int, float] = {}
        recall: dict[int, float] = {}
        for ef in efs:
            began_s = time.process_time()
            responses = self._search(queries, ef)
            cpu_ms[ef] = (time.process_time() - began_s) * 1000 / len(queries)
            recall[ef] = self._data.recall(responses)
        return Kernel(cpu_ms, recall)

    def search_singly(self, queries: Floats, ef: int, mask: Bools | None = None) -> Timed:
        """Time one query per call on one thread. `mask` selects the rows that may be returned."""
        faiss.omp_set_num_threads(1)
        bits = None if mask is None else np.packbits(mask, bitorder="little")
        selector = None if bits is None else faiss.IDSelectorBitmap(bits)
        seconds = np.empty(len(queries), dtype=np.float32)
        responses = np.empty((len(queries), K), dtype=np.int64)
        for row in range(len(queries)):
            began_s = time.perf_counter()
            responses[row] = self._search(queries[row : row + 1], ef, selector)[0]
            seconds[row] = time.perf_counter() - began_s
        return Timed(seconds, responses)

    def batch_rate(self, queries: Floats, ef: int, span_s: float) -> float:
        """Return the queries per second in calls of 1,000 queries on all cores."""
        faiss.omp_set_num_threads(CORES)
        block = queries[:1000]
        began_s = time.perf_counter()
        request = 0
        while time.perf_counter() - began_s < span_s:
            self._search(block, ef)
            request += len(block)
        return request / (time.perf_counter() - began_s)

    def rate(self, ef: int, threads: int, span_s: float) -> float:
        """Return the single queries per second of concurrent Python threads."""
        barrier = threading.Barrier(threads)
        rates: list[float] = []

        def call(first: int) -> None:
            faiss.omp_set_num_threads(1)
            queries = self._data.queries
            barrier.wait()
            began_s = time.perf_counter()
            request = 0
            while time.perf_counter() - began_s < span_s:
                at = (first + request) % len(queries)
                self._search(queries[at : at + 1], ef)
                request += 1
            rates.append(request / (time.perf_counter() - began_s))

        workers = [threading.Thread(target=call, args=(each * 100,)) for each in range(threads)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        return sum(rates)
