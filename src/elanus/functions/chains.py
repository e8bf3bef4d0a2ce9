"""Validates a request's function chains and binds them to the collection's fields, with Milvus's error messages.

Each stage has at most one chain: on a segment's hits, on a node's merged hits, and on the final hits. The chain of a
hybrid search starts with a merge step, which becomes a ranker.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any, Final

from elanus.expr.field_paths import resolve_name
from elanus.functions.providers.models import ranking_provider
from elanus.functions.rankers import (
    AVERAGE,
    MAX,
    MIN_MAX,
    RRF_K_DEFAULT,
    SUM,
    MinMaxRanker,
    ReciprocalRank,
    WeightedRanker,
)
from elanus.functions.score_parameters import RRF_K_MAX, SHAPES
from elanus.model.chains import (
    KEY,
    SCORE,
    Chain,
    Combine,
    DecayFactor,
    Expression,
    Limit,
    Map,
    ModelRelevance,
    RoundTo,
    Sort,
)
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.reads import JsonPath
from elanus.model.requests import ChainOperation, FunctionChain
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType

STEP_COUNT_MAX: Final = 64
_DECIMALS_MAX: Final = 6
_DECAY_MIN, _DECAY_MAX = 0.001, 0.999
_NUMBERS: Final = "sum", "multiply", "max", "min", "avg", "weighted"


class Stage(IntEnum):
    """The stage at which a chain runs, with its protobuf enum value."""

    SEGMENT = 3
    NODE = 4
    WHOLE = 5


_STAGES: Final = {
    0: "Unspecified",
    1: "Ingestion",
    2: "PreProcess",
    Stage.SEGMENT: "L0Rerank",
    Stage.NODE: "L1Rerank",
    Stage.WHOLE: "L2Rerank",
    6: "PostProcess",
}


def chains_of(sent: Sequence[FunctionChain], schema: CollectionSchema, query_count: int) -> Mapping[Stage, Chain]:
    """Return the bound chain of each stage."""
    found: dict[Stage, Chain] = {}
    for position, one in enumerate(sent):
        label = f"function chain stage {_STAGES.get(one.stage, one.stage)}"
        if one.stage not in tuple(Stage):
            raise BadParameterError(f"{label} is not supported in search request")
        stage = Stage(one.stage)
        if stage in found:
            raise BadParameterError(f"{label} appears more than once")
        if not one.operations:
            raise BadParameterError(f"function chain[{position}] must contain at least one op")
        found[stage] = _Binder(schema, stage, query_count).chain(one.operations)
    return found


def merging_chain(
    sent: Sequence[FunctionChain], schema: CollectionSchema, query_count: int, search_count: int
) -> tuple[ReciprocalRank | WeightedRanker | MinMaxRanker, Chain]:
    """Return the ranker that merges a hybrid search, and the chain that runs on the merged hits."""
    if len(sent) != 1 or sent[0].stage != Stage.WHOLE:
        raise BadParameterError("hybrid search takes exactly one function chain, of stage L2Rerank")
    first, *further = sent[0].operations or [ChainOperation(name="")]
    if first.name != "merge":
        raise BadParameterError("the function chain of a hybrid search must begin with merge")
    return _merging(first.params, search_count), _Binder(schema, Stage.WHOLE, query_count).chain(further)


def _merging(params: Mapping[str, Any], search_count: int) -> ReciprocalRank | WeightedRanker | MinMaxRanker:
    strategy, weights = params.get("strategy", "rrf"), params.get("weights", [])
    if weights and (not isinstance(weights, list) or not all(_is_number(one) and 0 <= one <= 1 for one in weights)):
        raise BadParameterError("merge weights must be numbers in range [0, 1]")
    if (weights or strategy == "weighted") and len(weights) != search_count:
        raise BadParameterError("merge needs one weight for each search", expected=search_count, actual=len(weights))
    if strategy == "rrf":
        k = params.get("k", RRF_K_DEFAULT)
        if not _is_number(k) or not 0 < k < RRF_K_MAX:
            raise BadParameterError(f"merge param k should be in range (0, {RRF_K_MAX})")
        return ReciprocalRank(float(k), weights=tuple(map(float, weights)))
    if strategy not in ("weighted", MAX, SUM, AVERAGE):
        raise BadParameterError(f"merge strategy {strategy} is not supported, expect rrf|weighted|max|sum|avg")
    normalises = params.get("norm_score", True)
    if not isinstance(normalises, bool) and normalises != MIN_MAX:
        raise BadParameterError(f"merge param norm_score should be true or false, or {MIN_MAX}")
    ranker = WeightedRanker(
        tuple(map(float, weights or [1.0] * search_count)),
        normalises=normalises is True,
        merge=SUM if strategy == "weighted" else str(strategy),
    )
    return MinMaxRanker(ranker) if normalises == MIN_MAX else ranker


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= sys.float_info.max


class _Binder:
    """Binds one chain, tracking the columns that its steps have written so far."""

    def __init__(self, schema: CollectionSchema, stage: Stage, query_count: int) -> None:
        self._schema = schema
        self._stage = stage
        self._query_count = query_count
        self._kinds = {SCORE: DataType.FLOAT, KEY: schema.primary.data_type}
        self._field_ids: dict[str, int] = {}
        self._paths: dict[str, JsonPath] = {}
        self._functions: Mapping[str, Callable[[ChainOperation], Expression]] = {
            "num_combine": self._combine,
            "decay": self._fall,
            "round_decimal": self._round,
            "rerank_model": self._model_reranker,
        }

    def chain(self, operations: Sequence[ChainOperation]) -> Chain:
        """Bind the operations in order."""
        if len(operations) > STEP_COUNT_MAX:
            raise BadParameterError(f"a function chain may have {STEP_COUNT_MAX} ops, got {len(operations)}")
        return Chain(tuple(self._step(one) for one in operations), self._field_ids, self._paths)

    def _step(self, operation: ChainOperation) -> Map | Sort | Limit:
        if self._stage is Stage.SEGMENT and operation.name != "map":
            raise BadParameterError(f"function chain op {operation.name} is not supported by L0Rerank, only map")
        match operation.name:
            case "map":
                return self._map(operation)
            case "sort":
                return self._sort(operation.params)
            case "limit":
                limit, offset = operation.params.get("limit"), operation.params.get("offset", 0)
                if type(limit) is not int or type(offset) is not int or limit <= 0 or offset < 0:
                    raise BadParameterError("function chain op limit needs limit > 0 and offset >= 0")
                return Limit(limit, offset)
            case "merge":
                raise BadParameterError("function chain op merge is only supported as the first op of a hybrid search")
        raise BadParameterError(f"function chain op {operation.name} is not supported, expect map|sort|limit")

    def _sort(self, params: Mapping[str, Any]) -> Sort:
        column, descending, then = params.get("column"), params.get("desc", True), params.get("tie_break_col", "")
        if not isinstance(column, str) or not isinstance(descending, bool) or not isinstance(then, str):
            raise BadParameterError("function chain op sort needs the name of a column, and desc true or false")
        for name in (column, then) if then else (column,):
            self._kind_of(name)
        return Sort(column, descending, then)

    def _map(self, operation: ChainOperation) -> Map:
        if len(operation.outputs) != 1:
            raise BadParameterError("function chain op map needs one output")
        (output,) = operation.outputs
        if output.startswith("$") and output != SCORE:
            label = f"{_STAGES[self._stage]} function chain"
            raise BadParameterError(f'system output "{output}" is not writable by {label}')
        bind = self._functions.get(operation.function)
        if operation.function == "xgboost":
            raise UnsupportedError("function chain expression xgboost, as models can't be uploaded")
        if bind is None:
            known = "|".join(self._functions)
            raise BadParameterError(
                f'function chain expression "{operation.function}" is not supported, expect {known}'
            )
        expression = bind(operation)
        self._kinds[output] = DataType.DOUBLE
        return Map(output, expression)

    # --- columns ----------------------------------------------------------------------------------------------------
    def _kind_of(self, name: str) -> DataType:
        """Return a column's type. If it is a collection field, record that the chain reads it."""
        known = self._kinds.get(name)
        if known is not None:
            return known
        if name.startswith("$"):
            raise BadParameterError(f'system input "{name}" is not supported by {_STAGES[self._stage]} function chain')
        field = self._schema.field(name)
        if field is None or field.is_dynamic:
            raise BadParameterError(
                f'function chain input "{name}" is neither a previous output nor a collection field'
            )
        kind = field.data_type
        if not (kind.is_number or kind in (DataType.BOOL, DataType.VARCHAR, DataType.TIMESTAMPTZ)):
            raise BadParameterError(f'function chain input "{name}" has unsupported field type {kind.label}')
        self._field_ids[name] = field.field_id
        self._kinds[name] = kind
        return kind

    def _inputs(self, operation: ChainOperation, least: int, most: int) -> Sequence[str]:
        """Return an expression's input columns, after checking their number."""
        if operation.constants or not least <= len(operation.arguments) <= most:
            count = "one column" if most == 1 else f"at least {least} columns"
            raise BadParameterError(f"function chain expression {operation.function} takes {count}, and no constants")
        return operation.arguments

    def _numbers(self, operation: ChainOperation, least: int, most: int) -> Sequence[str]:
        names = self._inputs(operation, least, most)
        for name in names:
            kind = self._kind_of(name)
            if not (kind.is_number or kind is DataType.TIMESTAMPTZ):
                raise BadParameterError(
                    f'function chain expression {operation.function} needs numbers, "{name}" is {kind.label}'
                )
        return names

    # --- expressions ------------------------------------------------------------------------------------------------
    def _combine(self, operation: ChainOperation) -> Combine:
        names = self._numbers(operation, 2, STEP_COUNT_MAX)
        mode, weights = operation.function_params.get("mode", "multiply"), operation.function_params.get("weights", [])
        if mode not in _NUMBERS:
            raise BadParameterError(f"num_combine mode {mode} is not supported, expect {'|'.join(_NUMBERS)}")
        if mode == "weighted" and (len(weights) != len(names) or not all(map(_is_number, weights))):
            raise BadParameterError("num_combine with mode weighted needs one weight for each column")
        if mode != "weighted" and weights:
            raise BadParameterError("num_combine weights can only be used with mode weighted")
        return Combine(tuple(names), mode, tuple(map(float, weights)))

    def _fall(self, operation: ChainOperation) -> DecayFactor:
        (name,) = self._inputs(operation, 1, 1)
        target = None if name in self._kinds else resolve_name(self._schema, name)
        if target is not None and target.path:
            self._field_ids[name], self._paths[name] = target.identity
        else:
            self._numbers(operation, 1, 1)
        params = {"offset": 0, "decay": 0.5} | operation.function_params
        for key in ("origin", "scale", "offset", "decay"):
            if not _is_number(params.get(key)):
                raise BadParameterError(f"decay needs the number {key}")
        shape = params.get("function")
        if shape not in SHAPES:
            raise BadParameterError(f"decay function {shape} is not supported, expect {'|'.join(SHAPES)}")
        if params["scale"] <= 0 or params["offset"] < 0 or not _DECAY_MIN <= params["decay"] <= _DECAY_MAX:
            raise BadParameterError(f"decay needs scale > 0, offset >= 0 and decay in [{_DECAY_MIN}, {_DECAY_MAX}]")
        return DecayFactor(
            input=name,
            shape=str(shape),
            origin=float(params["origin"]),
            scale=float(params["scale"]),
            offset=float(params["offset"]),
            decay=float(params["decay"]),
        )

    def _round(self, operation: ChainOperation) -> RoundTo:
        (name,) = self._numbers(operation, 1, 1)
        decimals = operation.function_params.get("decimal")
        if type(decimals) is not int or not 0 <= decimals <= _DECIMALS_MAX:
            raise BadParameterError(f"round_decimal decimal must be an integer in [0, {_DECIMALS_MAX}]")
        return RoundTo(name, decimals)

    def _model_reranker(self, operation: ChainOperation) -> ModelRelevance:
        if self._stage is not Stage.WHOLE:
            raise BadParameterError(f"rerank_model is not supported by {_STAGES[self._stage]}, only by L2Rerank")
        (name,) = self._inputs(operation, 1, 1)
        if self._kind_of(name) is not DataType.VARCHAR:
            raise BadParameterError(f'rerank_model needs a VarChar field, got "{name}"')
        params = dict(operation.function_params)
        queries = params.pop("queries", None)
        if not isinstance(queries, list) or not all(isinstance(one, str) for one in queries):
            raise BadParameterError("rerank_model needs queries, a list of texts")
        if len(queries) != self._query_count:
            raise BadParameterError(
                f"nq must equal to queries size, but got nq [{self._query_count}], queries size [{len(queries)}]"
            )
        texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in params.items()}
        ranking_provider(texts)
        return ModelRelevance(name, tuple(queries), texts)
