"""Parses a request's scoring functions into rankers and boosts, with Milvus's error messages.

These functions have the type `Rerank` and a parameter `reranker` that selects the kind. `boost` functions apply first,
and then at most one other function. The legacy form of a hybrid search, a strategy with
JSON parameters, maps to the same rankers.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from elanus.base.limits import TOP_K_MAX
from elanus.expr.field_paths import FieldPath, check_path_count, resolve_name
from elanus.functions.decay_times import convert_times
from elanus.functions.parameters import BOOLEANS, Parameters, lowercase_keys
from elanus.functions.providers.models import ranking_provider
from elanus.functions.rankers import (
    AVERAGE,
    MAX,
    MIN_MAX,
    RRF_K_DEFAULT,
    SUM,
    AnyRanker,
    Decay,
    MinMaxRanker,
    MmrRanker,
    ModelRanker,
    ReciprocalRank,
    WeightedRanker,
)
from elanus.model.errors import BadParameterError, FieldNotFoundError, RequestError
from elanus.model.limiting_words import SEARCH_ADVICE, check_ignored_parameters
from elanus.model.reads import Boost, BoostSet
from elanus.model.requests import FunctionScore
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.model.types import DataType

RERANK_FUNCTION_TYPE: Final = 3
_TYPE_NAMES: Final = {0: "Unknown", 1: "BM25", 2: "TextEmbedding", 3: "Rerank"}
RRF_K_MAX: Final = 16384
CANDIDATES_DEFAULT: Final = 100
MMR_CANDIDATES_MAX: Final = 2048
"""Each pick is compared with every candidate."""
_MMR_KEYS: Final = frozenset(("reranker", "lambda", "candidates", "k", "weights"))
_MMR_TYPES: Final = (DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR, DataType.INT8_VECTOR)
SHAPES: Final = ("gauss", "linear", "exp")


def ranker_of(score: FunctionScore, schema: CollectionSchema, query_count: int, zone: str) -> AnyRanker | None:
    """Return the ranker for the merged hits, or None if there are only boosts. `zone` is that of local times."""
    found: AnyRanker | None = None
    for function in score.functions:
        ranker = _ranker(function, schema, query_count, zone)
        if ranker is not None:
            check_ignored_parameters(function.params, "a ranker's parameters", SEARCH_ADVICE)
        if ranker is not None and found is not None:
            raise RequestError("currently only supports one rerank")
        found = ranker or found
    return found


def kind_of(function: FunctionSchema) -> str:
    """Return the function's `reranker` parameter in lower case."""
    return lowercase_keys(function.params).get("reranker", "").lower()


def _ranker(function: FunctionSchema, schema: CollectionSchema, query_count: int, zone: str) -> AnyRanker | None:
    if function.function_type != RERANK_FUNCTION_TYPE:
        label = _TYPE_NAMES.get(function.function_type, str(function.function_type))
        raise RequestError(f"{label} is not rerank function")
    if function.output_field_names:
        count = len(function.output_field_names)
        raise RequestError(f"rerank function should not have output field, but now is {count}")
    kind, params = kind_of(function), lowercase_keys(function.params)
    match kind:
        case "rrf":
            return _reciprocal_rank(function, _inputs(function, schema), params)
        case "weighted":
            return _weighted(function, _inputs(function, schema), params)
        case "decay":
            return _decay(function, _inputs(function, schema, takes_paths=True), params, zone)
        case "model":
            return _by_model(function, _inputs(function, schema), query_count)
        case "mmr":
            return _mmr(_inputs(function, schema), params)
        case "boost":
            return None
    raise RequestError(f"unsupported rerank function: [{kind}] , list of supported [decay,mmr,model,rrf,weighted]")


def _inputs(function: FunctionSchema, schema: CollectionSchema, *, takes_paths: bool = False) -> list[FieldPath]:
    names = function.input_field_names
    if takes_paths:
        check_path_count(schema, names)
    targets = []
    for name in names:
        if not name:
            raise RequestError("rerank input field name cannot be empty string")
        if names.count(name) > 1:
            raise RequestError(
                f"each function input field should be used exactly once in the same function, input field: {name}"
            )
        target = resolve_name(schema, name)
        if target is None or (target.path and not takes_paths):
            raise RequestError(f"function input field not found: {name}")
        targets.append(target)
    return targets


def _listed(function: FunctionSchema) -> str:
    return f"[{' '.join(function.input_field_names)}]"


