"""Validation of function chains."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.base.errors import ElanusError
from elanus.functions.chains import Stage, chains_of, merging_chain
from elanus.functions.rankers import ReciprocalRank, WeightedRanker
from elanus.model.requests import ChainOperation, FunctionChain
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "price", DataType.INT64),
        FieldSchema(102, "text", DataType.VARCHAR),
        FieldSchema(103, "json", DataType.JSON),
    ),
)


def mapped(expression: str, *arguments: str, output: str = "$score", **params: Any) -> ChainOperation:
    return ChainOperation(
        name="map", outputs=(output,), function=expression, arguments=arguments, function_params=params
    )


SUM = mapped("num_combine", "$score", "price", mode="sum")
SORT = ChainOperation(name="sort", params={"column": "price"})
MERGE = ChainOperation(name="merge", params={"strategy": "rrf", "weights": [0.5, 1]})
FALL = {"function": "exp", "origin": 0, "scale": 1}
JUDGE = {"provider": "tei", "endpoint": "http://localhost", "queries": ["a"]}


@pytest.mark.parametrize(
    ("chains", "reason"),
    [
        ([FunctionChain(5, ())], "function chain[0] must contain at least one op"),
        ([FunctionChain(5, (SUM,)), FunctionChain(5, (SUM,))], "stage L2Rerank appears more than once"),
        ([FunctionChain(2, (SUM,))], "stage PreProcess is not supported in search request"),
        ([FunctionChain(3, (SUM, SORT))], "op sort is not supported by L0Rerank"),
        ([FunctionChain(5, (MERGE,))], "merge is only supported as the first op of a hybrid search"),
        ([FunctionChain(5, (mapped("num_combine", "$score", "price", output="$id"),))], '"$id" is not writable'),
        ([FunctionChain(5, (mapped("num_combine", "$score", "x"),))], '"x" is neither a previous output nor a'),
        ([FunctionChain(5, (mapped("num_combine", "$score", "json"),))], "has unsupported field type JSON"),
        ([FunctionChain(5, (mapped("num_combine", "$score", "text"),))], 'needs numbers, "text" is VarChar'),
        ([FunctionChain(5, (mapped("num_combine", "$score"),))], "takes at least 2 columns"),
        ([FunctionChain(5, (mapped("num_combine", "$score", "price", mode="weighted"),))], "one weight for each"),
        ([FunctionChain(5, (mapped("decay", "price", **FALL | {"decay": 1}),))], "decay in [0.001, 0.999]"),
        ([FunctionChain(5, (mapped("decay", "price", function="exp", scale=1),))], "decay needs the number origin"),
        ([FunctionChain(5, (mapped("round_decimal", "$score", decimal=7),))], "must be an integer in [0, 6]"),
        ([FunctionChain(3, (mapped("xgboost", "price"),))], "xgboost, as models can't be uploaded"),
        ([FunctionChain(4, (mapped("rerank_model", "text", **JUDGE),))], "only by L2Rerank"),
        ([FunctionChain(5, (mapped("rerank_model", "text", **JUDGE | {"queries": []}),))], "nq must equal to"),
        ([FunctionChain(5, (mapped("no", "price"),))], 'expression "no" is not supported, expect num_combine|decay'),
        ([FunctionChain(5, (ChainOperation(name="limit", params={"limit": 0}),))], "needs limit > 0"),
    ],
)  # fmt: skip
def test_refusals(chains: list[FunctionChain], reason: str) -> None:
    with pytest.raises(ElanusError) as caught:
        chains_of(chains, SCHEMA, 1)
    assert reason in caught.value.message


def test_fields_are_read_once_and_outputs_not_at_all() -> None:
    operations = (mapped("decay", "price", output="a", **FALL), mapped("num_combine", "a", "price"))
    chain = chains_of([FunctionChain(5, operations)], SCHEMA, 1)[Stage.WHOLE]
    assert chain.field_ids == {"price": 101}
    assert chain.writes_score


def test_hybrid_searches_begin_with_merging() -> None:
    ranker, chain = merging_chain([FunctionChain(5, (MERGE, SORT))], SCHEMA, 1, 2)
    assert ranker == ReciprocalRank(60.0, weights=(0.5, 1.0))
    assert len(chain.steps) == 1
    mean = ChainOperation(name="merge", params={"strategy": "avg", "norm_score": False})
    assert merging_chain([FunctionChain(5, (mean,))], SCHEMA, 1, 2)[0] == WeightedRanker((1.0, 1.0), merge="avg")
    for operations, count, reason in (
        ((SORT,), 2, "must begin with merge"),
        ((MERGE,), 3, "one weight for each search"),
    ):
        with pytest.raises(ElanusError, match=reason):
            merging_chain([FunctionChain(5, operations)], SCHEMA, 1, count)
