"""The recall corpus: seeded vector distributions that are known to defeat approximate indexes.

`CORPUS` is synthetic. `EMBEDDING_CORPUS` is for real embeddings, which the caller supplies: synthetic ones lie near a
small subspace, where a graph finds its way despite near-copies, a second model or queries from another modality.
In `MINORITY_CORPUS`, all queries are among a few unusual rows, whose recall a mean over all rows would hide.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from elanus.model.types import Metric
from elanus.testing.conformance.datasets import Data

TOPICS: Final = 30
COPIES: Final = 20
NEAR_COPY_SHARE, ZERO_SHARE, SECOND_MODEL_SHARE = 0.15, 0.1, 0.2
MINORITY_SHARE: Final = 0.04
REWRITES: Final = 60

type _Pair = tuple[np.ndarray, np.ndarray]
"""Rows (n, dim) and queries (q, dim)."""


class Source:
    """Draws vectors from one seed."""

    def __init__(self, row_count: int, query_count: int, dimension: int, seed: int) -> None:
        self.row_count, self.query_count, self.dimension = row_count, query_count, dimension
        self.rng = np.random.default_rng(seed)
        latent = max(2, dimension // 4)
        self._topics = self.rng.normal(size=(TOPICS, latent))
        self._lift = self.rng.normal(size=(latent, dimension)) / np.sqrt(latent)

    def noise(self, count: int) -> np.ndarray:
        """Draw standard normal vectors."""
        return self.rng.normal(size=(count, self.dimension))

    def embeddings(self, count: int) -> np.ndarray:
        """Draw unit vectors in clusters near a subspace."""
        topics = self._topics[self.rng.integers(0, TOPICS, count)]
        return _unit((topics + self.rng.normal(size=topics.shape)) @ self._lift + 0.4 * self.noise(count))


class RealSource(Source):
    """Draws real embeddings (n, any dim), each at most once, reduced to their `dimension` main directions."""

    def __init__(self, row_count: int, query_count: int, dimension: int, seed: int, real: np.ndarray) -> None:
        super().__init__(row_count, query_count, dimension, seed)
        self._unused = real[self.rng.permutation(len(real))]
        if dimension < real.shape[1]:
            axes = np.linalg.eigh(real.T @ real)[1][:, -dimension:]
            self._unused = self._unused @ (axes @ _rotation(self)).astype(np.float32)

    def embeddings(self, count: int) -> np.ndarray:
        """Draw unit vectors. Raises ValueError if too few are left."""
        if count > len(self._unused):
            raise ValueError(f"{count} embeddings are needed, but only {len(self._unused)} are left")
        drawn, self._unused = self._unused[:count], self._unused[count:]
        return _unit(drawn)


def _rotation(source: Source) -> np.ndarray:
    return np.asarray(np.linalg.qr(source.noise(source.dimension))[0])


def _unit(vectors: np.ndarray) -> np.ndarray:
    return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True))


def _embeddings(source: Source) -> _Pair:
    return source.embeddings(source.row_count), source.embeddings(source.query_count)


def _noise(source: Source) -> _Pair:
    return source.noise(source.row_count), source.noise(source.query_count)


def _duplicates(source: Source) -> _Pair:
    """Every document was ingested `COPIES` times."""
    documents = _unit(source.noise(source.row_count // COPIES))
    return np.resize(documents, (source.row_count, source.dimension)), _unit(source.noise(source.query_count))


def _near_duplicates(source: Source) -> _Pair:
    """The same, by a model whose output varies a little with its batch."""
    rows, queries = _duplicates(source)
    return rows + 1e-3 * source.noise(len(rows)), queries


def _placeholder(source: Source) -> _Pair:
    """A third of the rows hold one vector near the centre, as the embedding of an empty text is."""
    rows, queries = _embeddings(source)
    rows[::3] = _unit(rows.mean(axis=0, keepdims=True))
    return rows, queries


def _tight_clusters(source: Source) -> _Pair:
    """Clusters of about 200 rows, far apart."""
    centres = 10 * source.noise(max(2, source.row_count // 200))
    rows, queries = _noise(source)
    return rows + source.rng.choice(centres, len(rows)), queries + source.rng.choice(centres, len(queries))


def _offset(source: Source) -> _Pair:
    rows, queries = _noise(source)
    return rows + 3, queries + 3


def _offset_rows(source: Source) -> _Pair:
    """Items have positive features, and queries weigh them with either sign."""
    rows, queries = _noise(source)
    return rows + 3, queries


def _unit_offset(source: Source) -> _Pair:
    """Unit vectors in a narrow cone, as many text models return."""
    rows, queries = _embeddings(source)
    axis = 2 * _unit(source.noise(1))
    return _unit(rows + axis), _unit(queries + axis)


def _norm_spread(source: Source) -> _Pair:
    rows, queries = _embeddings(source)
    return rows * source.rng.lognormal(0, 0.5, (len(rows), 1)), queries * source.rng.lognormal(
        0, 0.5, (len(queries), 1)
    )


def _scaled_queries(factor: float) -> Callable[[Source], _Pair]:
    def draw(source: Source) -> _Pair:
        rows, queries = _embeddings(source)
        return rows, queries * factor

    return draw


def _foreign_queries(source: Source) -> _Pair:
    """The queries come from another model or modality."""
    return source.embeddings(source.row_count), _unit(source.noise(source.query_count))


def _near_copies(source: Source) -> _Pair:
    """One passage of boilerplate, with small differences, is in many documents."""
    rows, queries = _embeddings(source)
    is_copy = source.rng.random(len(rows)) < NEAR_COPY_SHARE
    rows[is_copy] = _unit(rows[0] + 0.01 * _unit(source.noise(int(is_copy.sum()))))
    return rows, queries


def _zero_vectors(source: Source) -> _Pair:
    rows, queries = _embeddings(source)
    rows[source.rng.random(len(rows)) < ZERO_SHARE] = 0
    return rows, queries


def _two_models(source: Source) -> _Pair:
    """Some rows and queries come from a second model, whose vectors are rotated and lie in a narrow cone."""
    rows, queries = _embeddings(source)
    rotation, axis = _rotation(source), 2 * _unit(source.noise(1))
    for vectors in (rows, queries):
        is_second = source.rng.random(len(vectors)) < SECOND_MODEL_SHARE
        vectors[is_second] = _unit(vectors[is_second] @ rotation + axis)
    return rows, queries


def _other_modality(source: Source) -> _Pair:
    """Rows and queries lie around different centres, and a query has little in common even with its best row."""
    rows, queries = _embeddings(source)
    row_centre, query_centre = 0.8 * _unit(source.noise(2))
    return _unit(rows + row_centre), _unit(0.5 * queries + 0.6 * _unit(source.noise(len(queries))) + query_centre)


def _one_outlier(source: Source) -> _Pair:
    """One row holds a placeholder for missing values."""
    rows, queries = _embeddings(source)
    rows[0] = -999
    return rows, queries


def draw_dense_minority(source: Source, spread: float) -> _Pair:
    """Draw embeddings of which a few lie within `spread` of one point, as the readings of an idle machine do.

    The queries are some of those few.
    """
    rows = source.embeddings(source.row_count)
    minority = source.rng.choice(len(rows), round(MINORITY_SHARE * len(rows)), replace=False)
    rows[minority] = rows[minority[0]] + spread * source.embeddings(len(minority))
    rows /= spread  # Otherwise their distances would count as ties.
    return rows, rows[np.resize(minority, source.query_count)]


def _rewritten_rows(source: Source) -> _Pair:
    """A few texts were embedded `REWRITES` times, by a model whose rounding varies. The queries are their versions."""
    rows = source.embeddings(source.row_count)
    text_count = max(1, round(MINORITY_SHARE * len(rows) / REWRITES))
    versions = np.tile(rows[:text_count], (REWRITES, 1))
    rows[-len(versions) :] = versions + 1e-5 * source.noise(len(versions))
    rows *= 1e4  # Otherwise their distances would count as ties.
    return rows, np.resize(rows[-len(versions) :][::-1], (source.query_count, source.dimension))


class Distribution(NamedTuple):
    """Rows and queries for one metric.

    If `is_foreseeable`, an index can tell from its rows how hard the queries are, so its calibration must hold.
    """

    name: str
    metric: Metric
    sampler: Callable[[Source], _Pair]
    is_foreseeable: bool = True

    @property
    def label(self) -> str:
        """The name and the metric."""
        return f"{self.name}, {self.metric.value}"

    def draw(
        self, row_count: int, query_count: int, dimension: int, seed: int = 0, real: np.ndarray | None = None
    ) -> Data:
        """Generate float32 rows and queries, from the `real` embeddings if there are any."""
        shape = row_count, query_count, dimension, seed
        pair = self.sampler(Source(*shape) if real is None else RealSource(*shape, real))
        return Data(*(np.ascontiguousarray(one, np.float32) for one in pair))


CORPUS: Final = (
    Distribution("embeddings", Metric.COSINE, _embeddings),
    Distribution("noise", Metric.COSINE, _noise),
    Distribution("noise", Metric.L2, _noise),
    Distribution("noise", Metric.IP, _noise),
    Distribution("duplicates", Metric.COSINE, _duplicates),
    Distribution("duplicates", Metric.IP, _duplicates),
    Distribution("near duplicates", Metric.L2, _near_duplicates),
    Distribution("one frequent vector", Metric.COSINE, _placeholder),
    Distribution("tight clusters", Metric.L2, _tight_clusters),
    Distribution("common offset", Metric.IP, _offset),
    Distribution("common offset", Metric.COSINE, _offset),
    Distribution("offset of the rows alone", Metric.IP, _offset_rows),
    Distribution("narrow cone", Metric.IP, _unit_offset),
    Distribution("norm spread", Metric.IP, _norm_spread),
    Distribution("norm spread", Metric.L2, _norm_spread),
    Distribution("short queries", Metric.L2, _scaled_queries(0.01), is_foreseeable=False),
    Distribution("long queries", Metric.L2, _scaled_queries(100), is_foreseeable=False),
    Distribution("foreign queries", Metric.COSINE, _foreign_queries, is_foreseeable=False),
)
EMBEDDING_CORPUS: Final = (
    Distribution("plain", Metric.COSINE, _embeddings),
    Distribution("near-copies", Metric.COSINE, _near_copies),
    Distribution("zero vectors", Metric.L2, _zero_vectors),
    Distribution("two models", Metric.COSINE, _two_models),
    Distribution("common mean", Metric.IP, _unit_offset),
    Distribution("unequal norms", Metric.IP, _norm_spread),
    Distribution("another modality", Metric.COSINE, _other_modality),
    Distribution("one outlier", Metric.L2, _one_outlier),
)
MINORITY_CORPUS: Final = (
    Distribution("dense minority", Metric.L2, partial(draw_dense_minority, spread=0.001)),
    Distribution("less dense minority", Metric.L2, partial(draw_dense_minority, spread=0.01)),
    Distribution("dense minority", Metric.COSINE, partial(draw_dense_minority, spread=0.01)),
    Distribution("rewritten rows", Metric.L2, _rewritten_rows),
)
