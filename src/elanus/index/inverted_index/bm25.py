"""BM25: scores of texts, from how often each term stands in them.

A column holds for each text its terms' counts, as a sparse vector; the sum of a row's counts is the text's length in
tokens. A query's weights say what its terms are worth, by how few of all texts hold them (`term_weights`). How much of
its worth a term adds to a text's score depends on its count there and on the text's length beside the mean of all
texts: both that mean and the weights are of the whole collection at the moment of the search, and come with it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from elanus.base.errors import check
from elanus.index.columns.sparse import SparseVectors, query_terms
from elanus.index.columns.whole_query_scan import Scored
from elanus.index.contract import Rows
from elanus.model.types import Metric

K1: Final = "bm25_k1"
B: Final = "bm25_b"
MEAN_LENGTH: Final = "bm25_avgdl"
"""Names of search parameters."""
SATURATION_DEFAULTS: Final[Mapping[str, float]] = {K1: 1.2, B: 0.75}
"""Those that an index definition may set."""


class Saturation(NamedTuple):
    """What a count c of a term adds in a text of length l: `gain` * c / (c + `base` + `slope` * l) times its weight."""

    gain: float
    base: float
    slope: float

    @classmethod
    def of(cls, params: Mapping[str, object]) -> Saturation:
        """By `K1`, `B` and `MEAN_LENGTH` among the parameters."""
        k1, b, mean_length = (params.get(name) for name in (K1, B, MEAN_LENGTH))
        check(
            isinstance(k1, float) and isinstance(b, float) and isinstance(mean_length, float) and mean_length > 0,
            "a search of texts does not say how they are scored",
        )
        assert isinstance(k1, float)
        assert isinstance(b, float)
        assert isinstance(mean_length, float)
        return cls(k1 + 1, k1 * (1 - b), k1 * b / mean_length)

    def added(self, counts: npt.NDArray[np.float32], lengths: npt.NDArray[np.float32]) -> npt.NDArray[np.float64]:
        """The share of a term's weight for each count and the length of its text."""
        wide = counts.astype(np.float64)
        return np.asarray(self.gain * wide / (wide + (self.base + self.slope * lengths.astype(np.float64))))


def term_weights(
    counts: npt.NDArray[np.float32], holder_counts: npt.NDArray[np.int64], row_count: int
) -> npt.NDArray[np.float32]:
    """What the terms of a query are worth: `counts` says how often each stands in it, `holder_counts` how many of all
    `row_count` texts hold it."""
    rarity = np.log1p((row_count - holder_counts + 0.5) / (holder_counts + 0.5))
    return np.asarray(counts * rarity, np.float32)


@dataclass(frozen=True)
class ScoredTexts:
    """A column of counts as one search scores it; see `scored.ScoredVectors`."""

    counts: SparseVectors
    saturation: Saturation

    def __len__(self) -> int:
        return len(self.counts)

    def cost_us(self, queries: np.ndarray) -> float:
        """As of other sparse vectors."""
        return self.counts.cost_us(queries)

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> Scored:
        """Only texts that hold one of the query's terms."""
        dimensions, weights = query_terms(query)
        found = self.counts.holders(dimensions)
        shares = self.saturation.added(found.weights, self.counts.lengths[found.rows])
        return found.summed(shares * weights[found.places], len(self.counts), rows)
