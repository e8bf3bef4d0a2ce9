"""Describes a read request without its vectors and values, for the slow-query log and traces."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from elanus.model.requests import HybridSearchRequest, QueryRequest, SearchRequest

type ReadRequest = SearchRequest | HybridSearchRequest | QueryRequest

FILTER_CHARACTERS_READ: Final = 1 << 16
TEXT_CHARACTERS_MAX: Final = 1000
NAMES_MAX: Final = 32
_LITERAL: Final = re.compile(
    r"""\b[rR](?:"[^"]*"?|'[^']*'?)|"(?:[^"\\]|\\.?)*"?|'(?:[^'\\]|\\.?)*'?"""
    r"|(?<![\w$])\.?\d(?:[eE][+-]|[\w.])*|\b(?i:true|false)\b",
    re.DOTALL,
)
_LIST: Final = re.compile(r"-?\?(?:\s*,\s*-?\?)+")
_NAMES: Final = {"anns_field": "field", "metric_type": "metric", "group_by_field": "groupBy"}
_NUMBERS: Final = {"topk": "limit", "limit": "limit", "offset": "offset"}
_SEARCH_PARAMETERS: Final = (
    *("ef", "nprobe", "search_list", "reorder_k", "refine_k", "level", "drop_ratio_search", "target_recall"),
)


def filter_shape(text: str) -> str:
    """Return a filter with `?` for each literal, and `?, …` for each list of them."""
    shape = _LIST.sub("?, …", _LITERAL.sub("?", text[:FILTER_CHARACTERS_READ]))
    is_cut = len(text) > FILTER_CHARACTERS_READ or len(shape) > TEXT_CHARACTERS_MAX
    return shape[:TEXT_CHARACTERS_MAX] + " …" * is_cut


def request_shape(request: ReadRequest) -> dict[str, Any]:
    """Return the options of a read that decide its cost. Those that are not set are left out."""
    consistency = request.consistency
    shape: dict[str, Any] = {
        "outputFields": [one[:TEXT_CHARACTERS_MAX] for one in request.output_fields[:NAMES_MAX]],
        "partitions": len(request.partitions),
        "consistency": "" if consistency.use_default else consistency.level.name.title(),
    }
    if isinstance(request, HybridSearchRequest):
        shape |= _options(request.rank_params)
        shape["requests"] = [_present(_search_shape(one)) for one in request.requests[:NAMES_MAX]]
    elif isinstance(request, SearchRequest):
        shape |= _search_shape(request)
    else:
        shape |= {"filter": filter_shape(request.filter), **_options(request.params)}
    return _present(shape)


def query_count(request: SearchRequest) -> int:
    """Return the number of query vectors, texts or ids of a search."""
    return len(request.queries if request.ids is None else request.ids.values)


def _search_shape(request: SearchRequest) -> dict[str, Any]:
    return {
        "queries": query_count(request),
        "filter": filter_shape(request.filter),
        **_options(request.params),
        "params": _search_parameters(request.params.get("params", "")),
    }


def _options(params: Mapping[str, str]) -> dict[str, Any]:
    names = {shown: params[name][:TEXT_CHARACTERS_MAX] for name, shown in _NAMES.items() if name in params}
    texts = {shown: params[name] for name, shown in _NUMBERS.items() if name in params}
    return names | {shown: int(text) for shown, text in texts.items() if re.fullmatch("[0-9]{1,18}", text)}


def _search_parameters(text: str) -> dict[str, float]:
    try:
        provided = msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.MsgspecError, RecursionError:
        return {}
    found = {name: provided.get(name) for name in _SEARCH_PARAMETERS}
    return {name: one for name, one in found.items() if isinstance(one, int | float) and abs(one) < 1 << 53}


def _present(shape: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in shape.items() if value}