def _number(params: Mapping[str, str], key: str, default: float | None = None) -> float | None:
    """Return a numeric parameter, or `default` if it is missing."""
    text = params.get(key)
    if text is None:
        return default
    try:
        return float(text)
    except ValueError:
        raise RequestError(f"param {key}:{text} is not a number") from None


def _parse_candidates(params: Mapping[str, str], count_max: int = TOP_K_MAX) -> int:
    """Return the parameter `candidates`, or 0 if it is missing."""
    count = _number(params, "candidates")
    if count is not None and not (1 <= count <= count_max and count.is_integer()):
        raise RequestError(
            f"{params['reranker']} param candidates should be an integer in [1, {count_max}], "
            f"but got {params['candidates']}"
        )
    return int(count or 0)


def _truth(params: Mapping[str, str], key: str) -> bool:
    text = params.get(key, "false")
    if text not in BOOLEANS:
        raise RequestError(f"{key} params must be true/false, bug got {text}")
    return BOOLEANS[text]


# --- fusion ---------------------------------------------------------------------------------------------------------
def _reciprocal_rank(
    function: FunctionSchema, inputs: Sequence[FieldPath], params: Mapping[str, str]
) -> ReciprocalRank:
    if inputs:
        raise RequestError(f"the rrf function does not support input parameters, but got {_listed(function)}")
    text = params.get("weights", "")
    return _reciprocal(_number(params, "k", RRF_K_DEFAULT), _listed_weights(text) if text else [], text)


def _reciprocal(k: float | None, weights: Any, text: str) -> ReciprocalRank:
    """Validate and build an RRF ranker. `text` is the original form of the optional weights, for errors."""
    if k is None or not 0 < k < RRF_K_MAX:
        raise RequestError(f"the rank params k should be in range (0, {RRF_K_MAX})")
    return ReciprocalRank(k, weights=_checked_weights(weights, text))


def _weighted(
    function: FunctionSchema, inputs: Sequence[FieldPath], params: Mapping[str, str]
) -> WeightedRanker | MinMaxRanker:
    if inputs:
        raise RequestError(f"the weighted function does not support input parameters, but got {_listed(function)}")
    text = params.get("weights", "[]")
    if params.get("norm_score") == MIN_MAX:
        return MinMaxRanker(_weighted_by(_listed_weights(text), text, normalises=False))
    return _weighted_by(_listed_weights(text), text, _truth(params, "norm_score"))


def _weighted_by(weights: Any, text: str, normalises: bool) -> WeightedRanker:
    checked = _checked_weights(weights, text)
    if not checked:
        raise RequestError("weights not found")
    return WeightedRanker(checked, normalises)


