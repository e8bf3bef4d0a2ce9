"""Links the rows of a graph that a walk does not find by their own vectors.

In a tight cluster, all rows link to its few central ones, which overflow and drop most links back. So up to a quarter
of the cluster stays hidden, even if it was linked on the vectors. Checking every row adds a tenth to a build, so only a
graph with a crowded code (`sq8_fitness`) is repaired.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.index.calibrate import RANKS
from elanus.index.contract import Floats, Rows
from elanus.index.graphs.slack import first_ef, search_in_threads
from elanus.index.native.builder import Links
from elanus.index.native.graph import KernelGraph, Widths
from elanus.index.scan.faiss_kernels import FaissGraph, library
from elanus.model.types import Metric

CHECKED_ROWS: Final = 8192
"""The number of rows that are searched for at a time."""
ADDED_LINKS_MAX: Final = 4
"""The number of a hidden row's best hits that get a link to it, if they have a free slot."""


def link_hidden_rows(graph: FaissGraph, values: Floats, metric: Metric, copies: np.ndarray | None) -> None:
    """Search a faiss graph over `values` for each of its rows, and add links to those that are not found.

    `metric` is L2, or IP for unit vectors. `copies` is the bitmap of the rows that repeat a vector, which are reached
    through their original. The graph kernel must be ready.
    """
    faiss = library()
    slots = faiss.rev_swig_ptr(graph.hnsw.neighbors.data(), graph.hnsw.neighbors.size())
    links = Links(slots, faiss.vector_to_array(graph.hnsw.offsets).astype(np.int64), graph.hnsw.nb_neighbors(0))
    kernel_graph = KernelGraph.of(graph, graph.storage, metric, graph)
    assert kernel_graph is not None
    walk = kernel_graph.skipping(copies).walk(RANKS[0], None, Widths.fixed(first_ef(RANKS[0])))
    is_original = np.ones(len(values), np.bool_)
    if copies is not None:
        is_original = np.unpackbits(copies.view(np.uint8), count=len(values), bitorder="little") == 0
    originals = np.flatnonzero(is_original)
    for start in range(0, len(originals), CHECKED_ROWS):
        rows = originals[start : start + CHECKED_ROWS]
        hits = search_in_threads(walk, values[rows]).rows
        is_hidden = (hits != rows[:, None]).all(axis=1)
        for sources in hits[is_hidden, :ADDED_LINKS_MAX].T:
            is_linked = (sources >= 0) & is_original[sources]
            _append_links(links, sources[is_linked], rows[is_hidden][is_linked])


def _append_links(links: Links, sources: Rows, targets: Rows) -> None:
    """Link each of `sources` to its entry in `targets`, if it lacks that link and has a free slot on level 0."""
    present = links.slots[links.locate(sources)]
    order = np.flatnonzero((present != targets[:, None]).all(axis=1))
    order = order[sources[order].argsort(kind="stable")]
    sources = sources[order]
    earlier_counts = np.arange(len(sources)) - sources.searchsorted(sources)
    slots = (present[order] >= 0).sum(axis=1) + earlier_counts
    fits = slots < links.width
    links.slots[links.offsets[sources[fits]] + slots[fits]] = targets[order][fits]
