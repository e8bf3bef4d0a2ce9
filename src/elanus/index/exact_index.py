"""The base class of exact indexes, which find the true top k even under a filter. `planner` trusts their results."""

from __future__ import annotations

import numpy as np

from elanus.index.contract import RowMask, SearchParams


class CompleteIndex:
    """Base class of indexes whose `search` returns the true top k, with exact scores, under any mask.

    It also applies the range if the parameters have a `radius`. A short result means that there are no more rows.
    """

    scores_exactly = True

    def candidates(self, k: int, params: SearchParams) -> int:
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return params

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimate the microseconds that these queries take on one core."""
        raise NotImplementedError
