"""The Python side of the graph kernel's build: fills a faiss HNSW index."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.native.language import address_of
from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.calibrate import offset_of
from elanus.index.contract import Bools, Floats, Rows
from elanus.index.duplicates import find_originals
from elanus.index.native.graph import KERNEL, SCRATCH_BYTES_MIN, link_fields, new_scratch, storage_fields
from elanus.index.native.structs import BYTES, PATH_LEVELS, Graph, Insertion
from elanus.index.progress import BuildProgress, report_progress
from elanus.index.scan.faiss_kernels import FaissGraph, library, run_build_step
from elanus.model.types import Metric

LEVEL_SEED: Final = 2016
CHUNK_ROWS: Final = 32
"""The most rows that a thread takes at a time."""
STEP_ROWS_PER_THREAD: Final = 2048
"""The most rows that one step of a build inserts on each of its threads, which takes about a second."""
ROUND_GROWTH: Final = 0.5
"""A round inserts this share of the rows that the graph has."""
FAR_SHARE, FAR_LINK_SHARE = 1 / 16, 3 / 4
"""The share of the rows that count as far along an offset, and the share of their links that may lead to each other."""
MERGED_ROWS: Final = 4096
COUNTED_ROWS: Final = 65536
KEPT_LINK_SHARE_MIN: Final = 0.5
"""A row of a base that keeps less of its links, or of the links to it, is inserted again."""


class BaseGraph(NamedTuple):
    """A faiss HNSW index of the same degree, whose links a build starts from. Nothing else is taken from it.

    `new_rows` gives each of its rows the original that has the same vector now, or -1. No original occurs twice.
    """

    graph: FaissGraph
    new_rows: Rows


def build_graph(
    index: FaissGraph, values: Floats, metric: Metric, threads: int, base: BaseGraph | None = None
) -> np.ndarray | None:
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
    far = np.empty(0, np.int64)
    if offset is not None:
        rows = np.flatnonzero(~is_copy)
        far = rows[np.argsort(-(values @ offset)[rows], kind="stable")[: math.ceil(FAR_SHARE * len(rows))]]
    if base is not None:
        base = _without_rows_to_insert(base, far)
    links = _link(index, values, metric, threads, is_copy, offset, base)
    if len(far):
        # With a progress of its own, so that the build's does not start again.
        _merge_links(links, far, BuildProgress().run(_link, empty, values[far], metric, threads, is_copy[far], None))
    chain_copies(links, originals)
    library().copy_array_to_vector(links.slots, index.hnsw.neighbors)
    index.storage.add(values)
    return pack_bitmap(is_copy) if is_copy.any() else None


def build_vamana(index: FaissGraph, points: Floats, entry: int, degree: int, threads: int) -> np.ndarray:
    """Return the links (n, degree) of distinct points by L2, padded with -1. The kernel must be ready.

    `index` is an empty, trained faiss HNSW index. It gives the encoding, the search list's size, and a row's slots.
    """
    width, rows = index.hnsw.nb_neighbors(0), np.arange(len(points))
    slots, offsets = _aligned(np.int32, len(points) * width), rows * width
    slots[:] = -1
    fields = link_fields(index, Metric.L2) | {"links": address_of(slots), "offsets": address_of(offsets)}
    fields |= {"entry": entry, "top_level": 0, "row_count": len(points), "vamana_degree": degree}
    build = _Build(index, points, fields, np.ones(len(points), np.int32), threads, None)
    build.insert(np.random.default_rng(LEVEL_SEED).permutation(rows[rows != entry]))
    build.prune(rows)
    return slots.reshape(-1, width)[:, :degree]


def pack_bitmap(is_set: Bools) -> np.ndarray:
    """Return flags (n,) as the kernel's bitmap, int64 (n // 64 + 1,)."""
    return np.packbits(np.pad(is_set, (0, 64 - len(is_set) % 64)), bitorder="little").view(np.int64)


class Links(NamedTuple):
    """All `slots` of a graph, int32. Each row's first `width` from its offset on are its links on level 0."""

    slots: np.ndarray
    offsets: Rows
    width: int

    def locate(self, rows: Rows) -> Rows:
        """Return the positions (rows, width) of these rows' links on level 0."""
        return self.offsets[rows, None] + np.arange(self.width)


