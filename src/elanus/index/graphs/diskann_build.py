"""Builds the DISKANN graph: Vamana over deduplicated vectors, numbered in the order that searches visit them.

Duplicate vectors would prune each other out of the graph (a neighbour at distance 0 excludes any second one), so they
become one node with several rows. Nodes are numbered breadth-first from the entry point, the node nearest the mean. The
first nodes are thus the ones every search reads, and neighbours are close together on disk.
"""

from __future__ import annotations

import math
from functools import partial
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.array_types import Ints32
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.calibrate import SPOT_CHECK_QUERIES, sample_dense
from elanus.index.contract import Bytes, Floats, Rows
from elanus.index.duplicates import find_originals
from elanus.index.graphs.diskann_layout import Adjacency
from elanus.index.graphs.hnsw import BYTES, create_empty_graph
from elanus.index.graphs.sq8_fitness import sq8_ranks_well, would_crowd_code
from elanus.index.native.builder import build_vamana
from elanus.index.native.graph import KERNEL, KERNEL_ROWS_MIN
from elanus.index.scan.faiss_kernels import FaissGraph, fill_graph, library, threads_set
from elanus.model.types import Metric

SLACK: Final = 1.3
"""The factor by which a node's neighbour list may exceed its final degree before it is pruned.

It is unrelated to the slack of a graph search (`graphs.slack`).
"""
SEED: Final = 20_190_908
HASHED_ROWS: Final = 8192
"""The batch size, in rows, for PQ encoding and for finding the row nearest the mean."""

CODE_VALUES: Final = 256
"""The number of centroids in each PQ codebook."""
TRAINED_ROWS_MAX: Final = 64 * CODE_VALUES
"""The most rows on which the PQ codebooks are trained."""
TRAINING_ROUNDS: Final = 12
"""The number of k-means iterations that train a PQ codebook."""
FAST_KMEANS_FLOATS: Final = 128_000
"""The training sample size, in floats per PQ codebook, from which faiss's k-means runs ten times faster per float."""
SAMPLE_COPIES_MAX: Final = 8
"""The most times that a small PQ training sample is repeated to enlarge it.

Repeating pays because faiss's k-means is much faster from a certain sample size on (`FAST_KMEANS_FLOATS`).
"""


class DistinctVectors(NamedTuple):
    """Deduplicated vectors. Vector i represents the ascending rows `rows[starts[i]:starts[i + 1]]`."""

    vectors: Floats
    rows: Ints32
    starts: Rows


class Codes(NamedTuple):
    """Product quantization (Jégou et al. 2011): `codebooks` float32 (m, 256, dim / m) and `codes` uint8 (n, m).

    Vectors are zero-padded and split into m subvectors, each encoded as the nearest of 256 centroids.
    """

    codebooks: Floats
    codes: Bytes


def distinct(vectors: Floats) -> DistinctVectors:
    """Deduplicate the vectors, keeping the order of first occurrence."""
    firsts, counts = np.unique(originals := find_originals(vectors), return_counts=True)
    starts = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    return DistinctVectors(vectors[firsts], np.argsort(originals, kind="stable").astype(np.int32), starts)


