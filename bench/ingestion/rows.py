"""Vectors that are blended from real embeddings, and a model of the collection that holds them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import numpy as np

from bench.support.workload import TIE_EPSILON, Floats, Ints, K, load

QUERIES: Final = 1000
CELLS: Final = 1000
CELL_CHUNKS: Final = 16


class Rows:
    """A row is a real embedding plus random parts of two others from its cell. The queries are held-out embeddings.

    `vectors[key]` is the current vector of each key below `count`. Every instance draws the same rows.
    """

    def __init__(self, path: Path, capacity: int) -> None:
        data = load(path, None, QUERIES)
        self._random = np.random.default_rng(1)
        centres = data.vectors[self._random.choice(len(data.vectors), CELLS, replace=False)]
        cells = np.concatenate([(part @ centres.T).argmax(1) for part in np.array_split(data.vectors, CELL_CHUNKS)])
        order = np.argsort(cells, kind="stable")
        self._embeddings, self._cells = data.vectors[order], cells[order]
        self._cell_starts = np.searchsorted(self._cells, np.arange(CELLS + 1))
        self.queries = data.queries
        self.vectors = np.empty((capacity, data.vectors.shape[1]), np.float32)
        self.count = 0

    def draw(self, new_count: int, replaced_count: int = 0) -> tuple[Ints, Floats]:
        """Return the keys and vectors of some new rows, and of some that replace random ones."""
        replaced = self._random.choice(self.count, replaced_count, replace=False) if replaced_count else []
        keys = np.concatenate((np.arange(self.count, self.count + new_count), replaced)).astype(np.int64)
        own = self._random.integers(len(self._embeddings), size=len(keys))
        vectors, cells = self._embeddings[own], self._cells[own]
        for _ in range(2):
            other = self._random.integers(self._cell_starts[cells], self._cell_starts[cells + 1])
            vectors += self._random.random((len(keys), 1), np.float32) * self._embeddings[other]
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True)
        self.vectors[keys] = vectors
        self.count += new_count
        return keys, vectors

    def measure_recall(self, answers: Sequence[Sequence[int]]) -> float:
        """Return the recall@K of the keys that were found for the first queries."""
        scores = self.queries[: len(answers)] @ self.vectors[: self.count].T
        least = np.partition(scores, -K, axis=1)[:, -K] - TIE_EPSILON
        hit_counts = [
            np.count_nonzero(scores[line, list(set(keys))] >= least[line]) for line, keys in enumerate(answers)
        ]
        return sum(hit_counts) / (K * len(answers))
