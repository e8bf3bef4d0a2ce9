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
"""The name of an internal search parameter that marks a search which only measures recall. No client waits for it."""
EFFORT: Final = "effort"
"""The name of an internal search parameter: a factor on each segment's calibrated `ef` or `nprobe`."""
NO_EFFORT: Final = frozenset((EXACT, BACKGROUND, TARGET_RECALL, "radius", "range_filter"))
"""Search parameters that do not tune the index's recall; all others do."""


def default_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Return `params` plus the index settings, such as `ef` or `nprobe`, for a top-k search whose user has set none.

    The settings come from the index's calibration, so that an unfiltered search reaches `calibrate.RECALL`. If the
    index's built-in `ef` or `nprobe` searches more widely, it is kept, and only the number of candidates to rescore is
    added. All keys of `params` must be in `NO_EFFORT`.
    """
    calibrated = index.params_for(k, k, params)
    if index.cost_us(k, calibrated) >= index.cost_us(k, params):
        return calibrated
    if CANDIDATES in calibrated:
        return {**params, CANDIDATES: calibrated[CANDIDATES]}
    return params
