"""Balls that hold the vectors of a segment, and the best score that a query can have in each.

A segment's vectors are divided by k-means, and each part gets a ball: its centre, the distance of its farthest vector
(for L2 and inner product), and the widest angle at which one of them stands (for cosine). By the triangle inequality no
vector of the part is nearer to a query than the query is to the ball. So a ball can prove that a segment holds nothing
that a search would want; it never says that there is something.

A centre is rounded to a byte for each number, and the ball drawn around what is left of it: its place does not have to
be right, only its size. Sizes and scores allow for the rounding of float32 (the bound that `exact` names), so that what
an index reports is never better than what the ball allows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
import numpy.typing as npt

from elanus.base.limits import KIB
from elanus.index.contract import Floats, Rows
from elanus.index.scan.brute_force import UNIT_ROUNDOFF
from elanus.index.scan.faiss_kernels import library
from elanus.index.vectors import BLOCK_FLOATS, SAFE_SQUARE_MAX, Vectors, normalised
from elanus.model.segment import Region
from elanus.model.types import Metric

Doubles = npt.NDArray[np.float64]

BALLS_MAX: Final = 16
CODE_BYTES_MAX: Final = 8 * KIB
"""Of all centres of a segment: they stand in the manifest, which is written at every flush."""
SAMPLE_ROWS: Final = 256
"""For each ball, k-means looks at so many vectors."""
ROUNDS: Final = 10
SEED: Final = 1234
SHORT: Final = 1e-15
"""Of vectors that short, float32 does not hold the square: their angles are not looked at."""
ANYWHERE: Final = (1e200, -1.0)
"""Radius and cosine of a ball that holds whatever there is."""


def region_of(vectors: Vectors) -> Region:
    """The balls of these vectors; none where there are no vectors."""
    count = min(BALLS_MAX, max(1, CODE_BYTES_MAX // vectors.dimension), len(vectors))
    if not count:
        return Region()
    if not vectors.largest_square < SAFE_SQUARE_MAX:
        radius, cosine = ANYWHERE
        return Region(bytes(vectors.dimension), (0.0,), (radius,), (cosine,), (len(vectors),))
    centres = _means(vectors, count)
    scales = np.abs(centres).max(axis=1) / np.float32(127)
    codes = np.rint(centres / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)
    radii, cosines, counts = _sizes(vectors, _decoded(codes, scales))
    used = counts > 0
    return Region(
        codes[used].tobytes(),
        tuple(scales[used].tolist()),
        tuple(radii[used].tolist()),
        tuple(cosines[used].tolist()),
        tuple(counts[used].tolist()),
    )


def centres_of(region: Region) -> Floats:
    """The centres of its balls, (balls, dim)."""
    codes = np.frombuffer(region.codes, np.int8).reshape(len(region.scales), -1)
    return _decoded(codes, np.array(region.scales, np.float32))


def nearest_centres(vectors: Vectors, centres: Floats) -> Rows:
    """For each vector the place of the centre nearest to it."""
    halves = np.einsum("ij,ij->i", centres, centres) / 2
    transposed = np.ascontiguousarray(centres.T)
    found = np.empty(len(vectors), np.int64)
    for start, stop in _spans(vectors):
        np.argmin(halves - vectors.block(start, stop) @ transposed, axis=1, out=found[start:stop])
    return found


def _decoded(codes: npt.NDArray[np.int8], scales: Floats) -> Floats:
    return np.asarray(codes * scales[:, None], np.float32)


def _means(vectors: Vectors, count: int) -> Floats:
    """The centres of so many parts, by a sample."""
    rows = np.linspace(0, len(vectors) - 1, min(len(vectors), count * SAMPLE_ROWS)).astype(np.int64)
    sample = vectors.take(rows)
    if len(sample) <= count:
        return sample
    means = library().Kmeans(vectors.dimension, count, niter=ROUNDS, seed=SEED, min_points_per_centroid=1)
    means.train(sample)
    return np.asarray(means.centroids, np.float32).reshape(count, -1)


def _sizes(vectors: Vectors, centres: Floats) -> tuple[Doubles, Doubles, Rows]:
    """Of the balls around these centres: radii, least cosines, and how many vectors each holds."""
    owners = nearest_centres(vectors, centres)
    directions = normalised(centres)
    squares, cosines = np.zeros(len(centres)), np.ones(len(centres))
    for start, stop in _spans(vectors):
        block, of_block = vectors.block(start, stop), owners[start:stop]
        away = block - centres[of_block]
        np.maximum.at(squares, of_block, np.einsum("ij,ij->i", away, away))
        inverse_norms = vectors.inverse_norms[start:stop]
        found = np.einsum("ij,ij->i", block, directions[of_block]) * inverse_norms
        np.minimum.at(cosines, of_block, np.where(inverse_norms > 1 / SHORT, -1, found))
    slack = _slack(vectors.dimension)
    radii = np.sqrt(squares * (1 + slack) + vectors.dimension * float(np.finfo(np.float32).tiny))
    return radii, np.clip(cosines - slack, -1, 1), np.bincount(owners, minlength=len(centres))


def _spans(vectors: Vectors) -> Sequence[tuple[int, int]]:
    step = max(1, BLOCK_FLOATS // vectors.dimension)
    return [(start, min(start + step, len(vectors))) for start in range(0, len(vectors), step)]


def _slack(dimension: int) -> float:
    """What rounding may add to or take from a sum of so many products, as a share of their size; more than twice over,
    for both sides of a comparison."""
    return 4 * (dimension + 4) * UNIT_ROUNDOFF


@dataclass(frozen=True)
class Balls:
    """Those of several segments, one segment after the other. `starts`: where each begins; every one has some."""

    centres: Floats
    radii: Doubles
    cosines: Doubles
    starts: Rows

    @classmethod
    def of(cls, regions: Sequence[Region]) -> Balls:
        """Of segments that all hold vectors."""
        return cls(
            np.concatenate([centres_of(region) for region in regions]),
            np.concatenate([region.radii for region in regions]),
            np.concatenate([region.cosines for region in regions]),
            np.cumsum([0, *(len(region.radii) for region in regions[:-1])]),
        )

    @cached_property
    def _directions(self) -> Floats:
        return normalised(self.centres)

    @cached_property
    def _lengths(self) -> Doubles:
        """Of the centres, (balls, 1)."""
        return _lengths_of(self.centres)[:, None]

    def scores(self, queries: Floats, metric: Metric) -> tuple[Doubles, Doubles]:
        """For each segment and query (segments, q) the score of the nearest centre, roughly, and a bound: no vector of
        the segment has a better score. L2, IP and COSINE."""
        slack, radii = _slack(self.centres.shape[1]), self.radii[:, None]
        if metric is Metric.COSINE:
            cosines = (self._directions @ normalised(queries).T).astype(np.float64)
            angles = np.arccos(np.clip(cosines + slack, -1, 1)) - np.arccos(self.cosines)[:, None]
            return self._best(cosines, metric), self._best(np.cos(np.maximum(angles, 0)) + slack, metric)
        products, lengths = (self.centres @ queries.T).astype(np.float64), _lengths_of(queries)
        if metric is Metric.IP:
            reach = lengths * (radii + slack * (self._lengths + radii))
            return self._best(products, metric), self._best(products + reach, metric)
        squares = self._lengths**2 + lengths**2 - 2 * products
        surest = np.maximum(squares - slack * (self._lengths + lengths) ** 2, 0)
        distances = np.maximum(np.sqrt(surest) - radii, 0)
        return self._best(squares, metric), self._best(distances**2 * (1 - slack), metric)

    def _best(self, scores: Doubles, metric: Metric) -> Doubles:
        """Of all balls of each segment."""
        reduce = np.maximum if metric.larger_is_better else np.minimum
        return np.asarray(reduce.reduceat(scores, self.starts, axis=0))


def _lengths_of(vectors: Floats) -> Doubles:
    return np.asarray(np.sqrt(np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)))
