"""The names of internal search parameters, and the parameters of a search whose user has set none.

Such a search uses the index's calibrated values, unless the index's built-in defaults search more widely.
"""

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
"""An internal search parameter: a factor that scales each segment's calibrated parameters, such as `ef`."""
NO_EFFORT: Final = frozenset((EXACT, BACKGROUND, TARGET_RECALL, "radius", "range_filter"))
"""Search parameters that do not tune the index's recall; all others do."""


def default_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Return `params` plus the settings with which an unfiltered top-k search reaches `calibrate.RECALL`.

    All keys of `params` must be in `NO_EFFORT`, so that none tunes recall. If the index's default `ef` or `nprobe`
    costs more than the calibrated one, the default is kept, and only the number of candidates to rescore is added.
    """
    calibrated = index.params_for(k, k, params)
    if index.cost_us(k, calibrated) >= index.cost_us(k, params):
        return calibrated
    if CANDIDATES in calibrated:
        return {**params, CANDIDATES: calibrated[CANDIDATES]}
    return params
