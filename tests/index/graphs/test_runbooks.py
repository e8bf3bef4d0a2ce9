"""A graph that is rewritten for many generations keeps the recall and the cost of a new one.

The runbooks follow those of the streaming track of big-ann-benchmarks, on real embeddings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache, partial

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import BaseIndex, ResolvedIndex, RowMask
from elanus.index.file import read_trailer
from elanus.index.native import graph
from elanus.index.native.graph import KERNEL
from elanus.index.scan.faiss_kernels import library
from elanus.index.vectors import normalize
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import Data
from elanus.testing.conformance.distributions import RealSource
from elanus.testing.conformance.recall import search_counting
from tests.support.embeddings import read_demo_embeddings

ROWS, QUERIES, DIMENSION, GENERATIONS = 3000, 200, 96, 30
POOL_ROWS, HELD_ROWS = 6000, 1000
TOPICS = 32
COMPARED_EVERY = 10
"""The generations between comparisons with a new graph."""

Generations = Iterator[tuple[np.ndarray, np.ndarray]]
"""Each generation's rows and queries."""

pytestmark = [pytest.mark.extended, pytest.mark.soak]


@cache
def draw() -> tuple[np.ndarray, np.ndarray]:
    """Return the embeddings that may be stored, and those that are held out as queries."""
    source = RealSource(POOL_ROWS, HELD_ROWS, DIMENSION, 0, read_demo_embeddings())
    return source.embeddings(POOL_ROWS), source.embeddings(HELD_ROWS)


def find_topics() -> tuple[np.ndarray, np.ndarray]:
    pool, held = draw()
    kmeans = library().Kmeans(DIMENSION, TOPICS, niter=5, spherical=True, seed=1)
    kmeans.train(pool)
    return (pool @ kmeans.centroids.T).argmax(1), (held @ kmeans.centroids.T).argmax(1)


def slide(step: int) -> Iterator[np.ndarray]:
    """Yield the numbers of the rows in a window that moves by `step` in each generation."""
    for generation in range(GENERATIONS + 1):
        yield generation * step + np.arange(ROWS)


def slide_window(step: int) -> Generations:
    pool, held = draw()
    for numbers in slide(step):
        yield pool[numbers % POOL_ROWS], held


def replace_topics() -> Generations:
    """Whole topics leave and arrive."""
    (pool, held), (topics, held_topics) = draw(), find_topics()
    order = np.argsort(topics, kind="stable")
    for numbers in slide(ROWS // 10):
        rows = order[numbers % POOL_ROWS]
        yield pool[rows], held[np.isin(held_topics, topics[rows])]


def delete_clusters() -> Generations:
    """Each generation deletes most rows of a few topics, and fills up others."""
    (pool, held), topics, rng = draw(), find_topics()[0], np.random.default_rng(0)
    is_live = np.arange(POOL_ROWS) < ROWS
    for _ in range(GENERATIONS + 1):
        yield pool[is_live], held
        is_live &= ~(np.isin(topics, rng.choice(TOPICS, 3, replace=False)) & (rng.random(POOL_ROWS) < 0.9))
        by_topic = np.argsort(rng.permutation(TOPICS)[topics], kind="stable")
        is_live[by_topic[~is_live[by_topic]][: ROWS - is_live.sum()]] = True


def grow() -> Generations:
    """Rows arrive topic by topic and none is deleted, so the graph is never built in full again."""
    (pool, held), (topics, held_topics) = draw(), find_topics()
    order = np.argsort(topics, kind="stable")
    for count in np.geomspace(1100, POOL_ROWS, GENERATIONS + 1).astype(int):
        yield pool[order[:count]], held[held_topics <= topics[order[count - 1]]]


def replace_model() -> Generations:
    """Another model embeds the rows again, a few at a time: rotated, and in a narrow cone."""
    (pool, held), rng = draw(), np.random.default_rng(0)
    rotation, axis = np.linalg.qr(rng.normal(size=(DIMENSION, DIMENSION)))[0], rng.normal(size=DIMENSION)
    new_pool, new_held = (
        normalize((vectors @ rotation + 2 * axis / np.linalg.norm(axis)).astype(np.float32)) for vectors in (pool, held)
    )
    for count in np.linspace(0, ROWS, GENERATIONS + 1).astype(int):
        yield np.concatenate((new_pool[:count], pool[count:ROWS])), new_held if count else held


def drift_scale() -> Generations:
    """New rows become 10 % longer with each generation."""
    (pool, held), step = draw(), ROWS // 10
    for generation, numbers in enumerate(slide(step)):
        yield pool[numbers % POOL_ROWS] * 1.1 ** (numbers[:, None] / step), held * 1.1 ** (generation + 5)


def slide_over_duplicates() -> Generations:
    """Half of the rows are equal or nearly equal to one of 200 others."""
    (pool, held), rng = draw(), np.random.default_rng(0)
    rows = pool.copy()
    rows[::2] = pool[rng.integers(0, 200, POOL_ROWS // 2)]
    rows[::4] += 0.002 * rng.normal(size=rows[::4].shape)
    for numbers in slide(ROWS // 10):
        yield rows[numbers % POOL_ROWS], held


RUNBOOKS: dict[str, tuple[Callable[[], Generations], Metric]] = {
    "window": (partial(slide_window, ROWS // 5), Metric.COSINE),
    "trickle": (partial(slide_window, ROWS // 100), Metric.COSINE),
    "topics": (replace_topics, Metric.COSINE),
    "clustered deletes": (delete_clusters, Metric.COSINE),
    "growth": (grow, Metric.COSINE),
    "new model": (replace_model, Metric.COSINE),
    "scale": (drift_scale, Metric.L2),
    "scale by IP": (drift_scale, Metric.IP),
    "duplicates": (slide_over_duplicates, Metric.COSINE),
}


def build(data: Data, metric: Metric, base: BaseIndex | None) -> BaseIndex:
    resolved = ResolvedIndex("HNSW", metric, dict(HNSW_PARAMS), True, has_column=True, base=base)
    return BaseIndex(memoryview(b"".join(registry.build(resolved, data.stored, 1))), data.stored)


@pytest.mark.parametrize("name", RUNBOOKS)
def test_an_aged_graph_is_as_good_as_a_new_one(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss builds all graphs in full")
    assert KERNEL.wait()
    monkeypatch.setattr(graph, "EF_US", 0.01)  # so that the planner walks, as in a large segment
    monkeypatch.setattr(graph, "EF_BYTE_US", 0.0)
    (runbook, metric), built, reused_count = RUNBOOKS[name], None, 0
    for generation, (rows, queries) in enumerate(runbook()):
        data = Data(np.ascontiguousarray(rows, np.float32), np.ascontiguousarray(queries[:QUERIES], np.float32))
        built = build(data, metric, built)
        reused_count += bool(read_trailer(built.data).full_build_efforts)
        index, half = registry.load(built.data), RowMask.of(np.arange(len(rows)) % 2 == 0)
        recall, distances = search_counting(index, data, {})
        assert min(recall, search_counting(index, data, {}, half)[0]) >= 0.95, generation
        if generation % COMPARED_EVERY == COMPARED_EVERY - 1:
            new_recall, new_distances = search_counting(registry.load(build(data, metric, None).data), data, {})
            assert recall >= new_recall - 0.02 and distances <= 1.5 * new_distances, generation
    assert reused_count >= GENERATIONS // 2
