"""Different vectors that share an SQ8 code are found in every graph, and no graph keeps links that hide them."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import ResolvedIndex, RowMask
from elanus.index.duplicates import hash_rows
from elanus.index.graphs import diskann_build, hnsw, interim_links
from elanus.index.graphs.interim_graph import link_rows, move_graph
from elanus.index.graphs.sq8_fitness import would_crowd_code
from elanus.index.native.graph import KERNEL
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency, Vectors, normalize
from elanus.model.types import Metric
from elanus.testing.conformance.distributions import MINORITY_CORPUS, Distribution
from elanus.testing.conformance.index import file_of
from elanus.testing.conformance.recall import measure_recalls, measure_served_recall
from tests.index.graphs.test_graph_reuse import build, draw, trailer_of
from tests.index.graphs.test_interim_graph import link_in_steps
from tests.index.test_recall_corpus import CASES
from tests.support.embeddings import read_demo_embeddings

pytestmark = pytest.mark.slow
each_minority = pytest.mark.parametrize("distribution", MINORITY_CORPUS, ids=lambda distribution: distribution.label)


@pytest.fixture(autouse=True)
def _compiled() -> None:
    pytest.importorskip("numba", reason="numba is not installed: faiss serves all graphs")
    assert KERNEL.wait()


def draw_crowd(row_count: int, crowd_count: int, spread: float = 1e-5) -> np.ndarray:
    """Draw vectors of which the last `crowd_count` differ by far less than a code's step."""
    rng = np.random.default_rng(0)
    values = draw(rng, row_count)
    values[-crowd_count:] = values[-1]
    values[-crowd_count:, 0] += spread * np.arange(crowd_count)
    return values


@pytest.mark.parametrize("degree", [2, 8, 30])
def test_the_limit_follows_the_degree_and_counts_different_vectors(degree: int) -> None:
    assert not would_crowd_code(draw_crowd(2000, degree), degree)
    assert would_crowd_code(draw_crowd(2000, degree + 1), degree)
    assert not would_crowd_code(draw_crowd(2000, 500, spread=0), degree)
    assert not would_crowd_code(np.tile(draw_crowd(100, degree), (20, 1)), degree)


def test_real_embeddings_crowd_no_code() -> None:
    assert not would_crowd_code(normalize(read_demo_embeddings()), 2)


@pytest.mark.parametrize(("crowd_count", "is_on_codes"), [(8, True), (9, False)])
def test_crowded_codes_are_not_linked(crowd_count: int, is_on_codes: bool) -> None:
    values = draw_crowd(1500, crowd_count)
    assert (trailer_of(build(values, M=8)).params.get("code") == hnsw.BYTES) == is_on_codes
    assert diskann_build._are_codes_fit(values, 16) == is_on_codes


def test_an_interim_graph_ends_when_a_step_or_a_flush_brings_a_crowd() -> None:
    values = draw_crowd(1500, interim_links.DEGREE + 1)
    graph = link_in_steps(values[:-1], Metric.L2, [1200, 1490, 1499])
    assert graph is not None
    assert link_rows(graph, Vectors(values), None, Metric.L2, 1500) is None
    assert move_graph([graph], Vectors(values), None) is None
    non_null = np.arange(1500) < 1499
    assert link_rows(graph, Vectors(values), non_null, Metric.L2, 1500) is not None


def test_a_linking_step_hashes_only_its_new_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    values = draw(np.random.default_rng(0), 1500)
    graph = link_in_steps(values, Metric.L2, [1400])
    counts = []
    monkeypatch.setattr(interim_links, "hash_rows", lambda rows: counts.append(len(rows)) or hash_rows(rows))
    assert link_rows(graph, Vectors(values), None, Metric.L2, 1500) is not None
    assert counts == [100, 100]


@pytest.mark.parametrize(
    ("crowd_count", "is_old", "is_reused"), [(40, True, False), (2, True, True), (40, False, True)]
)
def test_a_merge_reuses_no_links_that_were_chosen_on_crowded_codes(
    crowd_count: int, is_old: bool, is_reused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = draw_crowd(2000, crowd_count)
    with monkeypatch.context() as patch:
        if is_old:  # As 0.7.0 built it.
            trailer_class: Any = hnsw.Trailer
            patch.setattr(hnsw, "would_crowd_code", lambda *_: False)
            patch.setattr(hnsw, "Trailer", lambda *fields, avoids_crowding: trailer_class(*fields))
        base = build(values)
    assert bool(trailer_of(build(values[: 1 - crowd_count], base)).reused_rows) == is_reused


@pytest.mark.extended
@pytest.mark.parametrize(("row_count", "dimension"), [(12_000, 72), pytest.param(40_000, 384, marks=pytest.mark.soak)])
@each_minority
def test_the_default_index_finds_a_minority(distribution: Distribution, row_count: int, dimension: int) -> None:
    data = distribution.draw(row_count, 100, dimension)
    resolved = ResolvedIndex("HNSW", distribution.metric, dict(HNSW_PARAMS), True)
    index = registry.load(memoryview(b"".join(build_for_segment(resolved, data.stored.copy(), 1).parts)))
    masks = None, RowMask.of(np.random.default_rng(1).random(row_count) < 0.3)
    for k, mask, residency in product((1, 10, 100), masks, (Residency.MEMORY, Residency.DISK)):
        assert measure_served_recall(index, data, k, mask, residency) >= 0.95, (k, mask is None, residency)


@pytest.mark.extended
@pytest.mark.soak
@pytest.mark.parametrize("index_type", ["HNSW", "IVF_FLAT"])
@each_minority
def test_unquantized_indexes_find_a_minority(distribution: Distribution, index_type: str) -> None:
    data = distribution.draw(10_000, 100, 72)
    index = registry.load(memoryview(file_of(replace(CASES[index_type], metric=distribution.metric), data)))
    assert measure_recalls(index, data, {}).mean() >= 0.95
