"""The map's projection keeps neighbourhoods, and survives degenerate input."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.console import demo
from elanus.console.projection import NEIGHBOURS, layout, nearest_neighbours
from elanus.console.reduction import normalize, principal_components, term_weights


def nearest(points: Any, queries: Any, count: int) -> Any:
    distances = (points**2).sum(axis=1) - 2 * points[queries].astype(np.float64) @ points.T
    return np.argsort(distances, axis=1)[:, 1 : count + 1]


def share_found(requested: Any, found: Any) -> float:
    return float(np.mean([np.isin(one, other).mean() for one, other in zip(requested, found, strict=True)]))


@pytest.mark.slow
def test_true_neighbours_stay_far_closer_than_in_a_linear_projection() -> None:
    flat = demo.packages()["embedding"][:3000].combine_chunks().flatten().to_numpy(zero_copy_only=False)
    vectors = normalize(flat.astype(np.float32).reshape(3000, -1))
    queries = np.arange(0, 3000, 10)
    requested = nearest(vectors, queries, 10)
    features = principal_components(vectors)
    retained, linear = (
        share_found(requested, nearest(one, queries, 50)) for one in (layout(features), features[:, :2])
    )
    assert retained > 0.6
    assert retained > 2 * linear


@pytest.mark.slow
def test_neighbours_of_a_large_sample_are_nearly_exact() -> None:
    random = np.random.default_rng(1)
    vectors = random.standard_normal((12_000, 8), np.float32)
    queries = np.arange(0, 12_000, 60)
    assert share_found(nearest(vectors, queries, NEIGHBOURS), nearest_neighbours(vectors, random)[queries]) > 0.9
    assert nearest_neighbours(np.ones((9000, 2), np.float32), random).max() < 9000


def test_texts_are_placed_by_the_words_that_they_share() -> None:
    random = np.random.default_rng(2)
    topics = np.arange(150) % 3
    texts = [" ".join(f"t{topic}w{word}" for word in random.integers(0, 30, 6)) + ", and the" for topic in topics]
    points = layout(term_weights(pa.array(texts, pa.large_string())).latent_vectors())
    assert (topics[nearest(points, np.arange(150), 5)] == topics[:, None]).mean() > 0.95


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("count", [1, 2, 25])
@pytest.mark.parametrize("value", [0.0, 1e-30, 3e38])
def test_degenerate_vectors_get_coordinates(count: int, value: float) -> None:
    vectors = np.full((count, 2), value, np.float32)
    vectors[::2, 0] *= -1
    for prepared in (vectors, normalize(vectors)):
        points = layout(principal_components(prepared))
        assert points.shape == (count, 2)
        assert ((points >= 0) & (points <= 1)).all()


@pytest.mark.parametrize("texts", [[""] * 25, ["one"], [f"unique{number}" for number in range(25)]])
def test_texts_without_shared_words_get_coordinates(texts: list[str]) -> None:
    assert np.isfinite(layout(term_weights(pa.array(texts, pa.large_string())).latent_vectors())).all()
