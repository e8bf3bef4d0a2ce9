"""Normalizes the scores of different metrics to about 0 to 1, where larger is better.

The formulas are Milvus's, with one exception. Milvus treats every metric except COSINE, IP and BM25 as a distance, and
so ranks the best hits of MAX_SIM last. Here MAX_SIM is normalized as an inner product.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from elanus.model.types import Metric

Scores = npt.NDArray[np.float32]


def is_similarity(metric: Metric) -> bool:
    """Return whether larger scores of this metric are better."""
    return metric.larger_is_better


def are_mixed(metrics: Sequence[Metric]) -> bool:
    """Return whether the metrics include both similarities and distances."""
    return len({is_similarity(metric) for metric in metrics}) > 1


def normalised(scores: Scores, metric: Metric) -> Scores:
    """Map scores to a common scale on which larger is better."""
    exact = scores.astype(np.float64)
    match metric:
        case Metric.COSINE:
            scaled = (1 + exact) / 2
        case Metric.BM25:
            scaled = 2 * np.arctan(exact) / math.pi
        case _ if metric.larger_is_better:
            scaled = 0.5 + np.arctan(exact) / math.pi
        case _:
            scaled = 1 - 2 * np.arctan(exact) / math.pi
    return scaled.astype(np.float32)


def as_similarity(scores: Scores, metric: Metric) -> Scores:
    """Normalize distances so that larger is better. Similarities are unchanged."""
    return scores if is_similarity(metric) else normalised(scores, metric)
