"""Decides whether uniform SQ8 codes rank the near neighbours of sample queries well enough to walk a graph on them.

They do not if a few outliers stretch the range, or if dimensions of a small scale decide the order.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.index.calibrate import Sample
from elanus.index.contract import Floats
from elanus.model.types import Metric

RANKS: Final = (10, 50)
SLACK: Final = 1.5
RECALL_MIN: Final = 0.99
"""For each of `RANKS`, the best `SLACK` times as many rows by their codes must contain this share of the true ones."""


def sq8_ranks_well(values: Floats, sample: Sample, metric: Metric) -> bool:
    """Rank each query's true 100 nearest rows as the graph kernel would. `metric` is L2 or IP."""
    low = float(values.min())
    step = (float(values.max()) - low) / 255
    if not step:
        return False
    found = np.zeros(len(RANKS))
    for provided, near in zip(sample.queries, sample.truths[max(sample.truths)], strict=True):
        # Reversed, so that a tie between codes goes to the worse row.
        query, rows = provided.astype(np.float64), values[near[::-1]].astype(np.float64)
        decoded = low + (np.floor((rows - low) / step) + 0.5) * step
        unit = step if metric is Metric.L2 else float(np.abs(query).max()) / 127 or 1.0
        estimates = _distances(np.rint(query / unit) * unit, decoded, metric)
        true = _distances(query, rows, metric)
        ranked, best = true[np.argsort(estimates, kind="stable")], np.sort(true)
        found += [min(1, np.count_nonzero(ranked[: int(SLACK * k)] <= best[k - 1]) / k) for k in RANKS]
    return bool(found.min() >= RECALL_MIN * len(sample.queries))


def _distances(query: np.ndarray, rows: np.ndarray, metric: Metric) -> np.ndarray:
    if metric is Metric.L2:
        rows = rows - query
        return np.asarray(np.einsum("ij,ij->i", rows, rows))
    return np.asarray(-np.einsum("ij,j->i", rows, query))
