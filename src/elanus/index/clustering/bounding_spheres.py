"""Bounding spheres of a segment's vectors, and the best score that a query can reach in each.

k-means splits a segment's vectors into clusters. Each cluster gets a sphere: its centre, the distance to its farthest
vector (for L2 and inner product), and the widest angle to any of its vectors (for cosine). By the triangle inequality,
no vector of the cluster is nearer to a query than the sphere is. So the spheres can prove that a segment has no hit for
a search, but never that it has one.

Each centre is quantized to one byte per dimension and the sphere is computed around the quantized centre: only the
radius has to be right, not the centre. Radii and scores allow for float32 rounding (the bound stated in
`scan.brute_force`), so an index never reports a better score than the sphere permits.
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
from elanus.index.vectors import BLOCK_FLOATS, SAFE_SQUARE_MAX, Vectors, normalize
from elanus.model.segment import Region
from elanus.model.types import Metric

Doubles = npt.NDArray[np.float64]

SPHERES_MAX: Final = 16
"""The most bounding spheres of one segment."""
CODE_BYTES_MAX: Final = 8 * KIB
"""The most bytes that the centres of one segment's bounding spheres may take.

The centres are stored in the manifest, which is written at every flush.
"""
SAMPLE_ROWS: Final = 256
"""The number of vectors per sphere on which k-means is trained."""
ROUNDS: Final = 10
"""The number of k-means iterations."""
SEED: Final = 1234
SHORT: Final = 1e-15
"""The norm below which a vector's angle is treated as unknown, because its square underflows in float32."""
ANYWHERE: Final = (1e200, -1.0)
"""The radius, and the minimum cosine between centre and vector, of a bounding sphere that contains every vector."""


