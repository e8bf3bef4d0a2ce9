"""The Python side of the graph kernel's build: fills a faiss HNSW index."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final

import numpy as np

from elanus.base.native.language import address_of
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.contract import Floats, Rows
from elanus.index.native.graph import KERNEL, SCRATCH_BYTES_MIN, link_fields, new_scratch, storage_fields
from elanus.index.native.structs import BYTES, PATH_LEVELS, Graph, Insertion
from elanus.index.progress import report_progress
from elanus.index.scan.faiss_kernels import library, run_build_step
from elanus.model.types import Metric

LEVEL_SEED: Final = 2016
CHUNK_ROWS: Final = 32
"""The most rows that a thread takes at a time."""
ROUND_GROWTH: Final = 0.5
"""A round inserts this share of the rows that the graph has."""


def build_graph(index: Any, values: Floats, metric: Metric, threads: int) -> None:
    """Add `values` to an empty, trained faiss HNSW index, over SQ8 codes or float32. The kernel must be ready.

    The rows of the upper levels go first. The others follow in rounds of random rows, so that early rows make the long
    links. Within a round they are ordered by their way down the upper levels: consecutive insertions then read mostly
    the same rows, which stay in the CPU's cache. With one thread the graph is reproducible.
    """
    levels, order = _lay_out_levels(index.hnsw, len(values))
    links = _aligned(np.int32, int(index.hnsw.offsets.at(len(values))))
    links[:] = -1
    index.ntotal = len(values)
    fields = link_fields(index, metric) | {"links": address_of(links)}
    _Build(index, values, fields, levels, threads).run(order)
    library().copy_array_to_vector(links, index.hnsw.neighbors)
    index.storage.add(values)


class _Build:
    """The memory of a build. It encodes the rows into an array of its own, which is aligned and gets huge pages."""

    def __init__(self, index: Any, values: Floats, fields: dict[str, float], levels: np.ndarray, threads: int) -> None:
        self._values, self._levels, self._threads = values, levels, threads
        self._inserted = 0
        self._ef = min(index.hnsw.efConstruction, len(values))
        self._locks, self._terms = np.zeros(len(values), np.uint8), np.empty(len(values), np.float32)
        stored = storage_fields(index.storage)
        assert stored is not None
        self._rows: np.ndarray = values
        if stored["encoding"] == BYTES:
            self._rows = _aligned(np.uint8, len(values) * int(stored["row_bytes"]))
            index.storage.sa_encode(values, codes=self._rows.reshape(len(values), -1))
        terms = address_of(self._terms) if stored["encoding"] == BYTES else 0
        self._graph = Graph.packed(**fields | stored | {"rows": address_of(self._rows), "terms": terms})
        if terms:
            KERNEL.entries["fill_terms"](self._graph)

    def run(self, order: Rows) -> None:
        """Insert the rows in this order, of which the first is the entry point."""
        done = max(1, int(np.count_nonzero(self._levels > 1)))
        self._in_threads(order[1:done], 1, 0)
        while done < len(order):
            rows = order[done : done + math.ceil(done * ROUND_GROWTH)]
            paths = np.zeros((len(rows), PATH_LEVELS), np.int32)
            chunk = max(1, min(CHUNK_ROWS, done // (CHUNK_ROWS * self._threads)))
            self._in_threads(rows, chunk, address_of(paths))
            self._in_threads(rows[np.lexsort(paths.T)], chunk, 0)
            done += len(rows)

    def _in_threads(self, rows: Rows, chunk: int, paths: int) -> None:
        arrays = {"graph": self._graph, "levels": self._levels, "locks": self._locks, "rows": rows}
        addresses = {name: address_of(array) for name, array in arrays.items()}
        insertion = Insertion.packed(**addresses, count=len(rows), chunk=chunk, ef=self._ef, paths=paths)
        if not paths:
            before, taken = self._inserted, insertion.view(np.int64)[:1]
            self._inserted += len(rows)
            report_progress(partial(_share_inserted, before, taken, len(rows), len(self._values)))
        run_build_step(partial(run_in_threads, [partial(_take_rows, insertion)] * self._threads), self._values)


def _share_inserted(before: int, taken: np.ndarray, round_rows: int, row_count: int) -> float:
    return (before + min(int(taken[0]), round_rows)) / row_count


def _lay_out_levels(links: Any, row_count: int) -> tuple[np.ndarray, Rows]:
    """Draw each row's levels into faiss's structure. Return their counts, and the rows shuffled, highest first."""
    faiss, rng = library(), np.random.default_rng(LEVEL_SEED)
    slots = faiss.vector_to_array(links.cum_nneighbor_per_level)
    tops = np.searchsorted(np.cumsum(faiss.vector_to_array(links.assign_probas)), rng.random(row_count))
    levels = np.minimum(tops + 1, len(slots) - 1).astype(np.int32)
    order = rng.permutation(row_count)
    order = order[np.argsort(-levels[order], kind="stable")]
    faiss.copy_array_to_vector(levels, links.levels)
    faiss.copy_array_to_vector(np.concatenate(([0], np.cumsum(slots[levels]))).astype(np.uint64), links.offsets)
    links.entry_point, links.max_level = int(order[0]), int(levels[order[0]]) - 1
    return levels, order


def _aligned(dtype: type[np.generic], count: int) -> np.ndarray:
    """Return an uninitialized array that starts at a cache line."""
    size = count * np.dtype(dtype).itemsize
    raw = np.empty(size + 64, np.uint8)
    return raw[-address_of(raw) % 64 :][:size].view(dtype)


def _take_rows(insertion: np.ndarray) -> None:
    size = SCRATCH_BYTES_MIN
    while size := -KERNEL.entries["insert"](new_scratch(size), insertion):
        pass
