"""A walk without `ef` ends by distance: each query gets its recall, and pays only for its own difficulty."""

from __future__ import annotations

from functools import cache

import msgspec
import numpy as np
import pytest

from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import BestRows, ResolvedIndex, RowMask, VectorIndex
from elanus.index.effort import EFFORT, scaled_params
from elanus.index.file import FOOTER, read_trailer, write_parts
from elanus.index.graphs.hnsw import EF_MIN_DEFAULT, HnswIndex
from elanus.index.graphs.slack import effort_for_size
from elanus.index.native import graph
from elanus.index.native.graph import KERNEL, WALK_EFFORT, Widths
from elanus.index.planner import VectorSearch, search_planned
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors
from elanus.testing.conformance.datasets import Data, recall_by_score, reference_best
from elanus.testing.conformance.distributions import EMBEDDING_CORPUS
from elanus.testing.conformance.filtered_search import K
from elanus.testing.conformance.recall import measure_recalls, search_counting
from tests.support.embeddings import read_demo_embeddings

ROWS, QUERIES, DIMENSION = 6000, 200, 96
DISTRIBUTIONS = {distribution.name: distribution for distribution in EMBEDDING_CORPUS}

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def _walking(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make scans as expensive as in a large segment."""
    pytest.importorskip("numba", reason="numba is not installed: faiss walks with the calibrated ef")
    assert KERNEL.wait()
    monkeypatch.setattr(graph, "EF_US", 0.03)
    monkeypatch.setattr(graph, "EF_BYTE_US", 0.0)


@cache
def build(name: str) -> tuple[memoryview, Data]:
    distribution = DISTRIBUTIONS[name]
    data = distribution.draw(ROWS, QUERIES, DIMENSION, real=read_demo_embeddings())
    resolved = ResolvedIndex("HNSW", distribution.metric, dict(HNSW_PARAMS), True, has_column=True)
    return memoryview(b"".join(registry.build(resolved, data.stored, 1))), data


def load(name: str) -> tuple[VectorIndex, Data]:
    file, data = build(name)
    return registry.load(file), data


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_default_searches_reach_the_recall_without_scanning(name: str) -> None:
    index, data = load(name)
    for share in (1.0, 0.995, 0.5, 0.2):
        mask = RowMask.of(np.random.default_rng(1).random(ROWS) < share)
        recall, distances = search_counting(index, data, {}, mask)
        assert recall >= 0.95, share
        assert share < 0.9 or distances < ROWS / 2
        assert measure_recalls(index, data, {}, mask).mean() >= 0.95, f"{share} outside the kernel's own planner"


def test_plain_data_costs_less_than_with_one_ef() -> None:
    recall, distances = search_counting(*load("plain"), {})
    fixed_recall, fixed_distances = search_counting(*load("plain"), {"ef": EF_MIN_DEFAULT})
    assert recall >= max(0.99, fixed_recall - 0.01)
    assert distances <= 0.85 * fixed_distances


def test_the_effort_follows_the_size() -> None:
    assert [effort_for_size(ratio) for ratio in (0, 0.5, 1, 4, 16)] == [1, 1, 1, 1.3, 2]
    assert effort_for_size(64) == effort_for_size(1e6)


@pytest.mark.parametrize("share", [1.0, 0.5])
def test_a_stored_factor_widens_only_its_own_kind_of_walk(share: float) -> None:
    file, data = build("plain")
    body, trailer = file[: -FOOTER.size - FOOTER.unpack(file[-FOOTER.size :])[0]], read_trailer(file)
    mask = RowMask.of(np.random.default_rng(1).random(ROWS) < share)

    def count_distances(params: dict[str, object], **factors: float) -> float:
        changed = write_parts([body], msgspec.structs.replace(trailer, **factors))
        return search_counting(registry.load(memoryview(b"".join(changed))), data, params, mask)[1]

    assert count_distances({}, walk_effort=1.3) == count_distances({WALK_EFFORT: 1.3}) > count_distances({})
    assert count_distances({"ef": 32}, walk_effort=1.3) == count_distances({"ef": 32})
    assert count_distances({"ef": 32}, ef_factor=2) == pytest.approx(count_distances({"ef": 64}), rel=0.05)
    assert count_distances({}, ef_factor=2) == count_distances({})


def test_near_copies_cost_other_queries_little() -> None:
    assert search_counting(*load("near-copies"), {})[1] <= 1.3 * search_counting(*load("plain"), {})[1]


def test_an_explicit_ef_has_no_slack() -> None:
    index, data = load("another modality")
    assert isinstance(index, HnswIndex) and index.kernel_graph is not None
    fixed = index.kernel_graph.scored_by(Vectors(data.stored)).walk(K, None, Widths.fixed(24)).run(data.queries)[0]
    hits = search_planned(index, data.column, VectorSearch(data.queries, K, index.metric, {"ef": 24}))
    assert np.array_equal(hits.rows, fixed.rows)
    assert search_counting(index, data, {"ef": 24})[0] < 0.9


@pytest.mark.parametrize("k", [1, 3, 100, 500])
@pytest.mark.parametrize("name", ["plain", "another modality", "unequal norms"])
def test_any_limit_reaches_the_recall(name: str, k: int) -> None:
    index, data = load(name)
    hits = [search_planned(index, data.column, VectorSearch(query[None], k, index.metric)) for query in data.queries]
    found, scores = BestRows(*map(np.concatenate, zip(*hits, strict=True))), data.scores(index.metric)
    assert recall_by_score(found, scores, reference_best(scores, k, index.metric), index.metric) >= 0.95


def test_recall_and_cost_rise_with_the_effort() -> None:
    index, data = load("another modality")
    measured = [
        search_counting(index, data, scaled_params(index, K, {EFFORT: effort})) for effort in (1 / 16, 0.5, 1.0, 2.0)
    ]
    recalls, distances = zip(*measured, strict=True)
    assert list(recalls) == sorted(set(recalls)) and list(distances) == sorted(set(distances))
    assert recalls[0] < 0.8
    assert measured[2] == search_counting(index, data, {})


def test_a_walk_that_costs_as_much_as_a_scan_becomes_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph, "EF_US", 1.0)
    index, data = load("another modality")
    recall, distances = search_counting(index, data, {})
    assert recall > 0.99 and ROWS / 2 < distances < 1.5 * ROWS
    assert measure_recalls(index, data, {}).mean() > 0.99


def test_a_file_without_a_slack_walks_at_least_as_far_as_its_ef() -> None:
    file, data = build("another modality")
    trailer_bytes = FOOTER.size + FOOTER.unpack(file[-FOOTER.size :])[0]
    older = write_parts([file[:-trailer_bytes]], msgspec.structs.replace(read_trailer(file), slacks=()))
    index = registry.load(memoryview(b"".join(older)))
    assert isinstance(index, HnswIndex) and index.ef_for(K, None, {}) >= EF_MIN_DEFAULT
    assert search_counting(index, data, {})[0] >= 0.95


def test_a_range_search_finds_the_rows_within_its_radius() -> None:
    index, data = load("another modality")
    exact = search_exact(Vectors(data.stored), data.queries, K, index.metric)
    shares = []
    for query, scores, rows in zip(data.queries, *exact, strict=True):
        request = VectorSearch(query[None], K, index.metric, {"radius": float(scores[5:7].mean())})
        shares.append(np.isin(rows[:6], search_planned(index, data.column, request).rows).mean())
    assert np.mean(shares) >= 0.95
