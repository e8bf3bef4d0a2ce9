"""The Python side of the graph kernel's build: fills a faiss HNSW index."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.native.language import address_of
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.calibrate import offset_of
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.duplicates import find_originals
from elanus.index.native.graph import KERNEL, SCRATCH_BYTES_MIN, link_fields, new_scratch, storage_fields
from elanus.index.native.structs import BYTES, PATH_LEVELS, Graph, Insertion
from elanus.index.progress import BuildProgress, report_progress
from elanus.index.scan.faiss_kernels import library, run_build_step
from elanus.model.types import Metric

LEVEL_SEED: Final = 2016
CHUNK_ROWS: Final = 32
"""The most rows that a thread takes at a time."""
ROUND_GROWTH: Final = 0.5
"""A round inserts this share of the rows that the graph has."""
FAR_SHARE, FAR_LINK_SHARE = 1 / 16, 3 / 4
"""The share of the rows that count as far along an offset, and the share of their links that may lead to each other."""
MERGED_ROWS: Final = 4096


def build_graph(index: Any, values: Floats, metric: Metric, threads: int) -> np.ndarray | None:
    """Add `values` to an empty, trained faiss HNSW index, over SQ8 codes or float32. The kernel must be ready.

    Only the first row with each vector is inserted. Returns the bitmap `structs.Graph.copies` of the others, or None if
    there are none. With one thread the graph is reproducible.

    By inner product, rows with a common offset would all link to the few that lie farthest along it, and queries
    without the offset would find nothing else. Shifting all rows changes no query's ranking, so they are linked as if
    centred. The farthest rows, where queries with the offset end up, also get their links among each other.
    """
    originals, offset = find_originals(values), offset_of(values, metric)
    is_copy = originals != np.arange(len(values))
    empty = library().clone_index(index)
    links = _link(index, values, metric, threads, is_copy, offset)
    if offset is not None:
        rows = np.flatnonzero(~is_copy)
        far = rows[np.argsort(-(values @ offset)[rows], kind="stable")[: math.ceil(FAR_SHARE * len(rows))]]
        # With a progress of its own, so that the build's does not start again.
        _merge_links(links, far, BuildProgress().run(_link, empty, values[far], metric, threads, is_copy[far], None))
    _chain_copies(links, originals)
    library().copy_array_to_vector(links.slots, index.hnsw.neighbors)
    index.storage.add(values)
    if not is_copy.any():
        return None
    return np.packbits(np.pad(is_copy, (0, 64 - len(values) % 64)), bitorder="little").view(np.int64)


class _Links(NamedTuple):
    """All `slots` of a graph, int32. Each row's first `width` from its offset on are its links on level 0."""

    slots: np.ndarray
    offsets: Rows
    width: int

    def locate(self, rows: Rows) -> Rows:
        """Return the positions (rows, width) of these rows' links on level 0."""
        return self.offsets[rows, None] + np.arange(self.width)


def _link(index: Any, values: Floats, metric: Metric, threads: int, is_copy: Bools, origin: Floats | None) -> _Links:
    """Lay out the levels of an empty index, and return the links of its originals."""
    levels, order = _lay_out_levels(index.hnsw, is_copy)
    offsets = library().vector_to_array(index.hnsw.offsets).astype(np.int64)
    slots = _aligned(np.int32, int(offsets[-1]))
    slots[:] = -1
    index.ntotal = len(values)
    _Build(index, values, link_fields(index, metric) | {"links": address_of(slots)}, levels, threads, origin).run(order)
    return _Links(slots, offsets, index.hnsw.nb_neighbors(0))


