"""MANHATTAN: the L1 distance, which sums the absolute differences of two vectors' components.

Once this package is installed alongside Elanus, any Milvus client can use the metric by name. The search is exact:

    index_params.add_index("vector", index_type="FLAT", metric_type="MANHATTAN")
    client.search(..., search_params={"metric_type": "MANHATTAN"})
"""

from __future__ import annotations

import numpy as np


class Manhattan:
    """The metric, which implements `elanus.model.metrics.MetricExtension`."""

    name = "MANHATTAN"
    larger_is_better = False
    float_ns = 0.6

    def scores(self, query: np.ndarray, vectors: np.ndarray) -> np.ndarray:
        """Return the distance of each vector from the query."""
        return np.abs(vectors - query).sum(axis=1)
