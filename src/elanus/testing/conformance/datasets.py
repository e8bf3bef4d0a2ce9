"""Test vectors for the index and metric suites, with float64 reference implementations."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Final

import numpy as np
import pyarrow as pa

from elanus.index.columns.binary import BinaryVectors
from elanus.index.columns.sparse import SparseVectors, pack_sparse_queries, query_terms
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import BestRows, Bools, Floats, Rows
from elanus.index.vectors import Vectors, as_float32
from elanus.model.types import DataType, Metric

ROWS: Final = 2000
DIMENSION: Final = 24
BINARY_DIMENSION: Final = 128
SPARSE_SPACE: Final = 200
QUERIES: Final = 40
DENSE_TYPES: Final = (
    DataType.FLOAT_VECTOR,
    DataType.FLOAT16_VECTOR,
    DataType.BFLOAT16_VECTOR,
    DataType.INT8_VECTOR,
)


@dataclass(frozen=True)
class GroundTruth:
    """Ground truth: all scores (q, n), and each query's full ranking, best first with ties by row."""

    scores: np.ndarray
    metric: Metric
    ranking: Rows

    @classmethod
    def of(cls, scores: np.ndarray, metric: Metric) -> GroundTruth:
        """Derive the ranking from the scores."""
        scores.flags.writeable = False
        return cls(scores, metric, np.argsort(-scores if metric.larger_is_better else scores, axis=1, kind="stable"))

    def first(self, count: int) -> GroundTruth:
        """Return the ground truth of the first `count` queries."""
        return GroundTruth(self.scores[:count], self.metric, self.ranking[:count])

    def best(self, k: int, keeps: Bools) -> Rows:
        """Return each query's k best rows under its mask `keeps` (q, n), padded with -1."""
        lines = np.arange(len(keeps) + 1) * keeps.shape[1]
        passing = np.flatnonzero(keeps.reshape(-1)[(self.ranking + lines[:-1, None]).reshape(-1)])
        bounds = np.searchsorted(passing, lines)
        positions = bounds[:-1, None] + np.arange(k)
        present = positions < bounds[1:, None]
        best = np.full(positions.shape, -1, np.int64)
        best[present] = self.ranking.reshape(-1)[passing[positions[present]]]
        return best


@dataclass(frozen=True)
class Data:
    """Vectors in their stored form (n, …), and queries in the form that searches take (q, …)."""

    stored: np.ndarray
    queries: np.ndarray
    _truths: dict[Metric, GroundTruth] = field(init=False, repr=False, compare=False, default_factory=dict)

    @property
    def is_binary(self) -> bool:
        """Whether the vectors are binary."""
        return self.stored.dtype == np.uint8

    @property
    def column(self) -> Vectors | ScoredVectors:
        """The vectors as a segment's column."""
        return BinaryVectors(self.stored) if self.is_binary else Vectors(self.stored)

    @property
    def buildable(self) -> Any:
        """The vectors in the form that `build` takes."""
        return self.stored if self.is_binary else as_float32(self.stored)

    @property
    def shape(self) -> tuple[int, int]:
        """(row count, dimension)."""
        return len(self.stored), self.stored.shape[1] * (8 if self.is_binary else 1)

    def first(self, count: int) -> Data:
        """Return a copy with only the first `count` rows."""
        return Data(self.stored[:count].copy(), self.queries)

    def asking(self, queries: np.ndarray) -> Data:
        """Return a copy with other queries."""
        return replace(self, queries=queries)

    def query_of(self, row: int) -> np.ndarray:
        """Return a row as a single query (1, …)."""
        return self.stored[row : row + 1] if self.is_binary else as_float32(self.stored[row : row + 1])

    def scores(self, metric: Metric) -> np.ndarray:
        """Return all scores (q, n)."""
        return self.truth(metric).scores

    def truth(self, metric: Metric) -> GroundTruth:
        """Return the scores and their ranking, cached."""
        if metric not in self._truths:
            self._truths[metric] = GroundTruth.of(self._scored(metric), metric)
        return self._truths[metric]

    def _scored(self, metric: Metric) -> np.ndarray:
        """Compute all scores. A plug-in metric is its own reference, which `conformance.metric` checks."""
        if metric.extension is not None:
            return np.array([metric.extension.scores(query, self.buildable) for query in self.queries], np.float64)
        if self.is_binary:
            return reference_bit_scores(self.stored, self.queries, metric)
        return reference_scores(as_float32(self.stored), self.queries, metric)


