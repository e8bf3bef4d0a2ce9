"""How releases up to 0.4.0 chose the searches that took a shorter path through the proxy."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import msgspec

from elanus.model.reads import VectorQuery
from elanus.model.requests import SearchRequest
from elanus.model.types import Metric
from elanus.nodes.proxy.reads.search_plan import SearchPlan, iterates
from elanus.search.sizing import SMALL_ROWS


def _other_fields(kind: type[msgspec.Struct], named: str) -> tuple[Callable[[Any], Any], Any]:
    """Return a getter of a struct's fields apart from those named, and what it returns if they have their defaults."""
    others = [field for field in msgspec.structs.fields(kind) if field.name not in named.split()]
    defaults = [one.default if one.default_factory is msgspec.NODEFAULT else one.default_factory() for one in others]
    return attrgetter("__class__", *[field.name for field in others]), (kind, *defaults)


# These name what a plain search may have. So a feature that is added to one of the structs is never skipped by mistake.
_REQUEST_FEATURES, _NO_REQUEST_FEATURES = _other_fields(
    SearchRequest,
    "database collection collection_id authorized_id params partitions output_fields filter templates consistency "
    "queries query_type query_count principal skip_rls skip_denied_to",
)
_PLAN_FEATURES, _NO_PLAN_FEATURES = _other_fields(
    SearchPlan,
    "field read vector limit offset round_decimal outputs time_form iterator order one_query_shape identity row_names",
)
_VECTOR_FEATURES, _NO_VECTOR_FEATURES = _other_fields(
    VectorQuery, "field_id metric k queries params radius range_filter refusal"
)


def is_plain_search(plan: SearchPlan, request: SearchRequest) -> bool:
    """Return whether the search has one query and needs none of the reader's optional stages."""
    is_one = len(request.queries) == 1 and request.query_count in (0, 1)
    vector = plan.vector
    has_features = _PLAN_FEATURES(plan) != _NO_PLAN_FEATURES or _VECTOR_FEATURES(vector) != _NO_VECTOR_FEATURES
    if has_features or vector.metric == Metric.BM25 or iterates(request.params) or vector.k > SMALL_ROWS:
        return False
    return is_one and _REQUEST_FEATURES(request) == _NO_REQUEST_FEATURES
