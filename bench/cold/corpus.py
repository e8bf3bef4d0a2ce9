"""Rows of 768 dimensions with about 400 bytes of text, derived from the Debian packages: 3.5 KB each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

K: Final = 10
BATCH_ROWS: Final = 5_000
TENANTS: Final = 300
QUERIES: Final = 20
LISTS: Final = 256
PROBES: Final = 8
TEXT_QUERY: Final = "family tree"


class Corpus:
    """`row_count` rows, and the vector queries for them."""

    def __init__(self, path: Path, row_count: int) -> None:
        table = pq.read_table(path, columns=["embedding", "description"])
        embeddings = table["embedding"].combine_chunks().flatten().to_numpy()
        self._embeddings = embeddings.astype(np.float32).reshape(len(table), -1)
        self._texts = table["description"].combine_chunks().cast(pa.string())
        self._starts = range(0, row_count, BATCH_ROWS)
        self.row_count = row_count
        self.key = 123_456 % row_count
        self.queries = self.draw_vectors(10**9, QUERIES)
        self.dimension = self.queries.shape[1]

    def draw_vectors(self, seed: int, count: int) -> np.ndarray:
        """Return unit vectors whose halves both blend one package's embedding with a random other one."""
        main, *others = np.random.default_rng(seed).integers(len(self._embeddings), size=(3, count))
        vectors = np.hstack([self._embeddings[main] + 0.35 * self._embeddings[other] for other in others])
        return np.asarray(vectors / np.linalg.norm(vectors, axis=1, keepdims=True))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows."""
        for start in self._starts:
            keys = np.arange(start, start + BATCH_ROWS)
            picks = np.random.default_rng(start).integers(len(self._texts), size=(9, BATCH_ROWS))
            texts = pc.binary_join_element_wise(*map(self._texts.take, picks), ". ")
            vectors = pa.FixedSizeListArray.from_arrays(self.draw_vectors(start, BATCH_ROWS).ravel(), self.dimension)
            batch = pa.record_batch({"id": keys, "tenant": keys % TENANTS, "text": texts, "vector": vectors})
            yield batch.slice(0, self.row_count - start)

    def read_rows(self) -> pa.Table:
        """Return all rows."""
        return pa.Table.from_batches(self.batches())

    def score(self, queries: np.ndarray) -> np.ndarray:
        """Return the cosines (queries, rows)."""
        scores = np.hstack([queries @ self.draw_vectors(start, BATCH_ROWS).T for start in self._starts])
        return scores[:, : self.row_count]

    def measure_recall(self, keys: Sequence[Sequence[int]]) -> float:
        """Return the share of the queries' true top K among their `keys`."""
        truths = np.argpartition(-self.score(self.queries), K)[:, :K]
        return float(np.mean([np.isin(truth, hits) for truth, hits in zip(truths, keys, strict=True)]))
