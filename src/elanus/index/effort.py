"""Turns a search's effort into the parameters with which each index type trades time for recall.

An effort is a multiple of an index's calibrated search parameters. One number thus serves all segments of a collection,
though each has its own calibration and may need another `ef` or `nprobe`.
"""

from __future__ import annotations

from typing import Final

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import IndexType, RowMask, SearchParams, VectorIndex
from elanus.index.defaults import BACKGROUND as BACKGROUND
from elanus.index.defaults import EFFORT as EFFORT
from elanus.index.native.graph import WALK_EFFORT
from elanus.index.planner import Scorer, VectorSearch, VectorSearchPlan
from elanus.index.plans import Scan
from elanus.index.scan.refine import CANDIDATES
from elanus.index.vectors import Vectors

EXHAUSTIVE_TYPES: Final = ("FLAT", "BIN_FLAT")
"""The index types that compare a query with every row."""
_WIDENING: Final = ("ef", "nprobe", "search_list")
"""The search parameters that make an index visit more rows."""
_RESCORING: Final = ("refine_k", "reorder_k")
"""The search parameters that make a quantized index rescore more candidates."""
_APPROXIMATING: Final = frozenset(
    (*_WIDENING, *_RESCORING, "search_list_size", "drop_ratio_search", "retrieval_ann_ratio")
)
"""All search parameters with which a user decides a search's recall."""


def effort_parameters(kind: IndexType) -> list[str]:
    """Return the names of an index type's search parameters that tune recall.

    Those that make a search visit more rows, such as `ef`, come before those for rescoring, such as `refine_k`.
    """
    declared = {parameter.name for parameter in kind.search_parameters}
    return [name for name in (*_WIDENING, *_RESCORING) if name in declared]


def chosen_efforts(params: SearchParams) -> list[str]:
    """Return the keys of `params` that decide a search's recall, such as `ef` and `nprobe`."""
    return sorted(_APPROXIMATING & params.keys())


def plan_search(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan:
    """Plan a search of the rows in `mask`, scaling the index's calibrated parameters by `request.effort`, if set."""
    return plan_with_effort(Scorer(index, vectors), request, mask)


def plan_with_effort(scorer: Scorer, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan a search with a reusable `scorer`, scaling the index's calibrated parameters by `request.effort`, if set."""
    if request.effort is None:
        return scorer.plan(request, mask)
    scaled = apply_effort(scorer.index, request)
    plan = scorer.plan(scaled, mask)
    if isinstance(plan.run, Scan):  # A scan has no parameters to scale.
        return plan
    return VectorSearchPlan(plan.cost_us, lambda search: plan.run(search.with_params(scaled.params)))


def apply_effort(index: VectorIndex | None, request: VectorSearch) -> VectorSearch:
    """Return `request` with its `effort` multiplier replaced by concrete index parameters, such as `ef` or `nprobe`."""
    if index is None or request.effort is None:
        return request
    return request.with_params(scaled_params(index, request.k, {**request.params, EFFORT: request.effort}))


def scaled_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Return `params` with settings such as `ef` or `nprobe` scaled by the factor `params[EFFORT]`.

    The values that are scaled are those that the index's recall calibration gives for a top-k search. The key `EFFORT`
    is removed from the result.
    """
    factor = params[EFFORT]
    assert isinstance(factor, float)
    calibrated = index.params_for(k, k, {})
    scaled: dict[str, float] = {
        name: max(1, round(factor * value)) for name, value in calibrated.items() if type(value) is int
    }
    if CANDIDATES in scaled:
        scaled["reorder_k"] = scaled[CANDIDATES]  # A filtered search sets its own candidates, but honours this one.
    if WALK_EFFORT in calibrated:
        scaled[WALK_EFFORT] = factor
    return {name: value for name, value in {**params, **calibrated, **scaled}.items() if name != EFFORT}
