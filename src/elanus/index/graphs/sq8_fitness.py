"""Decides whether uniform SQ8 codes rank the near neighbours of sample queries well enough to walk a graph on them.

The codes rank badly if a few outliers stretch the range, or if dimensions of a small scale decide the order.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.index.calibrate import Sample
from elanus.index.contract import Floats
from elanus.model.types import Metric

RANKS: Final = (10, 50)
"""The numbers of nearest rows for which the ranking by SQ8 codes is checked."""
SLACK: Final = 1.5
"""The candidates per hit in the accuracy test of SQ8: the true top 10 should be among the top 15 by SQ8 distance.

It is unrelated to the slack of a graph search (`graphs.slack`).
"""
RECALL_MIN: Final = 0.99
"""The smallest share of the true nearest rows that the best candidates by SQ8 codes must contain.

Below it, the graph is built and searched on the raw vectors.
"""


def sq8_ranks_well(values: Floats, sample: Sample, metric: Metric) -> bool:
    """Return whether SQ8 codes of `values` rank the sample queries' true neighbours well enough for a graph search.

    Each query's 100 nearest rows are ranked as the graph kernel would rank them. `metric` must be L2 or IP.
    """
    low = float(values.min())
    step = (float(values.max()) - low) / 255
    if not step:
        return False
    recall_sums = np.zeros(len(RANKS))
    for sample_query, nearest_rows in zip(sample.queries, sample.truths[max(sample.truths)], strict=True):
        # Reversed, so that a tie between codes goes to the worse row.
        query = sample_query.astype(np.float64)
        rows = values[nearest_rows[::-1]].astype(np.float64)
        decoded = low + (np.floor((rows - low) / step) + 0.5) * step
        unit = step if metric is Metric.L2 else float(np.abs(query).max()) / 127 or 1.0
        estimates = _distances(np.rint(query / unit) * unit, decoded, metric)
        true_distances = _distances(query, rows, metric)
        ranked = true_distances[np.argsort(estimates, kind="stable")]
        best = np.sort(true_distances)
        recall_sums += [min(1, np.count_nonzero(ranked[: int(SLACK * k)] <= best[k - 1]) / k) for k in RANKS]
    return bool(recall_sums.min() >= RECALL_MIN * len(sample.queries))


def _distances(query: np.ndarray, rows: np.ndarray, metric: Metric) -> np.ndarray:
    if metric is Metric.L2:
        rows = rows - query
        return np.asarray(np.einsum("ij,ij->i", rows, rows))
    return np.asarray(-np.einsum("ij,j->i", rows, query))
