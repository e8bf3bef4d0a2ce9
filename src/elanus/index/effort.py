"""The search parameters with which index types trade time for recall, and one scale for all of them."""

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
_RESCORING: Final = ("refine_k", "reorder_k")
_APPROXIMATING: Final = frozenset(
    (*_WIDENING, *_RESCORING, "search_list_size", "drop_ratio_search", "retrieval_ann_ratio")
)


def effort_parameters(kind: IndexType) -> list[str]:
    """Return the names of the type's parameters that widen the search, and then those that rescore more candidates."""
    known = {one.name for one in kind.search_parameters}
    return [name for name in (*_WIDENING, *_RESCORING) if name in known]


def chosen_efforts(params: SearchParams) -> list[str]:
    """Return the names of the given parameters that decide a search's recall."""
    return sorted(_APPROXIMATING & params.keys())


def plan_search(
    index: VectorIndex | None, vectors: Vectors | ScoredVectors, request: VectorSearch, mask: RowMask | None
) -> VectorSearchPlan:
    """Plan like `planner.plan_vector_search`, for a search that may have an effort."""
    return plan_with_effort(Scorer(index, vectors), request, mask)


def plan_with_effort(scorer: Scorer, request: VectorSearch, mask: RowMask | None) -> VectorSearchPlan:
    """Plan like `plan_search`, with a scorer that may have served earlier searches."""
    if request.effort is None:
        return scorer.plan(request, mask)
    scaled = apply_effort(scorer.index, request)
    plan = scorer.plan(scaled, mask)
    if isinstance(plan.run, Scan):  # It takes no effort.
        return plan
    return VectorSearchPlan(plan.cost_us, lambda search: plan.run(search.with_params(scaled.params)))


def apply_effort(index: VectorIndex | None, request: VectorSearch) -> VectorSearch:
    """Return the search with the index's own parameters in place of its effort."""
    if index is None or request.effort is None:
        return request
    return request.with_params(scaled_params(index, request.k, {**request.params, EFFORT: request.effort}))


def scaled_params(index: VectorIndex, k: int, params: SearchParams) -> SearchParams:
    """Replace `EFFORT` by the index's own parameters: those calibrated for k, multiplied by it."""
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
