"""Adapts a column to metrics with their own scoring: MHJACCARD (see `minhash`) and plug-in metrics.

Dense vectors under a plug-in metric are scored exactly, one query and one block at a time. The planner treats them like
binary and sparse columns (`whole_query_scan`), so masks, ranges, ties and padding behave as usual. The candidates of a
plug-in index that declares the metric are also scored here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np

from elanus.index.columns.binary import BinaryVectors
from elanus.index.columns.minhash import Signatures
from elanus.index.columns.whole_query_scan import ScoredRows, ScoredVectors
from elanus.index.contract import Floats, Rows, SearchParams
from elanus.index.errors import MetricError
from elanus.index.vectors import Vectors
from elanus.model.metrics import MetricExtension
from elanus.model.types import Metric

BLOCK_FLOATS: Final = 1 << 18
"""The most vector values that one call passes to a plug-in metric, so that its arrays stay in the CPU cache."""


def column_for_metric(
    vectors: Vectors | ScoredVectors, metric: Metric, params: SearchParams
) -> Vectors | ScoredVectors:
    """Return the column wrapped to score by MHJACCARD or a plug-in metric, or unchanged for any other metric."""
    if metric is Metric.MHJACCARD and isinstance(vectors, BinaryVectors):
        return Signatures.of(vectors.values, params)
    extension = metric.extension
    if extension is not None and isinstance(vectors, Vectors):
        return CustomMetricVectors(vectors, extension)
    return vectors


@dataclass(frozen=True)
class CustomMetricVectors:
    """Dense vectors scored by a plug-in metric. Implements `whole_query_scan.ScoredVectors`."""

    vectors: Vectors
    extension: MetricExtension

    def __len__(self) -> int:
        return len(self.vectors)

    def cost_us(self, queries: np.ndarray) -> float:
        """Estimate the microseconds to score all rows, including the conversion to float32."""
        float_ns = self.extension.float_ns + self.vectors.widening_ns
        return len(queries) * len(self.vectors) * self.vectors.dimension * float_ns / 1000

    def scored(self, query: np.ndarray, metric: Metric, rows: Rows | None) -> ScoredRows:
        """Score every requested row. Raises MetricError if the metric fails."""
        chosen = np.arange(len(self.vectors)) if rows is None else rows
        step = max(1, BLOCK_FLOATS // max(1, self.vectors.dimension))
        scores = np.empty(len(chosen), np.float32)
        for start in range(0, len(chosen), step):
            stop = min(start + step, len(chosen))
            if rows is None:
                block = self.vectors.block(start, stop)
            else:
                block = self.vectors.take(chosen[start:stop])
            scores[start:stop] = self._block_scores(query, block)
        return ScoredRows(chosen, scores)

    def _block_scores(self, query: np.ndarray, block: Floats) -> Floats:
        name = self.extension.name
        try:
            scores = np.asarray(self.extension.scores(query, block), np.float32)
        except Exception as error:
            raise MetricError(f"metric type {name}: {type(error).__name__}: {error}") from error
        if scores.shape != (len(block),):
            raise MetricError(f"metric type {name}: scores of {len(block)} vectors have shape {scores.shape}")
        worst = np.float32(-np.inf if self.extension.larger_is_better else np.inf)
        return np.where(np.isnan(scores), worst, scores)
