"""Translates the arguments of pymilvus's `search`, `hybrid_search` and `query` into the bodies of the REST routes.

This is how releases up to 0.7.0 explain a read. It gains no further argument, since `read_messages` has them all.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np
from pymilvus.exceptions import ParamError

_COMMON: Final = {
    "output_fields": "outputFields",
    "partition_names": "partitionNames",
    "consistency_level": "consistencyLevel",
    "limit": "limit",
    "offset": "offset",
    "rls_principal": "rlsPrincipal",
    "skip_rls": "skipRls",
}
_GROUPING: Final = {
    "group_by_field": "groupingField",
    "group_size": "groupSize",
    "strict_group_size": "strictGroupSize",
}
_FILTERING: Final = {"filter": "filter", "filter_params": "exprParams", "order_by_fields": "orderByFields"}
_MEMBERS: Final[Mapping[str, Mapping[str, str]]] = {
    "search": _COMMON
    | _GROUPING
    | _FILTERING
    | {"data": "data", "ids": "ids", "anns_field": "annsField", "search_params": "searchParams"},
    "hybrid_search": _COMMON | _GROUPING | {"reqs": "search"},
    "query": _COMMON | _FILTERING | {"group_by_fields": "groupByFields"},
}
"""For each route, the body's member for each argument."""
_IN_SEARCH_PARAMS: Final = ("ignore_growing", "round_decimal", "timezone", "hints")
_LEVELS: Final = ("Strong", "Session", "Bounded", "Eventually", "Customized")
_DEFAULT_LIMITS: Final = {"search": 10, "hybrid_search": 10, "query": 0}


def choose_read(arguments: Mapping[str, Any]) -> str:
    """Return the name of the method, which is also that of the route, that these arguments call for."""
    if "reqs" in arguments:
        return "hybrid_search"
    return "search" if {"data", "ids"} & arguments.keys() else "query"


def read_body(collection_name: str, arguments: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the route that the arguments call for, and its body. Raises ParamError for an argument it lacks."""
    provided = {name: value for name, value in arguments.items() if value is not None}
    route = choose_read(provided)
    body: dict[str, Any] = {"collectionName": collection_name, "limit": _DEFAULT_LIMITS[route]}
    if route != "query" and "ranker" in provided:
        body |= _ranker(provided.pop("ranker"))
    if route == "search":
        params: dict[str, Any] = {name: provided.pop(name) for name in _IN_SEARCH_PARAMS if name in provided}
        params = provided["search_params"] = {**provided.get("search_params", {}), **params}
        if "offset" in params:
            provided.setdefault("offset", params.pop("offset"))
    for name, value in provided.items():
        if name not in _MEMBERS[route]:
            known = ", ".join(sorted(_MEMBERS[route]))
            raise ParamError(message=f"cannot explain a {route} with the argument {name}; it takes {known}")
        body[_MEMBERS[route][name]] = _CONVERSIONS[name](value) if name in _CONVERSIONS else value
    return route, body


def _queries(data: Any) -> list[Any]:
    if hasattr(data, "tocoo"):  # A SciPy matrix has one query in each row.
        rows = data.tocsr()
        return [_query(rows[[position]]) for position in range(rows.shape[0])]
    return [_query(one) for one in data]


def _query(query: Any) -> Any:
    if hasattr(query, "tocoo"):
        entries = query.tocoo()
        query = dict(zip(entries.col.tolist(), entries.data.tolist(), strict=True))
    elif hasattr(query, "to_flat_array"):  # pymilvus's EmbeddingList
        return [_query(vector) for vector in query]
    elif isinstance(query, list) and query and isinstance(query[0], tuple):
        query = dict(query)
    if isinstance(query, Mapping):
        return {str(int(dimension)): float(weight) for dimension, weight in query.items()}
    if isinstance(query, np.ndarray):
        return (query if query.dtype.kind in "iu" else query.astype(np.float32)).tolist()
    return b64encode(query).decode() if isinstance(query, bytes) else query


def _sub_searches(requests: Any) -> list[dict[str, Any]]:
    if any(getattr(one, "function_chains", None) for one in requests):
        raise ParamError(message="cannot explain a hybrid_search with function_chains")
    return [
        {
            "data": _queries(one.data),
            "annsField": one.anns_field,
            "searchParams": one.param or {},
            "limit": one.limit,
            "filter": one.expr or "",
            "exprParams": one.expr_params or {},
        }
        for one in requests
    ]


def _ranker(ranker: Any) -> dict[str, Any]:
    if not hasattr(ranker, "params"):  # RRFRanker or WeightedRanker
        return {"rerank": ranker.dict()}
    is_score = hasattr(ranker, "functions")
    functions = [
        {"name": one.name, "type": "Rerank", "inputFieldNames": one.input_field_names, "params": one.params}
        for one in (ranker.functions if is_score else [ranker])
    ]
    return {"functionScore": {"functions": functions, "params": (ranker.params or {}) if is_score else {}}}


_CONVERSIONS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "data": _queries,
    "reqs": _sub_searches,
    "ids": lambda ids: [ids] if isinstance(ids, int | str) else ids,
    "consistency_level": lambda level: _LEVELS[level] if isinstance(level, int) else level,
}