@dataclass(frozen=True)
class SparseData(Data):
    """Sparse test data. `stored` is dense (n, space), with 0 for missing entries; `queries` are packed.

    Every row and query has an entry in dimension 0, so that every row is a hit.
    """

    @property
    def column(self) -> SparseVectors:
        return SparseVectors(self.buildable)

    @property
    def buildable(self) -> pa.Array:
        return pa.array([entries_of(row) for row in self.stored], pa.large_binary())

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.stored), int(np.flatnonzero(self.stored.any(axis=0))[-1]) + 1

    def query_of(self, row: int) -> np.ndarray:
        return pack_sparse_queries([entries_of(self.stored[row])])

    def first(self, count: int) -> Data:
        return SparseData(self.stored[:count].copy(), self.queries)

    def _scored(self, metric: Metric) -> np.ndarray:
        dense = np.zeros((len(self.queries), self.stored.shape[1]))
        for query, packed in zip(dense, self.queries, strict=True):
            dimensions, weights = query_terms(packed)
            query[dimensions] = weights
        return dense @ self.stored.astype(np.float64).T


def entries_of(row: np.ndarray) -> bytes:
    """Encode a dense row (space,) as a stored sparse vector, omitting zeros."""
    dimensions = np.flatnonzero(row).astype(np.uint32)
    return np.column_stack((dimensions, row[dimensions].view(np.uint32))).tobytes()


