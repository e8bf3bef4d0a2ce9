"""Builds the DISKANN graph: Vamana over deduplicated vectors, numbered in the order that searches visit them.

Duplicate vectors would prune each other out of the graph (a neighbour at distance 0 excludes any second one), so they
become one node with several rows. Nodes are numbered breadth-first from the entry point, the node nearest the mean. The
first nodes are thus the ones every search reads, and neighbours are close together on disk.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.array_types import Ints32
from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.runtime.thread_pools import run_in_threads
from elanus.index.compiled.vamana import Adjacency, VamanaParams, link, link_back, thin
from elanus.index.contract import Bytes, Floats, Rows
from elanus.index.duplicates import find_originals
from elanus.index.progress import report_progress
from elanus.index.scan.faiss_kernels import library, threads_set

ALPHA: Final = 1.2
SLACK: Final = 1.3
"""The factor by which a neighbour list may exceed its final degree before it is pruned."""
BATCH_SHARE: Final = 0.02
BATCH_MAX: Final = 20_000
SEED: Final = 20_190_908
HASHED_ROWS: Final = 8192

CODE_VALUES: Final = 256
TRAINED_ROWS_MAX: Final = 64 * CODE_VALUES
TRAINING_ROUNDS: Final = 12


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
            found = library().vector_to_array(quantizer.centroids)
            books[begin:end] = found.reshape(end - begin, CODE_VALUES, width)
            for start in range(0, len(vectors), HASHED_ROWS):
                block = _pad(vectors[start : start + HASHED_ROWS], width * part_count)[:, columns]
                codes[start : start + HASHED_ROWS, begin:end] = quantizer.compute_codes(np.ascontiguousarray(block))

    run_in_threads([_bound(fill, *span) for span in _spans(np.linspace(0, part_count, threads + 1).astype(int))])
    return Codes(books, codes)


def _train(sample: Floats, part_count: int) -> Any:
    quantizer = library().ProductQuantizer(sample.shape[1], part_count, 8)
    quantizer.cp.niter = TRAINING_ROUNDS
    quantizer.cp.min_points_per_centroid = 1
    quantizer.cp.seed = SEED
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
    rest = np.sqrt(np.maximum(squares.max(initial=0.0) - squares, 0))
    return np.ascontiguousarray(np.column_stack((vectors, rest)), np.float32)


def build_graph(points: Floats, degree: int, list_size: int, threads: int) -> Adjacency:
    """Build the Vamana graph with at most `degree` neighbours per point, on up to `threads` cores."""
    count = len(points)
    graph = Adjacency(np.full((count, int(degree * SLACK) + 1), -1, np.int32), np.zeros(count, np.int32))
    shape = VamanaParams(entry_of(points), max(list_size, degree), degree, ALPHA)
    order = np.random.default_rng(SEED).permutation(count).astype(np.int32)
    order = order[order != shape.entry]
    marks = [np.zeros(count + 1, np.int32) for _ in range(threads)]
    done, size = 0, 1
    while done < len(order):
        batch = order[done : done + size]
        out = _link(points, graph, shape, batch, marks)
        _set_edges(graph, batch, out)
        _add_back(points, graph, shape, _back_edges(batch, out), threads)
        done += len(batch)
        report_progress(done / count)
        size = min(2 * size, BATCH_MAX, max(64, int(count * BATCH_SHARE)))
    bounds = np.linspace(0, count, threads + 1).astype(int)
    run_in_threads([_bound(thin, points, graph, shape, *span) for span in _spans(bounds)])
    return graph


def entry_of(points: Floats) -> int:
    """Return the point nearest the mean."""
    mean = points.mean(axis=0, dtype=np.float64).astype(np.float32)
    distances = np.concatenate(
        [
            ((points[start : start + HASHED_ROWS] - mean) ** 2).sum(axis=1)
            for start in range(0, len(points), HASHED_ROWS)
        ]
    )
    return int(np.argmin(distances))


def _link(points: Floats, graph: Adjacency, shape: VamanaParams, batch: Ints32, marks: list[Ints32]) -> Ints32:
    bounds = np.linspace(0, len(batch), len(marks) + 1).astype(int)
    out = np.empty((len(batch), shape.degree), np.int32)

    def fill(begin: int, end: int, scratch: Ints32) -> None:
        out[begin:end] = link(points, graph, shape, batch[begin:end], scratch)

    run_in_threads([_bound(fill, *span, scratch) for span, scratch in zip(_spans(bounds), marks, strict=False)])
    return out


def _set_edges(graph: Adjacency, batch: Ints32, out: Ints32) -> None:
    graph.neighbours[batch, : out.shape[1]] = out
    graph.degrees[batch] = (out >= 0).sum(axis=1)


def _back_edges(batch: Ints32, out: Ints32) -> Ints32:
    """Return a batch's reverse edges as (neighbour, point) pairs, sorted, with shape (e, 2)."""
    present = out >= 0
    edges = np.column_stack((out[present], repeat_in_chunks(batch, present.sum(axis=1)))).astype(np.int32)
    return np.ascontiguousarray(edges[np.lexsort((edges[:, 1], edges[:, 0]))])


def _add_back(points: Floats, graph: Adjacency, shape: VamanaParams, edges: Ints32, threads: int) -> None:
    targets = edges[:, 0]
    firsts = np.flatnonzero(np.concatenate((np.ones(min(1, len(edges)), np.bool_), targets[1:] != targets[:-1])))
    groups = np.append(firsts, len(edges)).astype(np.int64)
    spans = _spans(np.linspace(0, len(firsts), threads + 1).astype(int))
    run_in_threads([_bound(link_back, points, graph, shape, groups[begin : end + 1], edges) for begin, end in spans])


def _spans(bounds: Any) -> list[tuple[int, int]]:
    return [(int(begin), int(end)) for begin, end in pairwise(bounds) if begin < end]


def _bound(function: Any, *arguments: Any) -> Any:
    return lambda: function(*arguments)


def breadth_first(graph: Adjacency, entry: int) -> Rows:
    """Return all nodes (n,) in breadth-first order from the entry point, followed by any unreachable ones."""
    count = len(graph.degrees)
    met = np.zeros(count, np.bool_)
    met[entry] = True
    layers = [np.array([entry], np.int64)]
    while len(layers[-1]):
        around = graph.neighbours[layers[-1]]
        around = around[np.arange(around.shape[1]) < graph.degrees[layers[-1]][:, None]]
        fresh, first = np.unique(around[~met[around]], return_index=True)
        met[fresh] = True
        layers.append(fresh[np.argsort(first)].astype(np.int64))
    return np.concatenate([*layers, np.flatnonzero(~met)])
