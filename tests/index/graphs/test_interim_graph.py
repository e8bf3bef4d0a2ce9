"""An interim graph finds linked and unlinked rows, survives a flush, and keeps its recall on the whole corpus."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import Any

import numpy as np
import pytest

from elanus.index import profiling
from elanus.index.contract import BestRows, RowMask, SearchParams
from elanus.index.effort import plan_search
from elanus.index.graphs import kernel_plans
from elanus.index.graphs.interim_graph import InterimGraph, InterimGraphIndex, link_rows, move_graph
from elanus.index.native.graph import KERNEL
from elanus.index.planner import VectorSearch
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors
from elanus.model.types import Metric
from elanus.segment.interim_graphs import GraphSlot
from elanus.testing.conformance.datasets import Data, assert_well_formed, recall_by_score
from elanus.testing.conformance.distributions import CORPUS, EMBEDDING_CORPUS, Distribution, Source
from tests.support.embeddings import read_demo_embeddings

pytestmark = pytest.mark.slow

METRICS = (Metric.L2, Metric.IP, Metric.COSINE)
K = 10
OF_NOISE = ("noise", "duplicates", "near duplicates", "common offset", "offset of the rows alone")
"""The distributions whose distinct rows are Gaussian noise, on which a walk may cost more than a scan."""


@pytest.fixture(autouse=True)
def _compiled() -> None:
    pytest.importorskip("numba", reason="numba is not installed: growing rows get no graph")
    assert KERNEL.wait()


@pytest.fixture
def walks(monkeypatch: pytest.MonkeyPatch) -> list[SearchParams]:
    """The parameters of each walk."""
    noted: list[SearchParams] = []

    def note(index: Any, query_count: int, k: int, params: SearchParams, *names: Any) -> None:
        noted.append(params)
        profiling.note_index_search(index, query_count, k, params, *names)

    monkeypatch.setattr(kernel_plans, "note_index_search", note)
    return noted


def link_in_steps(
    values: np.ndarray, metric: Metric, stops: list[int], non_null: np.ndarray | None = None
) -> InterimGraph | None:
    """Link a column that grows to each of these sizes in turn, and then encode the rest."""
    graph = None
    for stop in stops:
        graph = link_rows(graph, Vectors(values[:stop]), None if non_null is None else non_null[:stop], metric, stop)
        if graph is None:
            return None
    return graph and graph.encode(Vectors(values))


def search(
    graph: InterimGraph,
    values: np.ndarray,
    queries: np.ndarray,
    k: int,
    keep: np.ndarray | None = None,
    params: SearchParams | None = None,
    walk_cost_factor: float = 0.0,
) -> BestRows:
    """Search by the plan that a server makes for one query."""
    vectors, metric = Vectors(values), graph.codes.metric
    index = InterimGraphIndex(graph, vectors, walk_cost_factor)
    mask = None if keep is None else RowMask.of(keep)
    plan = plan_search(index, vectors, VectorSearch(queries[:1], k, metric, params or {}), mask)
    return plan.run(VectorSearch(queries, k, metric, params or {}))


def measure_recall(hits: BestRows, data: Data, metric: Metric, keep: np.ndarray | None = None) -> float:
    truth, k = data.truth(metric), hits.rows.shape[1]
    keep = np.ones(len(data.stored), np.bool_) if keep is None else keep
    assert_well_formed(hits, truth.scores, k, metric, keep)
    return recall_by_score(hits, truth.scores, truth.best(k, np.tile(keep, (len(data.queries), 1))), metric)


def draw_embeddings(row_count: int, seed: int = 0) -> Data:
    source = Source(row_count, 40, 24, seed)
    return Data(source.embeddings(row_count).astype(np.float32), source.embeddings(40).astype(np.float32))


@pytest.mark.parametrize(("seed", "metric"), list(enumerate(METRICS)))
def test_walks_find_linked_and_unlinked_rows_among_copies_and_nulls(
    seed: int, metric: Metric, walks: list[SearchParams]
) -> None:
    random, data = np.random.default_rng(seed), draw_embeddings(2400, seed)
    values, rows = data.stored, np.arange(2400)
    values[random.choice(2400, 600)] = values[random.choice(2400, 600)]
    non_null = random.random(2400) > 0.2
    values[~non_null] = 0
    graph = link_in_steps(values, metric, [1000, 1300, 1900], non_null)
    assert graph is not None and len(graph.links) == 1900
    for passes in (rows >= 0, rows < 1900, rows >= 1900, rows % 3 == 0):
        keep = passes & non_null
        assert measure_recall(search(graph, values, data.queries, K, keep), data, metric, keep) >= 0.98
    own_rows = np.flatnonzero(non_null)[::7]
    nearest = search(graph, values, values[own_rows], 1, non_null).rows[:, 0]
    assert np.allclose(values[nearest], values[own_rows], atol=1e-3)
    assert len(walks) == 5


@pytest.mark.parametrize("dtype", [np.float16, np.int8])
def test_narrow_types_are_linked(dtype: type) -> None:
    data = draw_embeddings(1500)
    values, queries = (100 * data.stored).astype(dtype), 100 * data.queries
    graph = link_in_steps(values, Metric.L2, [1200])
    assert graph is not None
    exact = search_exact(Vectors(values), queries, K, Metric.L2)
    assert np.isclose(search(graph, values, queries, K).scores, exact.scores, rtol=1e-4).mean() >= 0.98


def test_a_step_leaves_the_version_that_reads_use_unchanged() -> None:
    values = draw_embeddings(1500).stored
    first = link_in_steps(values[:1000], Metric.L2, [1000])
    assert first is not None
    slots = first.links.slots.copy()
    assert link_rows(first, Vectors(values), None, Metric.L2, 1500) is not None
    assert np.array_equal(first.links.slots, slots)


def test_an_older_read_does_not_walk_links_to_later_rows() -> None:
    values = draw_embeddings(1500).stored
    slot = GraphSlot()
    slot.publish(link_in_steps(values, Metric.L2, [1400]))
    assert slot.index(Vectors(values[:1400])) is not None
    assert slot.index(Vectors(values[:1399])) is None


def test_a_graph_is_calibrated_again_once_it_has_grown_by_a_quarter() -> None:
    values = draw_embeddings(1500).stored
    graphs = [link_in_steps(values, Metric.L2, stops) for stops in ([1000, 1249], [1000, 1249, 1250])]
    assert [graph and graph.calibration.row_count for graph in graphs] == [1000, 1250]


def test_parameters_widen_a_walk_but_never_narrow_it(walks: list[SearchParams]) -> None:
    data = draw_embeddings(1200)
    graph = link_in_steps(data.stored, Metric.L2, [1200])
    assert graph is not None
    for params in ({}, {"ef": 10}, {"effort": 0.25}, {"ef": 300}, {"search_list": 300}, {"effort": 4.0}):
        search(graph, data.stored, data.queries[:1], K, params=params)
    default, *others = (walk["ef"] for walk in walks)
    assert others[:4] == [default, default, 300, 300] and others[4] >= 4 * default
    search(graph, data.stored, data.queries[:1], K, params={"exact": True})
    assert len(walks) == 6


def test_a_graph_survives_a_wider_range_but_not_an_outlier() -> None:
    data = draw_embeddings(1200)
    graph = link_in_steps(data.stored[:1199], Metric.L2, [1000])
    assert graph is not None
    data.stored[-1, 0] = 1.5 * np.abs(data.stored).max()
    widened = graph.encode(Vectors(data.stored))
    assert widened is not None and widened.codes.step > graph.codes.step
    widened = link_rows(widened, Vectors(data.stored), None, Metric.L2, 1200)
    assert widened is not None
    assert measure_recall(search(widened, data.stored, data.queries, K), data, Metric.L2) >= 0.98
    data.stored[-1] = -999
    assert graph.encode(Vectors(data.stored)) is None
    assert link_rows(graph, Vectors(data.stored), None, Metric.L2, 1200) is None


@pytest.mark.extended
def test_noise_gets_no_graph() -> None:
    values = np.random.default_rng(0).normal(size=(8192, 384)).astype(np.float32)
    assert link_in_steps(values, Metric.COSINE, [8192]) is None


def test_a_column_of_nulls_gets_no_graph() -> None:
    assert link_in_steps(np.zeros((100, 8), np.float32), Metric.L2, [100], np.zeros(100, np.bool_)) is None


@pytest.mark.parametrize(
    ("kept_share", "linked_count", "is_moved"),
    [(1.0, 2000, True), (0.6, 1700, True), (0.4, 2000, False), (1.0, 1200, False)],
)
def test_a_flushed_column_takes_over_links_that_cover_most_of_it(
    kept_share: float, linked_count: int, is_moved: bool
) -> None:
    random, data = np.random.default_rng(1), draw_embeddings(2000)
    data.stored[random.choice(2000, 200)] = data.stored[random.choice(2000, 200)]
    non_null = random.random(2000) > 0.1
    data.stored[~non_null] = 0
    growing = link_in_steps(data.stored, Metric.COSINE, [linked_count], non_null)
    other = link_in_steps(draw_embeddings(500, seed=5).stored, Metric.COSINE, [500])
    assert growing is not None and other is not None
    kept = random.permutation(2000)[: int(kept_share * 2000)]
    flushed, keep = Data(data.stored[kept], data.queries), non_null[kept]
    moved = move_graph([other, growing], Vectors(flushed.stored), keep)
    assert (moved is not None) == is_moved
    if moved is not None:
        assert len(moved.links) == len(kept)
        hits = search(moved, flushed.stored, data.queries, K, keep)
        assert measure_recall(hits, flushed, Metric.COSINE, keep) >= 0.98


def list_corpus_cases() -> Iterator[Any]:
    """Yield every distribution at full size. CI runs the two on which fixed parameters fail, at a smaller one."""
    for distribution in CORPUS:
        yield pytest.param(distribution, 40_000, None, marks=pytest.mark.soak, id=distribution.label)
        if distribution.label in ("norm spread, IP", "common offset, IP"):
            yield pytest.param(distribution, 9000, None, id=f"{distribution.label}, small")
    for distribution in EMBEDDING_CORPUS:
        yield pytest.param(distribution, 6800, "real", marks=pytest.mark.soak, id=f"{distribution.label}, real")


@pytest.mark.extended
@pytest.mark.parametrize(("distribution", "row_count", "source"), list(list_corpus_cases()))
def test_recall_holds_on_the_corpus(
    distribution: Distribution, row_count: int, source: str | None, walks: list[SearchParams]
) -> None:
    """The steps are those of a server, and leave a tail. A column without a graph is left to `test_interim`."""
    metric = distribution.metric
    if source is None:
        data = distribution.draw(row_count, 100, 72)
    else:
        data = distribution.draw(row_count, 100, 384, real=read_demo_embeddings())
    stops = [*range(min(8192, row_count // 2), row_count - 800, 4096), row_count - 800]
    graph = link_in_steps(data.stored, metric, stops)
    if graph is None:
        if distribution.name in ("tight clusters", "near-copies"):
            pytest.xfail("walks within a dense cluster need pools above TYPICAL_EF_MAX, so the column is scanned")
        assert distribution.name in (*OF_NOISE, "one outlier")
        return
    random = np.random.default_rng(1)
    recall_min = 0.95 if source is None else 0.98
    for k, share in product((10, 100), (1.0, 0.97, 0.5, 0.1)):
        keep = random.random(row_count) < share
        hits = search(graph, data.stored, data.queries, k, keep, walk_cost_factor=0.0 if share > 0.1 else 1.0)
        assert measure_recall(hits, data, metric, keep) >= recall_min, (k, share)
    assert len(walks) >= 6
    exact = search_exact(Vectors(data.stored), data.queries, 40, metric)
    recalls = []
    # No bound equals a score: a walk and a scan round differently, so that row would be in only one of their results.
    edges = 1.00001 * exact.scores
    for query, scores in zip(data.queries, edges, strict=True):
        bounds = {"radius": float(scores[30]), "range_filter": float(scores[5])}
        expected = search(graph, data.stored, query[None], 100, params=bounds | {"exact": True}).rows
        hits = search(graph, data.stored, query[None], 100, params=bounds)
        if expected.max() >= 0:
            recalls.append(min(1.0, np.count_nonzero(hits.rows >= 0) / np.count_nonzero(expected >= 0)))
    assert np.mean(recalls) >= 0.95
