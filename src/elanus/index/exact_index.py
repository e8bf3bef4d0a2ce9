"""The base of indexes that always find the very best rows, also under a filter: `plan` returns what they find as it
is."""

from __future__ import annotations

import numpy as np

from elanus.index.contract import RowMask, SearchParams


class CompleteIndex:
    """Base of indexes whose `search` gives the very best kept rows with their own scores under every mask, and inside
    the range where the parameters have a `radius`: a short answer means that there are no more."""

    scores_exactly = True

    def candidates(self, k: int, params: SearchParams) -> int:
        """See the contract."""
        return k

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        """See the contract."""
        return params

    def queries_cost_us(self, queries: np.ndarray, mask: RowMask | None) -> float:
        """Estimated microseconds on one core of all these queries."""
        raise NotImplementedError