def _sparse_data(rows: int) -> SparseData:
    """Generate rows with about 20 of 200 dimensions set, favouring low ones."""
    random = np.random.default_rng(3)
    shares = 1 / np.arange(1, SPARSE_SPACE + 1)
    has = random.random((rows + QUERIES, SPARSE_SPACE)) < np.minimum(1, 5 * shares)
    dense = np.where(has, random.gamma(2.0, 1.0, has.shape), 0).astype(np.float32)
    dense[:, 0] += np.float32(0.01)
    dense[rows // 3 : rows // 3 + 20] = dense[rows // 3]
    return SparseData(dense[:rows], pack_sparse_queries([entries_of(row) for row in dense[rows:]]))


@cache
def clustered(rows: int = ROWS, seed: int = 1) -> tuple[Floats, Floats]:
    """Generate vectors and queries around 50 centres. The vectors include a zero vector and duplicates."""
    random = np.random.default_rng(seed)
    centres = random.normal(size=(50, DIMENSION))
    values = centres[random.integers(0, 50, rows)] + 0.6 * random.normal(size=(rows, DIMENSION))
    queries = centres[random.integers(0, 50, QUERIES)] + 0.6 * random.normal(size=(QUERIES, DIMENSION))
    values[rows // 2] = 0
    values[rows // 3 : rows // 3 + 20] = values[rows // 3]
    return np.ascontiguousarray(values, np.float32), np.ascontiguousarray(queries, np.float32)


@cache
def data_of(data_type: DataType, rows: int = ROWS) -> Data:
    """Return `clustered()` in this vector type, or similarly clustered binary or sparse vectors."""
    if data_type is DataType.SPARSE_FLOAT_VECTOR:
        return _sparse_data(rows)
    if data_type is DataType.BINARY_VECTOR:
        random = np.random.default_rng(2)
        centres = random.integers(0, 256, (50, BINARY_DIMENSION // 8), np.uint8)
        flipped = np.packbits(random.random((rows + QUERIES, BINARY_DIMENSION)) < 0.15, axis=1)
        bits = centres[random.integers(0, 50, rows + QUERIES)] ^ flipped
        bits[rows // 2] = 0
        bits[rows // 3 : rows // 3 + 20] = bits[rows // 3]
        return Data(bits[:rows], bits[rows:])
    values, queries = clustered(rows)
    match data_type:
        case DataType.FLOAT16_VECTOR:
            return Data(values.astype(np.float16), queries)
        case DataType.BFLOAT16_VECTOR:
            return Data((values.view(np.uint32) >> 16).astype(np.uint16), queries)
        case DataType.INT8_VECTOR:
            scaled = np.float32(25)
            return Data(np.clip(values * scaled, -128, 127).astype(np.int8), np.rint(queries * scaled))
    return Data(values, queries)


def reference_bit_scores(vectors: np.ndarray, queries: np.ndarray, metric: Metric) -> np.ndarray:
    """Compute all scores (q, n) of binary vectors by definition. MinHash signatures are 8-bit values."""
    if metric is Metric.MHJACCARD:
        return np.asarray((vectors == queries[:, None]).mean(axis=2))
    x, q = (np.unpackbits(array, axis=1).astype(np.float64) for array in (vectors, queries))
    both = q @ x.T
    either = q.sum(axis=1)[:, None] + x.sum(axis=1)[None, :] - both
    if metric is Metric.HAMMING:
        return np.asarray(either - both)
    return np.where(either > 0, 1 - both / np.maximum(either, 1), 0.0)


def reference_scores(vectors: Floats, queries: Floats, metric: Metric) -> np.ndarray:
    """Compute all scores (q, n) in float64, by definition."""
    x, q = vectors.astype(np.float64), queries.astype(np.float64)
    if metric is Metric.L2:
        return np.array([((query - x) ** 2).sum(axis=1) for query in q]).reshape(len(q), len(x))
    if metric is Metric.COSINE:
        x = x / np.maximum(np.linalg.norm(x, axis=1, keepdims=True), 1e-300)
        q = q / np.maximum(np.linalg.norm(q, axis=1, keepdims=True), 1e-300)
    return np.asarray(q @ x.T)


def reference_best(scores: np.ndarray, k: int, metric: Metric, keep: Bools | None = None) -> Rows:
    """Return the k best rows (q, k) under the mask `keep`, (n,) or (q, n), padded with -1."""
    badness = -scores if metric.larger_is_better else scores.copy()
    passing = np.ones(scores.shape[1], np.bool_) if keep is None else keep
    badness[np.broadcast_to(~passing, badness.shape)] = np.inf
    order = np.argsort(badness, axis=1, kind="stable")[:, :k]
    short = np.full((len(scores), k), -1, np.int64)
    short[:, : order.shape[1]] = np.where(np.take_along_axis(badness, order, axis=1) < np.inf, order, -1)
    return short


def recall_by_score(found: BestRows, scores: np.ndarray, truth: Rows, metric: Metric) -> float:
    """Return tie-aware recall: a hit counts if it scores at least as well as the worst true neighbour."""
    good, expected = (int(counts.sum()) for counts in _filled_positions(found, scores, truth, metric))
    return 1.0 if expected == 0 else min(1.0, good / expected)


def recalls_by_score(found: BestRows, scores: np.ndarray, truth: Rows, metric: Metric) -> np.ndarray:
    """Like `recall_by_score`, per query."""
    good, expected = _filled_positions(found, scores, truth, metric)
    return np.where(expected == 0, 1.0, np.minimum(1.0, good / np.maximum(expected, 1)))


def _filled_positions(
    found: BestRows, scores: np.ndarray, truth: Rows, metric: Metric
) -> tuple[np.ndarray, np.ndarray]:
    """Count, per query, the hits at least as good as the worst true neighbour, and the true neighbours."""
    sign = -1.0 if metric.larger_is_better else 1.0
    real = np.take_along_axis(scores, np.maximum(truth, 0), axis=1) * sign
    limit = np.where(truth >= 0, real, np.finfo(np.float64).min).max(axis=1)
    got = np.take_along_axis(scores, np.maximum(found.rows, 0), axis=1) * sign
    good = (found.rows >= 0) & (got <= limit[:, None] + 1e-5 * (1 + np.abs(limit[:, None])))
    return good.sum(axis=1), (truth >= 0).sum(axis=1)


def assert_well_formed(
    found: BestRows, scores: np.ndarray | None, k: int, metric: Metric, keep: Bools | None = None
) -> None:
    """Check a result's shape, dtypes, order, padding, uniqueness, mask and scores.

    Pass `scores` as None for an index whose scores are approximate.
    """
    assert found.scores.shape == found.rows.shape == (len(found.rows), k)
    assert found.scores.dtype == np.float32
    assert found.rows.dtype == np.int64
    present = found.rows >= 0
    assert (present[:, :-1] >= present[:, 1:]).all(), "pads come last"
    ascending = np.sort(found.rows, axis=1)
    assert not ((ascending[:, 1:] == ascending[:, :-1]) & (ascending[:, 1:] >= 0)).any(), "a row came back twice"
    if keep is not None:
        assert keep[found.rows[present]].all(), "a row that does not pass came back"
    badness = np.where(present, -found.scores if metric.larger_is_better else found.scores, np.inf)
    assert (badness[:, :-1] <= badness[:, 1:]).all(), "not best first"
    if scores is not None:
        assert len(found.rows) == len(scores)
        own = np.take_along_axis(scores, np.maximum(found.rows, 0), axis=1)
        np.testing.assert_allclose(found.scores[present], own[present], rtol=1e-4, atol=1e-4)
