"""Functions with `extra_input_fields`, the drop of such a field, and an analyzer for stored text, in virtual time."""

from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.functions.contract import Services
from elanus.meta.records import DYNAMIC_INPUTS_VERSION, EXTRA_INPUTS_VERSION
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.file_resources import FileResource
from elanus.model.requests import (
    AlterPropertiesRequest,
    ChangeFunctionRequest,
    CollectionRequest,
    CreateCollectionRequest,
)
from elanus.model.schema import ANALYZER_FILES, EXTRA_INPUTS, CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.schema_changes import AddFunctionField, ChangeSchemaRequest, DropField
from elanus.model.types import DataType, FunctionType
from elanus.nodes.data.stored_terms import find_stale_fields
from elanus.testing.client import python_values
from elanus.testing.harness.standalone import World
from tests.erasure.test_erasure import erase
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import BM25, ID, MANY, TERMS, TEXT, VALUE, TextClient

pytestmark = pytest.mark.slow

TITLE = FieldSchema(0, "title", DataType.VARCHAR, nullable=True, type_params={"max_length": "99"})
FACTS = FieldSchema(0, "facts", DataType.JSON, nullable=True)
MATCHED = replace(TEXT, type_params=TEXT.type_params | {"enable_match": "true"})
FIELDS = (ID, MATCHED, TITLE, FACTS, VALUE)
INDEX = {"index_type": "SPARSE_INVERTED_INDEX", "metric_type": "BM25"}
VERIFICATION_S = 30
COLLECTION = CollectionRequest(collection="c")


def creation(extra: str, function: FunctionSchema = BM25, output: FieldSchema = TERMS) -> CreateCollectionRequest:
    function = replace(function, params=function.params | {EXTRA_INPUTS: extra})
    schema = CollectionSchema(name="c", fields=(*FIELDS, output), functions=(function,))
    return CreateCollectionRequest(schema=schema, properties={"disable_func_runtime_check": "true"})


async def create(world: World, extra: str = "title,facts") -> TextClient:
    client = TextClient(world)
    client.fields = FIELDS
    await client.proxy.create_collection(creation(extra))
    await client.index("terms", INDEX)
    await client.load()
    return client


async def insert(client: TextClient, keys: range) -> None:
    await client.insert([{"id": key, "text": "owl", "title": "secret", "facts": {"a": "oak"}} for key in keys])


async def count_hits(client: TextClient, word: str, field: str = "terms") -> int:
    return len(python_values((await client.ask(word, limit=9999, params={"anns_field": field})).keys))


async def drop(client: TextClient, name: str) -> None:
    await client.proxy.change_schema(ChangeSchemaRequest(collection="c", change=DropField(name=name)))


