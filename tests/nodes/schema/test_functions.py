"""Adding and dropping functions on a non-empty collection; existing rows are backfilled in the background."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.model.errors import RequestError
from elanus.model.requests import (
    AddFieldRequest,
    ChangeFunctionRequest,
    CollectionRequest,
    CreateCollectionRequest,
    IndexRequest,
    SearchRequest,
)
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType
from elanus.testing.client import STRONG, python_values
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import BM25, ID, TALES, TERMS, TEXT, VALUE, TextClient, check_reply

VECTOR = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, nullable=True, type_params={"dim": "2"})


def changing(**how: Any) -> ChangeFunctionRequest:
    return ChangeFunctionRequest(collection="c", **how)


@pytest.mark.parametrize(("shards", "kind"), [(1, DataType.VARCHAR), (3, DataType.TEXT)])
def test_added_function_backfills_existing_rows(shards: int, kind: DataType) -> None:
    async def scenario(world: World) -> None:
        client, texts = TextClient(world), dict[int, str]()
        client.fields = (ID, msgspec.structs.replace(TEXT, data_type=kind), VALUE)

        async def insert(first: int) -> None:
            added = {first + key: text for key, text in TALES.items()}
            await client.insert([{"id": key, "text": text} for key, text in added.items()])
            texts.update(added)

        schema = CollectionSchema(name="c", fields=(*client.fields, VECTOR))
        await client.proxy.create_collection(CreateCollectionRequest(schema=schema, shard_count=shards))
        await client.index("vector", {"index_type": "FLAT", "metric_type": "L2"})
        await client.load()
        await insert(0)
        await client.flush()
        await insert(10)
        await client.proxy.add_field(
            AddFieldRequest(collection="c", field=msgspec.structs.replace(TERMS, nullable=True))
        )
        await client.proxy.change_function(changing(function=BM25))
        await insert(20)
        await client.index("terms", {"index_type": "AUTOINDEX", "metric_type": "BM25"})
        await client.release()
        await client.load()
        await world.settle()
        queries = ["fox hound fox", "goose"]
        check_reply(await client.ask(*queries), texts, queries, 5)
        await world.restart()
        await client.load()
        check_reply(await client.ask(*queries), texts, queries, 5)

    run(scenario, Options(codec=shards == 3))


async def refuses(change: Callable[[], Any], text: str) -> None:
    with pytest.raises(RequestError, match=text):
        await change()


def test_altering_and_dropping_functions() -> None:
    async def scenario(world: World) -> None:
        client = TextClient(world)
        await client.create_texts()
        await client.insert([{"id": 1, "text": "a fox"}])
        change = client.proxy.change_function
        await refuses(lambda: change(changing(function=BM25)), "field terms has an index: drop it before")
        await refuses(lambda: change(changing(name="bm25")), "field terms has an index: drop it before")
        await refuses(lambda: change(changing(name="other")), "function not found: other")
        other = msgspec.structs.replace(BM25, input_field_names=("id",))
        await refuses(lambda: change(changing(name="bm25", function=other)), "only the description and the params")
        message = msgspec.structs.replace(BM25, description="counts words")
        await change(changing(name="bm25", function=message))
        described = await client.proxy.describe_collection(CollectionRequest(collection="c"))
        assert [(one.name, one.description) for one in described.schema.functions] == [("bm25", "counts words")]
        await client.release()
        await client.proxy.drop_index(IndexRequest(collection="c", field="terms"))
        await client.index("terms", {"index_type": "AUTOINDEX", "metric_type": "BM25"})
        await client.proxy.drop_index(IndexRequest(collection="c", field="terms"))
        await change(changing(name="bm25"))
        described = await client.proxy.describe_collection(CollectionRequest(collection="c"))
        assert described.schema.functions == ()
        field = described.schema.field("terms")
        assert field is not None
        assert (field.nullable, field.is_function_output) == (True, False)
        await client.index("terms", {"index_type": "AUTOINDEX", "metric_type": "IP"})
        await client.load()
        await client.insert([{"id": 2, "text": "a hound"}])
        assert [one["terms"] is None for one in await client.rows(fields=("terms",))] == [False, True]
        assert np.frombuffer((await client.rows("id == 1", ("terms",)))[0]["terms"], "<f4")[1::2].tolist() == [1, 1]

    run(scenario)


def test_vectors_stay_searchable_after_their_function_is_dropped() -> None:
    """Later rows have client-supplied vectors, or none."""
    signature = FieldSchema(0, "signature", DataType.BINARY_VECTOR, type_params={"dim": "64"})
    signing = FunctionSchema(0, "sign", 4, input_field_names=("text",), output_field_names=("signature",))

    async def scenario(world: World) -> None:
        client = TextClient(world)
        schema = CollectionSchema(name="c", fields=(*client.fields, signature), functions=(signing,))
        await client.proxy.create_collection(CreateCollectionRequest(schema=schema))
        await client.index("signature", {"index_type": "BIN_FLAT", "metric_type": "MHJACCARD"})
        await client.load()
        await client.insert([{"id": 1, "text": "a fox"}])
        await client.flush()
        await client.insert([{"id": 2, "text": "a goose"}])
        await client.proxy.change_function(changing(name="sign"))
        client.fields = (*client.fields, signature)
        made = {one["id"]: one["signature"] for one in await client.rows(fields=("signature",))}
        await client.insert([{"id": 3, "text": "a hound", "signature": made[1]}])
        await client.insert([{"id": 4, "text": "a crow"}])
        for _ in range(2):
            reply = await client.proxy.search(
                SearchRequest(
                    collection="c",
                    queries=np.array([made[1]], np.uint8),
                    query_type=DataType.BINARY_VECTOR,
                    params={"topk": "9"},
                    consistency=STRONG,
                )
            )
            assert python_values(reply.keys)[:2] == [1, 3]
            assert set(python_values(reply.keys)) == {1, 2, 3}
            await client.flush()
            await client.compact()

    run(scenario)
