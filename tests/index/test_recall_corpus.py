"""Every approximate index keeps its recall on every distribution of the corpus, and the graph kernel matches faiss."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import product
from typing import Any

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import BestRows, ResolvedIndex, RowMask
from elanus.index.graphs.hnsw import EF_MIN_DEFAULT
from elanus.index.native.graph import KERNEL
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency
from elanus.model.types import DataType
from elanus.testing.conformance.datasets import Data, recall_by_score, reference_best
from elanus.testing.conformance.distributions import CORPUS, EMBEDDING_CORPUS, Distribution
from elanus.testing.conformance.filtered_search import K
from elanus.testing.conformance.index import file_of, index_cases
from elanus.testing.conformance.recall import build_faiss_graph, check_recall, measure_recalls, measure_served_recall
from tests.support.embeddings import read_demo_embeddings

CASES = {case.index_type: case for case in index_cases() if case.data_type is DataType.FLOAT_VECTOR}
SIZES = {"small": (2000, 100, 24), "large": (10_000, 200, 72)}
"""Rows, queries and dimensions. The dimensions are multiples of the cases' PQ subvectors."""
COMPARED_QUERIES = 2000
"""Among near-duplicates a query finds all or nothing, so with 200 the difference of two recalls varies by 0.04."""
QUICK = ("duplicates, COSINE", "one frequent vector, COSINE", "offset of the rows alone, IP", "short queries, L2")


@pytest.fixture(autouse=True)
def _compiled() -> None:
    KERNEL.wait()


@lru_cache(1)
def draw(distribution: Distribution, size: str) -> Data:
    return distribution.draw(*SIZES[size])


def parameters(index_types: list[str]) -> Iterator[Any]:
    """Yield all combinations. A few small ones always run, and CI samples a rotating fifth of the small ones."""
    for size in SIZES:
        for row, distribution in enumerate(CORPUS):
            for column, index_type in enumerate(index_types):
                marks = [pytest.mark.extended, pytest.mark.soak]
                if size == "small" and index_type in ("HNSW", "IVF_SQ8") and distribution.label in QUICK:
                    marks = [pytest.mark.slow]
                elif size == "small" and (index_type == "HNSW" or (row + column) % 5 == 0):
                    marks = [pytest.mark.extended]
                yield pytest.param(
                    index_type, distribution, size, marks=marks, id=f"{index_type}-{distribution.label}-{size}"
                )


@pytest.mark.extended
@pytest.mark.sampled(14)
@pytest.mark.parametrize(("index_type", "distribution", "size"), list(parameters(list(CASES))))
def test_recall_guarantees_hold(index_type: str, distribution: Distribution, size: str) -> None:
    data = draw(distribution, size)
    file = file_of(replace(CASES[index_type], metric=distribution.metric), data)
    check_recall(registry.load(memoryview(file)), distribution, data)


@pytest.mark.extended
@pytest.mark.sampled(4)
@pytest.mark.parametrize(("index_type", "distribution", "size"), list(parameters(["HNSW"])))
def test_graph_kernel_is_not_below_faiss(index_type: str, distribution: Distribution, size: str) -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    row_count, query_count, dimension = SIZES[size]
    query_count = COMPARED_QUERIES if size == "large" else query_count
    data, metric = distribution.draw(row_count, query_count, dimension), distribution.metric
    file = b"".join(registry.build(ResolvedIndex(index_type, metric, dict(HNSW_PARAMS), True), data.stored, 1))
    index, plain = registry.load(memoryview(file)), build_faiss_graph(data, metric)
    scores = data.scores(metric)
    for ef in (EF_MIN_DEFAULT // 2, EF_MIN_DEFAULT):
        plain.hnsw.efSearch = ef
        theirs = recall_by_score(
            BestRows(*plain.search(data.queries, K)), scores, reference_best(scores, K, metric), metric
        )
        assert measure_recalls(index, data, {"ef": ef}).mean() >= theirs - 0.02


@pytest.mark.extended
@pytest.mark.sampled(5)
@pytest.mark.parametrize(("index_type", "distribution", "size"), list(parameters(["HNSW"])))
def test_a_graph_that_leaves_its_vectors_to_the_column(index_type: str, distribution: Distribution, size: str) -> None:
    data = draw(distribution, size)
    resolved = ResolvedIndex(index_type, distribution.metric, dict(HNSW_PARAMS), True, has_column=True)
    index = registry.load(memoryview(b"".join(registry.build(resolved, data.stored, 1))))
    check_recall(index, distribution, data)


def embedding_parameters() -> Iterator[Any]:
    """Yield all combinations. CI runs those in which a type's fixed defaults would be poor."""
    poor = {("IVF_SQ8", "one outlier"), ("SCANN", "plain"), ("HNSW_SQ", "one outlier"), ("HNSW_PQ", "plain")}
    for distribution in EMBEDDING_CORPUS:
        for index_type in CASES:
            marks = [] if (index_type, distribution.name) in poor else [pytest.mark.soak]
            yield pytest.param(index_type, distribution, marks=marks, id=f"{index_type}-{distribution.label}")


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("index_type", "distribution"), list(embedding_parameters()))
def test_recall_guarantees_hold_on_real_embeddings(index_type: str, distribution: Distribution) -> None:
    data = distribution.draw(4000, 200, 72, real=read_demo_embeddings())
    index = registry.load(memoryview(file_of(replace(CASES[index_type], metric=distribution.metric), data)))
    # Only the kernel's walk adapts to each query.
    is_foreseen = distribution.name != "another modality" or (index_type == "HNSW" and bool(KERNEL.entries))
    check_recall(index, distribution._replace(is_foreseeable=is_foreseen), data)


@pytest.mark.extended
@pytest.mark.sampled(6)
@pytest.mark.parametrize("size", ["small", pytest.param("large", marks=pytest.mark.soak)])
@pytest.mark.parametrize("distribution", [*CORPUS, *EMBEDDING_CORPUS], ids=lambda distribution: distribution.label)
def test_the_default_index_keeps_its_recall_in_memory_and_beyond(distribution: Distribution, size: str) -> None:
    """The small graphs have too few dimensions for two-bit codes, unless they are of real embeddings."""
    data = draw(distribution, size)
    if distribution in EMBEDDING_CORPUS:
        data = distribution.draw(
            *((2500, 100, 72) if size == "small" else (6800, 200, 384)), real=read_demo_embeddings()
        )
    built = build_for_segment(ResolvedIndex("HNSW", distribution.metric, dict(HNSW_PARAMS), True), data.stored, 1)
    index = registry.load(memoryview(b"".join(built.parts)))
    masks = None, RowMask.of(np.random.default_rng(1).random(index.row_count) < 0.3)
    for k, mask, residency in product((10, 100), masks, (Residency.MEMORY, Residency.DISK)):
        assert measure_served_recall(index, data, k, mask, residency) >= 0.95, (k, mask is None, residency)