def _without_rows_to_insert(base: BaseGraph, far: Rows) -> BaseGraph | None:
    """Remove the rows from a base whose links cannot be repaired. Return None if none is left.

    A repair looks only two hops ahead, so it may isolate a row that has lost most of its neighbours. The `far` rows
    would lose more of their own links with each `_merge_links`.
    """
    faiss, old = library(), base.graph.hnsw
    slots = faiss.rev_swig_ptr(old.neighbors.data(), old.neighbors.size())
    links = Links(slots, faiss.vector_to_array(old.offsets).astype(np.int64), old.nb_neighbors(0))
    is_kept = base.new_rows >= 0
    # A link that stays counts for a row, and a lost one against it.
    weights = np.where(is_kept, 1 - KEPT_LINK_SHARE_MIN, -KEPT_LINK_SHARE_MIN)
    outgoing, incoming = np.zeros(len(is_kept)), np.zeros(len(is_kept))
    for start in range(0, len(is_kept), COUNTED_ROWS):
        rows = np.arange(start, min(start + COUNTED_ROWS, len(is_kept)))
        targets = links.slots[links.locate(rows)]
        is_link = targets >= 0
        outgoing[rows] = (weights[targets] * is_link).sum(axis=1)
        incoming += np.bincount(targets[is_link], np.repeat(weights[rows], is_link.sum(axis=1)), len(is_kept))
    is_kept &= (outgoing >= 0) & (incoming >= 0) & ~np.isin(base.new_rows, far)
    return BaseGraph(base.graph, np.where(is_kept, base.new_rows, -1)) if is_kept.any() else None


def _link(
    index: FaissGraph,
    values: Floats,
    metric: Metric,
    threads: int,
    is_copy: Bools,
    origin: Floats | None,
    base: BaseGraph | None = None,
) -> Links:
    """Lay out the levels of an empty index, and return the links of its originals."""
    levels, order = _lay_out_levels(index.hnsw, is_copy, base)
    offsets = library().vector_to_array(index.hnsw.offsets).astype(np.int64)
    slots = _aligned(np.int32, int(offsets[-1]))
    slots[:] = -1
    index.ntotal = len(values)
    build = _Build(index, values, link_fields(index, metric) | {"links": address_of(slots)}, levels, threads, origin)
    if base is not None:
        build.copy_links(base, metric)
    build.insert(order)
    return Links(slots, offsets, index.hnsw.nb_neighbors(0))


def _merge_links(links: Links, rows: Rows, among: Links) -> None:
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


