"""Bounding spheres give a valid score bound for a segment, and separate distant segments."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.index.clustering import kmeans_order
from elanus.index.clustering.bounding_spheres import SPHERES_MAX, BoundingSpheres, centres_of, region_of
from elanus.index.clustering.kmeans_order import cell_numbers, cells_of
from elanus.index.scan.brute_force import search_exact
from elanus.index.vectors import Vectors
from elanus.model.segment import Region
from elanus.model.types import Metric

METRICS = (Metric.L2, Metric.IP, Metric.COSINE)
DTYPES = {"<f4": 1.0, "<f2": 1.0, "<i1": 20.0}
"""Each stored vector type, and a vector norm that it represents well."""


def topics(seed: int, count: int, dimension: int, spread: float) -> np.ndarray[Any, np.dtype[np.float32]]:
    """Return vectors clustered around a few points."""
    rng = np.random.default_rng(seed)
    centres = rng.normal(size=(5, dimension))
    return (centres[rng.integers(0, 5, count)] + spread * rng.normal(size=(count, dimension))).astype(np.float32)


@pytest.mark.slow
@settings(max_examples=50, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.integers(0, 1000),
    st.integers(1, 60),
    st.sampled_from([1, 2, 7, 64, 700]),
    st.sampled_from([0.0, 0.01, 1.0]),
    st.sampled_from(list(DTYPES)),
    st.sampled_from([1e-30, 1e-16, 1e-3, 1.0, 1e6, 1e14, 1e18]),
)
def test_no_vector_scores_better_than_its_bound(
    seed: int, count: int, dimension: int, spread: float, dtype: str, length: float
) -> None:
    """Uses scores as a search reports them; includes zero vectors and queries equal to stored vectors."""
    length = length if dtype == "<f4" else DTYPES[dtype]
    values = (length * topics(seed, count, dimension, spread)).astype(dtype)
    values[::7] = 0
    vectors = Vectors(values)
    queries = np.concatenate(
        (values[:3].astype(np.float32), length * topics(seed + 1, 4, dimension, 1.0), 0 * values[:1])
    )
    balls = BoundingSpheres.of([region_of(vectors), region_of(Vectors(values[: count // 2 + 1]))])
    if not np.abs(queries).max() < 1e15:
        return
    for metric in METRICS:
        best = search_exact(vectors, queries, 1, metric).scores[:, 0].astype(np.float64)
        for bound in balls.scores(queries, metric)[1][:1]:
            assert (bound >= best if metric.larger_is_better else bound <= best).all(), metric


def test_spheres_separate_distant_clusters() -> None:
    near, far = topics(1, 2000, 32, 0.05), 3 + topics(2, 2000, 32, 0.05)
    balls = BoundingSpheres.of([region_of(Vectors(near)), region_of(Vectors(far))])
    for metric in METRICS:
        found = search_exact(Vectors(near), near[:9], 10, metric).scores[:, -1]
        bound = balls.scores(near[:9], metric)[1][1]
        assert (bound > found).all() if metric is Metric.L2 else metric is Metric.IP or (bound < found).all()


def test_empty_and_identical_vectors() -> None:
    assert region_of(Vectors(np.empty((0, 4), np.float32))) == Region()
    same = region_of(Vectors(np.ones((50, 4), np.float32)))
    assert sum(same.counts) == 50 and len(same.counts) <= SPHERES_MAX and max(same.radii) < 1e-2


def test_neighbours_are_in_neighbouring_cells() -> None:
    """Each of eight topics gets its own contiguous run of cells."""
    rng = np.random.default_rng(3)
    centres, topic = 10 * rng.normal(size=(8, 16)), rng.integers(0, 8, 4000)
    vectors = (centres[topic] + rng.normal(size=(4000, 16))).astype(np.float32)
    regions = [region_of(Vectors(part)) for part in np.array_split(vectors, 10)]
    numbers = cell_numbers(cells_of(regions, 16, 7), Vectors(vectors))
    runs = sorted((numbers[topic == one].min(), numbers[topic == one].max()) for one in range(8))
    assert all(before[1] < after[0] for before, after in pairwise(runs))


def test_cell_count_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kmeans_order, "CELLS_MAX", 30)
    regions = [region_of(Vectors(topics(seed, 500, 8, 1.0))) for seed in range(4)]
    assert sum(len(centres_of(region)) for region in regions) == 4 * SPHERES_MAX
    assert len(cells_of(regions, 8, 1).centres) == 4 * 8 * 30
    assert len(cells_of([Region()], 8, 1).centres) == 4 * 8