def _merge_links(links: _Links, rows: Rows, among: _Links) -> None:
    """Give these rows the first links of a graph `among` them, and keep as many of their own as then fit."""
    for start in range(0, len(rows), MERGED_ROWS):
        some = np.arange(start, min(start + MERGED_ROWS, len(rows)))
        positions = links.locate(rows[some])
        added = among.slots[among.locate(some)[:, : int(FAR_LINK_SHARE * links.width)]]
        merged = np.concatenate((np.where(added < 0, -1, rows[added]), links.slots[positions]), axis=1)
        order = np.argsort(merged, axis=1, kind="stable")
        ascending = np.take_along_axis(merged, order, axis=1)
        ascending[:, 1:][ascending[:, 1:] == ascending[:, :-1]] = -1
        np.put_along_axis(merged, order, ascending, axis=1)
        first = np.argsort(merged < 0, axis=1, kind="stable")[:, : links.width]
        links.slots[positions] = np.take_along_axis(merged, first, axis=1)


def _chain_copies(links: _Links, originals: Rows) -> None:
    """Put a link to the next row with the same vector before each row's links. faiss follows it like any other."""
    grouped = np.argsort(originals, kind="stable")
    has_next = np.flatnonzero(originals[grouped[:-1]] == originals[grouped[1:]])
    rows = grouped[has_next]
    starts = links.offsets[rows[originals[rows] == rows]]
    for slot in range(links.width - 1, 0, -1):
        links.slots[starts + slot] = links.slots[starts + slot - 1]
    links.slots[links.offsets[rows]] = grouped[has_next + 1]


class _Build:
    """The memory of a build. It encodes the rows into an array of its own, which is aligned and gets huge pages."""

    def __init__(
        self,
        index: Any,
        values: Floats,
        fields: dict[str, float],
        levels: np.ndarray,
        threads: int,
        origin: Floats | None,
    ) -> None:
        self._values, self._levels, self._threads = values, levels, threads
        self._inserted = self._total = 0
        self._ef = min(index.hnsw.efConstruction, len(values))
        self._locks, self._terms = np.zeros(len(values), np.uint8), np.empty(len(values), np.float32)
        stored = storage_fields(index.storage)
        assert stored is not None
        self._rows: np.ndarray = values
        if stored["encoding"] == BYTES:
            self._rows = _aligned(np.uint8, len(values) * int(stored["row_bytes"]))
            index.storage.sa_encode(values, codes=self._rows.reshape(len(values), -1))
        terms = address_of(self._terms) if stored["encoding"] == BYTES or origin is not None else 0
        self._graph = Graph.packed(**fields | stored | {"rows": address_of(self._rows), "terms": terms})
        if terms:
            KERNEL.entries["fill_terms"](self._graph, np.zeros(index.d, np.float32) if origin is None else origin)

    def run(self, order: Rows) -> None:
        """Insert the rows in this order, of which the first is the entry point.

        The rows of the upper levels go first. The others follow in rounds of random rows, so that early rows make the
        long links. Within a round they are ordered by their way down the upper levels: consecutive insertions then read
        mostly the same rows, which stay in the CPU's cache.
        """
        self._total = len(order)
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
            report_progress(partial(_share_inserted, before, taken, len(rows), self._total))
        run_build_step(partial(run_in_threads, [partial(_take_rows, insertion)] * self._threads), self._values)


def _share_inserted(before: int, taken: np.ndarray, round_rows: int, row_count: int) -> float:
    return (before + min(int(taken[0]), round_rows)) / row_count


def _lay_out_levels(links: Any, is_copy: Bools) -> tuple[np.ndarray, Rows]:
    """Draw each row's levels into faiss's structure. Return their counts, and the originals shuffled, highest first."""
    faiss, rng = library(), np.random.default_rng(LEVEL_SEED)
    slots = faiss.vector_to_array(links.cum_nneighbor_per_level)
    tops = np.searchsorted(np.cumsum(faiss.vector_to_array(links.assign_probas)), rng.random(len(is_copy)))
    tops[is_copy] = 0
    levels = np.minimum(tops + 1, len(slots) - 1).astype(np.int32)
    order = rng.permutation(np.flatnonzero(~is_copy))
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