def _listed_weights(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


def _checked_weights(weights: Any, text: str) -> tuple[float, ...]:
    """Validate the per-search weights. `text` is their original form, for errors."""
    if not isinstance(weights, list) or not all(_is_number(weight) for weight in weights):
        raise RequestError(f"parse weights param failed, weight should be []float, bug got: {text}")
    if not all(0 <= weight <= 1 for weight in weights):
        raise RequestError("rank param weight should be in range [0, 1]")
    return tuple(map(float, weights))


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def legacy_ranker(rank_params: Mapping[str, str]) -> AnyRanker:
    """Return the ranker for a hybrid search's `strategy` and `params`. The default is RRF."""
    strategy = rank_params.get("strategy")
    if strategy is None:
        return ReciprocalRank()
    if strategy not in ("rrf", "weighted"):
        raise RequestError(f"unsupported rank type {strategy}")
    if "params" not in rank_params:
        raise RequestError("params not found in rank_params")
    try:
        params = json.loads(rank_params["params"])
    except (ValueError, RecursionError) as error:
        raise RequestError(f"parse rerank params failed, err: {error}") from None
    if not isinstance(params, dict):
        raise RequestError("parse rerank params failed, err: not a JSON object")
    check_ignored_parameters(params, "a ranker's parameters", SEARCH_ADVICE)
    if strategy == "rrf":
        k = params.get("k", RRF_K_DEFAULT)
        if not _is_number(k):
            raise RequestError("the type of rank param k should be float")
        return _reciprocal(k, params.get("weights") or [], json.dumps(params.get("weights")))
    weights, normalises = params.get("weights", []), params.get("norm_score", False)
    if normalises == MIN_MAX:
        return MinMaxRanker(_weighted_by(weights, json.dumps(weights), normalises=False))
    if not isinstance(normalises, bool):
        raise RequestError(
            "weighted rerank err, norm_score should been bool type, "
            f"but [norm_score:{normalises}]'s type is {type(normalises).__name__}; use true, false or {MIN_MAX}"
        )
    return _weighted_by(weights, json.dumps(weights), normalises)


def check_search_count(ranker: AnyRanker | None, count: int) -> None:
    """Raise BadParameterError unless the ranker has no weights or one per search."""
    ranker = ranker.fusion if isinstance(ranker, MmrRanker | MinMaxRanker) else ranker
    weights = ranker.weights if isinstance(ranker, WeightedRanker | ReciprocalRank) else ()
    if weights and len(weights) != count:
        raise BadParameterError(
            "the length of weights param mismatch with ann search requests", expected=count, actual=len(weights)
        )


# --- decay and model rerankers --------------------------------------------------------------------------------------
def _decay(function: FunctionSchema, inputs: Sequence[FieldPath], params: Mapping[str, str], zone: str) -> Decay:
    if len(inputs) != 1:
        raise RequestError(f"decay function only supports single input, but gets [{_listed(function)}] input")
    field, path = inputs[0]
    kind = field.data_type
    if not (path or kind.is_number or kind is DataType.TIMESTAMPTZ):
        raise RequestError(f"decay rerank: unsupported input field type:{kind.label}, only support numeric field")
    if kind is DataType.TIMESTAMPTZ:
        params = convert_times(params, zone)
    origin, scale = _number(params, "origin"), _number(params, "scale")
    offset, decay = _number(params, "offset", 0.0), _number(params, "decay", 0.5)
    normalises = _truth(params, "norm_score")
    mode = params.get("score_mode", MAX)
    if mode not in (MAX, AVERAGE, SUM):
        raise RequestError(f"unsupport score mode: [{mode}], only supports: [max, avg, sum]")
    if origin is None or math.isnan(origin):
        raise RequestError("decay function lost param: origin")
    if scale is None:
        raise RequestError("decay function lost param: scale")
    if not scale > 0:
        raise RequestError(f"decay function param: scale must > 0, but got {scale:f}")
    if offset is None or not offset >= 0:
        raise RequestError(f"decay function param: offset must >= 0, but got {offset:f}")
    if decay is None or not 0 < decay < 1:
        raise RequestError(f"decay function param: decay must 0 < decay < 1, but got {decay:f}")
    shape = params.get("function", "")
    if shape not in SHAPES:
        raise RequestError(f"invalid decay function: decay, only support [{','.join(SHAPES)}]")
    return Decay(
        shape=shape,
        origin=origin,
        scale=scale,
        offset=offset,
        decay=decay,
        normalises=normalises,
        merge=mode,
        input_field_id=field.field_id,
        input_path=path,
        candidates=_parse_candidates(params),
    )


def _by_model(function: FunctionSchema, inputs: Sequence[FieldPath], query_count: int) -> ModelRanker:
    if len(inputs) != 1:
        raise RequestError(f"rerank model only supports single input, but gets [{_listed(function)}] input")
    if inputs[0].field.data_type is not DataType.VARCHAR:
        raise RequestError(f"rerank model only support varchar, bug got [{inputs[0].field.data_type.label}]")
    ranking_provider(function.params)
    try:
        queries = json.loads(Parameters(function.params).text("queries", "[]"))
        if not isinstance(queries, list) or not all(isinstance(query, str) for query in queries):
            raise ValueError("not a list of strings")
        "".join(queries).encode()
    except (ValueError, RecursionError) as error:
        raise RequestError(f"parse rerank params [queries] failed, err: {error}") from None
    if not queries:
        raise RequestError("rerank function lost params queries")
    if len(queries) != query_count:
        raise RequestError(
            f"nq must equal to queries size, but got nq [{query_count}], queries size [{len(queries)}], "
            f"queries: [{queries}]"
        )
    params = {key: value for key, value in function.params.items() if key.lower() != "candidates"}
    candidates = _parse_candidates(lowercase_keys(function.params))
    return ModelRanker(
        queries=tuple(queries), params=params, input_field_id=inputs[0].field.field_id, candidates=candidates
    )


# --- maximal marginal relevance -------------------------------------------------------------------------------------
def _mmr(inputs: Sequence[FieldPath], params: Mapping[str, str]) -> MmrRanker:
    if len(inputs) != 1 or inputs[0].field.data_type not in _MMR_TYPES:
        raise RequestError("the mmr reranker takes one dense vector field as its input")
    if unknown := sorted(params.keys() - _MMR_KEYS):
        raise RequestError(
            f"the mmr reranker has no parameter {unknown[0]}; it takes lambda, candidates, k and weights"
        )
    weight = _number(params, "lambda", 0.5)
    if weight is None or not 0 <= weight <= 1:
        raise RequestError(f"mmr param lambda should be in range [0, 1], but got {params['lambda']}")
    candidates = _parse_candidates(params, MMR_CANDIDATES_MAX)
    text = params.get("weights", "")
    fusion = _reciprocal(_number(params, "k", RRF_K_DEFAULT), _listed_weights(text) if text else [], text)
    return MmrRanker(weight=weight, candidates=candidates, fusion=fusion, input_field_id=inputs[0].field.field_id)


def fit_to_window(ranker: MmrRanker, count: int, *, is_grouped: bool, offset: int) -> MmrRanker:
    """Return the ranker for a search that needs `count` hits (offset + limit). Raises RequestError if it cannot be."""
    if is_grouped:
        raise RequestError("the mmr reranker cannot be combined with grouping")
    # The pool must not depend on the offset, or pages would be cut from different rankings.
    pool_size = ranker.candidates or max(CANDIDATES_DEFAULT, 2 * (count - offset))
    is_too_small = count - offset > pool_size
    candidates = pool_size if is_too_small else min(pool_size * math.ceil(count / pool_size), MMR_CANDIDATES_MAX)
    if count > candidates:
        raise RequestError(f"offset + limit is {count}, but the mmr reranker has only {candidates} candidates")
    return msgspec.structs.replace(ranker, count=count, candidates=candidates, pool_size=pool_size)


# --- boosts ---------------------------------------------------------------------------------------------------------
def boosting_of(score: FunctionScore, schema: CollectionSchema, seed: int) -> BoostSet | None:
    """Return the boosts among the functions, if any. `seed` is the default seed of random scores."""
    functions = [function for function in score.functions if kind_of(function) == "boost"]
    if not functions:
        return None
    return BoostSet(
        boosts=tuple(_boost(function, schema, seed) for function in functions),
        candidates=max(_parse_candidates(lowercase_keys(function.params)) for function in functions),
        adds_boosts=_adds(score.params, "function_mode", "function mode"),
        adds_to_score=_adds(score.params, "boost_mode", "boost mode"),
    )


def _adds(params: Mapping[str, str], key: str, label: str) -> bool:
    mode = params.get(key, "multiply").lower()
    if mode not in ("multiply", SUM):
        raise BadParameterError(f"unknown {label}: {mode}")
    return mode == SUM


def _boost(function: FunctionSchema, schema: CollectionSchema, seed: int) -> Boost:
    params = function.params
    if "weight" not in params:
        raise RequestError("must set weight params for weight scorer")
    try:
        weight = float(params["weight"])
    except ValueError as error:
        raise RequestError(f"parse function scorer weight params failed with error: {error}") from None
    if not math.isfinite(weight):
        raise RequestError(f"parse function scorer weight params failed with error: {weight} is not finite")
    if "random_score" not in params:
        return Boost(weight=weight, filter=params.get("filter", ""))
    requested_seed, field_id = _random_score(params["random_score"], schema)
    return Boost(
        weight=weight,
        filter=params.get("filter", ""),
        random_seed=seed if requested_seed is None else requested_seed,
        random_field_id=field_id,
    )


def _random_score(text: str, schema: CollectionSchema) -> tuple[int | None, int]:
    try:
        params = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadParameterError(f"random_score is not a JSON object: {error}") from None
    if not isinstance(params, dict):
        raise BadParameterError("random_score is not a JSON object")
    seed, name = params.get("seed"), params.get("field")
    if seed is not None and not (_is_number(seed) and math.isfinite(seed)):
        raise BadParameterError("random seed must be number")
    if name is None:
        return _seed(seed), 0
    if not isinstance(name, str):
        raise BadParameterError("random seed field name must be string")
    field = schema.field(name)
    if field is None:
        raise FieldNotFoundError(name, prefix="random seed field not found")
    if field.data_type is not DataType.INT64:
        raise BadParameterError(f"only support int64 field as random seed, but got {field.data_type.label}")
    return _seed(seed), field.field_id


def _seed(seed: float | None) -> int | None:
    return None if seed is None else int(seed) % (1 << 63)
