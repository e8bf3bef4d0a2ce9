"""A function records its plug-in's revision only when it is new."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from elanus.functions.providers.local import LocalModels
from elanus.functions.revisions import PLUGIN_REVISION
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.requests import CollectionRequest, CreateCollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType, FunctionType
from elanus.testing.client import ID
from elanus.testing.harness.standalone import World, play

FIELDS = (
    ID,
    FieldSchema(0, "text", DataType.VARCHAR, type_params={"max_length": "99"}),
    FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "2"}),
)
EMBEDDING = FunctionSchema(
    0,
    "embed",
    FunctionType.TEXT_EMBEDDING,
    input_field_names=("text",),
    output_field_names=("vector",),
    params={"provider": "local", "model_name": "lengths"},
)


async def create(world: World, name: str) -> str | None:
    """Create a collection, or repeat its creation, and return the revision that its function records."""
    schema = CollectionSchema(name=name, fields=FIELDS, functions=(EMBEDDING,))
    await world.proxy.create_collection(CreateCollectionRequest(schema=schema))
    description = await world.proxy.describe_collection(CollectionRequest(collection=name))
    return description.schema.functions[0].params.get(PLUGIN_REVISION)


def test_a_function_without_a_revision_gains_none(monkeypatch: pytest.MonkeyPatch) -> None:
    read_revision = AsyncMock(return_value="")
    monkeypatch.setattr(LocalModels, "read_plugin_revision", read_revision)
    monkeypatch.setattr(SchemaFunctions, "try_out", AsyncMock())

    async def scenario(world: World) -> None:
        assert await create(world, "older") is None
        read_revision.return_value = "1"
        assert await create(world, "older") is None
        assert await create(world, "newer") == "1"

    play(scenario)
