"""Two-bit quantization: the candidates almost always contain the top k, or the prefilter declines."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.index.contract import BestRows, Floats
from elanus.index.scan.brute_force import cost_us, search_exact
from elanus.index.scan.two_bit import TwoBitCodes, can_be_coarse
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

METRICS = (Metric.L2, Metric.IP, Metric.COSINE)
KINDS = ("normal", "clustered", "whole", "equal", "one is long", "one number is large", "far", "sparse", "skewed")
QUERIES = 60


def values_of(kind: str, count: int, dimension: int, seed: int) -> Floats:
    random = np.random.default_rng(seed)
    values = random.normal(size=(count, dimension))
    match kind:
        case "clustered":
            centres = np.random.default_rng(0).normal(size=(50, dimension))
            values = centres[random.integers(0, 50, count)] + 0.2 * values
        case "whole":
            values = np.rint(3 * values)
        case "equal":
            values = np.repeat(values[:1], count, axis=0)
        case "one is long":
            values[count // 2] *= 1000
        case "one number is large":
            values[:, 0] += 50
        case "far":
            values += 100
        case "sparse":
            values *= random.random(values.shape) < 0.3
        case "skewed":
            values = np.exp(2 * values)
    return np.asarray(values, np.float32)


def found_share(codes: TwoBitCodes, vectors: Vectors, queries: Floats, k: int) -> float:
    """Return the mean recall at k over the queries that the prefilter accepts; tied scores count as found."""
    shares = []
    for query in queries:
        found = codes.candidates(query[None], k)
        if found is not None:
            worst = search_exact(vectors, query[None], k, codes.metric).scores[0, -1]
            best = search_exact(Vectors(vectors.values[found[0]]), query[None], k, codes.metric).scores
            at_least = best >= worst if codes.metric.larger_is_better else best <= worst
            shares.append(at_least.mean())
    return float(np.mean(shares)) if shares else 1.0


@pytest.mark.extended
@settings(max_examples=60, deadline=None)
@given(
    metric=st.sampled_from(METRICS),
    kind=st.sampled_from(KINDS),
    asked=st.sampled_from(KINDS),
    count=st.sampled_from([1, 2, 200, 1025]),
    dimension=st.sampled_from([32, 33, 100]),
    k=st.sampled_from([1, 10, 150]),
    scale=st.sampled_from([1.0, 1e-6, 1e6]),
    seed=st.integers(0, 1 << 30),
)
def test_candidates_are_valid_and_unique_for_any_vectors(
    metric: Metric, kind: str, asked: str, count: int, dimension: int, k: int, scale: float, seed: int
) -> None:
    vectors = Vectors(np.float32(scale) * values_of(kind, count, dimension, seed))
    if can_be_coarse(vectors, metric):
        codes = TwoBitCodes(vectors, metric)
        for query in values_of(asked, QUERIES, dimension, seed + 1):
            found = codes.candidates(query[None], min(k, count))
            if found is not None:
                assert len(np.unique(found)) == found.size >= min(k, count)
                assert found.min() >= 0
                assert found.max() < count


@pytest.mark.extended
@pytest.mark.sampled(7)
@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize("kind", KINDS)
def test_the_best_are_among_the_candidates(metric: Metric, kind: str) -> None:
    for dimension in (32, 33, 100):
        vectors = Vectors(values_of(kind, 6000, dimension, 1))
        codes = TwoBitCodes(vectors, metric)
        for k in (1, 10, 150):
            assert found_share(codes, vectors, values_of(kind, QUERIES, dimension, 2), k) >= 0.95


@pytest.mark.extended
@pytest.mark.parametrize("metric", METRICS)
def test_out_of_distribution_queries_keep_most_recall(metric: Metric) -> None:
    for kind in ("normal", "clustered", "sparse", "skewed"):
        vectors = Vectors(values_of(kind, 6000, 100, 1))
        codes = TwoBitCodes(vectors, metric)
        for request in ("normal", "clustered", "one number is large", "whole", "sparse"):
            assert found_share(codes, vectors, values_of(request, QUERIES, 100, 2), 10) >= 0.8


@pytest.mark.extended
@pytest.mark.parametrize("metric", METRICS)
def test_few_candidates_are_left_of_many_rows(metric: Metric) -> None:
    vectors, queries = Vectors(values_of("clustered", 20_000, 128, 1)), values_of("clustered", QUERIES, 128, 2)
    codes = TwoBitCodes(vectors, metric)
    found = [codes.candidates(query[None], 10) for query in queries]
    assert all(rows is not None and rows.size < len(vectors) / 40 for rows in found)
    assert found_share(codes, vectors, queries, 10) >= 0.99
    assert codes.cost_us(vectors, 10) < cost_us(vectors, len(vectors), 1)


@pytest.mark.extended
@pytest.mark.sampled(2)
@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize(("first_count", "count", "dimension"), [(20_000, 26_000, 128), (3100, 3850, 1536)])
def test_codes_are_extended_over_later_rows(metric: Metric, first_count: int, count: int, dimension: int) -> None:
    vectors = Vectors(values_of("clustered", count, dimension, 1))
    queries = values_of("clustered", QUERIES, dimension, 2)
    first = Vectors(vectors.values[:first_count])
    before = TwoBitCodes(first, metric)
    codes = before.extended(vectors)
    assert codes is not None
    assert (codes.row_count, codes.size_bytes) == (count, count * dimension // 4)
    assert found_share(codes, vectors, queries, 10) >= 0.99
    assert found_share(before, first, queries, 10) >= 0.99


@pytest.mark.extended
@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize("later", ["far", "skewed", "one is long", "equal"])
def test_drifted_rows_are_found_or_extension_is_declined(later: str, metric: Metric) -> None:
    values = np.concatenate((values_of("clustered", 5000, 100, 1), values_of(later, 2000, 100, 2)))
    codes = TwoBitCodes(Vectors(values[:5000]), metric).extended(Vectors(values))
    for request in ("clustered", later) if codes is not None else ():
        assert found_share(codes, Vectors(values), values_of(request, QUERIES, 100, 3), 10) >= 0.95


@pytest.mark.parametrize("k", [1, 10, 100])
def test_hardly_any_query_scans_the_codes_twice(k: int, monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = Vectors(values_of("clustered", 20_000, 64, 1))
    codes, scans, scan = TwoBitCodes(vectors, Metric.L2), [0], TwoBitCodes._search

    def counted(codes: TwoBitCodes, queries: Floats, count: int) -> BestRows:
        scans[0] += 1
        return scan(codes, queries, count)

    monkeypatch.setattr(TwoBitCodes, "_search", counted)
    for query in values_of("clustered", QUERIES, 64, 2):
        assert codes.candidates(query[None], k) is not None
    assert scans[0] <= 1.02 * QUERIES


def test_cost_is_infinite_when_two_bits_cannot_discriminate() -> None:
    """All differences are far smaller than a quantization bucket."""
    values = np.ones((20_000, 32), np.float32)
    values[:10] = 1000
    values[10:] += 1e-3 * values_of("normal", 19_990, 32, 1)
    codes = TwoBitCodes(Vectors(values), Metric.L2)
    assert codes.cost_us(Vectors(values), 10) == math.inf
    assert codes.candidates(values[50:51], 10) is None


def test_float16_and_int8_columns_can_be_quantized() -> None:
    for dtype in (np.float16, np.int8):
        vectors = Vectors(values_of("whole", 3000, 40, 3).astype(dtype))
        for metric in METRICS:
            codes = TwoBitCodes(vectors, metric)
            assert found_share(codes, vectors, values_of("whole", QUERIES, 40, 4), 10) >= 0.95


def test_extreme_or_short_vectors_are_not_quantized() -> None:
    for scale in (0.0, 1e-20, 1e20):
        assert not can_be_coarse(Vectors(np.full((10, 32), scale, np.float32)), Metric.L2)
    assert can_be_coarse(Vectors(np.ones((10, 32), np.float32)), Metric.L2)
    assert not can_be_coarse(Vectors(np.ones((10, 31), np.float32)), Metric.L2)
