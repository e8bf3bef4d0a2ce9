"""Schema functions fill their output fields on every write path and embed text queries.

A failing function rejects the whole write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.functions.contract import FieldFunction, Services
from elanus.functions.registry import KINDS
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, FunctionUnavailableError, RequestError
from elanus.model.properties import SKIP_FUNCTION_CHECK_PROPERTY, SUPPLIED_OUTPUTS_PROPERTY
from elanus.model.requests import CollectionRequest, CreateCollectionRequest, SearchRequest
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.wire.rest.caller import UnwritableRowsError
from elanus.wire.rest.rows import columns_of
from tests.nodes.proxy.fake_roles import Bench
from tests.nodes.proxy.requests import (
    ID,
    NAME,
    RANK,
    VECTOR,
    collection,
    expect,
    found_ids,
    ids,
    insert,
    query,
    schema,
    sent,
    table,
)
from tests.nodes.proxy.requests import vectors as sent_vectors

TEXT = FieldSchema(0, "text", DataType.VARCHAR, type_params={"max_length": "99"})
MADE = FunctionSchema(0, "lengths", 2, input_field_names=("text",), output_field_names=("vector",))
DOWN = "no answer"


def schema_of(*fields: FieldSchema, functions: Sequence[FunctionSchema] = (MADE,)) -> CollectionSchema:
    return msgspec.structs.replace(schema(*fields), functions=tuple(functions))


class Lengths:
    """Embeds each text as (length, 0) and counts the texts it receives."""

    def __init__(self) -> None:
        self.asked = 0

    def check(self, function: FunctionSchema, inputs: Sequence[FieldSchema], outputs: Sequence[FieldSchema]) -> None:
        if inputs[0].data_type is not DataType.VARCHAR:
            raise RequestError("not a text")

    def make(self, function: FunctionSchema, schema: CollectionSchema, services: Services) -> FieldFunction:
        (text,) = (one for one in schema.fields if one.name == "text")
        (vector,) = (one for one in schema.fields if one.name == "vector")
        return OneLengths(self, text.field_id, vector.field_id)


class OneLengths:
    def __init__(self, kind: Lengths, text_id: int, vector_id: int) -> None:
        self._kind = kind
        self.input_ids = (text_id,)
        self.output_ids = (vector_id,)

    async def try_out(self) -> None:
        if self._kind.asked < 0:
            raise FunctionUnavailableError("the trial got no answer")

    async def outputs(self, inputs: Mapping[int, Column]) -> Mapping[int, Column]:
        return {self.output_ids[0]: Column(await self.queries(inputs[self.input_ids[0]].values.to_pylist(), {}))}

    async def queries(self, texts: Sequence[str], params: Mapping[str, str]) -> np.ndarray:
        self._kind.asked += len(texts)
        if DOWN in texts:
            raise FunctionUnavailableError("the server of lengths does not answer")
        lengths = np.array([len(text) for text in texts])
        return np.column_stack((lengths, np.zeros(len(texts)))).astype(np.float32)


@pytest.fixture
def lengths(monkeypatch: pytest.MonkeyPatch) -> Lengths:
    kind = Lengths()
    monkeypatch.setitem(KINDS, 2, kind)
    return kind


def texts(values: Sequence[str]) -> Any:
    return sent("text", DataType.VARCHAR, list(values))


async def stored(bench: Bench) -> dict[int, list[float]]:
    found = table(await bench.proxy.query(query("id >= 0", ("vector",))))
    return dict(zip(found["id"], found["vector"], strict=True))


@pytest.mark.parametrize("shards", [1, 3])
def test_outputs_are_filled_on_every_write_path(lengths: Lengths, shards: int) -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema_of(ID, TEXT, RANK, VECTOR), shard_count=shards)
        await bench.proxy.insert(insert(ids(range(6)), texts("x" * number for number in range(6))))
        assert await stored(bench) == {number: [number, 0] for number in range(6)}
        await bench.proxy.upsert(insert(ids([1, 9]), texts(["four", "seven77"])))
        await bench.proxy.upsert(insert(ids([2, 3]), texts(["eight888", ""]), partial_update=True))
        requested = lengths.asked
        await bench.proxy.upsert(insert(ids([2, 3]), sent("rank", DataType.INT16, [1, 1]), partial_update=True))
        assert lengths.asked == requested, "asked again about texts that stay as they are"
        assert await stored(bench) == {0: [0, 0], 1: [4, 0], 2: [8, 0], 3: [0, 0], 4: [4, 0], 5: [5, 0], 9: [7, 0]}
        request = SearchRequest(
            collection="c",
            queries=np.array(["12345678", "1"], object),
            query_type=DataType.VARCHAR,
            params={"topk": "1"},
        )
        assert found_ids(await bench.proxy.search(request)) == [[2], [0]]

    asyncio.run(main())


@pytest.mark.parametrize("partial_update", [False, True])
def test_unavailable_function_rejects_whole_write(lengths: Lengths, partial_update: bool) -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema_of(ID, TEXT, VECTOR), shard_count=3)
        await bench.proxy.insert(insert(ids(range(9)), texts("abcdefghi")))
        rows = bench.rows()
        request = insert(ids(range(9)), texts([*"abcdefgh", DOWN]), partial_update=partial_update)
        with pytest.raises(FunctionUnavailableError, match="does not answer"):
            await bench.proxy.upsert(request)
        assert bench.rows() == rows

    asyncio.run(main())


def test_outputs_cannot_be_sent(lengths: Lengths) -> None:
    expect(
        lambda bench: bench.proxy.insert(insert(ids([1]), sent_vectors([[1, 2]]), rows=1)),
        "field vector is filled by a function: leave it out: invalid parameter",
        BadParameterError.code,
        made=schema_of(ID, TEXT, VECTOR),
    )


def changed(**how: Any) -> FunctionSchema:
    return msgspec.structs.replace(MADE, **how)


REFUSED: dict[str, tuple[CollectionSchema, str]] = {
    "no name": (schema_of(ID, TEXT, VECTOR, functions=[changed(name="")]), "function name cannot be empty"),
    "same name": (schema_of(ID, TEXT, VECTOR, functions=[MADE, MADE]), "duplicate function name: lengths"),
    "same output": (
        schema_of(ID, TEXT, VECTOR, functions=[MADE, changed(name="again")]),
        "duplicate function output field: function again, field vector",
    ),
    "no input": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(input_field_names=())]),
        "function input field names cannot be empty, function: lengths",
    ),
    "empty output": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(output_field_names=("",))]),
        "function output field name cannot be empty string, function: lengths",
    ),
    "input twice": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(input_field_names=("text", "text"))]),
        "each function input field should be used exactly once in the same function, function: lengths, "
        "input field: text",
    ),
    "into itself": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(output_field_names=("text",))]),
        "a single field cannot be both input and output in the same function, function: lengths, field: text",
    ),
    "unknown input": (schema_of(ID, VECTOR), "function input field not found: text"),
    "unknown output": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(output_field_names=("v",))]),
        "function output field not found: v",
    ),
    "key as output": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(output_field_names=("id",))]),
        "function output field cannot be primary key: function lengths, field id",
    ),
    "null as output": (
        schema_of(ID, TEXT, NAME, VECTOR, functions=[changed(output_field_names=("name",))]),
        "function output field cannot be nullable: function lengths, field name",
    ),
    "its own check": (schema_of(ID, msgspec.structs.replace(RANK, name="text"), VECTOR), "not a text"),
    "unknown type": (
        schema_of(ID, TEXT, VECTOR, functions=[changed(function_type=77)]),
        "check function params with unknown function type",
    ),
    "marked for nothing": (
        schema_of(ID, msgspec.structs.replace(VECTOR, is_function_output=True), functions=[]),
        "field vector is marked as the output of a function, but no function fills it",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_invalid_functions_are_rejected(lengths: Lengths, name: str) -> None:
    made, text = REFUSED[name]
    request = CreateCollectionRequest(schema=msgspec.structs.replace(made, name="other"))
    expect(lambda bench: bench.proxy.create_collection(request), text, RequestError.code)


def test_function_is_probed_before_collection_is_created(lengths: Lengths) -> None:
    lengths.asked = -1
    make: Callable[[Bench], Any] = lambda bench: bench.proxy.create_collection(  # noqa: E731
        CreateCollectionRequest(schema=msgspec.structs.replace(schema_of(ID, TEXT, VECTOR), name="other"))
    )
    expect(make, "the trial got no answer", FunctionUnavailableError.code)


def test_a_property_lets_writes_supply_outputs(lengths: Lengths) -> None:
    async def main() -> None:
        bench = Bench()
        await collection(bench, schema_of(ID, TEXT, VECTOR), properties={SUPPLIED_OUTPUTS_PROPERTY: "true"})
        await bench.proxy.insert(insert(ids([1]), texts(["a"]), sent_vectors([[7, 7]])))
        await bench.proxy.upsert(insert(ids([2]), texts(["bb"]), sent_vectors([[8, 8]])))
        assert lengths.asked == 0
        await bench.proxy.insert(insert(ids([3]), texts(["ccc"])))
        assert await stored(bench) == {1: [7, 7], 2: [8, 8], 3: [3, 0]}

        described = await bench.proxy.describe_collection(CollectionRequest(collection="c"))
        row = {"id": 4, "text": "d", "vector": [9, 9]}
        assert len(columns_of(described.schema, [row], partial=False, properties=described.properties)) == 3
        with pytest.raises(UnwritableRowsError, match="filled by a function"):
            columns_of(described.schema, [row], partial=False)

    asyncio.run(main())


def test_a_property_skips_the_trial_call(lengths: Lengths) -> None:
    lengths.asked = -1
    asyncio.run(collection(Bench(), schema_of(ID, TEXT, VECTOR), properties={SKIP_FUNCTION_CHECK_PROPERTY: "true"}))