def chain_copies(links: Links, originals: Rows) -> None:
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
        index: FaissGraph,
        values: Floats,
        fields: dict[str, float],
        levels: np.ndarray,
        threads: int,
        origin: Floats | None,
    ) -> None:
        self._values, self._levels, self._threads = values, levels, threads
        self._inserted = self._total = 0
        self._start_count = 1
        """The rows that need no insertion: the entry point, or those of a base."""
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

    def copy_links(self, base: BaseGraph, metric: Metric) -> None:
        """Give the rows of a base their links, with those to removed rows replaced."""
        rows = np.flatnonzero(base.new_rows >= 0)
        self._start_count = len(rows)
        arrays = {
            "graph": self._graph,
            "base": Graph.packed(**link_fields(base.graph, metric)),
            "levels": library().vector_to_array(base.graph.hnsw.levels),
            "new_rows": base.new_rows,
            "rows": rows,
        }
        addresses = {name: address_of(array) for name, array in arrays.items()}
        self._run(Insertion.packed(**addresses, count=len(rows), chunk=CHUNK_ROWS))

    def insert(self, order: Rows) -> None:
        """Insert these rows, which are ordered by their levels, highest first.

        The rows of the upper levels go first. The others follow in rounds of random rows, so that early rows make the
        long links. Within a round they are ordered by their way down the upper levels: consecutive insertions then read
        mostly the same rows, which stay in the CPU's cache.
        """
        self._total = len(order)
        done = int(np.count_nonzero(self._levels[order] > 1))
        self._in_threads(order[:done], 1)
        while done < len(order):
            linked = self._start_count + done
            rows = order[done : done + math.ceil(linked * ROUND_GROWTH)]
            paths = np.zeros((len(rows), PATH_LEVELS), np.int32)
            chunk = max(1, min(CHUNK_ROWS, linked // (CHUNK_ROWS * self._threads)))
            self._in_threads(rows, chunk, paths)
            self._in_threads(rows[np.lexsort(paths.T)], chunk)
            done += len(rows)

    def prune(self, rows: Rows) -> None:
        """Leave these rows of a Vamana graph no more links than its degree."""
        addresses = {"graph": address_of(self._graph), "rows": address_of(rows)}
        self._run(Insertion.packed(**addresses, count=len(rows), chunk=CHUNK_ROWS))

    def _in_threads(self, rows: Rows, chunk: int, paths: np.ndarray | None = None) -> None:
        """Insert these rows, or only locate them if `paths` (rows, PATH_LEVELS) is given to receive the result."""
        step_rows = STEP_ROWS_PER_THREAD * self._threads
        for start in range(0, len(rows), step_rows):
            some = rows[start : start + step_rows]
            arrays = {"graph": self._graph, "levels": self._levels, "locks": self._locks, "rows": some}
            if paths is not None:
                arrays["paths"] = paths[start:]
            addresses = {name: address_of(array) for name, array in arrays.items()}
            insertion = Insertion.packed(**addresses, count=len(some), chunk=chunk, ef=self._ef)
            if paths is None:
                before, taken = self._inserted, insertion.view(np.int64)[:1]
                self._inserted += len(some)
                report_progress(partial(_share_inserted, before, taken, len(some), self._total))
            self._run(insertion)

    def _run(self, insertion: np.ndarray) -> None:
        def run() -> None:
            run_in_threads([partial(run_insertion, insertion)] * LONG_WORK.limit_threads(self._threads))

        run_build_step(run, self._values)


def _share_inserted(before: int, taken: np.ndarray, round_rows: int, row_count: int) -> float:
    return (before + min(int(taken[0]), round_rows)) / row_count


def _lay_out_levels(links: Any, is_copy: Bools, base: BaseGraph | None) -> tuple[np.ndarray, Rows]:
    """Draw each row's levels into faiss's structure, or take them from the base, and choose the entry point.

    Returns their counts, and the rows to insert: shuffled, but highest first.
    """
    faiss, rng = library(), np.random.default_rng(LEVEL_SEED)
    slots = faiss.vector_to_array(links.cum_nneighbor_per_level)
    tops = np.searchsorted(np.cumsum(faiss.vector_to_array(links.assign_probas)), rng.random(len(is_copy)))
    tops[is_copy] = 0
    levels = np.minimum(tops + 1, len(slots) - 1).astype(np.int32)
    order = rng.permutation(np.flatnonzero(~is_copy))
    order = order[np.argsort(-levels[order], kind="stable")]
    linked = order[:1]
    if base is not None:
        is_kept = base.new_rows >= 0
        linked = base.new_rows[is_kept]
        levels[linked] = faiss.vector_to_array(base.graph.hnsw.levels)[is_kept]
    entry = int(linked[levels[linked].argmax()])
    levels[entry] = levels.max()  # An insertion starts on the top level, which may be a new row's.
    faiss.copy_array_to_vector(levels, links.levels)
    faiss.copy_array_to_vector(np.concatenate(([0], np.cumsum(slots[levels]))).astype(np.uint64), links.offsets)
    links.entry_point, links.max_level = entry, int(levels[entry]) - 1
    return levels, order[~np.isin(order, linked)]


def _aligned(dtype: type[np.generic], count: int) -> np.ndarray:
    """Return an uninitialized array that starts at a cache line."""
    size = count * np.dtype(dtype).itemsize
    raw = np.empty(size + 64, np.uint8)
    return raw[-address_of(raw) % 64 :][:size].view(dtype)


def run_insertion(insertion: np.ndarray) -> None:
    """Work on a packed `Insertion` until none of its rows is left. Several threads may do so at once."""
    size = SCRATCH_BYTES_MIN
    while size := -KERNEL.entries["insert"](new_scratch(size), insertion):
        pass