def encode(vectors: Floats, part_count: int, threads: int) -> Codes:
    """Train the PQ codebooks on a sample and encode all vectors.

    Subspaces are independent, so they are split across threads; faiss's own threads would synchronize every iteration.
    """
    width = -(-vectors.shape[1] // part_count)
    step = max(1, len(vectors) // TRAINED_ROWS_MAX)
    sample = _pad(vectors[::step][:TRAINED_ROWS_MAX], width * part_count)
    sample = np.resize(sample, (max(len(sample), CODE_VALUES), sample.shape[1]))
    books = np.empty((part_count, CODE_VALUES, width), np.float32)
    codes = np.empty((len(vectors), part_count), np.uint8)

    def fill(begin: int, end: int) -> None:
        columns = slice(begin * width, end * width)
        with threads_set(1):
            quantizer = _train(sample[:, columns], end - begin)
            centroids = library().vector_to_array(quantizer.centroids)
            books[begin:end] = centroids.reshape(end - begin, CODE_VALUES, width)
            for start in range(0, len(vectors), HASHED_ROWS):
                block = _pad(vectors[start : start + HASHED_ROWS], width * part_count)[:, columns]
                codes[start : start + HASHED_ROWS, begin:end] = quantizer.compute_codes(np.ascontiguousarray(block))

    run_in_threads([partial(fill, *span) for span in _spans(np.linspace(0, part_count, threads + 1).astype(int))])
    return Codes(books, codes)


def _train(sample: Floats, part_count: int) -> Any:
    quantizer = library().ProductQuantizer(sample.shape[1], part_count, 8)
    quantizer.cp.niter = TRAINING_ROUNDS
    quantizer.cp.min_points_per_centroid = 1
    quantizer.cp.seed = SEED
    copies = math.ceil(FAST_KMEANS_FLOATS * part_count / sample.size)
    if copies <= SAMPLE_COPIES_MAX:
        sample = np.tile(sample, (copies, 1))
        quantizer.cp.max_points_per_centroid = len(sample)
    quantizer.train(np.ascontiguousarray(sample))
    return quantizer


def _pad(vectors: Floats, width: int) -> Floats:
    if vectors.shape[1] == width:
        return np.ascontiguousarray(vectors)
    padded = np.zeros((len(vectors), width), np.float32)
    padded[:, : vectors.shape[1]] = vectors
    return padded


def augment_for_inner_product(vectors: Floats) -> Floats:
    """Append one dimension that gives all vectors the same norm, reducing inner product search to L2 search.

    Queries get 0 in that dimension (Bachrach et al. 2014, "Speeding up the Xbox recommender system").
    """
    squares = np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)
    extra_dimension = np.sqrt(np.maximum(squares.max(initial=0.0) - squares, 0))
    return np.ascontiguousarray(np.column_stack((vectors, extra_dimension)), np.float32)


def build_graph(points: Floats, degree: int, list_size: int, threads: int) -> Adjacency:
    """Build the Vamana graph with at most `degree` neighbours per point, on up to `threads` cores."""
    uses_kernel = KERNEL.wait()
    half_width = max(2, math.ceil(SLACK * degree / 2) if uses_kernel else degree // 2)
    params = {"M": half_width, "efConstruction": min(max(list_size, degree), len(points))}
    with threads_set(threads):
        code = BYTES if _are_codes_fit(points, degree) else None
        index = create_empty_graph(points, library().METRIC_L2, params, code)
        if uses_kernel:
            links = build_vamana(index, points, entry_of(points), degree, threads)
        else:
            links = _link_by_faiss(index, points, degree)
    return Adjacency(links, (links >= 0).sum(axis=1, dtype=np.int32))


def _are_codes_fit(points: Floats, degree: int) -> bool:
    # Vamana's degree counts all link slots, whereas HNSW has twice its degree on level 0.
    if len(points) < KERNEL_ROWS_MIN or would_crowd_code(points, max(1, degree // 2)):
        return False
    return sq8_ranks_well(points, sample_dense(points, Metric.L2, SPOT_CHECK_QUERIES), Metric.L2)


def _link_by_faiss(index: FaissGraph, points: Floats, degree: int) -> Ints32:
    """Build a one-level HNSW graph with faiss, and return its links (n, degree). It is a Vamana graph with alpha 1."""
    faiss = library()
    faiss.copy_array_to_vector(np.ones(1), index.hnsw.assign_probas)
    fill_graph(index, points)
    links = faiss.vector_to_array(index.hnsw.neighbors).reshape(len(points), -1)[:, :degree]
    return np.pad(links, ((0, 0), (0, degree - links.shape[1])), constant_values=-1)


def entry_of(points: Floats) -> int:
    """Return the number of the point nearest the mean, which becomes the graph's entry point."""
    mean = points.mean(axis=0, dtype=np.float64).astype(np.float32)
    distances = np.concatenate(
        [
            ((points[start : start + HASHED_ROWS] - mean) ** 2).sum(axis=1)
            for start in range(0, len(points), HASHED_ROWS)
        ]
    )
    return int(np.argmin(distances))


def _spans(bounds: Any) -> list[tuple[int, int]]:
    return [(int(begin), int(end)) for begin, end in pairwise(bounds) if begin < end]


def breadth_first(graph: Adjacency, entry: int) -> Rows:
    """Return all nodes (n,) in breadth-first order from the entry point, followed by any unreachable ones."""
    count = len(graph.degrees)
    is_visited = np.zeros(count, np.bool_)
    is_visited[entry] = True
    layers = [np.array([entry], np.int64)]
    while len(layers[-1]):
        neighbours = graph.neighbours[layers[-1]]
        neighbours = neighbours[np.arange(neighbours.shape[1]) < graph.degrees[layers[-1]][:, None]]
        new_nodes, first_positions = np.unique(neighbours[~is_visited[neighbours]], return_index=True)
        is_visited[new_nodes] = True
        layers.append(new_nodes[np.argsort(first_positions)].astype(np.int64))
    return np.concatenate([*layers, np.flatnonzero(~is_visited)])
