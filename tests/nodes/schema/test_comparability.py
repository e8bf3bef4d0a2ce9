"""A function with stored vectors keeps whatever decides them."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from elanus.functions.comparability import list_vector_changes
from elanus.functions.providers.local import ArrayReply
from elanus.model.errors import BadParameterError
from elanus.model.requests import ChangeFunctionRequest, CollectionRequest
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import run
from tests.nodes.schema.test_backfill import Notes, Parts, Provider, embedding, filled, notes, provider, vectors

__all__ = ["provider"]

OPENAI = {"provider": "openai", "model_name": "a"}
LOCAL = {"provider": "local", "model_name": "team/model", "revision": "1"}
PLUGIN = {"provider": "local", "model_name": "lengths"}


def pooled(modes: str) -> dict[str, str]:
    return LOCAL | {"pooling": modes, "pooling_source": "parameter"}


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        (OPENAI, OPENAI | {"model_name": "b"}, "model_name"),
        (OPENAI, OPENAI | {"provider": "cohere"}, "provider"),
        (OPENAI, OPENAI | {"provider": "OpenAI", "url": "http://b", "credential": "b", "dim": "2"}, ""),
        (OPENAI | {"search_prompt": "q"}, OPENAI, ""),
        (OPENAI | {"search_prompt": "q"}, OPENAI | {"search_prompt": "q", "apply_prompts": "1"}, "search_prompt"),
        ({"provider": "tei"}, {"provider": "tei", "ingestion_prompt": "p"}, "ingestion_prompt"),
        ({"provider": "gemini"}, {"provider": "gemini", "task": "CLUSTERING"}, "task"),
        ({"provider": "vertexai"}, {"provider": "vertexai", "task": "DOC_RETRIEVAL"}, ""),
        ({"provider": "bedrock"}, {"provider": "bedrock", "normalize": "false"}, "normalize"),
        (LOCAL, LOCAL | {"revision": "2"}, "revision"),
        (LOCAL, LOCAL | {"search_prompt": ""}, "search_prompt"),
        (LOCAL, pooled("cls"), ""),
        (LOCAL, pooled("mean"), "pooling"),
        (pooled("mean") | {"pooling_source": "assumed"}, pooled("mean"), ""),
        (pooled("mean"), pooled("cls"), "pooling"),
        (PLUGIN, PLUGIN | {"plugin_revision": "1"}, ""),
        (PLUGIN | {"plugin_revision": "1"}, PLUGIN | {"plugin_revision": "2"}, "plugin_revision"),
    ],
)
@pytest.mark.parametrize("is_revision_equal", [False, True])
def test_changes_are_judged_by_effect(old: Any, new: Any, changes: str, is_revision_equal: bool) -> None:
    models = AsyncMock()
    models.local.inspect.return_value = ArrayReply((0,), "<f4", b"", revision="1", unrecorded_pooling="cls")
    found = list_vector_changes(embedding(**old), embedding(**new), models, is_revision_equal=is_revision_equal)
    assert " ".join(asyncio.run(found)) == ("" if is_revision_equal and "revision" in changes else changes)


async def alter(world: World, **params: str) -> dict[str, str]:
    await world.proxy.change_function(ChangeFunctionRequest(collection="c", name="embed", function=embedding(**params)))
    return (await world.proxy.describe_collection(CollectionRequest(collection="c"))).schema.functions[0].params


@pytest.mark.slow
def test_the_model_changes_only_while_no_vector_is_stored(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = Notes(world)
        await client.create()
        await client.add_embedding()
        await alter(world, model_name="a")
        await client.write(notes(range(3)))
        for _ in range(2):
            with pytest.raises(BadParameterError, match="model_name: add a function with a new field"):
                await alter(world, model_name="b")
            await client.flush()
        with pytest.raises(BadParameterError, match="revision_is_equal=true"):
            await alter(world, model_name="a", revision="2")
        params = await alter(world, model_name="a", revision="2", revision_is_equal="true")
        assert params == embedding(model_name="a", revision="2").params

    run(scenario, parts=Parts())


@pytest.mark.slow
def test_a_backfill_that_has_computed_nothing_takes_another_model(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(10)))
        await client.add_embedding()
        provider.status = 404
        await world.sleep(10)
        provider.status = 200
        await alter(world, model_name="right")
        await client.finish()
        assert await client.found() == vectors(notes(range(10)))
        with pytest.raises(BadParameterError, match="has stored vectors"):
            await alter(world, model_name="other")

    run(scenario, parts=Parts())
