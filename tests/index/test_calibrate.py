"""Calibration counts ties as found, gives up for a scan, and searches an IVF index about once."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.calibrate import RANKS, RECALL, calibrate, offset_of, sample_dense
from elanus.index.contract import BestRows, Effort, Floats, ResolvedIndex, SearchParams
from elanus.index.duplicates import find_originals
from elanus.index.file import read_trailer
from elanus.index.inverted_file.ivf import NPROBE_MARGIN, IvfType
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors, normalize
from elanus.model.types import Metric
from elanus.testing.conformance.datasets import clustered
from elanus.testing.conformance.distributions import CORPUS


def test_originals_are_the_first_rows_with_equal_vectors() -> None:
    vectors = np.array([[1, 0], [0, 1], [1, -0.0], [-1, 0], [0, 1], [1, 0]], np.float32)
    assert find_originals(vectors).tolist() == [0, 1, 0, 3, 1, 0]


def test_any_of_the_tied_rows_counts_as_found() -> None:
    vectors = np.random.default_rng(0).integers(0, 3, (600, 4)).astype(np.float32)

    def search_last_rows_first(queries: Floats, k: int, _effort: int) -> BestRows:
        found = search_exact(Vectors(vectors[::-1].copy()), queries, k, Metric.L2)
        return BestRows(found.scores, len(vectors) - 1 - found.rows)

    points = calibrate(search_last_rows_first, sample_dense(vectors, Metric.L2), lambda rank: [1, 2], scan_effort=600)
    assert [point.value for point in points] == [1] * len(RANKS)


def test_an_index_that_never_finds_enough_is_left_to_a_scan() -> None:
    vectors = clustered(600)[0]

    def search_half(queries: Floats, k: int, _effort: int) -> BestRows:
        return search_exact(Vectors(vectors[:300]), queries, k, Metric.L2)

    points = calibrate(search_half, sample_dense(vectors, Metric.L2), lambda rank: [1, 2], scan_effort=600)
    assert [point.value for point in points] == [600] * len(RANKS)


def test_only_an_inner_product_of_unnormalized_rows_has_an_offset() -> None:
    vectors = np.random.default_rng(0).normal(size=(500, 16)).astype(np.float32)
    assert offset_of(vectors + 3, Metric.IP) == pytest.approx(np.full(16, 3), abs=0.2)
    assert offset_of(vectors, Metric.IP) is None
    assert offset_of(vectors + 3, Metric.L2) is None
    assert offset_of(normalize(vectors + 3), Metric.IP) is None


@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP])
@pytest.mark.parametrize(("index_type", "search_count"), [("IVF_FLAT", 0), ("IVF_SQ8", 1)])
def test_ivf_gets_a_sufficient_nprobe_with_at_most_one_search(
    index_type: str, search_count: int, metric: Metric, monkeypatch: pytest.MonkeyPatch
) -> None:
    vectors, searched, parameters_of = clustered(1000)[0], list[int](), IvfType.search_parameters_of

    def record(kind: IvfType, nprobe: int, chosen: Any, params: SearchParams) -> Any:
        searched.append(nprobe)
        return parameters_of(kind, nprobe, chosen, params)

    monkeypatch.setattr(IvfType, "search_parameters_of", record)
    data = memoryview(b"".join(registry.build(ResolvedIndex(index_type, metric, {"nlist": 64}, True), vectors, 1)))
    assert len(searched) == search_count
    index, sample, point = registry.load(data), sample_dense(vectors, metric), read_trailer(data).efforts[-1]

    def recall_at(nprobe: int) -> float:
        found = index.search(sample.queries, (point.candidates or point.rank) + 1, None, {"nprobe": nprobe}).rows
        return sample.bound_recall(sample.locate_truth(found, point.rank) < found.shape[1])

    assert recall_at(point.value // 2) < RECALL <= recall_at(point.value)


def calibrate_ivf(vectors: Floats, similar: tuple[Effort, ...] = ()) -> tuple[Effort, ...]:
    resolved = ResolvedIndex("IVF_SQ8", Metric.L2, {"nlist": 64}, needs_file=True, similar_efforts=similar)
    return registry.read_reusable_efforts(resolved, registry.build(resolved, vectors, 1))


@pytest.mark.extended
def test_a_calibration_is_reused_only_where_it_suffices() -> None:
    kinds = [one for one in CORPUS if one.metric is Metric.L2 and one.is_foreseeable]
    firsts, seconds = zip(*(np.split(one.draw(4000, 1, 16).buildable, 2) for one in kinds), strict=True)
    offered, reused_count = list(map(calibrate_ivf, firsts)), 0
    for vectors in seconds:
        own = calibrate_ivf(vectors)
        for similar in offered:
            points = calibrate_ivf(vectors, similar)
            reused_count += points == similar != own
            assert all(one.value * NPROBE_MARGIN >= needed.value for one, needed in zip(points, own, strict=True))
    assert 2 <= reused_count < len(kinds) ** 2 / 2
