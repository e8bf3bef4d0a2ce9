"""A store is opened with another version of its analyzer, or without a plug-in."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from elanus.index import registry
from elanus.model.requests import IndexRequest
from elanus.model.types import DataType, IndexStatus
from elanus.nodes.data import stored_terms
from elanus.testing.client import python_values
from elanus.testing.harness.standalone import World
from elanus.text import fields
from elanus.text.analyzer import make_analyzer
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import ID, MANY, TEXT, VALUE, TextClient

pytestmark = pytest.mark.slow

Install = Callable[[str], None]


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Install:
    """Return a function that makes every field's analyzer behave like the one with these parameters."""
    monkeypatch.setattr(stored_terms, "CHUNK_BYTES", 100)
    return lambda parameters: monkeypatch.setattr(fields, "_analyzer", lambda *_: make_analyzer(parameters))


async def create_notes(world: World, data_type: DataType = DataType.VARCHAR, count: int = 50) -> TextClient:
    client = TextClient(world)
    client.fields = (ID, replace(TEXT, data_type=data_type), VALUE)
    await client.create_texts()
    texts = [*["owl"] * count, "universities"]
    await client.upsert([{"id": key, "text": text, "value": 0} for key, text in enumerate(texts)])
    return client


async def warning_kinds(world: World) -> set[str]:
    return {warning.kind for warning in (await world.proxy.status_report()).warnings}


def segment_ids(world: World) -> list[int]:
    return [
        entry.segment_id
        for shard in world.process.leader.placement.shards.values()
        for entry in shard.manifest.segments
    ]


@pytest.mark.parametrize(("data_type", "is_flushed"), [(DataType.VARCHAR, False), (DataType.TEXT, True)])
def test_terms_of_another_stemmer_are_rebuilt(install: Install, data_type: DataType, is_flushed: bool) -> None:
    async def scenario(world: World) -> None:
        client = await create_notes(world, data_type)
        if is_flushed:
            await client.flush()
            await world.settle()
        install('{"type": "english"}')
        assert ("terms_outdated" in await warning_kinds(world)) == is_flushed
        await world.restart()
        if not is_flushed:
            await client.flush()
        await world.settle()
        assert python_values((await client.ask("universities")).keys) == [50]
        assert not await warning_kinds(world)

    run(scenario)


def test_segment_with_the_same_terms_is_not_rewritten(install: Install) -> None:
    async def scenario(world: World) -> None:
        await (await create_notes(world)).flush()
        await world.settle()
        before = segment_ids(world)
        install('{"tokenizer": "whitespace"}')
        await world.restart()
        await world.settle()
        assert segment_ids(world) == before != []
        assert not await warning_kinds(world)

    run(scenario)


def test_missing_index_type_is_a_condition_of_its_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        await (await create_notes(world, count=MANY)).flush()
        monkeypatch.delitem(registry.INDEX_TYPES, "SPARSE_INVERTED_INDEX")
        await world.restart()
        await world.settle()
        report = await world.proxy.status_report()
        assert (report.health, report.collections[0].rows) == ("degraded", MANY + 1)
        assert await warning_kinds(world) == {"plugin_missing"}
        (index,) = await world.proxy.describe_index(IndexRequest(collection="c"))
        assert index.state is IndexStatus.FAILED

    run(scenario)
