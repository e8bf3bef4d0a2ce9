"""Where each vector costs a request, rescoring reads fewer of them, and finds the same hits."""

from __future__ import annotations

import math

import numpy as np
import pytest

from elanus.base.cache_miss import CacheMissError
from elanus.index.contract import BestRows, Bools, Floats, RowMask, Rows
from elanus.index.known_scores import KnownScores
from elanus.index.plans import VectorSearch, VectorSearchPlan
from elanus.index.rescoring import CHECKED_SEGMENTS_MIN, FIRST_ROWS_MIN, EstimatedRows, RescoredRows, rescore_queries
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

K = 10
QUERY = np.ones((1, 1), np.float32)


class RemoteColumn(Vectors):
    """Vectors of one dimension, whose inner product with `QUERY` is their value. Rows in `absent` miss."""

    is_local = False

    def __init__(self, scores: np.ndarray) -> None:
        super().__init__(scores.astype(np.float32)[:, None])
        self.__dict__.update(read=[], absent=set())

    def mark_local(self, rows: Rows) -> Bools:
        return ~np.isin(rows, list(self.absent))

    def prefetch(self, rows: Rows) -> None:
        if missed := self.absent.intersection(rows.tolist()):
            raise CacheMissError(blocks={id(self): missed})

    def take(self, rows: Rows) -> Floats:
        self.read.extend(rows.tolist())
        return super().take(rows)


class Codes:
    """An `Estimator` whose estimates differ from the `scores` by `errors`."""

    def __init__(self, scores: np.ndarray, errors: np.ndarray | float, margin: float = 1.0) -> None:
        self.stored = RemoteColumn(scores)
        self.margin = margin
        self._guesses = (scores + errors).astype(np.float32)

    def plan(self, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
        return VectorSearchPlan(0.0, lambda _: self.search_deeper(mask, request, request.k))

    def search_deeper(self, mask: RowMask | None, request: VectorSearch, depth: int | None) -> BestRows:
        scores = self.stored.values[:, 0] if depth is None else self._guesses
        rows = np.argsort(-scores)[: 3 * (depth or request.k)]
        return BestRows(scores[rows][None], rows[None])


def rescore(segments: list[Codes], known: KnownScores | None = None, **bounds: float) -> RescoredRows:
    request = VectorSearch(QUERY, K, Metric.IP)
    estimates = [
        EstimatedRows.of(codes, codes.plan(request, None).run(request), request, None, number << 32)
        for number, codes in enumerate(segments)
    ]
    return rescore_queries(estimates, QUERY, K, Metric.IP, known=known or KnownScores(), **bounds)[0]


def draw_segments(seed: int, count: int, row_count: int, deviation: float) -> list[Codes]:
    rng = np.random.default_rng(seed)
    return [Codes(rng.exponential(size=row_count), deviation * rng.normal(size=row_count)) for _ in range(count)]


def sort_scores(segments: list[Codes]) -> Floats:
    return np.sort(np.concatenate([codes.stored.values[:, 0] for codes in segments]))[::-1]


def count_reads(segments: list[Codes]) -> int:
    return sum(len(codes.stored.read) for codes in segments)


@pytest.mark.parametrize("seed", range(5))
def test_far_segments_cost_no_read(seed: int) -> None:
    segments = draw_segments(seed, 64, 200, 0.02)
    assert sorted(rescore(segments).scores, reverse=True) == sort_scores(segments)[:K].tolist()
    assert count_reads(segments) <= FIRST_ROWS_MIN + 2


@pytest.mark.parametrize("margin", [1.6, math.inf, math.nan])
def test_a_far_segment_with_poor_or_unmeasured_codes_is_checked(margin: float) -> None:
    segments = draw_segments(0, 64, 200, 0.02)
    segments[40] = Codes(20 + np.linspace(1, 0, 200), -20.0, margin)
    assert rescore(segments).owners.tolist() == [40] * K


def test_a_far_segment_whose_vectors_are_cached_is_checked() -> None:
    segments = draw_segments(0, 64, 200, 0.02)
    segments[40] = Codes(20 + np.linspace(1, 0, 200), -20.0)
    segments[40].stored.__dict__["is_local"] = True
    assert rescore(segments).owners.tolist() == [40] * K


def test_errors_of_finer_codes_rule_out_no_segment_with_the_usual_ones() -> None:
    near = [Codes(10 - np.linspace(0, 1, 200), 0.001, margin=0.001) for _ in range(CHECKED_SEGMENTS_MIN)]
    far = [Codes(np.linspace(1, 0, 200), 0.0) for _ in range(20)]
    underrated = Codes(np.append(10.2, np.linspace(1, 0, 199)), -0.8)
    assert len(near) + len(far) in rescore([*near, *far, underrated]).owners


@pytest.mark.parametrize("seed", range(3))
def test_pages_by_range_filter_have_every_row_and_skip_the_earlier_ones(seed: int) -> None:
    segments = draw_segments(seed, 4, 2000, 0.02)
    expected = sort_scores(segments)
    for start in range(K, 600, K):
        before = count_reads(segments)
        page = rescore(segments, radius=-1e30, range_filter=float(expected[start]))
        assert sorted(page.scores, reverse=True) == expected[start : start + K].tolist()
    assert count_reads(segments) - before < start / 2


@pytest.mark.parametrize(("first", "stop"), [(0, 3), (300, 304), (300, 300), (7995, 8000)])
def test_a_range_with_few_rows_has_them_all(first: int, stop: int) -> None:
    segments = draw_segments(0, 4, 2000, 0.02)
    scores = sort_scores(segments)
    edges = np.concatenate(([1e30], (scores[:-1] + scores[1:]) / 2, [-1e30])).tolist()
    page = rescore(segments, radius=edges[stop], range_filter=edges[first])
    assert sorted(page.scores, reverse=True) == scores[first:stop].tolist()


def test_a_range_is_scanned_if_the_codes_cannot_rank_its_rows() -> None:
    segments = draw_segments(0, 2, 20_000, 0.0)
    scores = segments[0].stored.values[:, 0]
    segments[0] = Codes(scores, np.random.default_rng(1).uniform(-5, 0, len(scores)), margin=50.0)
    expected = sort_scores(segments)
    page = rescore(segments, radius=-1e30, range_filter=float(expected[20]))
    assert sorted(page.scores, reverse=True) == expected[20 : 20 + K].tolist()


def test_no_vector_is_needed_twice_if_a_few_are_cached_at_a_time() -> None:
    segments = draw_segments(0, 3, 500, 0.3)
    known = KnownScores()
    missed: dict[int, set[int]] = {}
    for _ in range(500):
        for codes in segments:
            codes.stored.__dict__["absent"] = set(range(500)) - set(sorted(missed.get(id(codes.stored), ()))[:2])
        try:
            hits = rescore(segments, known)
            break
        except CacheMissError as miss:
            assert known.lacks_rows
            missed = miss.blocks
    assert sorted(hits.scores, reverse=True) == sort_scores(segments)[:K].tolist()
    assert count_reads(segments) == known.count