def region_of(vectors: Vectors) -> Region:
    """Compute bounding spheres that together contain all `vectors`. Without vectors, the result has no spheres."""
    count = min(SPHERES_MAX, max(1, CODE_BYTES_MAX // vectors.dimension), len(vectors))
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
    """Return the sphere centres, with shape (spheres, dim)."""
    codes = np.frombuffer(region.codes, np.int8).reshape(len(region.scales), -1)
    return _decoded(codes, np.array(region.scales, np.float32))


def nearest_centres(vectors: Vectors, centres: Floats) -> Rows:
    """Return the index of the nearest centre for each vector."""
    halves = np.einsum("ij,ij->i", centres, centres) / 2
    transposed = np.ascontiguousarray(centres.T)
    nearest = np.empty(len(vectors), np.int64)
    for start, stop in _spans(vectors):
        np.argmin(halves - vectors.block(start, stop) @ transposed, axis=1, out=nearest[start:stop])
    return nearest


def _decoded(codes: npt.NDArray[np.int8], scales: Floats) -> Floats:
    return np.asarray(codes * scales[:, None], np.float32)


def _means(vectors: Vectors, count: int) -> Floats:
    """Return `count` k-means centres, trained on a sample."""
    rows = np.linspace(0, len(vectors) - 1, min(len(vectors), count * SAMPLE_ROWS)).astype(np.int64)
    sample = vectors.take(rows)
    if len(sample) <= count:
        return sample
    means = library().Kmeans(vectors.dimension, count, niter=ROUNDS, seed=SEED, min_points_per_centroid=1)
    means.train(sample)
    return np.asarray(means.centroids, np.float32).reshape(count, -1)


def _sizes(vectors: Vectors, centres: Floats) -> tuple[Doubles, Doubles, Rows]:
    """Return the radius, minimum cosine and vector count of the bounding sphere around each centre.

    Each vector belongs to its nearest centre. The cosine is that of the widest angle between a centre and its vectors.
    """
    owners = nearest_centres(vectors, centres)
    directions = normalize(centres)
    squares = np.zeros(len(centres))
    cosines = np.ones(len(centres))
    for start, stop in _spans(vectors):
        block = vectors.block(start, stop)
        block_owners = owners[start:stop]
        offsets = block - centres[block_owners]
        np.maximum.at(squares, block_owners, np.einsum("ij,ij->i", offsets, offsets))
        inverse_norms = vectors.inverse_norms[start:stop]
        block_cosines = np.einsum("ij,ij->i", block, directions[block_owners]) * inverse_norms
        np.minimum.at(cosines, block_owners, np.where(inverse_norms > 1 / SHORT, -1, block_cosines))
    tolerance = _tolerance(vectors.dimension)
    radii = np.sqrt(squares * (1 + tolerance) + vectors.dimension * float(np.finfo(np.float32).tiny))
    return radii, np.clip(cosines - tolerance, -1, 1), np.bincount(owners, minlength=len(centres))


def _spans(vectors: Vectors) -> Sequence[tuple[int, int]]:
    step = max(1, BLOCK_FLOATS // vectors.dimension)
    return [(start, min(start + step, len(vectors))) for start in range(0, len(vectors), step)]


def _tolerance(dimension: int) -> float:
    """Return a bound on the relative rounding error of a float32 dot product.

    The bound is more than doubled, because both of two compared values may be in error.
    """
    return 4 * (dimension + 4) * UNIT_ROUNDOFF


@dataclass(frozen=True)
class BoundingSpheres:
    """The bounding spheres of several segments, concatenated.

    `starts` is the index of each segment's first sphere. Every segment has at least one.
    """

    centres: Floats
    radii: Doubles
    cosines: Doubles
    starts: Rows

    @classmethod
    def of(cls, regions: Sequence[Region]) -> BoundingSpheres:
        """Combine the bounding spheres of several segments, one `Region` each. Every region must have a sphere."""
        return cls(
            np.concatenate([centres_of(region) for region in regions]),
            np.concatenate([region.radii for region in regions]),
            np.concatenate([region.cosines for region in regions]),
            np.cumsum([0, *(len(region.radii) for region in regions[:-1])]),
        )

    @cached_property
    def _directions(self) -> Floats:
        return normalize(self.centres)

    @cached_property
    def _lengths(self) -> Doubles:
        """The norms of the centres, with shape (spheres, 1)."""
        return _lengths_of(self.centres)[:, None]

    def scores(self, queries: Floats, metric: Metric) -> tuple[Doubles, Doubles]:
        """Return two arrays (segments, q) that say how well each segment can score for each query.

        The first has the approximate score of the segment's nearest sphere centre. The second has a score that no
        vector of the segment can beat. The metric must be L2, IP or COSINE.
        """
        tolerance = _tolerance(self.centres.shape[1])
        radii = self.radii[:, None]
        if metric is Metric.COSINE:
            cosines = (self._directions @ normalize(queries).T).astype(np.float64)
            angles = np.arccos(np.clip(cosines + tolerance, -1, 1)) - np.arccos(self.cosines)[:, None]
            return self._best(cosines, metric), self._best(np.cos(np.maximum(angles, 0)) + tolerance, metric)
        products = (self.centres @ queries.T).astype(np.float64)
        lengths = _lengths_of(queries)
        if metric is Metric.IP:
            reach = lengths * (radii + tolerance * (self._lengths + radii))
            return self._best(products, metric), self._best(products + reach, metric)
        squares = self._lengths**2 + lengths**2 - 2 * products
        least_squares = np.maximum(squares - tolerance * (self._lengths + lengths) ** 2, 0)
        distances = np.maximum(np.sqrt(least_squares) - radii, 0)
        return self._best(squares, metric), self._best(distances**2 * (1 - tolerance), metric)

    def _best(self, scores: Doubles, metric: Metric) -> Doubles:
        """Return each segment's best score, shape (segments, q), from its bounding spheres' `scores` (spheres, q)."""
        reduce = np.maximum if metric.larger_is_better else np.minimum
        return np.asarray(reduce.reduceat(scores, self.starts, axis=0))


def _lengths_of(vectors: Floats) -> Doubles:
    return np.asarray(np.sqrt(np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)))
