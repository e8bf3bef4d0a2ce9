"""BM25 scoring of documents from their term frequencies.

A column stores each document's term frequencies as a sparse vector, so the sum of a row is the document's length in
tokens. A query's weights are its terms' IDF weights (`term_weights`). The fraction of its weight that a term
contributes depends on its frequency in the document and on the document's length relative to the average. The average
length and the weights are computed over the whole collection at the read timestamp, and are passed in with the search.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.errors import check
from elanus.index.columns.sparse import SparseVectors, query_terms
from elanus.index.columns.whole_query_scan import ScoredRows
from elanus.index.contract import Rows
from elanus.model.types import Metric

K1: Final = "bm25_k1"
"""The name of the search parameter for BM25's k1, the saturation of term frequencies."""
B: Final = "bm25_b"
"""The name of the search parameter for BM25's b, the weight of length normalization."""
MEAN_LENGTH: Final = "bm25_avgdl"
"""The name of the search parameter for the collection's average document length, in tokens."""
SATURATION_DEFAULTS: Final[Mapping[str, float]] = {K1: 1.2, B: 0.75}
"""The defaults of BM25's k1 and b, which an index definition may override."""


class Saturation(NamedTuple):
    """The coefficients of BM25's term frequency saturation.

    A term with frequency c in a document of length l adds weight * `gain` * c / (c + `base` + `slope` * l) to the
    score.
    """

    gain: float
    base: float
    slope: float

    @classmethod
    def of(cls, params: Mapping[str, object]) -> Saturation:
        """Derive the coefficients from the `K1`, `B` and `MEAN_LENGTH` parameters."""
        k1, b, mean_length = (params.get(name) for name in (K1, B, MEAN_LENGTH))
        check(
            isinstance(k1, float) and isinstance(b, float) and isinstance(mean_length, float) and mean_length > 0,
            "a BM25 search lacks its scoring parameters",
        )
        assert isinstance(k1, float)
        assert isinstance(b, float)
        assert isinstance(mean_length, float)
        return cls(k1 + 1, k1 * (1 - b), k1 * b / mean_length)

    def added(self, counts: npt.NDArray[np.float32], lengths: npt.NDArray[np.float32]) -> npt.NDArray[np.float64]:
        """Return BM25's term frequency factor for each pair of frequency (`counts`) and document length."""
        frequencies = counts.astype(np.float64)
        return np.asarray(
            self.gain * frequencies / (frequencies + (self.base + self.slope * lengths.astype(np.float64)))
        )


def term_weights(
    counts: npt.NDArray[np.float32], holder_counts: npt.NDArray[np.int64], row_count: int
) -> npt.NDArray[np.float32]:
    """Return each query term's weight: its frequency in the query (`counts`) times its IDF.

    `holder_counts` are the document frequencies among `row_count` documents.
    """
    idf = np.log1p((row_count - holder_counts + 0.5) / (holder_counts + 0.5))
    return np.asarray(counts * idf, np.float32)


@dataclass(frozen=True)
class Bm25Column:
    """A term frequency column with one search's BM25 parameters. Implements `whole_query_scan.ScoredVectors`."""

    counts: SparseVectors
    saturation: Saturation

    def __len__(self) -> int:
        return len(self.counts)

    def cost_us(self, queries: np.ndarray) -> float:
        return self.counts.cost_us(queries)

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score the documents that contain at least one query term."""
        dimensions, weights = query_terms(query)
        postings = self.counts.holders(dimensions)
        shares = self.saturation.added(postings.weights, self.counts.lengths[postings.rows])
        return postings.summed(shares * weights[postings.positions], len(self.counts), rows)