@pytest.mark.parametrize("is_erased", [False, True])
def test_a_dropped_input_loses_its_terms_while_searches_go_on(is_erased: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def verify_slowly(services: Services, *arguments: Any) -> tuple[int, ...]:
        await services.runtime.clock.sleep(VERIFICATION_S)
        return await find_stale_fields(services, *arguments)

    if is_erased:  # The rewrite that removes the field's column then ends first.
        monkeypatch.setattr("elanus.nodes.data.node.find_stale_fields", verify_slowly)

    async def scenario(world: World) -> None:
        client = await create(world)
        await insert(client, range(MANY))
        await client.flush()
        await world.settle()
        total = MANY
        for name, word, left in (("title", "secret", {EXTRA_INPUTS: "facts"}), ("facts", "oak", {})):
            await insert(client, range(total, total + 3))
            total += 3
            assert await count_hits(client, word) == total
            await drop(client, name)
            client.fields = tuple(field for field in client.fields if field.name != name)
            assert await count_hits(client, "owl") == total
            await client.upsert([{"id": 0, "value": 1}], partial_update=True)
            await (erase(client) if is_erased else world.settle())
            assert (await count_hits(client, word), await count_hits(client, "owl")) == (0, total)
            assert (await client.count("text_match(text, 'oak')"), await client.count("text_match(text, 'owl')")) == (
                0,
                total,
            )
            assert (await client.proxy.describe_collection(COLLECTION)).schema.functions[0].params == left
            await world.restart()
        assert (
            replace(world.process.leader.catalog.collection(COLLECTION).record, replaces_keys=False).format_version
            == EXTRA_INPUTS_VERSION
        )

    run(scenario)


@pytest.mark.parametrize(
    ("extra", "problem"),
    [
        ("nope", "not found: nope"),
        ("value", "value is not a"),
        ("text", "twice"),
        ("title,title", "twice"),
        ("$meta", "lacks"),
    ],
)
def test_invalid_lists_are_refused(extra: str, problem: str) -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(RequestError, match=problem):
            await create(world, extra)

    run(scenario)


def test_an_embedding_keeps_its_extra_inputs() -> None:
    async def scenario(world: World) -> None:
        params = {"provider": "local", "model_name": "all-MiniLM-L6-v2"}
        function = replace(BM25, function_type=FunctionType.TEXT_EMBEDDING, params=params)
        vector = FieldSchema(0, "terms", DataType.FLOAT_VECTOR, type_params={"dim": "384"})
        await world.proxy.create_collection(creation("title", function, vector))
        with pytest.raises(BadParameterError, match="referenced by function bm25 in extra_input_fields"):
            await drop(TextClient(world), "title")
        with pytest.raises(RequestError, match="cannot be altered"):
            await world.proxy.change_function(ChangeFunctionRequest(collection="c", name="bm25", function=function))

    run(scenario)


def dynamic_creation() -> CreateCollectionRequest:
    request = creation("title,$meta")
    return replace(request, schema=replace(request.schema, enable_dynamic_field=True))


def test_a_function_of_the_dynamic_field_raises_the_format_version() -> None:
    async def scenario(world: World) -> None:
        await world.proxy.create_collection(dynamic_creation())
        await world.restart()
        assert (
            replace(world.process.leader.catalog.collection(COLLECTION).record, replaces_keys=False).format_version
            == DYNAMIC_INPUTS_VERSION
        )

    run(scenario)


async def alter(world: World, name: str, **properties: Any) -> None:
    texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in properties.items()}
    await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", field=name, properties=texts))


def test_stored_text_gets_an_analyzer_with_its_files() -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        await client.insert([{"id": 1, "text": "", "title": "Foxes skip"}])
        await client.flush()
        await client.insert([{"id": 2, "text": "", "title": "a fox"}])
        await world.process.objects.put("import/stop.txt", b"skip\n")
        resource = FileResource("stop", "import/stop.txt")
        await world.proxy.add_file_resource(resource)
        stop = {"type": "stop", "stop_words_file": {"type": "remote", "resource_name": "stop", "file_name": "stop.txt"}}
        analyzer = {"tokenizer": "standard", "filter": ["lowercase", stop, {"type": "stemmer", "language": "english"}]}
        for params, has_files in ((analyzer, True), ({"type": "english"}, False), (analyzer, True)):
            await alter(world, "title", enable_analyzer="True", analyzer_params=params)
            title = world.process.leader.catalog.collection(COLLECTION).record.schema.field("title")
            assert (ANALYZER_FILES in title.type_params) == has_files
        await world.proxy.remove_file_resource(resource)
        function = replace(BM25, name="more", input_field_names=("title",), output_field_names=("more",))
        change = AddFunctionField(function=function, field=replace(TERMS, name="more"), index_params=INDEX)
        await world.proxy.change_schema(ChangeSchemaRequest(collection="c", change=change))
        await world.settle()
        assert [await count_hits(client, word, "more") for word in ("fox", "skip")] == [2, 0]
        with pytest.raises(BadParameterError, match="input of function more"):
            await alter(world, "title", enable_analyzer="false")

    run(scenario)


def test_unusable_analyzers_are_refused() -> None:
    async def scenario(world: World) -> None:
        await create(world)
        for name, params, problem in (
            ("text", {}, "after text match is enabled"),
            ("value", {}, "non-string field"),
            ("title", {"tokenizer": "nope"}, "nope"),
            ("title", str({"type": "english"}), "json.dumps"),
        ):
            with pytest.raises(BadParameterError, match=problem):
                await alter(world, name, enable_analyzer=True, analyzer_params=params)

    run(scenario)
