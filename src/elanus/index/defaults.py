"""The search parameters of a user who sets none: the index's calibration, but no less than its own defaults."""

from __future__ import annotations

from typing import Final

from elanus.index.contract import SearchParams, VectorIndex
from elanus.index.scan.refine import CANDIDATES
from elanus.model.recall import TARGET_RECALL

EXACT: Final = "exact"
"""The search parameter that requests exact results, bypassing any approximate index."""
BACKGROUND: Final = "background"
"""An internal search parameter that marks a measurement, for which no client waits."""
EFFORT: Final = "effort"
"""An internal search parameter: the multiple of each segment's calibrated parameters to search with."""
NO_EFFORT: Final = frozenset((EXACT, BACKGROUND, TARGET_RECALL, "radius", "range_filter"))
"""Search parameters that do not tune the index's recall; all others do."""


def default_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Add to `params`, which are among `NO_EFFORT`, what a top-k search without a filter needs for `calibrate.RECALL`.

    Where the index's own defaults search further, they stay, and only the number of rescored candidates is added.
    """
    calibrated = index.params_for(k, k, params)
    if index.cost_us(k, calibrated) >= index.cost_us(k, params):
        return calibrated
    return {**params, CANDIDATES: calibrated[CANDIDATES]} if CANDIDATES in calibrated else params
