"""Applies a decay or boosts to the fused hits of `elanus.search_text`.

No server combines them with a fusion, so the client reads what they need by the hits' keys, and computes as a server.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Sequence
from datetime import UTC
from typing import Any

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.expr.operators.timestamps import iso_microseconds
from elanus.functions.boosts import boost_scores, combine_boosts
from elanus.functions.rankers import Decay
from elanus.functions.score_parameters import boosting_of, kind_of, ranker_of
from elanus.functions.scores import Scores
from elanus.model.columns import Column
from elanus.model.reads import BoostSet, JsonPath
from elanus.model.requests import FunctionScore
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.model.types import DataType

type QueryHits = Callable[[str, Sequence[str]], dict[Any, Any]]
"""Returns these output fields of the hits that pass a filter, by their keys."""


def convert_ranker(ranker: Any) -> FunctionScore:
    """Return pymilvus's `Function` or `FunctionScore`. Raises ElanusError unless it has only a decay and boosts."""
    has_several = hasattr(ranker, "functions")
    sent = ranker.functions if has_several else [ranker]
    functions = tuple(
        FunctionSchema(0, one.name, int(one.type), "", tuple(one.input_field_names or ()), (), _spell(one.params))
        for one in sent
        if hasattr(one, "input_field_names")
    )
    if len(functions) < len(sent) or any(kind_of(function) not in ("decay", "boost") for function in functions):
        raise ElanusError("the ranker must be a Function with a decay or a boost; for others, use client.hybrid_search")
    return FunctionScore(functions, _spell(ranker.params) if has_several else {})


def _spell(params: Any) -> dict[str, str]:
    return {key: json.dumps(one) if isinstance(one, dict | list) else str(one) for key, one in (params or {}).items()}


def rank_scores(
    score: FunctionScore, schema: CollectionSchema, zone: str, keys: Sequence[Any], scores: Scores, query: QueryHits
) -> Scores:
    """Return the scores of the hits with these keys after the boosts, and then the decay. Raises RequestError."""
    # A described schema has no field ids, by which rankers name their inputs.
    numbered = tuple(replace(field, field_id=number) for number, field in enumerate(schema.fields, 1))
    schema = replace(schema, fields=numbered)
    decay, boosting = ranker_of(score, schema, 1, zone), boosting_of(score, schema, secrets.randbits(62))
    if boosting is not None:
        scores = _boost(boosting, schema, keys, scores, query)
    if isinstance(decay, Decay):
        scores = decay.scale_scores(scores, _read_inputs(decay, schema, keys, query))
    return scores


def _boost(
    boosting: BoostSet, schema: CollectionSchema, keys: Sequence[Any], scores: Scores, query: QueryHits
) -> Scores:
    def read_field(field_id: int) -> Column:
        field = schema.field_by_id(field_id)
        if field is None:
            is_text = schema.primary.data_type.is_string
            return Column(pa.array(keys, pa.large_string()) if is_text else np.array(keys, np.int64))
        rows = query("", [field.name])
        return Column(np.array([rows.get(key, {}).get(field.name) or 0 for key in keys], np.int64))

    passing = [query(boost.filter, []) for boost in boosting.boosts]
    matches = [np.array([key in rows for key in keys], np.bool_) for rows in passing]
    return boost_scores(scores, combine_boosts(boosting, matches, read_field), boosting)


def _read_inputs(decay: Decay, schema: CollectionSchema, keys: Sequence[Any], query: QueryHits) -> np.ndarray:
    field = schema.field_by_id(decay.input_field_id)
    assert field is not None
    rows = query("", [field.name])
    path = decay.input_path if field.is_dynamic else (field.name, *decay.input_path)
    values = [_follow(rows.get(key), path) for key in keys]
    if field.data_type is DataType.TIMESTAMPTZ:
        values = [value and iso_microseconds(value, UTC) for value in values]
    return np.array([value if type(value) in (int, float) else np.inf for value in values], np.float64)


def _follow(value: Any, path: JsonPath) -> Any:
    for step in path:
        if isinstance(value, list) and isinstance(step, int):
            value = value[step] if step < len(value) else None
        else:
            value = value.get(step) if isinstance(value, dict) else None
    return value
